//! Tells systemd what this process waits for, and when it is ready.
//!
//! Each function does nothing unless systemd has started the process as a service that notifies.

use std::ffi::OsStr;
use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::time::Duration;

use parking_lot::Mutex;

/// The status that systemd has.
static STATUS: Mutex<String> = Mutex::new(String::new());

/// Notifies systemd that this process is ready, if systemd started it. A failure is only logged.
pub fn notify_ready() {
    let Some(socket) = std::env::var_os("NOTIFY_SOCKET") else { return };
    show_status("");
    match send(&socket, "READY=1", Queue::Wait) {
        Ok(()) => tracing::info!("notified systemd: ready"),
        Err(error) => tracing::warn!(%error, "failed to notify systemd for readiness"),
    }
}

/// Sets the line that `systemctl status` shows. The log says the same, so a failure is ignored.
pub fn show_status(text: &str) {
    let Some(socket) = std::env::var_os("NOTIFY_SOCKET") else { return };
    // The text may quote a peer, and each line of a message is a command.
    let text = text.replace(char::is_control, " ");
    let mut shown = STATUS.lock();
    if *shown != text && send(&socket, &format!("STATUS={text}"), Queue::Fail).is_ok() {
        *shown = text;
    }
}

/// Keeps extending systemd's start timeout for as long as this future is polled.
pub async fn extend_start_timeout() {
    const EXTENSION: Duration = Duration::from_secs(60);
    let Some(socket) = std::env::var_os("NOTIFY_SOCKET") else { return };
    let message = format!("EXTEND_TIMEOUT_USEC={}", EXTENSION.as_micros());
    loop {
        if let Err(error) = send(&socket, &message, Queue::Wait) {
            tracing::warn!(%error, "failed to ask systemd for more time");
        }
        tokio::time::sleep(EXTENSION / 4).await;
    }
}

/// What a message does if systemd's queue is full.
#[derive(PartialEq)]
enum Queue {
    Wait,
    Fail,
}

fn send(socket: &OsStr, message: &str, if_full: Queue) -> io::Result<()> {
    // A name that begins with `@` is an abstract socket address, not a path.
    let address = match socket.to_string_lossy().strip_prefix('@') {
        Some(name) => SocketAddr::from_abstract_name(name)?,
        None => SocketAddr::from_pathname(socket)?,
    };
    let sender = UnixDatagram::unbound()?;
    sender.set_nonblocking(if_full == Queue::Fail)?;
    sender.send_to_addr(message.as_bytes(), &address)?;
    Ok(())
}
