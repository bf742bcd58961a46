//! Reserves loopback ports for a test. A stopped member's port stays free for its restart, whatever
//! other tests do meanwhile.

use std::hash::{BuildHasher, RandomState};
use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, UdpSocket};
use std::ops::Range;
use std::sync::Mutex;

use socket2::{Domain, Socket, Type};

/// A port that is this process's until it ends.
pub fn free_port() -> u16 {
    free_address().port()
}

/// The loopback address with such a port.
pub fn free_address() -> SocketAddr {
    loop {
        let port = reserved();
        if !is_taken(port) {
            return ([127, 0, 0, 1], port).into();
        }
    }
}

/// A listener on a port that is this process's until it ends.
pub fn free_listener() -> TcpListener {
    loop {
        let port = reserved();
        if let Ok(listener) = TcpListener::bind(("127.0.0.1", port)) {
            return listener;
        }
    }
}

/// A port that no other run of these tests has. Ports are reserved in blocks, so that thousands of
/// them need few file descriptors. A UDP socket on its first port reserves a block, because members
/// use only TCP.
///
/// The port lies below the ports of outgoing connections, so no connection takes the port of a
/// member while the member is down.
fn reserved() -> u16 {
    const BLOCK: u16 = 50;
    const BLOCKS: u16 = 400;
    static HELD: Mutex<Vec<(UdpSocket, Range<u16>)>> = Mutex::new(Vec::new());
    let mut held = HELD.lock().expect("nothing panics with it");
    loop {
        if let Some(port) = held.last_mut().and_then(|(_, unused)| unused.next()) {
            return port;
        }
        // Each `RandomState` has its own keys.
        let first = 12_000 + RandomState::new().hash_one(0) as u16 % BLOCKS * BLOCK;
        if let Ok(socket) = UdpSocket::bind(("127.0.0.1", first)) {
            held.push((socket, first..first + BLOCK));
        }
    }
}

/// Whether a TCP socket of this machine has the port, on any address.
///
/// The socket that finds this out never listens. So it is in no member's way, even if a process
/// that another test starts at this moment shares it until its program is loaded.
fn is_taken(port: u16) -> bool {
    let everywhere: [IpAddr; 2] = [Ipv4Addr::UNSPECIFIED.into(), Ipv6Addr::UNSPECIFIED.into()];
    everywhere.into_iter().any(|ip| {
        let address = SocketAddr::new(ip, port);
        let bound =
            Socket::new(Domain::for_address(address), Type::STREAM, None).and_then(|socket| {
                socket.set_reuse_address(true)?;
                socket.bind(&address.into())
            });
        // A machine without IPv6 has other errors.
        bound.is_err_and(|error| error.kind() == ErrorKind::AddrInUse)
    })
}
