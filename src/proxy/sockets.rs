//! Listening sockets, and settings of connections.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

pub(crate) use quorate_flags::address::split;
pub(crate) use quorate_net::tcp_listener::resolve;
use socket2::{SockRef, TcpKeepalive};
use tokio::net::{TcpListener, TcpStream};

/// The interval of TCP keepalive probes, which detect a vanished machine.
const PROBE: Duration = Duration::from_secs(15);
/// How long a member's machine may leave data or keepalive probes unacknowledged before the
/// connection is dropped (`TCP_USER_TIMEOUT`).
const VANISHED: Duration = Duration::from_secs(150);
/// The delay after a failed `accept`, which usually means that too many files are open.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// Listens on the first of `addresses` that this machine has.
pub(crate) fn listen(addresses: &[SocketAddr]) -> io::Result<TcpListener> {
    TcpListener::from_std(quorate_net::tcp_listener::bind(addresses, false)?)
}

/// Accepts the next connection, as a std socket that can move to another thread. Retries after
/// errors, which clear when other connections close.
pub(crate) async fn accept(listener: &TcpListener) -> std::net::TcpStream {
    let mut has_logged = false;
    loop {
        let accepted = listener.accept().await.and_then(|(stream, _)| {
            prepare(&stream);
            stream.into_std()
        });
        match accepted {
            Ok(stream) => return stream,
            Err(error) => {
                if !std::mem::replace(&mut has_logged, true) {
                    tracing::warn!(%error, "cannot accept a connection");
                }
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

/// Sets `TCP_NODELAY` and enables TCP keepalive.
pub(crate) fn prepare(stream: &TcpStream) {
    let socket = SockRef::from(stream);
    let keepalive = TcpKeepalive::new().with_time(PROBE).with_interval(PROBE);
    if let Err(error) =
        socket.set_tcp_nodelay(true).and_then(|()| socket.set_tcp_keepalive(&keepalive))
    {
        tracing::debug!(%error, "cannot set options of a socket");
    }
}

/// Like [`prepare`], but for a connection to a member, which also gets `TCP_USER_TIMEOUT`. By
/// default the kernel would retransmit to a vanished machine for about 15 minutes. Client
/// connections get no such timeout, because it would also disconnect a client that stops reading.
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
