//! Sockets that are bound before anything is served on them.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};

use super::Options;
use crate::config::{Scheme, Url};

/// Connections waiting to be accepted.
const BACKLOG: i32 = 4096;

/// A socket that is bound, but accepts no connections yet.
pub enum BoundSocket {
    Tcp(std::net::TcpListener),
    Unix(std::os::unix::net::UnixListener, PathBuf),
}

impl BoundSocket {
    /// The socket that was bound for `url` before an exec.
    pub fn inherited(url: &Url, fd: OwnedFd) -> Self {
        match url.socket_path() {
            Some(path) => BoundSocket::Unix(fd.into(), path),
            None => BoundSocket::Tcp(fd.into()),
        }
    }

    /// Another handle. The socket stays bound until the last one is dropped.
    ///
    /// # Errors
    /// There is no free file descriptor.
    pub fn try_clone(&self) -> io::Result<Self> {
        Ok(match self {
            BoundSocket::Tcp(socket) => BoundSocket::Tcp(socket.try_clone()?),
            BoundSocket::Unix(socket, path) => BoundSocket::Unix(socket.try_clone()?, path.clone()),
        })
    }
}

impl AsFd for BoundSocket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        match self {
            BoundSocket::Tcp(socket) => socket.as_fd(),
            BoundSocket::Unix(socket, _) => socket.as_fd(),
        }
    }
}

/// Why a URL cannot be listened on.
#[derive(thiserror::Error, Debug)]
pub enum BindError {
    #[error("listen {url}: {source}")]
    Io {
        url: String,
        #[source]
        source: io::Error,
    },
}

/// Binds the socket of a URL. A stale unix socket is removed first.
///
/// # Errors
/// Naming the URL.
pub fn bind(url: &Url, options: &Options) -> Result<BoundSocket, BindError> {
    let failed = |source| BindError::Io { url: url.to_string(), source };
    match url.scheme() {
        Scheme::Http | Scheme::Https => bind_tcp(url, options).map(BoundSocket::Tcp),
        Scheme::Unix | Scheme::Unixs => {
            let path = url.socket_path().expect("a unix URL has a path");
            remove_stale(&path).map_err(failed)?;
            let listener = std::os::unix::net::UnixListener::bind(&path).map_err(failed)?;
            listener.set_nonblocking(true).map_err(failed)?;
            Ok(BoundSocket::Unix(listener, path))
        }
    }
}

fn bind_tcp(url: &Url, options: &Options) -> Result<std::net::TcpListener, BindError> {
    let failed = |source| BindError::Io { url: url.to_string(), source };
    let (host, port) = address(url);
    let found = quorate_net::dns::lookup_blocking(host, port).map_err(failed)?;
    let mut last = io::Error::other("the name has no address");
    for address in by_preference(found) {
        match listen_on(address, options) {
            Ok(listener) => return Ok(listener),
            Err(error) if is_elsewhere(&error) => last = error,
            // An address in use ends the search: clients would not find this member on another address.
            Err(error) => return Err(failed(error)),
        }
    }
    Err(failed(last))
}

/// The addresses of a name in the order in which they are tried. IPv4 comes first, as in Go, because most clients
/// expect `localhost` there. The unspecified address of a family stands for all addresses of both families.
fn by_preference(mut found: Vec<SocketAddr>) -> Vec<SocketAddr> {
    if let Some(all) = found.iter().find(|address| address.ip().is_unspecified()) {
        let port = all.port();
        return vec![
            (Ipv6Addr::UNSPECIFIED, port).into(),
            // For machines without IPv6.
            (Ipv4Addr::UNSPECIFIED, port).into(),
        ];
    }
    found.sort_by_key(SocketAddr::is_ipv6);
    found
}

fn listen_on(address: SocketAddr, options: &Options) -> io::Result<std::net::TcpListener> {
    use socket2::{Domain, Protocol, Socket, Type};
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, Some(Protocol::TCP))?;
    // As in Go, this frees a port in TIME_WAIT. A port with a listener stays taken.
    socket.set_reuse_address(true)?;
    if options.reuse_port {
        socket.set_reuse_port(true)?;
    }
    if address.is_ipv6() {
        // The system's default varies.
        socket.set_only_v6(!address.ip().is_unspecified())?;
    }
    socket.set_nonblocking(true)?;
    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    Ok(socket.into())
}

/// Whether the machine has no such address.
fn is_elsewhere(error: &io::Error) -> bool {
    use nix::errno::Errno;
    matches!(
        error.raw_os_error().map(Errno::from_raw),
        Some(Errno::EADDRNOTAVAIL | Errno::EAFNOSUPPORT)
    )
}

/// Host and port to bind; without a host, every address.
fn address(url: &Url) -> (&str, u16) {
    let host = if url.host_name().is_empty() { "::" } else { url.host_name() };
    (host, url.port())
}

/// Removes a unix socket on which no process listens.
pub(super) fn remove_stale(path: &Path) -> io::Result<()> {
    match std::fs::symlink_metadata(path) {
        Ok(found) if found.file_type().is_socket() => match has_listener(path)? {
            true => Err(nix::errno::Errno::EADDRINUSE.into()),
            false => std::fs::remove_file(path),
        },
        Ok(_) => Err(io::Error::other("the path exists and is no socket")),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error),
    }
}

fn has_listener(path: &Path) -> io::Result<bool> {
    use socket2::{Domain, SockAddr, Socket, Type};
    let socket = Socket::new(Domain::UNIX, Type::STREAM, None)?;
    // The backlog of a listener that hangs may be full.
    socket.set_nonblocking(true)?;
    match socket.connect(&SockAddr::unix(path)?) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(true),
        Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => Ok(false),
        Err(error) => Err(io::Error::new(
            error.kind(),
            format!("the socket exists, and may be in use: remove it if it is not ({error})"),
        )),
    }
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
}
