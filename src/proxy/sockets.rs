//! Listening sockets, and settings of connections.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use nix::errno::Errno;
pub(crate) use quorate_flags::address::split;
use socket2::{Domain, Protocol, SockRef, Socket, TcpKeepalive, Type};
use tokio::net::{TcpListener, TcpStream};

/// Connections that wait to be accepted.
const BACKLOG: i32 = 4096;
/// How often a silent connection is probed, so that a machine that has vanished is noticed.
const PROBE: Duration = Duration::from_secs(15);
/// The longest time that the machine of a member may leave data unconfirmed. A silent connection is probed as long.
const VANISHED: Duration = Duration::from_secs(150);
/// Pause after a connection could not be accepted, mostly because too many files are open.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// The addresses of a host to listen on, in the order in which they are tried. As in Go, a name is listened on by its
/// IPv4 address, and an empty host, `0.0.0.0` and `::` stand for all addresses of the machine.
pub(crate) async fn resolve(host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    let host = if host.is_empty() { "::" } else { host };
    let mut found = quorate_net::dns::lookup(host, port).await?;
    found.sort_by_key(SocketAddr::is_ipv6);
    if found.iter().any(|address| address.ip().is_unspecified()) {
        found = vec![
            (Ipv6Addr::UNSPECIFIED, port).into(),
            // For machines without IPv6.
            (Ipv4Addr::UNSPECIFIED, port).into(),
        ];
    }
    Ok(found)
}

/// Listens on the first address that this machine has. An address in use ends the search: clients would not look for the
/// proxy elsewhere.
pub(crate) fn listen(addresses: &[SocketAddr]) -> io::Result<TcpListener> {
    let mut failed = io::ErrorKind::AddrNotAvailable.into();
    for address in addresses {
        match bind(*address) {
            Err(error) if is_elsewhere(&error) => failed = error,
            bound => return bound,
        }
    }
    Err(failed)
}

fn is_elsewhere(error: &io::Error) -> bool {
    let errno = error.raw_os_error().map(Errno::from_raw);
    matches!(errno, Some(Errno::EADDRNOTAVAIL | Errno::EAFNOSUPPORT))
}

fn bind(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, Some(Protocol::TCP))?;
    socket.set_reuse_address(true)?;
    if address.ip() == Ipv6Addr::UNSPECIFIED {
        // It takes IPv4 too.
        socket.set_only_v6(false)?;
    }
    socket.set_nonblocking(true)?;
    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    TcpListener::from_std(socket.into())
}

/// The next connection, for a thread of its own. Waits out failures: they pass when others end their connections.
pub(crate) async fn accept(listener: &TcpListener) -> std::net::TcpStream {
    let mut told = false;
    loop {
        let accepted = listener.accept().await.and_then(|(stream, _)| {
            prepare(&stream);
            stream.into_std()
        });
        match accepted {
            Ok(stream) => return stream,
            Err(error) => {
                if !std::mem::replace(&mut told, true) {
                    tracing::warn!(%error, "cannot accept a connection");
                }
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

/// Sends small messages at once, and finds out if the other machine has vanished.
pub(crate) fn prepare(stream: &TcpStream) {
    let socket = SockRef::from(stream);
    let keepalive = TcpKeepalive::new().with_time(PROBE).with_interval(PROBE);
    if let Err(error) =
        socket.set_tcp_nodelay(true).and_then(|()| socket.set_tcp_keepalive(&keepalive))
    {
        tracing::debug!(%error, "cannot set options of a socket");
    }
}

/// [`prepare`] for a connection to a member. The system alone would go on sending to a vanished machine for some 15
/// minutes. Clients have no such limit, because it also ends the connection of a client that does not read.
pub(crate) fn prepare_dialled(stream: &TcpStream) {
    prepare(stream);
    if let Err(error) = SockRef::from(stream).set_tcp_user_timeout(Some(VANISHED)) {
        tracing::debug!(%error, "cannot set the time limit of a socket");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_member_that_has_vanished_is_noticed_while_data_is_under_way() {
        let listener = listen(&[(Ipv4Addr::LOCALHOST, 0).into()]).unwrap();
        let dialled = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        prepare_dialled(&dialled);
        let limit = |stream: &TcpStream| SockRef::from(stream).tcp_user_timeout().unwrap();
        assert_eq!(limit(&dialled), Some(VANISHED));
        // A client may stop reading for as long as it likes.
        let accepted = TcpStream::from_std(accept(&listener).await).unwrap();
        assert_eq!(limit(&accepted), None);
    }

    #[test]
    fn an_address_has_a_host_and_a_port() {
        assert_eq!(split("a:1"), Some(("a".into(), 1)));
        assert_eq!(split(":2379"), Some((String::new(), 2379)));
        assert_eq!(split("[::1]:2379"), Some(("::1".into(), 2379)));
        for wrong in ["a", "a:", "a:x", "a:70000", "::1:2379", "[::1]", "[::1:2"] {
            assert_eq!(split(wrong), None, "{wrong}");
        }
    }
}
