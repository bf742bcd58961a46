//! Listening sockets, and settings of connections.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

pub(crate) use quorate_flags::address::split;
pub(crate) use quorate_net::tcp_listener::resolve;
use socket2::{SockRef, TcpKeepalive};
use tokio::net::{TcpListener, TcpStream};

/// How often a silent connection is probed, so that a machine that has vanished is noticed.
const PROBE: Duration = Duration::from_secs(15);
/// The longest time that the machine of a member may leave data unconfirmed. A silent connection is probed as long.
const VANISHED: Duration = Duration::from_secs(150);
/// Pause after a connection could not be accepted, mostly because too many files are open.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// Listens on the first of `addresses` that this machine has.
pub(crate) fn listen(addresses: &[SocketAddr]) -> io::Result<TcpListener> {
    TcpListener::from_std(quorate_net::tcp_listener::bind(addresses, false)?)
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
        let listener = listen(&[(std::net::Ipv4Addr::LOCALHOST, 0).into()]).unwrap();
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
