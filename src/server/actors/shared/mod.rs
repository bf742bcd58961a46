//! The state that threads share. Everything else travels in messages (`actors/mod.rs`).
//!
//! State is shared only for reads, which pass no mailbox, and for checks that have to answer while
//! an actor hangs. The names are fields of [`Shared`]; its other fields are constant.
//!
//! | state | writers | why it is not a message |
//! | --- | --- | --- |
//! | `published`, its value cache | applier; readers and committer | Reads use it directly |
//! | `pins` | long reads, watch hub | A read pins its revision before it begins |
//! | `scheduler`, auth tokens | transport, watch hub, applier | Each read is admitted by them |
//! | `sizes`, `measured`, `lifted_live` | committer, applier, monitor | The quota holds mid-commit |
//! | `raft` | raft | Health and leader checks answer while raft or the WAL hangs |
//! | `reachable`, `witnessed`, `same_restore` | peer connections | So do peer handshakes |
//! | `reclaiming` | defragmentation, applier | It guards files that a blocked thread uses |
//! | `exit` | any part that fails | It overtakes all mailboxes, so nothing more is acknowledged |
//!
//! Three channels have a bound in bytes, which a mailbox lacks, and share it between their two
//! ends: to the watch hub (`hub_backlog`), to watchers (`watch_deliveries`, `v2_watchers.rs`), and
//! to the backup shipper (`Tap`). Request IDs, metrics and trace timings are shared too.

mod clock;
mod history;
mod pins;
mod published;
mod raft_state;
mod space;
#[cfg(test)]
pub(crate) mod tests;
mod v2;

use std::collections::BTreeMap;
use std::hash::BuildHasher as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use arc_swap::ArcSwap;
use engine_api::Engine;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::actors::exit::Exit;
use crate::actors::peer_messages::Liveness;
use crate::actors::spawn::blocks_here;
use crate::actors::watch::Backlog;
use crate::core::admission::MemoryPlan;
use crate::core::membership::Version;
use crate::core::mvcc::hash::KvHash;
use crate::core::mvcc::{ReadError, ValueReader};
use crate::core::reconfig::{Connectivity, STABLE_AFTER};
use crate::core::repair::lineage::{Claim, Lineage};
use crate::core::repair::witness::{Ledger, Report};
use crate::core::types::{ClusterId, Index, MemberId, Revision, Term};
use crate::core::watch::StreamId;
use crate::metrics::{InFlight, Metrics};
use crate::scheduler::Scheduler;
use crate::spans::Tracer;

pub use clock::system_time;
pub use history::SharedHistory;
pub use pins::{RevisionPin, RevisionPins};
pub use published::{Divergence, LocalState, PublishedState};
pub use raft_state::{RaftView, TICKS_MISSED_MAX};

/// A random number. Another start of a member is unlikely to get the same number.
pub fn random() -> u64 {
    // The standard library takes the keys of its maps from the system's randomness.
    std::hash::RandomState::new().hash_one(0)
}

/// The shared state of a member.
pub struct Shared {
    pub cluster_id: ClusterId,
    pub member_id: MemberId,
    /// The replicated state after the last applied batch of entries.
    pub published: ArcSwap<PublishedState>,
    pub raft: RaftView,
    /// The revisions that long reads still need.
    pub pins: Arc<RevisionPins>,
    /// The members that the peer network can reach.
    pub reachable: Arc<Liveness>,
    /// What the other members have reported of their logs.
    pub witnessed: Mutex<Ledger>,
    /// What the raft log descends from.
    pub lineage: Lineage,
    /// The peers that have ever named this member's restore, and whether their last connection has.
    pub same_restore: Mutex<BTreeMap<MemberId, bool>>,
    /// The live and the physical bytes of the engine, as they were last measured.
    sizes: [AtomicU64; 2],
    /// The last index that `sizes` count.
    measured: AtomicU64,
    /// The bound on live bytes after a NOSPACE alarm was lifted, until space is back. 0 stands for the quota's own
    /// bound.
    lifted_live: AtomicU64,
    /// The commit index in the log when this member started.
    pub committed_at_start: Index,
    /// The revision at the start, if this member has started as one of several founders.
    pub founding_revision: Option<i64>,
    /// Where readers of the engine report damage. A start puts the member's own handle here.
    pub exit: Exit,
    /// The memory budget and the reader threads. A start puts the configured one here.
    pub scheduler: Arc<Scheduler>,
    /// `None` unless calls are traced.
    pub tracer: Option<Tracer>,
    /// Locked while a defragmentation runs, and while a snapshot replaces the engine. Both work on the same files.
    pub reclaiming: Mutex<()>,
    /// The changes on their way from the applier to the watch hub.
    pub hub_backlog: Backlog,
    /// The watch streams that have sent responses since the hub last looked.
    pub(crate) watch_deliveries: Mutex<Vec<StreamId>>,
    /// Whether the member follows the system's clock. In a simulation it does not.
    has_system_clock: bool,
    started: Instant,
    /// `started` in milliseconds since 1970.
    started_unix_ms: u64,
    next_request: AtomicU64,
}

impl Shared {
    /// The state of a member that has just read its data directory.
    pub fn new(cluster_id: ClusterId, member_id: MemberId, published: PublishedState) -> Self {
        let unix_ms = system_time().0 as u64 / 1_000_000;
        let shared = Shared::started_at(cluster_id, member_id, published, unix_ms, random());
        Shared { has_system_clock: true, ..shared }
    }

    /// As [`Shared::new`], at so many milliseconds since 1970, and with a number of [`random()`].
    pub fn started_at(
        cluster_id: ClusterId,
        member_id: MemberId,
        published: PublishedState,
        unix_ms: u64,
        random: u64,
    ) -> Self {
        // As in etcd, the first two bytes are the member's. etcd counts the other bytes from the time. Some machines
        // start with the same time after each boot. There, old requests that are still in the log would have the IDs of
        // new requests, and answer them. So the count begins at a random number.
        let first = (member_id.0 << 48) | (random >> 17);
        let (engine, applied) = (published.engine.clone(), published.applied);
        let shared = Shared {
            cluster_id,
            member_id,
            published: ArcSwap::from_pointee(published),
            raft: RaftView::default(),
            pins: Arc::default(),
            reachable: Arc::default(),
            witnessed: Mutex::default(),
            lineage: Lineage::default(),
            same_restore: Mutex::default(),
            sizes: Default::default(),
            measured: AtomicU64::new(applied.0),
            lifted_live: AtomicU64::new(0),
            committed_at_start: applied,
            founding_revision: None,
            exit: Exit::new().0,
            scheduler: Scheduler::new(MemoryPlan::default(), !blocks_here()),
            tracer: None,
            reclaiming: Mutex::new(()),
            hub_backlog: Backlog::default(),
            watch_deliveries: Mutex::default(),
            has_system_clock: false,
            started: Instant::now(),
            started_unix_ms: unix_ms,
            next_request: AtomicU64::new(first),
        };
        shared.measure(&*engine);
        shared
    }

    /// The oldest release whose servers can take over this member's data. It is the cluster's version. After this
    /// version was lowered, the older release counts only once there is a snapshot behind that entry.
    pub fn storage_version(&self) -> Option<Version> {
        let now = self.published.load();
        let version = now.members.cluster_version?;
        let ready = now.local.downgrade_snapshot.is_none();
        Some(if ready { version } else { Version { minor: version.minor + 1, ..version } })
    }

    /// Whether `engine` is still the member's. It blocks until a running installation or defragmentation has ended.
    pub fn still_uses(&self, engine: &Arc<dyn Engine>) -> bool {
        let _settled = self.reclaiming.lock();
        Arc::ptr_eq(engine, &self.published.load().engine)
    }

    /// A request ID that no other request of the cluster has.
    pub fn next_id(&self) -> u64 {
        self.next_request.fetch_add(1, Ordering::Relaxed).wrapping_add(1)
    }

    /// The last report of member `id` that this member has witnessed.
    pub fn report_of(&self, id: MemberId) -> Option<Report> {
        self.witnessed.lock().reports.get(&id).copied()
    }

    /// What this member tells its peers about its lineage.
    pub fn claim(&self) -> Claim {
        Claim { lineage: self.lineage, term: self.published.load().term }
    }

    /// Whether `id` is a member. Any peer counts as one for a member that has started without a
    /// WAL: until the raft log adds it, or for as long as it is alone in the cluster that it has
    /// founded. It may be the wiped first member of a cluster whose other members were down.
    pub fn lists(&self, id: MemberId) -> bool {
        let members = &self.published.load().members;
        let has_just_founded = self.committed_at_start == Index(1)
            && self.lineage.restore.is_none()
            && members.members().count() + members.removed().count() == 1;
        members.get(id).is_some() || members.get(self.member_id).is_none() || has_just_founded
    }

    /// Whether the word of `id` may stop this member.
    pub fn heeds(&self, id: MemberId) -> bool {
        self.lists(id)
            && (self.lineage.restore.is_none() || self.same_restore.lock().get(&id) == Some(&true))
    }

    /// How well this member is connected to member `id`.
    pub fn contact(&self, id: MemberId) -> Connectivity {
        match self.reachable.since(id) {
            None => Connectivity::None,
            Some(since) if since.elapsed() >= STABLE_AFTER => Connectivity::Stable,
            Some(_) => Connectivity::Recent,
        }
    }

    /// Reads from the newest published state. Reads again if a compaction has removed the data in between.
    ///
    /// # Errors
    /// The errors of `read`. `Storage`, `Damaged` and `Superseded` mean that the engine has failed, and stop the member.
    pub fn read<T>(
        &self,
        mut read: impl FnMut(&PublishedState, &ValueReader<'_>) -> Result<T, ReadError>,
    ) -> Result<T, ReadError> {
        loop {
            let now = self.published.load();
            match read(&now, &ValueReader::new(&*now.engine).with_cache(&*now.value_cache)) {
                // The published state was older than a compaction. The newer state has the answer, or the error
                // `Compacted`.
                Err(ReadError::Superseded(_))
                    if self.published.load().store.compact_revision()
                        > now.store.compact_revision() => {}
                Err(
                    error @ (ReadError::Storage(_)
                    | ReadError::Damaged(_)
                    | ReadError::Superseded(_)),
                ) => {
                    self.exit.engine_failed("storage engine", &error);
                    return Err(error);
                }
                result => return result,
            }
        }
    }

    /// The hash of all keys at main revision `at`, with the revision and the term of the state that it was read from.
    /// For the revision of a remembered compaction, it is the hash of that time, with the compact revision of that
    /// time.
    ///
    /// # Errors
    /// As [`Shared::read`].
    pub fn hash_kv(&self, at: i64) -> Result<(KvHash, i64, Term), ReadError> {
        if let Some(hash) = self.published.load().local.compaction_hashes.get(at) {
            let now = self.published.load();
            return Ok((hash, now.store.revision(), now.term));
        }
        self.read(|now, values| {
            let _reading = InFlight::new(Metrics::global().db_open_read_txns.clone());
            let view = values.view()?;
            // If a compaction has removed revisions from the view, the snapshot must know of the compaction.
            if self.published.load().store.compact_revision() != now.store.compact_revision() {
                return Err(ReadError::Superseded(Revision::default()));
            }
            Ok((now.store.hash_kv(view, at)?, now.store.revision(), now.term))
        })
    }
}
