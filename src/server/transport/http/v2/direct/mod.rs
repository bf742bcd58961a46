//! Answers plain requests for keys without the HTTP library, which takes several times as long as the request itself.
//!
//! [`Direct::serve`] keeps a connection as long as its requests are plain (`request.rs`). Everything else is left to the
//! library: the first request that is not plain, all that follow on the same connection, and the connection's end. So each
//! rule of the library still holds, and a client sees no difference.
//!
//! HTTP/1.1 has one request at a time on a connection. So a single task of each thread serves all such connections, and
//! their requests share what they can (`desk.rs`). `seat.rs` reads and writes a connection, `guest.rs` is what its own task
//! tells the desk, and `head.rs` writes the head of a reply. `crowd.rs` lets requests gather under a high load.

mod crowd;
mod desk;
mod guest;
mod head;
mod request;
mod rest;
mod seat;

use std::cell::Cell;
use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use tokio::time::sleep;

pub use self::rest::Rest;

use super::Admission;
use crate::transport::access::Access;
use crate::transport::budget::Account;
use crate::transport::socket::Stream;

/// How long a client may say nothing. It may take up to twice as long until the connection ends.
#[derive(Clone, Copy, Debug)]
pub struct Patience {
    /// Before the first request.
    pub first: Duration,
    /// After a request.
    pub next: Duration,
}

/// Answers requests for keys on a port where every host and every origin is allowed.
pub struct Direct {
    access: Arc<Access>,
    admission: Arc<dyn Admission>,
}

impl Direct {
    /// The requests for keys that `access` lets in and `admission` allows.
    pub fn new(access: Arc<Access>, admission: Arc<dyn Admission>) -> Self {
        Direct { access, admission }
    }

    /// Answers the plain requests that a connection begins with. Answers the connection with the bytes that were read behind
    /// them: the HTTP library has to begin with these. If this is dropped, the connection is closed.
    ///
    /// When the connection is to end, the caller sets `leaves` and polls this again. The next reply is then the last, and
    /// says so. If none is due, this ends at once.
    ///
    /// # Errors
    /// If the connection fails, or the client is silent for longer than `patience`.
    pub async fn serve(
        self: &Arc<Self>,
        stream: Stream,
        account: &Arc<Account>,
        leaves: &Cell<bool>,
        patience: Patience,
    ) -> io::Result<Rest<Stream>> {
        let (guest, mut back) = desk::bring(self, stream, account.clone());
        let mut silence = pin!(async {
            sleep(patience.first).await;
            while guest.take_use() {
                sleep(patience.next).await;
            }
        });
        poll_fn(|cx| {
            if leaves.get() {
                guest.leave();
            }
            if let Poll::Ready(back) = Pin::new(&mut back).poll(cx) {
                // The desk ends before its guests only together with the thread.
                return Poll::Ready(back.unwrap_or(Err(io::ErrorKind::ConnectionAborted.into())));
            }
            silence.as_mut().poll(cx).map(|()| Err(io::ErrorKind::TimedOut.into()))
        })
        .await
    }
}

#[cfg(test)]
mod tests;
