//! Connects to a host with several addresses (Happy Eyeballs).
//!
//! Some addresses of a host may be dead, which only a timeout would reveal. So after a short delay
//! the next address is tried in parallel, and the first connection wins. Attempts alternate between
//! IPv4 and IPv6.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::net::TcpStream;

use crate::dns;

/// The delay before the next address is tried in parallel, as in Go.
pub const HEAD_START: Duration = Duration::from_millis(300);

/// Connects to the first address of a host that answers.
pub async fn connect(host: &str, port: u16) -> io::Result<TcpStream> {
    first_of(dns::lookup(host, port).await?, HEAD_START, TcpStream::connect).await
}

/// Interleaves the IPv4 and IPv6 addresses, keeping the order within each family.
fn by_turns(found: Vec<SocketAddr>) -> Vec<SocketAddr> {
    let is_v6 = found.first().is_some_and(SocketAddr::is_ipv6);
    let (first, other): (Vec<_>, Vec<_>) =
        found.into_iter().partition(|one| one.is_ipv6() == is_v6);
    let (mut first, mut other) = (first.into_iter(), other.into_iter());
    let mut turns = Vec::new();
    loop {
        let before = turns.len();
        turns.extend(first.next());
        turns.extend(other.next());
        if turns.len() == before {
            return turns;
        }
    }
}

/// Returns the first successful connection to one of the addresses. Each attempt starts
/// `head_start` after the previous one, or as soon as the previous one fails.
///
/// # Errors
/// The first error if all attempts fail, or `NotFound` if there is no address.
pub async fn first_of<T, F: Future<Output = io::Result<T>>>(
    found: Vec<SocketAddr>,
    head_start: Duration,
    connect: impl Fn(SocketAddr) -> F,
) -> io::Result<T> {
    let mut left = by_turns(found).into_iter();
    let mut trying = FuturesUnordered::new();
    let mut failure = None;
    loop {
        trying.extend(left.next().map(&connect));
        let ended = tokio::select! {
            ended = trying.next() => ended,
            () = tokio::time::sleep(head_start), if left.len() > 0 => continue,
        };
        match ended {
            Some(Ok(connected)) => return Ok(connected),
            // Keep the first error, because it belongs to the preferred address.
            Some(Err(error)) => {
                failure.get_or_insert(error);
            }
            None => {
                let none = || io::Error::new(io::ErrorKind::NotFound, "the name has no address");
                return Err(failure.unwrap_or_else(none));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, Ipv6Addr};

    use tokio::net::{TcpListener, TcpSocket};
    use tokio::time::timeout;

    use super::*;

    fn parsed(texts: &[&str]) -> Vec<SocketAddr> {
        texts.iter().map(|text| text.parse().unwrap()).collect()
    }

    #[test]
    fn families_take_turns() {
        let turns = by_turns(parsed(&["[::1]:1", "[::2]:1", "[::3]:1", "1.1.1.1:1"]));
        assert_eq!(turns, parsed(&["[::1]:1", "1.1.1.1:1", "[::2]:1", "[::3]:1"]));
        assert!(by_turns(Vec::new()).is_empty());
    }

    #[tokio::test]
    async fn a_dead_address_holds_nobody_up() {
        let connect = |address: SocketAddr| async move {
            match address.port() {
                1 => std::future::pending().await,
                2 => Err(io::ErrorKind::ConnectionRefused.into()),
                _ => Ok(address.port()),
            }
        };
        let reach = async |texts: &[&str], head_start| {
            let reached = first_of(parsed(texts), head_start, connect).await;
            reached.map_err(|error| error.kind())
        };
        let (soon, never) = (Duration::from_millis(1), Duration::from_secs(3600));
        assert_eq!(reach(&["1.1.1.1:3", "1.1.1.1:4"], never).await, Ok(3));
        assert_eq!(reach(&["1.1.1.1:1", "1.1.1.1:1", "1.1.1.1:4"], soon).await, Ok(4));
        // A refused connection starts the next attempt without delay.
        assert_eq!(reach(&["1.1.1.1:2", "1.1.1.1:4"], never).await, Ok(4));
        let refused = Err(io::ErrorKind::ConnectionRefused);
        assert_eq!(reach(&["1.1.1.1:2", "1.1.1.1:2"], never).await, refused);
        assert_eq!(reach(&[], never).await, Err(io::ErrorKind::NotFound));
    }

    #[tokio::test]
    async fn a_host_is_reached_though_one_of_its_addresses_is_silent() {
        let silent = TcpSocket::new_v4().unwrap();
        silent.bind((Ipv4Addr::LOCALHOST, 0).into()).unwrap();
        // Linux does not respond to new connections while the accept queue is full.
        let silent = silent.listen(0).unwrap();
        let address = silent.local_addr().unwrap();
        let Ok(alive) = TcpListener::bind((Ipv6Addr::LOCALHOST, address.port())).await else {
            needs::forbidden("this port cannot be had on an IPv6 address");
            return;
        };
        let mut waiting = Vec::new();
        while let Ok(accepted) = timeout(HEAD_START, TcpStream::connect(address)).await {
            waiting.push(accepted.unwrap());
        }
        let reached = timeout(launcher::TIMEOUT, connect("localhost", address.port())).await;
        let reached = reached.expect("the other address is tried").unwrap();
        assert_eq!(reached.peer_addr().unwrap(), alive.local_addr().unwrap());
    }
}
