//! Connects to a member's host, optionally from a given source address.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use quorate_net::dns;
use quorate_net::happy_eyeballs::{self, HEAD_START};
use tokio::net::{TcpSocket, TcpStream};

/// Connects to a host. The caller enforces the timeout `within`, which is used here only to stagger
/// the attempts across addresses. If `own` is set, it is the source address, and only addresses of
/// its family are tried.
pub async fn connect(
    host: &str,
    port: u16,
    own: Option<IpAddr>,
    within: Duration,
) -> io::Result<TcpStream> {
    let mut found = dns::lookup(host, port).await?;
    found.retain(|to| own.is_none_or(|own| own.is_ipv4() == to.is_ipv4()));
    if let (Some(own), true) = (own, found.is_empty()) {
        let why = format!("{host} has no address that can be reached from {own}");
        return Err(io::Error::new(io::ErrorKind::AddrNotAvailable, why));
    }
    // The delay between attempts is shortened if necessary, so that every address is tried before
    // the timeout.
    let head_start = HEAD_START.min(within / found.len().max(1) as u32);
    happy_eyeballs::first_of(found, head_start, |address| connect_from(own, address)).await
}

async fn connect_from(own: Option<IpAddr>, address: SocketAddr) -> io::Result<TcpStream> {
    let Some(own) = own else { return TcpStream::connect(address).await };
    let socket = if own.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    socket.bind((own, 0).into())?;
    socket.connect(address).await
}
