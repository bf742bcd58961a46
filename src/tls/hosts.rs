//! Looks up the addresses of hosts, and connects to them.
//!
//! Some addresses of a host may be dead, and only waiting shows that an address is dead. So after a moment the next
//! address is tried at the same time, and the first address that answers wins. IPv4 and IPv6 take turns.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::net::TcpStream;

/// Time before the next address is tried too, as in Go.
pub const HEAD_START: Duration = Duration::from_millis(300);

/// The addresses that a name has without any lookup. `localhost` always means this machine (RFC 6761, section 6.3), also
/// in a container without a hosts file. IPv4 comes first, as in Go.
fn known(host: &str) -> Option<[IpAddr; 2]> {
    let name = host.strip_suffix('.').unwrap_or(host);
    name.eq_ignore_ascii_case("localhost")
        .then_some([Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()])
}

fn with_port(addresses: [IpAddr; 2], port: u16) -> Vec<SocketAddr> {
    addresses.map(|address| SocketAddr::new(address, port)).into()
}

/// The addresses of a host, by name or address. Blocks the thread.
///
/// # Errors
/// Those of the system's resolver.
pub fn addresses(host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    match known(host) {
        Some(known) => Ok(with_port(known, port)),
        None => Ok((host, port).to_socket_addrs()?.collect()),
    }
}

/// [`addresses`] for tasks.
///
/// # Errors
/// As there.
pub async fn lookup(host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    match known(host) {
        Some(known) => Ok(with_port(known, port)),
        None => Ok(tokio::net::lookup_host((host, port)).await?.collect()),
    }
}

/// Connects to the first address of a host that answers.
///
/// # Errors
/// Those of the system's resolver, or of the first address.
pub async fn connect(host: &str, port: u16) -> io::Result<TcpStream> {
    first_of(lookup(host, port).await?, HEAD_START, TcpStream::connect).await
}

/// The addresses in their order, with the families taking turns.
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

/// The connection to the first of these addresses that answers. The next address is tried `head_start` after the last,
/// or as soon as the last has failed.
///
/// # Errors
/// That of the first address that has failed; `NotFound` without an address.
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
            // The first error says most, because its address is the preferred address.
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
    use tokio::net::{TcpListener, TcpSocket};
    use tokio::time::timeout;

    use super::*;

    #[tokio::test]
    async fn localhost_is_this_machine_whatever_the_system_says() {
        for name in ["localhost", "LocalHost", "localhost."] {
            let found = lookup(name, 2379).await.unwrap();
            let texts: Vec<String> = found.iter().map(ToString::to_string).collect();
            assert_eq!(texts, ["127.0.0.1:2379", "[::1]:2379"], "{name}");
            assert_eq!(addresses(name, 2379).unwrap(), found);
        }
        assert_eq!(known("localhost.example"), None);
        assert_eq!(addresses("10.0.0.1", 1).unwrap(), ["10.0.0.1:1".parse().unwrap()]);
        assert_eq!(lookup("::1", 1).await.unwrap(), ["[::1]:1".parse().unwrap()]);
    }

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
        // An address that refuses costs no time.
        assert_eq!(reach(&["1.1.1.1:2", "1.1.1.1:4"], never).await, Ok(4));
        let refused = Err(io::ErrorKind::ConnectionRefused);
        assert_eq!(reach(&["1.1.1.1:2", "1.1.1.1:2"], never).await, refused);
        assert_eq!(reach(&[], never).await, Err(io::ErrorKind::NotFound));
    }

    #[tokio::test]
    async fn a_host_is_reached_though_one_of_its_addresses_is_silent() {
        let silent = TcpSocket::new_v4().unwrap();
        silent.bind((Ipv4Addr::LOCALHOST, 0).into()).unwrap();
        // Linux leaves connections without an answer when so many wait to be accepted.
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
        let reached = timeout(Duration::from_secs(60), connect("localhost", address.port())).await;
        let reached = reached.expect("the other address is tried").unwrap();
        assert_eq!(reached.peer_addr().unwrap(), alive.local_addr().unwrap());
    }
}
