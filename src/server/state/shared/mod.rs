//! The state that threads share. Everything else travels in messages (`actors/mod.rs`).
//!
//! State is shared only for reads, which bypass the actors' mailboxes, and for checks that have to
//! work while an actor hangs. The names in backticks are fields of [`Shared`].
//!
//! | state | writers | why it is shared instead of sent in messages |
//! | --- | --- | --- |
//! | `published`, its value cache | applier; readers and committer | Reads use it directly |
//! | `pins` | long reads, watch hub, applier, compactor | A read must pin its revision before it begins |
//! | `scheduler`, auth tokens | transport, watch hub, applier | Every read needs them for admission |
//! | `limiter` | rule keeper, prefix counter, applier, transport, watch hub | Every call is checked against the limits |
//! | `sizes`, `measured` | committer, applier, monitor, defragmentation | Quota checks never wait |
//! | `disarmed_live` | applier, space manager | Quota checks never wait |
//! | `disk` | space manager, raft, applier, committer, WAL writer, peer connections, exports | Each write checks it, and the writers' threads may hang on the disk |
//! | `space_manager` | the start | It is only an address, which writers on nearly every thread need |
//! | `raft` | raft | Health and leader checks work while raft or the WAL hangs |
//! | `reachable`, `progress_ledger`, `same_restore` | peer connections | Handshakes never wait for raft |
//! | `has_reached_own_version` | whoever asks for the hold | Peers ask for the version without a mailbox |
//! | `refusals` | transport, applier | A refusal of an older client wakes no actor |
//! | `reclaiming` | defragmentation, applier, committer | It guards files during blocking work |
//! | `exit` | any part that fails | A failure must bypass the mailboxes, so that nothing more is acknowledged |
//!
//! Three channels are bounded in bytes, which a mailbox cannot be, so their two ends share a
//! counter: the channels to the watch hub (`hub_backlog`), to watchers (`watch_deliveries`,
//! `v2_watchers.rs`), and to the backup shipper (`Tap`). Request IDs, metrics and trace timings are
//! shared too.

mod clock;
mod disk;
mod history;
mod hold;
mod pins;
mod published;
mod raft_state;
mod refusals;
mod reservations;
mod space;
#[cfg(test)]
pub(crate) mod tests;
mod v2;

use std::collections::BTreeMap;
use std::hash::BuildHasher as _;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use arc_swap::ArcSwap;
use engine_api::Engine;
use parking_lot::Mutex;
use quorate_config::Hold;
use quorate_core::admission::MemoryPlan;
use quorate_core::cluster::membership::Version;
use quorate_core::cluster::reconfig::{Connectivity, STABLE_AFTER};
use quorate_core::mvcc::hash::KvHash;
use quorate_core::mvcc::{ReadError, ValueReader};
use quorate_core::repair::lineage::{Claim, Lineage};
use quorate_core::repair::progress::{Position, ProgressLedger, Report};
use quorate_core::repair::trust::{self, Situation};
use quorate_core::types::{ClusterId, Index, MemberId, Revision, Term};
use quorate_core::watch::StreamId;
use quorate_telemetry::metrics::{InFlight, Metrics};
use quorate_telemetry::spans::Tracer;
use tokio::time::Instant;

use crate::runtime::exit::Exit;
use crate::runtime::spawn::blocks_here;
use crate::scheduler::Scheduler;
use crate::state::hub_backlog::Backlog;
use crate::state::limiter::Limiter;
use crate::state::liveness::Liveness;

pub use clock::system_time;
pub use disk::{DiskState, Overlay};
pub use history::SharedHistory;
pub use pins::{RevisionPin, RevisionPins};
pub use published::{Divergence, LocalState, PublishedState};
pub use raft_state::RaftView;
pub use refusals::Refused;
pub(crate) use reservations::ReservationHandle;
pub use reservations::{ROOM_POLL, SpaceEvent, SpaceReservation};

/// Returns a random number, which differs between restarts.
pub fn random() -> u64 {
    // The standard library seeds `RandomState` from the operating system.
    std::hash::RandomState::new().hash_one(0)
}

/// The shared state of a member.
pub struct Shared {
    pub cluster_id: ClusterId,
    pub member_id: MemberId,
    /// The replicated state after the last applied batch of entries.
    pub published: ArcSwap<PublishedState>,
    pub raft: RaftView,
    pub disk: DiskState,
    pub space_manager: OnceLock<actix::Recipient<SpaceEvent>>,
    /// The revisions that long reads still need.
    pub pins: Arc<RevisionPins>,
    refusals: refusals::Refusals,
    /// The members that the peer network can reach.
    pub reachable: Arc<Liveness>,
    /// The raft log positions that peers have reported, to detect a peer that later loses data.
    pub progress_ledger: Mutex<ProgressLedger>,
    /// The origin of this member's raft log, which distinguishes restored clusters with equal IDs.
    pub lineage: Lineage,
    /// The peers that have ever claimed to descend from the same restore as this member, and
    /// whether their latest connection did.
    pub same_restore: Mutex<BTreeMap<MemberId, bool>>,
    /// The engine's live and physical bytes, as last measured.
    sizes: [AtomicU64; 2],
    /// The last raft index that `sizes` includes.
    measured: AtomicU64,
    /// The raised limit on live bytes after a NOSPACE alarm was disarmed, until enough space is
    /// freed. 0 means the configured limit.
    disarmed_live: AtomicU64,
    /// The commit index in the WAL at startup.
    pub committed_at_start: Index,
    /// The revision at startup, if this member bootstrapped the cluster together with others.
    pub founding_revision: Option<i64>,
    /// How this member holds the cluster version.
    pub hold: Hold,
    /// Whether this process has served the cluster at its own version, which ends a hold by
    /// default.
    has_reached_own_version: AtomicBool,
    /// Where readers of the engine report corruption. Startup replaces the default.
    pub exit: Exit,
    /// The memory budget and the reader threads. Startup replaces the default.
    pub scheduler: Arc<Scheduler>,
    /// The limits by prefix, user and address.
    pub limiter: Arc<Limiter>,
    /// `None` unless calls are traced.
    pub tracer: Option<Tracer>,
    /// Locked while a defragmentation runs, and while a snapshot replaces the engine. Both work on
    /// the same files.
    pub reclaiming: Mutex<()>,
    /// The bytes of events in the watch hub's mailbox.
    pub hub_backlog: Backlog,
    /// The watch streams that have sent responses since the hub last checked.
    pub(crate) watch_deliveries: Mutex<Vec<StreamId>>,
    /// False in the simulator.
    has_system_clock: bool,
    started: Instant,
    /// `started` as Unix time in milliseconds.
    started_unix_ms: u64,
    next_request: AtomicU64,
}

impl Shared {
    /// Creates the state of a member that has just loaded its data directory.
    pub fn new(cluster_id: ClusterId, member_id: MemberId, published: PublishedState) -> Self {
        let unix_ms = system_time().0 as u64 / 1_000_000;
        let shared = Shared::started_at(cluster_id, member_id, published, unix_ms, random());
        Shared { has_system_clock: true, ..shared }
    }

    /// Like [`Shared::new`], but deterministic: the caller supplies the start time and the
    /// [`random()`] number.
    pub fn started_at(
        cluster_id: ClusterId,
        member_id: MemberId,
        published: PublishedState,
        unix_ms: u64,
        random: u64,
    ) -> Self {
        // As in etcd, a request ID starts with two bytes of the member ID. etcd derives the rest
        // from the clock, but some machines boot with the same time every time. A replayed entry
        // could then have the ID of a new request, and complete it. So the counter starts at
        // random.
        let first = (member_id.0 << 48) | (random >> 17);
        let (engine, applied) = (published.engine.clone(), published.applied);
        let start = Position { term: published.term, index: applied };
        let shared = Shared {
            cluster_id,
            member_id,
            published: ArcSwap::from_pointee(published),
            raft: RaftView::default(),
            disk: DiskState::default(),
            space_manager: OnceLock::new(),
            pins: Arc::default(),
            refusals: Default::default(),
            reachable: Arc::default(),
            progress_ledger: Mutex::default(),
            lineage: Lineage::default(),
            same_restore: Mutex::default(),
            sizes: Default::default(),
            measured: AtomicU64::new(applied.0),
            disarmed_live: AtomicU64::new(0),
            committed_at_start: applied,
            founding_revision: None,
            hold: Hold::Default,
            has_reached_own_version: AtomicBool::new(false),
            exit: Exit::new().0,
            scheduler: Scheduler::new(MemoryPlan::default(), !blocks_here()),
            limiter: Arc::default(),
            tracer: None,
            reclaiming: Mutex::new(()),
            hub_backlog: Backlog::default(),
            watch_deliveries: Mutex::default(),
            has_system_clock: false,
            started: Instant::now(),
            started_unix_ms: unix_ms,
            next_request: AtomicU64::new(first),
        };
        shared.set_synced(start);
        shared.measure(&*engine);
        shared
    }

    /// Returns the oldest release that can run on this member's data: normally the cluster version.
    /// After a downgrade, it drops only once a raft snapshot contains the lowered version.
    pub fn storage_version(&self) -> Option<Version> {
        let now = self.published.load();
        let version = now.members.cluster_version?;
        let ready = now.local.downgrade_snapshot.is_none();
        Some(if ready { version } else { Version { minor: version.minor + 1, ..version } })
    }

    /// Whether `engine` is still the current one. Blocks during a snapshot install or a
    /// defragmentation.
    pub fn still_uses(&self, engine: &Arc<dyn Engine>) -> bool {
        let _settled = self.reclaiming.lock();
        Arc::ptr_eq(engine, &self.published.load().engine)
    }

    /// Returns a new request ID, unique in the cluster.
    pub fn next_id(&self) -> u64 {
        self.next_request.fetch_add(1, Ordering::Relaxed).wrapping_add(1)
    }

    /// Returns what member `id` last reported about its raft log.
    pub fn report_of(&self, id: MemberId) -> Option<Report> {
        self.progress_ledger.lock().reports.get(&id).copied()
    }

    /// Returns the lineage and term that this member reports to its peers.
    pub fn claim(&self) -> Claim {
        Claim { lineage: self.lineage, term: self.settled().term }
    }

    /// See [`trust::is_listed`].
    pub fn lists(&self, id: MemberId) -> bool {
        trust::is_listed(&self.published.load().members, self.member_id, id)
    }

    /// Whether a report from peer `id` is trusted enough to stop this member.
    pub fn trusts(&self, id: MemberId) -> bool {
        let ours = self.lineage.restore;
        let theirs = ours.filter(|_| self.same_restore.lock().get(&id) == Some(&true));
        trust::may_stop_or_overwrite(ours, theirs, Situation::Running { is_listed: self.lists(id) })
    }

    /// How well this member is connected to member `id`.
    pub fn contact(&self, id: MemberId) -> Connectivity {
        match self.reachable.since(id) {
            None => Connectivity::None,
            Some(since) if since.elapsed() >= STABLE_AFTER => Connectivity::Stable,
            Some(_) => Connectivity::Recent,
        }
    }

    /// Like [`Shared::contact`], for a decision that needs the disk of member `id`.
    pub fn contact_with_disk(&self, id: MemberId) -> Connectivity {
        if self.is_stalled(id) { Connectivity::Stalled } else { self.contact(id) }
    }

    /// Runs `read` on the newest published state, and retries if a concurrent compaction removed
    /// the data.
    ///
    /// # Errors
    /// `Storage`, `Damaged` and `Superseded` mean that the engine has failed, and stop the member.
    pub fn read<T>(
        &self,
        mut read: impl FnMut(&PublishedState, &ValueReader<'_>) -> Result<T, ReadError>,
    ) -> Result<T, ReadError> {
        loop {
            let now = self.published.load();
            match read(&now, &ValueReader::new(&*now.engine).with_cache(&*now.value_cache)) {
                // A compaction overtook this read. The retry succeeds or returns `Compacted`.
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

    /// Returns the `HashKV` at revision `at`, with the current revision and term. If `at` is a
    /// recent compaction's revision, it returns the hash and compact revision stored at that time.
    pub fn hash_kv(&self, at: i64) -> Result<(KvHash, i64, Term), ReadError> {
        if let Some(hash) = self.published.load().local.compaction_hashes.get(at) {
            let now = self.published.load();
            return Ok((hash, now.store.revision(), now.term));
        }
        self.read(|now, values| {
            let _reading = InFlight::new(Metrics::global().db_open_read_txns.clone());
            let view = values.view()?;
            // Retry if the view may lack revisions that the MVCC snapshot still expects.
            if self.published.load().store.compact_revision() != now.store.compact_revision() {
                return Err(ReadError::Superseded(Revision::default()));
            }
            Ok((now.store.hash_kv(view, at)?, now.store.revision(), now.term))
        })
    }
}
