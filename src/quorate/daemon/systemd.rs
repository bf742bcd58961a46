//! Notifies systemd that this process serves.

use std::ffi::OsStr;
use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};

/// Tells systemd, if it started this process, that it serves. A failure is only logged.
pub fn notify_ready() {
    let Some(socket) = std::env::var_os("NOTIFY_SOCKET") else { return };
    match send_ready(&socket) {
        Ok(()) => tracing::info!("notified systemd: ready"),
        Err(error) => tracing::warn!(%error, "failed to notify systemd for readiness"),
    }
}

fn send_ready(socket: &OsStr) -> io::Result<()> {
    // A name that begins with `@` is no file but an abstract address.
    let address = match socket.to_string_lossy().strip_prefix('@') {
        Some(name) => SocketAddr::from_abstract_name(name)?,
        None => SocketAddr::from_pathname(socket)?,
    };
    UnixDatagram::unbound()?.send_to_addr(b"READY=1", &address)?;
    Ok(())
}
