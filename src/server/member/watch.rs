//! Connects watch streams to the watch hub.

use std::sync::atomic::Ordering;

use actix::prelude::*;
use quorate_core::admission::Flow;
use quorate_core::watch::{CancelReason, StreamId};
use quorate_proto::etcdserverpb::WatchRequest;
use tokio::sync::oneshot;

use super::Member;
use crate::actors::watch::{Close, Outbox, Permit, StreamRequest, WatchHub};

/// The handle of one client stream, which may carry many watchers.
#[derive(Clone)]
pub struct WatchStream {
    hub: Addr<WatchHub>,
    id: StreamId,
}

impl Member {
    /// Opens a watch stream, and returns its handle and its queue of responses. In the response
    /// headers, only the revision is set. The caller has to [close](WatchStream::close) the stream.
    pub fn open_watch(&self) -> (WatchStream, Outbox) {
        let id = StreamId(self.next_stream.fetch_add(1, Ordering::Relaxed));
        let responses = Outbox::open(&self.actors.watch, &self.shared, id);
        (WatchStream { hub: self.actors.watch.clone(), id }, responses)
    }
}

impl WatchStream {
    /// Sends a client's request to the hub, and waits until the stream has capacity for another
    /// request. `permission` is the result of authorising a create request, and `flow` identifies
    /// the client for admission control. Returns false if the stream is closed.
    pub async fn ask(
        &self,
        request: WatchRequest,
        permission: Result<Option<Permit>, CancelReason>,
        flow: Option<Flow>,
    ) -> bool {
        let (room, has_capacity) = oneshot::channel();
        let (permission, permit) = match permission {
            Ok(permit) => (Ok(()), permit),
            Err(reason) => (Err(reason), None),
        };
        let ask = StreamRequest { stream: self.id, request, permission, permit, flow, room };
        self.hub.send(ask).await.is_ok() && has_capacity.await.is_ok()
    }

    /// Closes the stream, and removes its watchers.
    pub fn close(&self) {
        self.hub.do_send(Close(self.id));
    }
}
