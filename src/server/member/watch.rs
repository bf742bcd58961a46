//! Streams of events from this member's watch hub.

use std::sync::atomic::Ordering;

use actix::prelude::*;
use quorate_proto::etcdserverpb::WatchRequest;
use tokio::sync::{mpsc, oneshot};

use super::Member;
use crate::actors::watch::{Close, Delivered, Open, StreamRequest, WatchHub};
use crate::core::watch::{CancelReason, Response, StreamId};

/// A stream of watchers at the hub.
#[derive(Clone)]
pub struct WatchStream {
    hub: Addr<WatchHub>,
    id: StreamId,
}

impl Member {
    /// Opens a stream of watchers, and answers it with its responses, whose headers have only a revision. The caller
    /// has to [close](WatchStream::close) the stream.
    pub fn open_watch(&self) -> (WatchStream, mpsc::UnboundedReceiver<Response>) {
        let id = StreamId(self.next_stream.fetch_add(1, Ordering::Relaxed));
        let (sender, responses) = mpsc::unbounded_channel();
        self.actors.watch.do_send(Open { stream: id, responses: sender });
        (WatchStream { hub: self.actors.watch.clone(), id }, responses)
    }
}

impl WatchStream {
    /// Hands a request of the client to the hub, and waits until the stream has room for the next request.
    /// `permission` says whether the client may have the watcher that the request creates. Answers false if the stream
    /// is closed.
    pub async fn ask(&self, request: WatchRequest, permission: Result<(), CancelReason>) -> bool {
        let (room, has_capacity) = oneshot::channel();
        let ask = StreamRequest { stream: self.id, request, permission, room };
        self.hub.send(ask).await.is_ok() && has_capacity.await.is_ok()
    }

    /// Gives the hub back the room of `count` responses, which the connection has taken.
    pub fn delivered(&self, count: usize) {
        self.hub.do_send(Delivered { stream: self.id, count });
    }

    /// Ends the stream: the hub forgets its watchers.
    pub fn close(&self) {
        self.hub.do_send(Close(self.id));
    }
}
