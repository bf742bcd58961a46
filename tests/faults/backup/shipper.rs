//! Tests the backup shipper without a member. An in-memory store and a paused clock let days of
//! checks and retention run in moments.

use std::cell::Cell;
use std::collections::VecDeque;
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use quorate_backup::keys::PrivateKey;
use quorate_backup::ship::{
    About, Options, Role, Shipper, SnapshotWriter, Source, SpooledSnapshot, StateAt, Tap,
};
use quorate_backup::store::{Failure, Listing, MemoryStore, Store, StoreError};
use quorate_core::backup::backlog::{AppliedEntry, Backlog};
use quorate_core::backup::layout::HistoryId;
use quorate_core::backup::succession::Restored;
use quorate_core::backup::upkeep::Thresholds;
use quorate_core::backup::{Head, Point};
use quorate_proto::raftpb;
use tokio::time::{Instant, sleep};

const MINUTE: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_hours(1);
const DAY_MS: i64 = 86_400_000;

#[derive(Default)]
struct Bucket {
    objects: MemoryStore,
    requests: Mutex<Vec<String>>,
    /// Requests that contain the text fail. A put ignores that, but is refused as existing if
    /// the failure is transient.
    fault: Mutex<Option<(String, Failure)>>,
    /// The delays of the next replies that list the histories.
    delays: Mutex<VecDeque<Duration>>,
    /// Reads that contain the text find no object.
    hidden: Mutex<Option<String>>,
    /// A deletion of several objects ends after half of them.
    cuts_deletes: AtomicBool,
}

impl Bucket {
    fn note(&self, text: String) -> Result<(), StoreError> {
        self.requests.lock().unwrap().push(text.clone());
        match &*self.fault.lock().unwrap() {
            Some((part, kind)) if text.contains(part) => Err(StoreError { text, kind: *kind }),
            _ => Ok(()),
        }
    }

    fn fail(&self, part: &str, kind: Failure) {
        *self.fault.lock().unwrap() = Some((part.to_owned(), kind));
    }

    fn archive(&self, name: &str) {
        self.fail(&format!("get {name}"), Failure::Archived);
    }

    fn names(&self, part: &str) -> Vec<String> {
        self.objects.0.lock().keys().filter(|name| name.contains(part)).cloned().collect()
    }

    /// The matching requests since the last call.
    fn take(&self, method: &str, part: &str) -> Vec<String> {
        let all = std::mem::take(&mut *self.requests.lock().unwrap());
        all.into_iter().filter(|it| it.starts_with(method) && it.contains(part)).collect()
    }
}

#[tonic::async_trait]
impl Store for Bucket {
    async fn create(&self, name: &str, object: Bytes) -> Result<bool, StoreError> {
        let is_refused =
            self.note(format!("put {name}")).is_err_and(|it| it.kind == Failure::Transient);
        Ok(!is_refused && self.objects.create(name, object).await?)
    }

    async fn get(&self, name: &str) -> Result<Option<Bytes>, StoreError> {
        self.note(format!("get {name}"))?;
        if self.hidden.lock().unwrap().as_ref().is_some_and(|part| name.contains(part)) {
            return Ok(None);
        }
        self.objects.get(name).await
    }

    async fn list(&self, folder: &str) -> Result<Listing, StoreError> {
        self.note(format!("list {folder} after {:020}", 0))?;
        let listing = self.objects.list(folder).await;
        let delay = self.delays.lock().unwrap().pop_front_if(|_| folder.is_empty());
        if let Some(delay) = delay {
            sleep(delay).await;
        }
        listing
    }

    async fn list_after(
        &self,
        folder: &str,
        after: &str,
    ) -> Result<Vec<(String, u64)>, StoreError> {
        self.note(format!("list {folder} after {after}"))?;
        self.objects.list_after(folder, after).await
    }

    async fn delete(&self, names: &[String]) -> Result<(), StoreError> {
        if names.len() > 1 && self.cuts_deletes.load(Ordering::Relaxed) {
            self.objects.delete(&names[..names.len() / 2]).await?;
            return Err(StoreError { text: "cut".to_owned(), kind: Failure::Lasting });
        }
        self.objects.delete(names).await
    }
}

#[derive(Clone)]
struct Member {
    role: Role,
    began: Instant,
    ahead_ms: i64,
    /// How long it takes to get a read index, beyond the usual.
    delay: Duration,
    index: Rc<Cell<u64>>,
    /// The state, of which each MiB makes a part.
    state: Bytes,
    tap: Arc<Tap>,
    bucket: Arc<Bucket>,
    options: Options,
}

#[tonic::async_trait(?Send)]
impl Source for Member {
    fn role(&self) -> Role {
        self.role
    }

    fn now(&self) -> i64 {
        20_000 * DAY_MS + self.ahead_ms + self.began.elapsed().as_millis() as i64
    }

    fn random(&self) -> u32 {
        self.now() as u32
    }

    fn state(&self) -> StateAt {
        StateAt { index: self.index.get(), keys: 0, items: 0, digests: Box::new(Default::default) }
    }

    fn about(&self) -> About {
        About::default()
    }

    async fn catch_up(&self) -> bool {
        if self.role == Role::Follower {
            sleep(Duration::from_millis(5)).await;
        }
        if !self.delay.is_zero() {
            sleep(self.delay).await;
        }
        true
    }

    async fn snapshot(&self, writer: SnapshotWriter) -> Result<SpooledSnapshot, String> {
        sleep(Duration::from_millis(5)).await;
        let index = self.index.get();
        let point = Point { index, revision: index as i64, time: self.now() };
        Ok(writer.finish(&self.state, point, "memory", 1).unwrap())
    }

    fn forget_restore(&self) {}
}

impl Member {
    fn new() -> Self {
        let options = Options {
            cluster: 1,
            member: 1,
            learners_max: 1,
            interval: Duration::from_millis(500),
            retention: Some(7 * 24 * HOUR),
            key: None,
            allows_unencrypted: false,
            check_interval: HOUR,
            check_bytes: 1 << 30,
            thresholds: Thresholds::default(),
            restored: None,
        };
        let tap = Arc::new(Tap::new(Backlog::behind(Head::default(), 1 << 20)));
        let (ahead_ms, index, bucket) = Default::default();
        Member {
            role: Role::Leader,
            began: Instant::now(),
            ahead_ms,
            delay: Duration::ZERO,
            index,
            state: "{}".into(),
            tap,
            bucket,
            options,
        }
    }

    /// Runs a new shipper during `work`.
    async fn run(&self, work: impl Future<Output = ()>) {
        let shipper = Shipper::new(
            Box::new(self.clone()),
            self.tap.clone(),
            self.bucket.clone(),
            self.options.clone(),
        );
        tokio::select! { biased; () = work => {}, () = shipper.run() => unreachable!() }
        shipper.flush().await;
    }

    async fn write(&self, count: usize, pause: Duration) {
        for _ in 0..count {
            self.index.update(|index| index + 1);
            let (index, time) = (self.index.get(), self.now());
            let entry = raftpb::Entry { index, term: 1, ..Default::default() };
            let revision = index as i64;
            self.tap.push(vec![AppliedEntry {
                entry,
                request: index,
                revision,
                changes: None,
                time,
                is_write: true,
                is_milestone: false,
                is_late: false,
            }]);
            sleep(pause).await;
        }
    }

    async fn run_and_write(&self, count: usize, pause: Duration) {
        self.run(self.write(count, pause)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_clock_that_is_ahead_expires_nothing_for_a_day_across_restarts() {
    needs::require!(Slow);
    // Release 0.3.0 has left no records.
    for has_records in [true, false] {
        let mut member = Member::new();
        member.run_and_write(16, 6 * HOUR).await;
        member.bucket.objects.0.lock().retain(|name, _| {
            has_records || !name.contains("/checks/") && !name.contains("/clocks/")
        });
        let oldest = member.bucket.names("/snapshots/").remove(0);
        member.ahead_ms = 30 * DAY_MS;
        for hours in (4..=52).step_by(4) {
            member.run_and_write(2, 2 * HOUR - MINUTE).await;
            assert!(hours > 24 || member.bucket.names(&oldest).len() == 1, "after {hours} hours");
        }
        assert!(member.bucket.names(&oldest).is_empty(), "a lasting date has to count");
        assert_eq!(member.bucket.names("/checks/").len(), 2);
    }
}

#[tokio::test(start_paused = true)]
async fn retention_of_any_period_goes_on_across_frequent_leader_changes() {
    needs::require!(Slow);
    for (retention, term) in
        [(600, 360), (40, 25), (40, 5), (4, 25), (14_400, 4000), (86_400, 3000)]
    {
        let (mut member, [retention, term]) =
            (Member::new(), [retention, term].map(Duration::from_secs));
        member.options.retention = Some(retention);
        let terms = (4 * retention.as_secs()).div_ceil(term.as_secs()).max(3);
        for _ in 0..terms {
            member.run_and_write(5, term / 5).await;
            // As if no check had passed.
            member.bucket.objects.0.lock().retain(|name, _| !name.contains("/checks/"));
        }
        let snapshots = member.bucket.names("/snapshots/");
        // One is taken in each half of the period.
        assert!((2..=5).contains(&snapshots.len()), "{retention:?}, {term:?}: {snapshots:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn checksums_rotate_within_the_budget_and_sizes_need_none() {
    needs::require!(Slow);
    let mut member = Member::new();
    (member.state, member.options.thresholds.object_bytes) = (vec![0; 4 << 20].into(), 1);
    member.options.check_bytes = 0;
    member.run_and_write(1, 3 * HOUR).await;
    assert_eq!(member.bucket.take("get", "/parts/"), [""; 0]);
    let parts = member.bucket.names("/parts/");
    assert_eq!(parts.len(), 4);
    member.options.check_bytes = 1;
    for part in parts.iter().cycle().take(6) {
        member.run(sleep(3 * HOUR)).await;
        assert_eq!(member.bucket.take("get", "/parts/"), [format!("get {part}")]);
    }
    member.options.check_bytes = 0;
    member.bucket.objects.0.lock().get_mut(&parts[2]).unwrap().truncate(9);
    member.run(sleep(MINUTE)).await;
    assert_eq!(member.bucket.names("/snapshots/").len(), 2);
}

#[tokio::test(start_paused = true)]
async fn an_archived_object_is_replaced_within_one_interval() {
    needs::require!(Slow);
    for kind in ["/origin", "/snapshots/", "/parts/", "/merged/", "/log/"] {
        let member = Member::new();
        let work = async {
            member.write(110, MINUTE).await;
            member.bucket.archive(&member.bucket.names(kind)[0]);
            for wait in [HOUR, 5 * HOUR] {
                sleep(wait).await;
                assert_eq!(member.bucket.names("/snapshots/").len(), 2, "{kind}");
            }
        };
        member.run(work).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_start_passes_over_a_history_that_it_cannot_read() {
    needs::require!(Slow);
    for kind in [Failure::Archived, Failure::Denied] {
        let mut member = Member::new();
        member.run_and_write(2, MINUTE).await;
        member.bucket.fail(member.bucket.names("/origin")[0].split('/').next().unwrap(), kind);
        if kind == Failure::Archived {
            member.bucket.archive(&member.bucket.names("/origin")[0]);
        } else {
            member.run_and_write(2, MINUTE).await;
            assert_eq!(member.bucket.names("/origin").len(), 1, "it may be encrypted");
            member.options.allows_unencrypted = true;
        }
        member.run_and_write(2, MINUTE).await;
        assert_eq!(["/origin", "/snapshots/"].map(|it| member.bucket.names(it).len()), [2, 2]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_flawed_snapshot_from_the_future_leads_to_a_new_history() {
    needs::require!(Slow);
    let mut member = Member { ahead_ms: DAY_MS, ..Member::new() };
    member.run_and_write(1, MINUTE).await;
    member.ahead_ms = 0;
    member.bucket.archive(&member.bucket.names("/parts/")[0]);
    member.run(sleep(5 * HOUR)).await;
    assert_eq!(["/origin", "/snapshots/"].map(|it| member.bucket.names(it).len()), [2, 3]);
}

#[tokio::test(start_paused = true)]
async fn a_store_that_spoils_every_snapshot_gets_one_in_an_interval() {
    needs::require!(Slow);
    let member = Member::new();
    member.bucket.fail("/parts/", Failure::Archived);
    member.run_and_write(1, 10 * HOUR).await;
    assert!((10..=14).contains(&member.bucket.names("/snapshots/").len()));
}

#[tokio::test(start_paused = true)]
async fn a_lasting_conflict_is_retried_as_a_failure() {
    needs::require!(Slow);
    for put in ["/log/0", "put records/0"] {
        let member = Member::new();
        member.bucket.fail(put, Failure::Transient);
        member.run_and_write(2, MINUTE).await;
        let tries = member.bucket.take("put", put).len();
        assert!((20..80).contains(&tries), "{put}: {tries}");
    }
}

#[tokio::test(start_paused = true)]
async fn shipping_merges_checks_and_retention_do_not_list_the_names_of_merged_segments() {
    needs::require!(Slow);
    let member = Member::new();
    let work = async {
        member.write(200, MINUTE).await;
        member.bucket.take("", "");
        member.write(130, MINUTE).await;
    };
    member.run(work).await;
    let lists = member.bucket.take("list", "/log after");
    let after = |list: &String| list.rsplit(' ').next().unwrap().parse::<u64>().unwrap();
    assert!(lists.iter().map(after).min().unwrap() >= 64);
}

#[tokio::test(start_paused = true)]
async fn no_lost_object_lets_a_member_without_the_key_upload() {
    needs::require!(Slow);
    for lost in [&[][..], &["/origin"], &["/log/"], &["/snapshots/"], &["/snapshots/", "/log/"]] {
        let mut member = Member::new();
        member.options.key = Some(PrivateKey::generate().public);
        member.run_and_write(3, MINUTE).await;
        member.bucket.objects.0.lock().retain(|name, _| !lost.iter().any(|it| name.contains(it)));
        let before = member.bucket.names("");
        member.options.key = None;
        member.run_and_write(1, MINUTE).await;
        assert_eq!(member.bucket.names(""), before, "without {lost:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_history_that_a_flaw_has_ended_expires() {
    needs::require!(Slow);
    let mut member = Member::new();
    member.options.retention = Some(4 * HOUR);
    member.run_and_write(3, MINUTE).await;
    let origin = member.bucket.names("/origin").remove(0);
    member.bucket.objects.0.lock().get_mut(&origin).unwrap().truncate(9);
    for is_kept in [true, false] {
        member.run_and_write(3, HOUR - MINUTE).await;
        let left = member.bucket.names(origin.trim_end_matches("origin"));
        assert_eq!(left.len() > 1, is_kept, "{left:?}");
        assert!(left.iter().any(|name| name.contains("/log/")), "its seal stays");
    }
}

#[tokio::test(start_paused = true)]
async fn retention_keeps_the_snapshot_before_a_damaged_one() {
    needs::require!(Slow);
    let mut member = Member::new();
    member.options.retention = Some(4 * HOUR);
    member.run_and_write(1, MINUTE).await;
    // Another key is a reason for a second snapshot.
    member.options.key = Some(PrivateKey::generate().public);
    member.run_and_write(1, MINUTE).await;
    let snapshots = member.bucket.names("/snapshots/");
    assert_eq!(snapshots.len(), 2);
    member.run_and_write(1, 2 * HOUR + MINUTE).await;
    member.bucket.archive(&member.bucket.names("/parts/")[1]);
    member.run_and_write(1, MINUTE).await;
    for (pause, kept) in [(3 * HOUR + MINUTE, 1), (4 * HOUR, 0)] {
        member.run_and_write(1, pause).await;
        assert_eq!(member.bucket.names(&snapshots[0]).len(), kept);
    }
}

#[tokio::test(start_paused = true)]
async fn a_clock_that_is_ahead_at_a_gap_expires_no_history() {
    needs::require!(Slow);
    let mut member = Member::new();
    member.run_and_write(3, MINUTE).await;
    let oldest = member.bucket.names("/snapshots/").remove(0);
    for ahead_ms in [0, 30 * DAY_MS] {
        let origin = member.bucket.names("/origin").pop().unwrap();
        member.bucket.archive(&origin);
        member.ahead_ms = ahead_ms;
        member.run_and_write(3, MINUTE).await;
    }
    assert_eq!(member.bucket.names("/origin").len(), 3);
    assert_eq!(member.bucket.names(&oldest).len(), 1);
}

#[tokio::test(start_paused = true)]
async fn followers_that_step_in_together_begin_one_history() {
    needs::require!(Slow);
    let one = Member { role: Role::Follower, ..Member::new() };
    let other =
        Member { role: Role::Follower, bucket: one.bucket.clone(), ahead_ms: 1, ..Member::new() };
    tokio::join!(one.run_and_write(2, MINUTE), other.run_and_write(2, MINUTE));
    assert_eq!(one.bucket.names("/origin").len(), 1);
}

/// A leader may be cut off between its look at the store and its read index.
#[tokio::test(start_paused = true)]
async fn a_member_with_an_old_listing_begins_no_second_history() {
    let next = Member::new();
    let deposed = Member { delay: MINUTE, ..next.clone() };
    next.write(1, Duration::ZERO).await;
    let meanwhile = async {
        sleep(MINUTE / 6).await;
        next.run_and_write(1, MINUTE / 6).await;
    };
    tokio::join!(deposed.run(sleep(3 * MINUTE)), meanwhile);
    assert_eq!(next.bucket.names("/origin").len(), 1);
}

fn note() -> Restored {
    let (history, parent) = (HistoryId::new(DAY_MS, 1), HistoryId::new(0, 1));
    Restored { history, parent, revision: Some(1), open: Vec::new() }
}

/// A shipper's thread may stall at any of its listings, while another member begins.
#[tokio::test(start_paused = true)]
async fn a_late_reply_to_a_listing_begins_no_second_history() {
    for (restored, delay) in [(None, MINUTE), (Some(note()), MINUTE / 2)] {
        for earlier in 0..2 {
            let mut member = Member::new();
            member.options.restored = restored.clone();
            let delays = std::iter::repeat_n(Duration::ZERO, earlier).chain([delay]);
            member.bucket.delays.lock().unwrap().extend(delays);
            member.write(1, Duration::ZERO).await;
            let meanwhile = async {
                sleep(MINUTE / 6).await;
                assert!(member.bucket.delays.lock().unwrap().is_empty());
                member.run_and_write(1, MINUTE / 6).await;
            };
            tokio::join!(member.run(sleep(3 * MINUTE)), meanwhile);
            let origins = member.bucket.names("/origin").len();
            assert_eq!(origins, 1, "{delay:?} after {earlier} listings, with {restored:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn two_clusters_of_one_restore_command_have_a_history_each() {
    let mut first = Member::new();
    let history = note().history;
    first.options.restored = Some(note());
    let options = Options { cluster: 2, ..first.options.clone() };
    let second = Member { bucket: first.bucket.clone(), options, ..Member::new() };
    first.run_and_write(1, MINUTE).await;
    assert_eq!(first.bucket.names("/origin"), [format!("{history}/origin")]);
    second.run_and_write(1, MINUTE).await;
    assert_eq!(first.bucket.names("/origin").len(), 2);
}

#[tokio::test(start_paused = true)]
async fn a_store_that_calls_every_object_missing_ends_no_history() {
    let member = Member::new();
    member.run_and_write(10, MINUTE).await;
    *member.bucket.hidden.lock().unwrap() = Some(String::new());
    member.run_and_write(10, MINUTE).await;
    member.bucket.hidden.lock().unwrap().take();
    let work = async {
        member.write(1, MINUTE).await;
        *member.bucket.hidden.lock().unwrap() = Some(String::new());
        member.write(10, MINUTE).await;
    };
    member.run(work).await;
    let counts = ["records/0", "/origin", "/snapshots/"].map(|it| member.bucket.names(it).len());
    assert_eq!(counts, [1; 3]);
    assert!(member.bucket.names("/log/").pop().unwrap().ends_with("0031"));
}

#[tokio::test(start_paused = true)]
async fn the_only_copy_of_merged_segments_stays_whatever_its_read_returns() {
    for is_hidden in [true, false] {
        let mut member = Member::new();
        member.options.thresholds.merge_objects = 4;
        member.bucket.cuts_deletes.store(true, Ordering::Relaxed);
        let work = async {
            while member.bucket.names("/merged/").is_empty() {
                member.write(1, Duration::from_secs(5)).await;
            }
            let merged = member.bucket.names("/merged/").remove(0);
            match is_hidden {
                true => *member.bucket.hidden.lock().unwrap() = Some(merged.clone()),
                false => {
                    drop(member.bucket.objects.0.lock().insert(merged.clone(), "<html>".into()))
                }
            }
            member.write(5, Duration::from_secs(5)).await;
            assert_eq!(member.bucket.names(&merged).len(), 1);
        };
        member.run(work).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_lost_object_is_replaced_within_a_minute() {
    for (kind, at) in [("/snapshots/", 0), ("/parts/", 0), ("/log/", 1), ("/log/", 3)] {
        let member = Member::new();
        let work = async {
            member.write(5, 2 * MINUTE).await;
            let (lost, before) =
                (member.bucket.names(kind).remove(at), member.bucket.names("/snapshots/"));
            member.bucket.objects.0.lock().remove(&lost);
            sleep(MINUTE).await;
            assert!(
                member.bucket.names("/snapshots/").iter().any(|it| !before.contains(it)),
                "{lost}"
            );
        };
        member.run(work).await;
    }
}
