//! The state that actors publish for all threads. A read uses no mailbox, and does not wait for an actor.
//!
//! [`PublishedState`] is the replicated state, which the applier replaces after each batch of entries. `raft_state.rs` has the
//! state of the raft node, `space.rs` the sizes of the engine, `clock.rs` the time, and `history.rs` the reads of the
//! watch hub.
//!
//! # What does not travel in messages
//!
//! Actors own their state and exchange messages. These parts are the exceptions. As messages, most
//! would cost each request the wake-up of another thread. A name without a path is a field of
//! [`Shared`], whose other fields never change after the start.
//!
//! | part | writer | readers | reason |
//! | --- | --- | --- | --- |
//! | `published`: MVCC snapshot, engine, leases, users, members, alarms, v2 tree | applier | all threads | A read passes no mailbox. Each version is immutable, and replaced atomically |
//! | the value cache (`actors/value_cache.rs`) | committer, reader threads | all threads | A revision's value never changes, so one cache serves all |
//! | `raft`: leader, term, commit index, whether this member is the sole voter, fenced or in quarantine | raft | transport, other actors | Every request checks them. A sole voter answers linearizable reads by them |
//! | `raft`: last tick, WAL progress, disk stall | raft | health checks, lease calls | They need an answer while raft or the disk hangs |
//! | `raft.proposals` (`actors/raft/proposal_queue.rs`) | transport | raft | Proposals queue up during an fsync. A mailbox would wake raft for each of them in vain |
//! | `raft.progress`: the applied index | applier | raft | Saves a wake-up for each batch. Raft asks for a message if something waits |
//! | `deadlines` of leases, under a mutex | lease manager; transport renews | the same | A keep-alive stays on its thread. If the mutex is taken, it becomes a message |
//! | `scheduler`: pools and read queues, under a mutex each | transport, watch hub, reader threads | the same | Work that fits is admitted without a thread switch |
//! | `pins`, under a mutex | long reads, watch hub | compactor | A revision has to be pinned before it is read |
//! | `watch_deliveries`, and each stream's `Outbox` | transport, watch hub | the same | A delivery wakes the hub only if it waits for room |
//! | the backup's backlog (`src/backup/ship/tap.rs`), under a mutex | applier adds, the shipper releases | shipper | Its bound holds while the shipper waits for the store, and a write wakes no further thread |
//! | `has_streams` | watch hub | applier | Without watch streams, a write does not wake the hub |
//! | `hub_backlog`, and its like for each v2 watcher (`actors/v2_watchers.rs`) | applier adds, the receiver subtracts | applier | Backpressure without an acknowledgement for each message |
//! | `sizes`, `measured`, `lifted_live`: engine size and quota | committer, applier, monitor, defragmentation | transport, applier, monitor | Every write checks the quota |
//! | `nospace_raised` | transport and applier set it, the monitor clears it | the same | Of many writes over the quota, only the first logs. The monitor learns that the alarm is this member's own |
//! | `reachable` | peer network; transport notes who applies v2 | transport, raft | Every v2 request checks it, and so does raft right before it proposes a membership change |
//! | `compaction_hashes` | compactor | `HashKV`, corruption check | Read with `published`, on threads without a mailbox |
//! | `snapshot`, `lowered` | snapshotter, applier | transport, monitor, raft | With `published`, they give the storage version. Raft trims its log by `lowered` |
//! | `snapshot_asked` | applier | snapshotter | It overtakes the mailbox, so that outdated large snapshots are skipped |
//! | `v2_batches` | applier | snapshot export | The export needs the v2 tree at the index of an engine view, which it learns on its own thread |
//! | `v2_gets` | transport | applier | Counts reads that never reach the applier |
//! | `reclaiming`, a mutex | defragmentation, applier, committer | | A defragmentation and a received snapshot replace the same files. The migration to checksums pauses meanwhile |
//! | `witnessed`, under a mutex | peer port | peer network, donor | Each connection to a peer begins with what this member has witnessed of it |
//! | `same_restore`, under a mutex | peer port, peer network | raft, donor | Raft messages do not carry the lineage of their sender |
//! | `diverged` | comparison | donor, auto-promotion, snapshot export | They are tasks without a mailbox |
//! | `snapshot_refused` | snapshot export | comparison | The same |
//! | `next_request` | all threads | | A request needs its ID before it is encoded |
//! | `tracer` | raft, applier | transport | Messages carry no trace, so calls without tracing do not pay for it |
//! | tokens (`auth/token/`) | applier; transport extends their lifetime | transport | Every request looks its token up, and a token is valid before its login is answered |
//! | `exit`: the failure flags and the worst finding (`actors/exit.rs`) | any part that fails | actors | It overtakes all mailboxes, so nothing is acknowledged after a failure |
//!
//! Metrics are atomic counters. Transport threads also share limits and caches among themselves,
//! which no actor sees.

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
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering, fence};

use arc_swap::ArcSwap;
use engine_api::Engine;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::actors::exit::Exit;
use crate::actors::peer_messages::Liveness;
use crate::actors::spawn::blocks_here;
use crate::actors::watch::Backlog;
use crate::core::admission::MemoryPlan;
use crate::core::membership::Version;
use crate::core::mvcc::hash::{CompactionHashes, KvHash};
use crate::core::mvcc::{ReadError, ValueReader};
use crate::core::reconfig::{Connectivity, STABLE_AFTER};
use crate::core::repair::lineage::{Claim, Lineage};
use crate::core::repair::witness::{Ledger, Report};
use crate::core::types::{ClusterId, Index, MemberId, Revision, Term};
use crate::core::v2::StoreSnapshot;
use crate::core::watch::StreamId;
use crate::metrics::{InFlight, Metrics};
use crate::scheduler::Scheduler;
use crate::spans::Tracer;

pub use clock::system_time;
pub use history::SharedHistory;
pub use pins::{RevisionPin, RevisionPins};
pub use published::PublishedState;
pub use raft_state::{RaftView, TICKS_MISSED_MAX};
pub use v2::V2Gets;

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
    /// The hashes of compactions, for the comparison with other members. If a snapshot replaces the store, its hashes
    /// go too.
    pub compaction_hashes: ArcSwap<CompactionHashes>,
    /// The live and the physical bytes of the engine, as they were last measured.
    sizes: [AtomicU64; 2],
    /// The last index that `sizes` count.
    measured: AtomicU64,
    /// The bound on live bytes after a NOSPACE alarm was lifted, until space is back. 0 stands for the quota's own
    /// bound.
    lifted_live: AtomicU64,
    /// Whether this member has asked for its NOSPACE alarm since the monitor last looked.
    pub nospace_raised: AtomicBool,
    /// Whether a majority of the voters has other data than this member, whose own checksums hold.
    pub diverged: AtomicBool,
    /// Notified when a snapshot is refused because of `diverged`.
    pub(crate) snapshot_refused: Notify,
    /// The index of the newest snapshot that this member has recorded since its start.
    pub snapshot: AtomicU64,
    /// The index of the newest snapshot that the applier has asked for.
    pub snapshot_asked: AtomicU64,
    /// The entry that lowered the cluster's version last. A server of that version can start from a later snapshot.
    pub lowered: AtomicU64,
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
    /// Whether the watch hub has streams.
    has_streams: AtomicBool,
    /// The state of the v2 API at the last two engine batches. The engine is always at the entry of one of these
    /// batches.
    v2_batches: Mutex<[Option<(Index, StoreSnapshot)>; 2]>,
    pub v2_gets: V2Gets,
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
            compaction_hashes: ArcSwap::default(),
            sizes: Default::default(),
            measured: AtomicU64::new(applied.0),
            lifted_live: AtomicU64::new(0),
            nospace_raised: AtomicBool::new(false),
            diverged: AtomicBool::new(false),
            snapshot_refused: Notify::new(),
            snapshot: AtomicU64::new(0),
            snapshot_asked: AtomicU64::new(0),
            lowered: AtomicU64::new(0),
            committed_at_start: applied,
            founding_revision: None,
            exit: Exit::new().0,
            scheduler: Scheduler::new(MemoryPlan::default(), !blocks_here()),
            tracer: None,
            reclaiming: Mutex::new(()),
            hub_backlog: Backlog::default(),
            watch_deliveries: Mutex::default(),
            has_streams: AtomicBool::new(false),
            v2_batches: Mutex::default(),
            v2_gets: V2Gets::default(),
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
        let version = self.published.load().members.cluster_version?;
        let ready = self.snapshot.load(Ordering::Acquire) >= self.lowered.load(Ordering::Acquire);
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

    /// Whether the watch hub has to get the changes that were published just now.
    pub fn has_streams(&self) -> bool {
        // The applier publishes, and then reads this flag. The hub sets the flag, and then reads the published
        // revision. So either the applier finds the first stream, or the hub finds the new revision.
        fence(Ordering::SeqCst);
        self.has_streams.load(Ordering::Relaxed)
    }

    /// Notes that the first stream was opened, or that the last stream has ended. Answers the published revision. The
    /// hub gets all changes after this revision.
    pub fn set_has_streams(&self, there_are: bool) -> i64 {
        self.has_streams.store(there_are, Ordering::Relaxed);
        fence(Ordering::SeqCst);
        self.published.load().store.revision()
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
        if let Some(hash) = self.compaction_hashes.load().get(at) {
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

    /// Remembers the hash of a compaction.
    pub fn record_compaction_hash(&self, hash: KvHash) {
        self.compaction_hashes.rcu(|hashes| {
            let mut hashes = CompactionHashes::clone(hashes);
            hashes.record(hash);
            hashes
        });
    }
}
