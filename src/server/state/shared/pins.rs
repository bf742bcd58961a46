//! Pins the revisions that long reads and lagging watchers still need. A compaction takes effect at
//! once for new requests, but waits a limited time before it deletes pinned revisions.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};

/// How long a compaction waits for pins at most. This is Kubernetes' compaction interval.
const WAIT_MAX: Duration = Duration::from_secs(300);
/// The maximum wait if a client is waiting for the deletes (`--physical`). It is below etcdctl's
/// default timeout.
const HURRIED_WAIT_MAX: Duration = Duration::from_secs(3);
/// A compaction ignores a pin whose client has read nothing for this long.
const IDLE_MAX: Duration = Duration::from_secs(10);
/// How often a waiting compaction checks these limits.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Default)]
pub struct RevisionPins {
    state: Mutex<State>,
    changed: Notify,
    hurried: Notify,
}

#[derive(Default)]
struct State {
    pins: BTreeMap<u64, Pinned>,
    next_id: u64,
    /// Revisions below this one may have been dropped.
    floor: i64,
    /// The deadline of each pending compaction that a client waits for, by revision.
    deadlines: BTreeMap<i64, Instant>,
}

impl State {
    /// Returns the earliest deadline of the compactions from `at` on, since later ones queue up
    /// behind the one at `at`.
    fn deadline(&self, at: i64) -> Option<Instant> {
        self.deadlines.range(at..).map(|(_, deadline)| *deadline).min()
    }

    fn raise_floor(&mut self, at: i64) {
        self.floor = self.floor.max(at);
        self.deadlines.retain(|hurried, _| *hurried > at);
    }
}

#[derive(Default)]
struct Pinned {
    /// `None` pins all revisions.
    revision: Option<i64>,
    idle_since: Option<Instant>,
}

impl RevisionPins {
    /// Pins all revisions. Load the published state *afterwards*, so that no compaction slips in
    /// between, and then call [`RevisionPin::narrow`].
    pub fn pin(self: &Arc<Self>) -> RevisionPin {
        let mut state = self.state.lock();
        let id = state.next_id;
        state.next_id += 1;
        state.pins.insert(id, Pinned::default());
        RevisionPin { pins: self.clone(), id }
    }

    /// Waits until a compaction at `at`, published at `since`, may drop revisions. Pins that are
    /// still below `at` then become invalid.
    pub async fn release_below(&self, at: i64, since: Instant) {
        while !self.try_release_below(at, since.elapsed() >= WAIT_MAX) {
            timeout(CHECK_INTERVAL, self.changed.notified()).await.ok();
        }
    }

    /// Shortens the wait of the compaction at `at` to a few seconds, because a client waits for it.
    pub fn hurry(&self, at: i64) {
        let mut state = self.state.lock();
        if at > state.floor {
            state.deadlines.entry(at).or_insert(Instant::now() + HURRIED_WAIT_MAX);
            self.hurried.notify_waiters();
        }
    }

    /// Invalidates the pins below `at`. Call this before publishing a store that lacks their
    /// revisions.
    pub fn lose_below(&self, at: i64) {
        self.state.lock().raise_floor(at);
    }

    /// Returns a revision at or above which nothing has been dropped since startup.
    pub fn floor(&self) -> i64 {
        self.state.lock().floor
    }

    /// Whether any pin has lost its revision. Its holder may still need later revisions, and move
    /// the pin forward.
    pub fn has_lost_pin(&self) -> bool {
        let state = self.state.lock();
        state.pins.values().any(|pin| pin.revision.is_some_and(|revision| revision < state.floor))
    }

    /// Like [`RevisionPins::release_below`], but returns false instead of waiting.
    pub fn try_release_below(&self, at: i64, is_overdue: bool) -> bool {
        let mut state = self.state.lock();
        let dropped = state.floor..at;
        let blocks = |pin: &Pinned| {
            pin.revision.is_none_or(|revision| dropped.contains(&revision))
                && pin.idle_since.is_none_or(|since| since.elapsed() < IDLE_MAX)
        };
        let may_drop = is_overdue
            || state.deadline(at).is_some_and(|deadline| deadline <= Instant::now())
            || !state.pins.values().any(blocks);
        if may_drop {
            state.raise_floor(at);
        }
        may_drop
    }
}

/// Keeps a revision readable, until the pin is dropped or a compaction stops waiting for it.
pub struct RevisionPin {
    pins: Arc<RevisionPins>,
    id: u64,
}

impl RevisionPin {
    /// Unpins the revisions below `revision`.
    pub fn narrow(&self, revision: i64) {
        self.pins.state.lock().pins.entry(self.id).or_default().revision = Some(revision);
        self.pins.changed.notify_one();
    }

    /// Records whether the read is waiting for its client.
    pub fn set_idle(&self, is_idle: bool) {
        let since = is_idle.then(Instant::now);
        self.pins.state.lock().pins.entry(self.id).or_default().idle_since = since;
    }

    /// Waits until this pin blocks a compaction that a client waits for. Returns the time at which
    /// the pin will become invalid.
    pub async fn hurried(&self) -> Instant {
        loop {
            let hurried = self.pins.hurried.notified();
            if let Some(deadline) = self.deadline() {
                return deadline;
            }
            hurried.await;
        }
    }

    fn deadline(&self) -> Option<Instant> {
        let state = self.pins.state.lock();
        state.deadline(state.pins[&self.id].revision?.saturating_add(1))
    }

    /// Whether the pinned revision is still intact. If so, all reads *before* this call were valid.
    pub fn holds(&self) -> bool {
        let state = self.pins.state.lock();
        state.pins[&self.id].revision >= Some(state.floor)
    }

    /// Whether `revision` is at or above the pinned one, and still intact.
    pub fn covers(&self, revision: i64) -> bool {
        let state = self.pins.state.lock();
        state.pins[&self.id].revision.is_some_and(|pinned| revision >= pinned.max(state.floor))
    }
}

impl Drop for RevisionPin {
    fn drop(&mut self) {
        self.pins.state.lock().pins.remove(&self.id);
        self.pins.changed.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn wait_of(pins: &RevisionPins, at: i64) -> Duration {
        let since = Instant::now();
        pins.release_below(at, since).await;
        since.elapsed()
    }

    #[tokio::test(start_paused = true)]
    async fn a_compaction_waits_once_and_for_a_bounded_time() {
        for (is_idle, wait) in [(false, WAIT_MAX), (true, IDLE_MAX)] {
            let pins = Arc::new(RevisionPins::default());
            let pin = pins.pin();
            pin.narrow(5);
            pin.set_idle(is_idle);
            assert_eq!((wait_of(&pins, 5).await, pin.holds()), (Duration::ZERO, true));
            assert_eq!((wait_of(&pins, 6).await, pin.holds()), (wait, false));
            assert_eq!(wait_of(&pins, 7).await, Duration::ZERO);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_read_that_has_only_begun_holds_a_compaction_until_its_end() {
        let pins = Arc::new(RevisionPins::default());
        let (pin, step) = (pins.pin(), Duration::from_millis(10));
        let read = async move {
            tokio::time::sleep(step).await;
            pin.narrow(5);
            tokio::time::sleep(step).await;
            assert!(pin.holds());
        };
        assert_eq!(tokio::join!(wait_of(&pins, 6), read).0, 2 * step);
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_that_waits_hurries_its_compaction_and_earlier_ones() {
        let pins = Arc::new(RevisionPins::default());
        let [old, new] = [5, 7].map(|revision| {
            let pin = pins.pin();
            pin.narrow(revision);
            pin
        });
        pins.hurry(7);
        assert_eq!(old.hurried().await, Instant::now() + HURRIED_WAIT_MAX);
        assert_eq!(new.deadline(), None);
        assert_eq!(wait_of(&pins, 6).await, HURRIED_WAIT_MAX);
        assert_eq!(wait_of(&pins, 7).await, Duration::ZERO);
        assert_eq!(wait_of(&pins, 8).await, WAIT_MAX);
    }
}
