//! Notifies systemd that this process is ready, or needs more time to start.

use std::ffi::OsStr;
use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::time::Duration;

/// Notifies systemd that this process is ready, if systemd started it. A failure is only logged.
pub fn notify_ready() {
    let Some(socket) = std::env::var_os("NOTIFY_SOCKET") else { return };
    match send(&socket, "READY=1") {
        Ok(()) => tracing::info!("notified systemd: ready"),
        Err(error) => tracing::warn!(%error, "failed to notify systemd for readiness"),
    }
}

/// Keeps extending systemd's start timeout for as long as this future is polled.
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
    // A name that begins with `@` is an abstract socket address, not a path.
    let address = match socket.to_string_lossy().strip_prefix('@') {
        Some(name) => SocketAddr::from_abstract_name(name)?,
        None => SocketAddr::from_pathname(socket)?,
    };
    UnixDatagram::unbound()?.send_to_addr(message.as_bytes(), &address)?;
    Ok(())
}
