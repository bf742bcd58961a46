//! Notifies systemd that this process serves, or needs more time.

use std::ffi::OsStr;
use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::time::Duration;

/// Tells systemd, if it started this process, that it serves. A failure is only logged.
pub fn notify_ready() {
    let Some(socket) = std::env::var_os("NOTIFY_SOCKET") else { return };
    match send(&socket, "READY=1") {
        Ok(()) => tracing::info!("notified systemd: ready"),
        Err(error) => tracing::warn!(%error, "failed to notify systemd for readiness"),
    }
}

/// Keeps systemd from timing the start out, for as long as it is polled.
pub(super) async fn extend_start_timeout() {
    const EXTENSION: Duration = Duration::from_secs(60);
    let Some(socket) = std::env::var_os("NOTIFY_SOCKET") else { return };
    let message = format!("EXTEND_TIMEOUT_USEC={}", EXTENSION.as_micros());
    loop {
        if let Err(error) = send(&socket, &message) {
            tracing::warn!(%error, "failed to ask systemd for more time");
        }
        tokio::time::sleep(EXTENSION / 4).await;
    }
}

fn send(socket: &OsStr, message: &str) -> io::Result<()> {
    // A name that begins with `@` is no file but an abstract address.
    let address = match socket.to_string_lossy().strip_prefix('@') {
        Some(name) => SocketAddr::from_abstract_name(name)?,
        None => SocketAddr::from_pathname(socket)?,
    };
    UnixDatagram::unbound()?.send_to_addr(message.as_bytes(), &address)?;
    Ok(())
}
