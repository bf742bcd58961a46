//! Binds the TCP listeners of members and proxies, choosing the address as Go's `net.Listen` does.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener};

use nix::errno::Errno;
use socket2::{Domain, Protocol, Socket, Type};

use crate::dns;

/// The maximum number of connections that wait to be accepted.
const BACKLOG: i32 = 4096;

/// Returns the addresses of `host` in the order in which [`bind`] should try them. An empty host,
/// `0.0.0.0` and `::` all mean every IPv4 and IPv6 address of the machine.
pub async fn resolve(host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    dns::lookup(or_wildcard(host), port).await.map(by_preference)
}

/// Like [`resolve`], but blocks the thread.
pub fn resolve_blocking(host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    dns::lookup_blocking(or_wildcard(host), port).map(by_preference)
}

fn or_wildcard(host: &str) -> &str {
    if host.is_empty() { "::" } else { host }
}

fn by_preference(mut found: Vec<SocketAddr>) -> Vec<SocketAddr> {
    if let Some(wildcard) = found.iter().find(|address| address.ip().is_unspecified()) {
        let port = wildcard.port();
        // The first socket accepts both families. The second is for machines without IPv6.
        return vec![(Ipv6Addr::UNSPECIFIED, port).into(), (Ipv4Addr::UNSPECIFIED, port).into()];
    }
    // IPv4 comes first, because most clients expect `localhost` there.
    found.sort_by_key(SocketAddr::is_ipv6);
    found
}

/// Returns a non-blocking listener on the first of `addresses` that this machine has.
///
/// Fails if that address is in use, because clients would not look for the server on the next one.
pub fn bind(addresses: &[SocketAddr], reuse_port: bool) -> io::Result<TcpListener> {
    let mut last_error = io::Error::other("the name has no address");
    for address in addresses {
        match bind_one(*address, reuse_port) {
            Err(error) if is_not_local(&error) => last_error = error,
            result => return result,
        }
    }
    Err(last_error)
}

fn bind_one(address: SocketAddr, reuse_port: bool) -> io::Result<TcpListener> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, Some(Protocol::TCP))?;
    // This allows a port in TIME_WAIT. A port that has a listener stays taken.
    socket.set_reuse_address(true)?;
    if reuse_port {
        socket.set_reuse_port(true)?;
    }
    if address.ip() == Ipv6Addr::UNSPECIFIED {
        // Accept IPv4 too, whatever the system's default is.
        socket.set_only_v6(false)?;
    }
    socket.set_nonblocking(true)?;
    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    Ok(socket.into())
}

fn is_not_local(error: &io::Error) -> bool {
    let errno = error.raw_os_error().map(Errno::from_raw);
    matches!(errno, Some(Errno::EADDRNOTAVAIL | Errno::EAFNOSUPPORT))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_is_listened_on_by_its_ipv4_address() {
        let order = |found: &[&str]| -> Vec<String> {
            let found = found.iter().map(|address| address.parse().unwrap()).collect();
            by_preference(found).iter().map(ToString::to_string).collect()
        };
        assert_eq!(order(&["[::1]:0", "127.0.0.1:0"]), ["127.0.0.1:0", "[::1]:0"]);
        assert_eq!(order(&["[::1]:2"]), ["[::1]:2"]);
        assert_eq!(
            order(&["10.0.0.2:1", "[fd00::1]:1", "10.0.0.1:1"])[..2],
            ["10.0.0.2:1", "10.0.0.1:1"]
        );
        for all in ["0.0.0.0:1", "[::]:1"] {
            assert_eq!(order(&[all]), ["[::]:1", "0.0.0.0:1"]);
        }
    }

    #[test]
    fn an_address_in_use_ends_the_search_unless_the_port_is_shared() {
        let any_port = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
        let first = bind(&[any_port], true).unwrap();
        let taken = first.local_addr().unwrap();
        assert_eq!(bind(&[taken, any_port], false).unwrap_err().kind(), io::ErrorKind::AddrInUse);
        assert_eq!(bind(&[taken, any_port], true).unwrap().local_addr().unwrap(), taken);
    }
}
