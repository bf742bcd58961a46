//! Binds the listening sockets, before the member starts to serve on them.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};

use quorate_config::{Scheme, Url};
use quorate_net::tcp_listener;

use super::Options;

/// A socket that is bound, but accepts no connections yet.
pub enum BoundSocket {
    Tcp(std::net::TcpListener),
    Unix(std::os::unix::net::UnixListener, PathBuf),
}

impl BoundSocket {
    /// Wraps a socket that was bound for `url` and inherited across an exec.
    pub fn inherited(url: &Url, fd: OwnedFd) -> Self {
        match url.socket_path() {
            Some(path) => BoundSocket::Unix(fd.into(), path),
            None => BoundSocket::Tcp(fd.into()),
        }
    }

    /// Duplicates the handle. The socket stays bound until the last handle is dropped.
    ///
    /// # Errors
    /// If there is no free file descriptor.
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
pub fn bind(url: &Url, options: &Options) -> Result<BoundSocket, BindError> {
    let failed = |source| BindError::Io { url: url.to_string(), source };
    match url.scheme() {
        Scheme::Http | Scheme::Https => {
            let addresses =
                tcp_listener::resolve_blocking(url.host_name(), url.port()).map_err(failed)?;
            tcp_listener::bind(&addresses, options.reuse_port).map(BoundSocket::Tcp).map_err(failed)
        }
        Scheme::Unix | Scheme::Unixs => {
            let path = url.socket_path().expect("a unix URL has a path");
            remove_stale(&path).map_err(failed)?;
            let listener = std::os::unix::net::UnixListener::bind(&path).map_err(failed)?;
            listener.set_nonblocking(true).map_err(failed)?;
            Ok(BoundSocket::Unix(listener, path))
        }
    }
}

/// Removes a unix socket on which no process listens.
pub(super) fn remove_stale(path: &Path) -> io::Result<()> {
    match std::fs::symlink_metadata(path) {
        Ok(found) if found.file_type().is_socket() => {
            if has_listener(path)? {
                Err(nix::errno::Errno::EADDRINUSE.into())
            } else {
                std::fs::remove_file(path)
            }
        }
        Ok(_) => Err(io::Error::other("the path exists and is no socket")),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error),
    }
}

fn has_listener(path: &Path) -> io::Result<bool> {
    use socket2::{Domain, SockAddr, Socket, Type};
    let socket = Socket::new(Domain::UNIX, Type::STREAM, None)?;
    // A blocking connect could hang, because a stuck listener's backlog may be full.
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
