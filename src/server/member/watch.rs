//! Streams of events from this member's watch hub.

use std::sync::atomic::Ordering;

use actix::prelude::*;
use quorate_proto::etcdserverpb::WatchRequest;
use tokio::sync::oneshot;

use super::Member;
use crate::actors::watch::{Close, Outbox, StreamRequest, WatchHub};
use crate::core::admission::Flow;
use crate::core::watch::{CancelReason, StreamId};

/// A stream of watchers at the hub.
#[derive(Clone)]
pub struct WatchStream {
    hub: Addr<WatchHub>,
    id: StreamId,
}

impl Member {
    /// Opens a stream of watchers, and answers it with its responses, whose headers have only a revision. The caller
    /// has to [close](WatchStream::close) the stream.
    pub fn open_watch(&self) -> (WatchStream, Outbox) {
        let id = StreamId(self.next_stream.fetch_add(1, Ordering::Relaxed));
        let responses = Outbox::open(&self.actors.watch, &self.shared, id);
        (WatchStream { hub: self.actors.watch.clone(), id }, responses)
    }
}

impl WatchStream {
    /// Hands a request of the client to the hub, and waits until the stream has room for the next request.
    /// `permission` says whether the client may have the watcher that the request creates, and `flow` who the client
    /// is. Answers false if the stream is closed.
    pub async fn ask(
        &self,
        request: WatchRequest,
        permission: Result<(), CancelReason>,
        flow: Option<Flow>,
    ) -> bool {
        let (room, has_capacity) = oneshot::channel();
        let ask = StreamRequest { stream: self.id, request, permission, flow, room };
        self.hub.send(ask).await.is_ok() && has_capacity.await.is_ok()
    }

    /// Ends the stream: the hub forgets its watchers.
    pub fn close(&self) {
        self.hub.do_send(Close(self.id));
    }
}
