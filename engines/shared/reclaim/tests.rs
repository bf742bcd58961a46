use std::cell::{Cell, RefCell};
use std::thread;

use engine_api::Engine;
use engine_conformance::{Model, Rng};

use super::*;

/// A source engine that tracks its changes, and the target engine that it is copied to.
struct Copied {
    source: Model,
    changes: RefCell<Changes>,
    target: Model,
    /// The size of the largest batch committed to `target`.
    batch_bytes: Cell<u64>,
    durable: Cell<bool>,
    rng: RefCell<Rng>,
}

impl Copied {
    fn new(seed: u64) -> Self {
        Copied {
            source: Model::default(),
            changes: RefCell::default(),
            target: Model::default(),
            batch_bytes: Cell::new(0),
            durable: Cell::new(true),
            rng: RefCell::new(Rng::new(seed)),
        }
    }

    fn commit(&self, batch: &Batch) {
        self.source.commit(batch, Durability::Buffered).unwrap();
        self.changes.borrow_mut().note(batch);
    }

    /// Commits random changes to a set of about 300 rows of about 20 kB each.
    fn commit_some(&self, batches: u64) {
        let rng = &mut *self.rng.borrow_mut();
        for _ in 0..batches {
            let mut batch = Batch::default();
            for _ in 0..rng.below(30) {
                let table = Table::ALL[rng.below(Table::ALL.len() as u64) as usize];
                let key = rng.below(60).to_be_bytes().to_vec();
                if rng.one_in(3) {
                    batch.delete(table, key);
                } else {
                    let len = rng.below(40_000) as usize;
                    batch.put(table, key, rng.bytes(len));
                }
            }
            self.commit(&batch);
        }
    }

    fn committed(&self) -> Result<CommittedView<'_>, EngineError> {
        Ok(CommittedView { view: self.source.view()?, changed: self.changes.borrow_mut().take() })
    }

    /// A `TryNextView` that never finds a commit in progress.
    fn newer(&self) -> Result<Option<CommittedView<'_>>, EngineError> {
        self.committed().map(Some)
    }

    fn write(&self, batch: &Batch, durability: Durability) -> Result<(), EngineError> {
        let bytes = batch.ops.iter().map(|op| op.len() as u64).sum();
        self.batch_bytes.set(self.batch_bytes.get().max(bytes));
        self.durable
            .set(durability == Durability::Durable || batch.is_empty() && self.durable.get());
        self.target.commit(batch, durability)
    }

    fn assert_equal(&self, context: &str) {
        let rows = |engine: &Model, table| {
            let mut rows = Vec::new();
            let view = engine.view().unwrap();
            view.scan(table, Bound::Unbounded, Bound::Unbounded, &mut |key, value| {
                rows.push((key.to_vec(), value.to_vec()));
                ControlFlow::Continue(())
            })
            .unwrap();
            rows
        };
        for table in Table::ALL {
            let (expected, found) = (rows(&self.source, table), rows(&self.target, table));
            assert!(expected == found, "{context}: {table} differs");
        }
    }
}

fn copier(turn: &ReclaimLock) -> Copier<'_> {
    Copier::new(turn, Path::new("/the/file").to_path_buf(), 1 << 20, u64::MAX)
}

#[test]
fn a_copy_is_equal_whatever_is_committed_meanwhile() {
    needs::require!(Slow);
    let slices = Cell::new(0);
    for seed in 1..=30 {
        let context = format!("seed {seed}");
        let copied = Copied::new(seed);
        copied.commit_some(20);
        copied.changes.borrow_mut().begin();
        let next = || {
            slices.set(slices.get() + 1);
            copied.commit_some(slices.get() % 3);
            copied.committed()
        };
        let mut newer = || {
            let commits = copied.rng.borrow_mut().one_in(3);
            if commits { Ok(None) } else { next().map(Some) }
        };
        let mut write = |batch: &Batch, durability| copied.write(batch, durability);
        let turn = ReclaimLock::default();
        let mut copier = copier(&turn);
        let mut first = next;
        copier.copy_all(&mut first, &mut newer, &mut write).unwrap();
        assert!(copied.durable.get(), "{context}");
        // Commits continue at a lower rate.
        let mut calmer = || {
            let mut batch = Batch::default();
            let key = copied.rng.borrow_mut().below(60).to_be_bytes().to_vec();
            batch.put(Table::Lease, key.clone(), "small");
            batch.delete(Table::Key, key);
            copied.commit(&batch);
            copied.committed()
        };
        copier.catch_up(&mut calmer, &mut write).unwrap();
        copied.commit_some(3);
        copier.complete(&mut || copied.committed(), &mut write).unwrap();
        assert!(copied.durable.get(), "{context}");
        copied.assert_equal(&context);
        // A batch holds at most two slices plus one row.
        assert!(copied.batch_bytes.get() < 2 * SLICE_BYTES + 50_000, "{context}");
    }
    assert!(slices.get() > 100, "only {} slices in all", slices.get());
}

#[test]
fn commits_that_are_faster_than_the_copy_end_it() {
    let turn = ReclaimLock::default();
    let expect_outrun = |result: Result<(), EngineError>| {
        let error = result.unwrap_err().to_string();
        assert!(error.starts_with("reclaim space in /the/file: commits are faster"), "{error}");
    };
    // Every round finds as many new changes as the last.
    let copied = Copied::new(1);
    copied.changes.borrow_mut().begin();
    let mut write = |batch: &Batch, durability| copied.write(batch, durability);
    let busy = || {
        let mut batch = Batch::default();
        batch.put(Table::Alarm, "large", vec![1; CAUGHT_UP_BYTES as usize]);
        copied.commit(&batch);
        copied.committed()
    };
    let mut next = busy;
    let mut copier = copier(&turn);
    copier.copy_all(&mut next, &mut || busy().map(Some), &mut write).unwrap();
    expect_outrun(copier.catch_up(&mut next, &mut write));
    // The memory for tracking changed keys is limited.
    let mut batch = Batch::default();
    batch.put(Table::Key, vec![1; NOTED_BYTES_MAX / 8], "");
    (0..9).for_each(|_| copied.commit(&batch));
    expect_outrun(copier.copy_all(&mut || copied.committed(), &mut || copied.newer(), &mut write));
}

/// A commit can take as long as a sync, and a client is waiting for the copy to finish.
#[test]
fn a_copy_does_not_wait_for_commits() {
    let turn = ReclaimLock::default();
    let copied = Copied::new(1);
    let mut batch = Batch::default();
    (0..9).for_each(|n| batch.put(Table::Key, vec![n], vec![n; SLICE_BYTES as usize]));
    copied.commit(&batch);
    copied.changes.borrow_mut().begin();
    let mut write = |batch: &Batch, durability| copied.write(batch, durability);
    let mut waits = 0;
    let mut next = || {
        waits += 1;
        copied.committed()
    };
    let mut copier = copier(&turn);
    let mut busy = || -> Result<Option<CommittedView<'_>>, EngineError> {
        copied.commit_some(1);
        Ok(None)
    };
    copier.copy_all(&mut next, &mut busy, &mut write).unwrap();
    assert_eq!(waits, 1);
    copier.complete(&mut || copied.committed(), &mut write).unwrap();
    copied.assert_equal("in the end");
}

/// Commits continue during the copy, and a commit that finds the disk full stops the member.
#[test]
fn a_copy_leaves_space_for_commits() {
    let turn = ReclaimLock::default();
    let copied = Copied::new(1);
    let mut batch = Batch::default();
    (0..40).for_each(|n| batch.put(Table::Key, vec![n], vec![n; 1 << 20]));
    copied.commit(&batch);
    copied.changes.borrow_mut().begin();
    // Copies 40 MiB with `disk` MiB free. Returns the MiB copied, and the result.
    let copy = |disk: u64| {
        let written = Cell::new(0_u64);
        let mut copier = Copier::new(&turn, Path::new("/the/file").to_path_buf(), 40 << 20, 0);
        copier.free = Box::new(|| Some((disk << 20) - written.get()));
        let mut write = |batch: &Batch, durability| {
            written.set(written.get() + batch.ops.iter().map(|op| op.len() as u64).sum::<u64>());
            copied.write(batch, durability)
        };
        let mut newer = || copied.newer();
        let done = copier.copy_all(&mut || copied.committed(), &mut newer, &mut write);
        (written.get() >> 20, done.map_err(|error| error.to_string()))
    };
    let full = "reclaim space in /the/file: it takes about 40 MiB more, and the disk has 60 MiB \
                left, which writes need";
    assert_eq!(copy(60), (0, Err(full.to_owned())));
    assert_eq!(copy(80), (40, Ok(())));
    // The copy would fit, but would leave too little free space. Only the second space check, after
    // 8 MiB, detects this.
    let (written, done) = copy(70);
    assert_eq!(written, 8);
    assert!(done.unwrap_err().contains("the disk has 61 MiB left"));
    assert!(free_bytes(Path::new("/")).is_some() && free_bytes(Path::new("/the/file")).is_none());
}

/// An operator must be able to defragment a stopped member on a nearly full disk.
#[test]
fn a_copy_without_commits_may_take_the_last_space() {
    let turn = ReclaimLock::default();
    let looks = |rate| (Copier::new(&turn, "/".into(), 1, rate).free)().is_some();
    assert!(looks(0) && !looks(ALONE));
}

#[test]
fn a_cancelled_copy_ends_and_the_next_one_does_not() {
    let turn = ReclaimLock::default();
    let copied = Copied::new(1);
    let mut batch = Batch::default();
    (0..3).for_each(|n| batch.put(Table::Key, vec![n], vec![n; SLICE_BYTES as usize]));
    copied.commit(&batch);
    copied.changes.borrow_mut().begin();
    let mut write = |batch: &Batch, durability| copied.write(batch, durability);
    // A cancellation before `begin` has no effect.
    turn.cancel();
    let running = turn.begin();
    let mut newer = || copied.newer();
    copier(&turn).copy_all(&mut || copied.committed(), &mut newer, &mut write).unwrap();
    let mut slices = 0;
    let mut cancelling = || {
        slices += 1;
        turn.cancel();
        copied.committed()
    };
    let result = copier(&turn).copy_all(&mut cancelling, &mut newer, &mut write);
    assert!(matches!(result, Err(EngineError::Cancelled)), "{result:?}");
    assert_eq!(slices, 1);
    drop(running);
    // Cancelling wakes a throttled copy.
    let _running = turn.begin();
    thread::scope(|scope| {
        let waits = scope.spawn(|| turn.wait_until(Instant::now() + Duration::from_secs(3600)));
        turn.cancel();
        let result = waits.join().unwrap();
        assert!(matches!(result, Err(EngineError::Cancelled)), "{result:?}");
    });
}

#[test]
fn the_rate_holds_until_commits_are_faster_and_is_lower_while_they_come() {
    let started = Instant::now();
    let after = |ms| started + Duration::from_millis(ms);
    let mib = |n: u64, met_commits| Slice { bytes: n << 20, met_commits, at_end: false };
    let mut pace = CopyThrottle::new(2 << 20, 5 << 20, started);
    assert_eq!(pace.next(&mib(1, false), after(0)), after(500));
    // A late slice delays all later slices.
    assert_eq!(pace.next(&mib(1, false), after(600)), after(1100));
    assert_eq!(pace.next(&mib(1, true), after(1100)), after(3100));
    // The engine still counts as busy shortly after a commit.
    assert_eq!(pace.next(&mib(1, false), after(2099)), after(5100));
    assert_eq!(pace.next(&mib(1, false), after(5100)), after(5600));
    // Beyond the expected size, commits no longer reduce the rate. Beyond twice that size, the copy
    // is not throttled.
    assert_eq!(pace.next(&mib(1, true), after(5600)), after(6100));
    assert_eq!(pace.next(&mib(5, true), after(6100)), after(6100));
}

#[test]
fn without_a_rate_a_copy_is_done_before_its_client_gives_up() {
    let started = Instant::now();
    let after = |ms| started + Duration::from_millis(ms);
    let mib = |n: u64, met_commits| Slice { bytes: n << 20, met_commits, at_end: false };
    let mut pace = CopyThrottle::new(0, 100 << 20, started);
    assert_eq!(pace.next(&mib(20, false), after(1)), after(1), "nobody is disturbed");
    assert_eq!(pace.next(&mib(20, true), after(2)), after(600));
    // Later slices make up for a delay.
    assert_eq!(pace.next(&mib(20, true), after(1700)), after(900));
    assert_eq!(pace.next(&mib(40, true), after(1701)), after(1500));
    assert_eq!(pace.next(&mib(40, true), after(2500)), after(1500), "commits are fast");
    assert_eq!(pace.next(&mib(1, false), after(3501)), after(3501));
    let mut large = CopyThrottle::new(0, 1280 << 20, started);
    assert_eq!(large.next(&mib(128, true), after(0)), after(500));
    assert_eq!(large.next(&mib(512, true), after(500)), after(2000), "the rest at full speed");
}
