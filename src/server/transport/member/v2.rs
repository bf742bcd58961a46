//! Requests of the v2 API. Its users are looked at before: see `transport/access`.

use std::cell::RefCell;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::BytesMut;
use tokio::sync::oneshot;

use super::Member;
use super::propose::Proposed;
use crate::actors::appends::Appends;
use crate::actors::raft::GetAppends;
use crate::actors::request::RequestError;
use crate::actors::v2::{GetStats, Watch, Watching};
use crate::core::apply;
use crate::core::auth::access::Caller;
use crate::core::command::{Command, Logged, V2Request};
use crate::core::quota::Sizes;
use crate::core::v2::{self, Stats, TEXT_BYTES_MAX};

/// The bytes that a node takes beside its path and its value.
const NODE_OVERHEAD: u64 = 256;
/// The entries of requests with up to so many bytes lie together in a pack.
const PACKED_MAX: usize = 1 << 10;
/// The bytes of a pack.
const PACK_BYTES: usize = 32 << 10;

thread_local! {
    /// What is left of the pack for the next entries. Three more threads read an entry and count as its owners. In a pack,
    /// they find the entries of a group in a row, with a single counter. Only the log keeps a pack: the tree copies what it
    /// needs.
    static PACK: RefCell<BytesMut> = RefCell::default();
}

/// A request that waits until this member has applied it. The store's refusals are [`RequestError::Apply`].
pub struct ProposedV2<'m>(Proposed<'m>);

impl Future for ProposedV2<'_> {
    type Output = Result<v2::Reply, RequestError>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.0).poll(cx).map_ok(|answered| match answered.reply {
            apply::Reply::V2(reply) => reply,
            other => unreachable!("a request of the v2 API is answered by {other:?}"),
        })
    }
}

impl Member {
    /// Proposes a request and waits until this member has applied it.
    ///
    /// # Errors
    /// Any [`RequestError`]; the store's refusals are `Apply`.
    pub async fn propose_v2(
        self: &Arc<Self>,
        request: V2Request,
    ) -> Result<v2::Reply, RequestError> {
        self.begin_v2(request)?.await
    }

    /// Proposes a request.
    ///
    /// # Errors
    /// If this member does not take it.
    pub fn begin_v2(self: &Arc<Self>, request: V2Request) -> Result<ProposedV2<'_>, RequestError> {
        let bytes = request.path.len() + request.value.len() + request.prev_value.len();
        // Deletions, and new TTLs, need no room.
        if matches!(&*request.method, "PUT" | "POST") && request.refresh != Some(true) {
            self.check_v2_room(NODE_OVERHEAD + (request.path.len() + request.value.len()) as u64)?;
        }
        let encode = |logged: Logged| match &logged.command {
            Command::V2(request) if bytes <= PACKED_MAX => PACK.with_borrow_mut(|pack| {
                if pack.capacity() < 2 * PACKED_MAX {
                    *pack = BytesMut::with_capacity(PACK_BYTES);
                }
                request.encode_as(logged.id, pack)
            }),
            _ => logged.encode(),
        };
        self.begin(Caller::NOBODY, Command::V2(request), encode).map(ProposedV2)
    }

    /// Refuses a write that leaves the state of the v2 API larger than a snapshot may be, or, together with the engine,
    /// larger than the space quota.
    fn check_v2_room(&self, cost: u64) -> Result<(), RequestError> {
        let held = self.shared.published.load().v2.text_bytes();
        let Sizes { live, physical } = self.shared.sizes();
        let sizes = Sizes { live: live + held, physical };
        let quota = self.shared.quota(self.limits.quota);
        if held + cost > TEXT_BYTES_MAX || quota.exceeded(sizes, cost).is_some() {
            return Err(RequestError::OverQuota);
        }
        Ok(())
    }

    /// The appends of this member.
    ///
    /// # Errors
    /// `Stopped`.
    pub async fn appends(&self) -> Result<Appends, RequestError> {
        let appends = self.actors.raft.send(GetAppends).await;
        Ok(appends.map_err(|_| RequestError::Stopped)?.unwrap_or_default())
    }

    /// Begins a watch.
    ///
    /// # Errors
    /// `Stopped`; `Apply` if the history no longer has the index that the watch begins with.
    pub async fn watch_v2(&self, watch: v2::Watch) -> Result<Watching, RequestError> {
        let (reply, watching) = oneshot::channel();
        self.actors.applier.do_send(Watch { watch, reply });
        let watching = watching.await.map_err(|_| RequestError::Stopped)?;
        watching.map_err(|error| RequestError::Apply(error.into()))
    }

    /// The statistics of this member's store.
    ///
    /// # Errors
    /// `Stopped`.
    pub async fn v2_stats(&self) -> Result<Stats, RequestError> {
        let (reply, stats) = oneshot::channel();
        self.actors.applier.do_send(GetStats(reply));
        stats.await.map_err(|_| RequestError::Stopped)
    }
}
