//! Writes a member's entries and snapshots to the store.
//!
//! Every member runs a [`Shipper`], but normally only the leader uploads. A follower polls the head
//! of the history every few seconds, and frees its entries up to the head. If writes are waiting
//! and no head advances, a follower ships instead, because the leader may run etcd or be cut off
//! from the store. The follower stops when another member writes a segment first.
//!
//! Roles only avoid duplicate work. All entries are committed, so any member may upload them, and
//! the conditional put resolves races.
//!
//! | file | purpose |
//! | --- | --- |
//! | `attach.rs` | finds this cluster's history, and follows its head |
//! | `begin.rs` | begins a history, and closes earlier ones |
//! | `segments.rs` | uploads entries as segments |
//! | `upkeep.rs` | takes snapshots, merges segments, and runs checks and retention, all in the background |
//! | `checks.rs` | checks the backup, and triggers the repair of flaws |
//! | `retention.rs` | deletes expired objects |
//! | `survey.rs` | reports other open histories |
//! | `encryption.rs` | refuses to continue an encrypted backup in plaintext |
//! | `snapshot.rs` | turns an engine's rows into the parts of a snapshot |
//! | `tap.rs` | receives the entries from the applier |

mod attach;
mod begin;
mod checks;
mod encryption;
mod retention;
mod segments;
mod snapshot;
mod survey;
mod tap;
mod upkeep;

use std::cell::{Cell, RefCell};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use quorate_core::backup::backlog::Relation;
use quorate_core::backup::check::Readings;
use quorate_core::backup::choice::Description;
use quorate_core::backup::clock::RetentionClock;
use quorate_core::backup::digest::StateDigests;
use quorate_core::backup::layout::{HistoryId, Name, SnapshotName};
use quorate_core::backup::succession::{Log, Restored};
use quorate_core::backup::upkeep::{LastSnapshot, Thresholds};
use quorate_core::backup::{Head, Origin, UnixMs};
use quorate_telemetry::metrics::Metrics;
use tokio::sync::{Mutex, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use self::begin::Readiness;
pub use self::snapshot::{MEMORY_BYTES, SnapshotWriter, SpooledSnapshot};
pub use self::tap::Tap;
use crate::catalog::Tail;
use crate::error::BackupError;
use crate::frame::Encoder;
use crate::keys::PublicKey;
use crate::records::Records;
use crate::store::{Retrying, SharedStore, Store, StoreError};

/// The file in a restored member's directory that holds [`Restored`], until the cluster has a
/// history.
pub const RESTORED_FILE: &str = "backup-history.json";

/// The longest time between two looks at the store, also in an idle cluster.
const LOOK_MAX: Duration = Duration::from_secs(30);
/// The minimum interval at which a follower polls the store.
const POLL_MIN: Duration = Duration::from_secs(3);
/// The minimum duration of a round. It bounds the request rate, whatever the store responds.
const ROUND_MIN: Duration = Duration::from_millis(10);
/// The maximum delay before starting a history or serving a waiting snapshot, even if the upload
/// interval is long.
const URGENT_PAUSE: Duration = Duration::from_secs(1);
/// A follower takes the first snapshot of a history if it is still missing after this long.
const FIRST_SNAPSHOT_MS: u64 = 300_000;
const FIRST_RETRY: Duration = Duration::from_millis(50);
const RETRY_MAX: Duration = Duration::from_secs(2);
/// A persistent failure is logged this often.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// A member's role in its cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Role {
    Leader,
    Follower,
    /// The member's data differs from the majority's.
    Diverged,
}

/// The state after an entry, from which digests can be computed.
pub struct StateAt {
    pub index: u64,
    pub keys: u64,
    /// The approximate number of items that computing the digests reads.
    pub items: u64,
    pub digests: Box<dyn FnOnce() -> StateDigests>,
}

/// A member's cluster and engine.
#[derive(Clone, Default)]
pub struct About {
    /// In the form of `--initial-cluster`.
    pub members: String,
    pub has_peers: bool,
    pub compresses: bool,
}

/// What a shipper needs of its member.
#[async_trait(?Send)]
pub trait Source {
    fn role(&self) -> Role;

    fn now(&self) -> UnixMs;

    /// Returns a number that is unlikely to repeat on another member or after a restart.
    fn random(&self) -> u32;

    /// Returns the published state. Its last entry has already been pushed to the tap.
    fn state(&self) -> StateAt;

    fn about(&self) -> About;

    /// Waits until this member has applied everything that was committed before the call. Returns
    /// false if no quorum confirms the commit index.
    async fn catch_up(&self) -> bool;

    /// Passes `writer` a state that includes every entry applied so far.
    async fn snapshot(&self, writer: SnapshotWriter) -> Result<SpooledSnapshot, String>;

    /// Called once the cluster has a history, so that [`Options::restored`] is not used again.
    fn forget_restore(&self);
}

/// The settings of a shipper.
#[derive(Clone)]
pub struct Options {
    pub cluster: u64,
    pub member: u64,
    pub learners_max: u64,
    pub interval: Duration,
    pub retention: Option<Duration>,
    pub key: Option<PublicKey>,
    /// Whether a member without a key may continue an encrypted backup.
    pub allows_unencrypted: bool,
    pub check_interval: Duration,
    /// The number of bytes that checks may download per day.
    pub check_bytes: u64,
    pub thresholds: Thresholds,
    pub restored: Option<Restored>,
}

/// The history that this member has identified as its cluster's.
#[derive(Clone)]
struct Attached {
    id: HistoryId,
    origin: Origin,
    tail: Tail,
    /// Whether this member appends no more, because of a flaw, a record or its own seal.
    is_left: bool,
    /// Whether the encryption check has passed since another member could last have written.
    may_upload: bool,
    snapshot: Option<LastSnapshot>,
    /// When `tail` was last known to be current. `None` if it has to be read again.
    confirmed: Option<Instant>,
}

impl Attached {
    fn head(&self) -> Head {
        self.tail.end.head
    }

    fn has_ended(&self) -> bool {
        self.is_left || self.tail.end.is_sealed
    }
}

/// Uploads a member's entries and snapshots. Its loops share one thread, and hold no borrow across
/// an `await`.
pub struct Shipper {
    source: Box<dyn Source>,
    tap: Arc<Tap>,
    store: SharedStore,
    retrying: Retrying,
    options: Options,
    metrics: &'static Metrics,
    started: UnixMs,
    attached: RefCell<Option<Attached>>,
    /// Whether this member ships, as the leader or in its place.
    is_shipping: Cell<bool>,
    /// Whether the store has passed the probe for conditional puts.
    is_probed: Cell<bool>,
    /// The records at the last look.
    records: RefCell<Records>,
    /// The note of a restore, until the cluster has a history.
    restored: RefCell<Option<Restored>>,
    waiting: Cell<Option<begin::Waiting>>,
    /// The open histories that the metrics describe.
    shown_open: RefCell<Vec<(HistoryId, Description)>>,
    /// The segments that this member has written since its last check, which need not read them.
    written: RefCell<Readings>,
    /// The entry that the history must reach before a pending snapshot is uploaded.
    wanted_index: Cell<u64>,
    /// The time of the oldest write that was shipped but is not restorable, because the history has
    /// no snapshot.
    unprotected_since: Cell<Option<UnixMs>>,
    /// When a segment last included digests.
    digested: Cell<Option<Instant>>,
    /// The snapshot that was newest when a check found a flaw. Cleared when a check passes.
    flawed_snapshot: Cell<Option<SnapshotName>>,
    /// Whether the backup was encrypted when this member last looked.
    is_encrypted: Cell<bool>,
    /// The retention clock, and when it was last advanced.
    clock: Cell<Option<(RetentionClock, Instant)>>,
    seen_heads: RefCell<Vec<upkeep::SeenHead>>,
    /// Signals each change of `attached`, `is_shipping` and `is_probed`.
    changed: watch::Sender<()>,
    /// Held during a round, because the flush at shutdown runs rounds of its own.
    round: Mutex<()>,
}

/// What the main loop remembers between its rounds.
struct Rounds {
    /// Whether this member ships although it is not the leader.
    stands_in: bool,
    polled: Instant,
    /// The heads seen by the last poll. `None` if that poll failed.
    heads: Option<Vec<(HistoryId, Head)>>,
}

/// When the next round begins.
enum Next {
    AtOnce,
    InTurn,
    Later,
}

impl Shipper {
    pub fn new(
        source: Box<dyn Source>,
        tap: Arc<Tap>,
        store: SharedStore,
        options: Options,
    ) -> Self {
        Shipper {
            started: source.now(),
            source,
            tap,
            retrying: Retrying(store.clone()),
            store,
            restored: RefCell::new(options.restored.clone()),
            options,
            metrics: Metrics::global(),
            attached: RefCell::new(None),
            is_shipping: Cell::new(false),
            is_probed: Cell::new(false),
            records: RefCell::default(),
            waiting: Cell::new(None),
            shown_open: RefCell::default(),
            written: RefCell::default(),
            wanted_index: Cell::new(0),
            unprotected_since: Cell::new(None),
            digested: Cell::new(None),
            flawed_snapshot: Cell::new(None),
            is_encrypted: Cell::new(false),
            clock: Cell::new(None),
            seen_heads: RefCell::default(),
            changed: watch::Sender::new(()),
            round: Mutex::new(()),
        }
    }

    /// Ships until the future is dropped.
    pub async fn run(&self) {
        self.metrics.backup_enabled.set(1.0);
        tokio::join!(biased; self.run_rounds(), self.run_upkeep(), self.run_survey(), self.run_gauges());
    }

    /// Ships the pending entries before the member stops. Never starts a new history, because its
    /// snapshot would come too late.
    pub async fn flush(&self) {
        let _round = self.round.lock().await;
        while self.tap.backlog().is_due() && self.source.role() != Role::Diverged {
            let shipped = async {
                let is_ready = self.is_at_head().await?
                    || self.attach_to_best(&self.look().await?).await? && self.can_append();
                Ok::<_, BackupError>(is_ready && self.ship_segment().await.map(|_| true)?)
            };
            match shipped.await {
                Ok(true) => {}
                Ok(false) => return,
                Err(error) => {
                    return tracing::warn!(%error, "cannot ship the last writes to the backup");
                }
            }
        }
    }

    fn look_interval(&self) -> Duration {
        self.options.check_interval.min(LOOK_MAX)
    }

    async fn run_rounds(&self) {
        let mut rounds = Rounds { stands_in: false, polled: Instant::now(), heads: None };
        let (mut failures, mut retry) = (Failures::new("ship to the backup"), FIRST_RETRY);
        loop {
            // An idle member looks too, because another cluster may have taken its history.
            let idle = self.look_interval().min(self.expiry_interval());
            timeout(idle, self.tap.wait(|| self.has_work())).await.ok();
            let began = Instant::now();
            match self.one_round(&mut rounds).await {
                Ok(next) => {
                    failures.end();
                    retry = FIRST_RETRY;
                    match next {
                        Next::AtOnce => self.pause_until(began + ROUND_MIN).await,
                        Next::InTurn => self.pause_until(began + self.options.interval).await,
                        Next::Later => sleep(POLL_MIN).await,
                    }
                }
                Err(error) => {
                    failures.add(&error);
                    sleep(retry).await;
                    retry = (2 * retry).min(RETRY_MAX);
                }
            }
        }
    }

    async fn pause_until(&self, end: Instant) {
        loop {
            sleep_until(end.min(Instant::now() + URGENT_PAUSE)).await;
            if Instant::now() >= end || self.is_urgent() {
                return;
            }
        }
    }

    /// Whether this member still has to start shipping, or a snapshot is waiting for its entry.
    /// Both also happen in an idle cluster.
    fn is_urgent(&self) -> bool {
        let head = self.attached().map(|attached| attached.head().entry.index);
        let has_not_begun = match self.is_shipping.get() {
            true => !self.is_confirmed() || !self.is_probed.get(),
            false => self.source.role() == Role::Leader,
        };
        has_not_begun || self.wanted_index.get() > head.unwrap_or(0)
    }

    fn has_work(&self) -> bool {
        self.is_urgent() || self.tap.backlog().is_due() || self.unprotected_since.get().is_some()
    }

    async fn one_round(&self, rounds: &mut Rounds) -> Result<Next, BackupError> {
        let _round = self.round.lock().await;
        let role = self.source.role();
        rounds.stands_in &= role == Role::Follower;
        self.set_shipping(role == Role::Leader || rounds.stands_in);
        let poll = POLL_MIN.max(3 * self.options.interval);
        if !self.is_shipping.get() {
            if rounds.polled.elapsed() < poll {
                return Ok(Next::InTurn);
            }
            rounds.polled = Instant::now();
            rounds.stands_in = self.poll(&mut rounds.heads, poll).await? && role == Role::Follower;
            if !rounds.stands_in {
                return Ok(Next::InTurn);
            }
            tracing::info!("the leader does not ship the backup, so this member does");
            self.set_shipping(true);
        }
        rounds.heads = None;
        match self.attach_to_ship().await? {
            Readiness::Again => return Ok(Next::InTurn),
            Readiness::Deferred => return Ok(Next::Later),
            Readiness::Joined if std::mem::take(&mut rounds.stands_in) => {
                self.set_shipping(false);
                return Ok(Next::InTurn);
            }
            Readiness::Ready | Readiness::Joined => {}
        }
        let shipped = self.ship_segment().await?;
        rounds.stands_in &= shipped != segments::Shipped::ByAnother;
        Ok(if shipped == segments::Shipped::All { Next::InTurn } else { Next::AtOnce })
    }

    /// Polls the store as a follower. Returns whether the backup has stalled, although writes are
    /// waiting or the cluster has lost its history.
    async fn poll(
        &self,
        seen: &mut Option<Vec<(HistoryId, Head)>>,
        patience: Duration,
    ) -> Result<bool, BackupError> {
        let before = seen.take();
        let is_overdue = || {
            let oldest = self.tap.backlog().oldest_write();
            // The difference is absolute, so that setting the clock back cannot hide a write.
            let age = oldest.map(|time| self.source.now().abs_diff(time));
            age.is_some_and(|age| u128::from(age) >= patience.as_millis())
        };
        let relation = self.follow_head().await?;
        if relation == Some(Relation::Same)
            && !is_overdue()
            && self.unprotected_since.get().is_none()
        {
            return Ok(false);
        }
        let look = self.look().await?;
        // A head that is ahead of this member's log may be the work of its leader.
        if relation == Some(Relation::Ahead) && !self.source.catch_up().await {
            return Ok(false);
        }
        let has_history = self.attach_to_best(&look).await?
            && self.attached().is_some_and(|attached| !attached.has_ended());
        let is_lost =
            !has_history && self.attached().is_some() && relation != Some(Relation::Forgotten);
        // Another cluster's heads may move for ever.
        let backlog = self.tap.backlog();
        let own = look.found.into_iter().filter(|it| {
            it.has_own_cluster_id && backlog.relation(it.end.head.entry) == Relation::Same
        });
        *seen = Some(own.map(|found| (found.id, found.end.head)).collect());
        drop(backlog);
        let unprotected = self.unprotected_since.get().map(|time| self.source.now().abs_diff(time));
        Ok(*seen == before && (is_lost || is_overdue() || unprotected > Some(FIRST_SNAPSHOT_MS)))
    }

    fn set_shipping(&self, is_shipping: bool) {
        if self.is_shipping.replace(is_shipping) != is_shipping {
            self.metrics.backup_shipping.set(f64::from(u8::from(is_shipping)));
            self.show_open(0, Vec::new());
            self.waiting.set(None);
            self.update(|attached| (attached.confirmed, attached.may_upload) = (None, false));
        }
    }

    fn attached(&self) -> Option<Attached> {
        self.attached.borrow().clone()
    }

    fn is_own(&self, id: &HistoryId) -> bool {
        self.attached.borrow().as_ref().is_some_and(|attached| attached.id == *id)
    }

    /// Whether this member has lately seen the head of a history that goes on.
    fn is_confirmed(&self) -> bool {
        let is_recent = |at: Instant| at.elapsed() < self.look_interval();
        self.attached().is_some_and(|it| it.confirmed.is_some_and(is_recent) && !it.has_ended())
    }

    /// Makes the next round begin another history, if `id` is the attached one.
    fn leave(&self, id: &HistoryId) {
        self.update(|attached| attached.is_left |= attached.id == *id);
        self.tap.wake();
    }

    /// Applies `change` to the attached history's state, and frees the backlog up to its head.
    fn update(&self, change: impl FnOnce(&mut Attached)) {
        if let Some(attached) = &mut *self.attached.borrow_mut() {
            change(attached);
            let head = attached.head();
            self.note_head(&attached.id, head.entry.index);
            let mut backlog = self.tap.backlog();
            let oldest = backlog.oldest_write();
            let shipped = backlog.release(head.entry.index);
            drop(backlog);
            drop(shipped);
            let since = self.unprotected_since.get().or(oldest).or(Some(head.time));
            self.unprotected_since.set(since.filter(|_| attached.snapshot.is_none()));
            let restorable = attached.snapshot.map_or(0, |_| head.time);
            self.metrics.backup_restorable.set(restorable as f64 / 1000.0);
            if let Some(snapshot) = attached.snapshot {
                self.metrics.backup_last_snapshot.set(snapshot.name.point.time as f64 / 1000.0);
            }
        }
        self.set_gauges();
        self.changed.send_replace(());
    }

    /// Updates the gauges in a separate loop, because the other loops can block on the store.
    async fn run_gauges(&self) {
        loop {
            self.tap.wait(|| self.has_work()).await;
            self.set_gauges();
            sleep(Duration::from_secs(1)).await;
        }
    }

    fn set_gauges(&self) {
        let backlog = self.tap.backlog();
        let (oldest, bytes) = (backlog.oldest_write(), backlog.bytes());
        drop(backlog);
        let oldest = self.unprotected_since.get().or(oldest);
        let age = oldest.map_or(0, |time| self.source.now().abs_diff(time));
        self.metrics.backup_unshipped_age.set(age as f64 / 1000.0);
        self.metrics.backup_backlog.set(bytes as f64);
    }

    fn encoder(&self, history: &HistoryId) -> Encoder {
        Encoder { history: history.clone(), key: self.options.key.clone() }
    }

    async fn create(
        &self,
        store: &dyn Store,
        history: &HistoryId,
        name: Name,
        object: impl Into<Bytes>,
    ) -> Result<bool, StoreError> {
        let object = object.into();
        let bytes = object.len() as u64;
        let created = store.create(&name.of(history), object).await?;
        self.metrics.backup_uploaded.increment(if created { bytes } else { 0 });
        Ok(created)
    }
}

fn millis(time: Duration) -> i64 {
    time.as_millis().try_into().unwrap_or(i64::MAX)
}

/// Counts the failures of a background task, and logs them at a limited rate.
struct Failures {
    duty: &'static str,
    logged: Option<Instant>,
    is_failing: bool,
}

impl Failures {
    fn new(duty: &'static str) -> Self {
        Failures { duty, logged: None, is_failing: false }
    }

    fn add(&mut self, error: &BackupError) {
        Metrics::global().backup_failures.increment(1);
        if self.logged.is_none_or(|logged| logged.elapsed() >= LOG_INTERVAL) {
            (self.logged, self.is_failing) = (Some(Instant::now()), true);
            tracing::warn!(%error, "cannot {}; trying again", self.duty);
        }
    }

    fn end(&mut self) {
        if std::mem::take(&mut self.is_failing) {
            tracing::info!("can {} again", self.duty);
        }
    }
}
