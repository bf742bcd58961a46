use super::*;
use crate::repair::lineage::{AcceptedRollback, Lineage, RestoreId};
use crate::types::{ClusterId, Index, MemberId, Term};

const START: UnixMs = 1_798_131_600_000;
const IDENTITY: Identity = Identity {
    cluster: ClusterId(1),
    member: MemberId(2),
    lineage: Lineage { restore: None, rollback: None },
};

struct Member {
    times: RevisionTimes,
    now: Sample,
    file: Vec<u8>,
    read_indexes: usize,
}

impl Member {
    fn new() -> Self {
        let applied = Position { term: Term(2), index: Index(5) };
        let now = Sample { uptime: Uptime(0), time: START, revision: 1, applied };
        let mut member =
            Member { times: RevisionTimes::new(IDENTITY), now, file: vec![], read_indexes: 0 };
        member.sample(0, 0);
        member
    }

    fn pass(&mut self, ms: u64, revisions: i64) {
        self.now.uptime.0 += ms;
        self.now.time += ms as i64;
        self.now.revision += revisions;
    }

    fn sample(&mut self, ms: u64, revisions: i64) {
        self.pass(ms, revisions);
        if !self.times.note_idle(self.now) {
            self.read_indexes += 1;
            self.times.confirm(self.now.uptime, self.now);
        }
        if let Some(FileWrite { offset, bytes }) = self.times.take_write() {
            self.file.splice(offset as usize.., bytes);
        }
    }

    fn restart(&mut self) {
        let read = RevisionTimes::decode(IDENTITY, &self.file);
        (self.times, self.now.uptime) = (read.unwrap_or(RevisionTimes::new(IDENTITY)), Uptime(0));
    }

    fn time_of(&mut self, revision: i64) -> Result<i64, Unknown> {
        self.times.view(self.now).time_of(revision).map(|time| time - START)
    }

    fn at(&mut self, ms: i64) -> Result<(i64, i64), Unknown> {
        self.times.view(self.now).revision_at(START + ms).map(|at| (at.revision, at.latest))
    }
}

#[test]
fn an_idle_member_neither_writes_nor_asks_and_still_knows_the_next_time() {
    let mut member = Member::new();
    let file = member.file.clone();
    (0..100).for_each(|_| member.sample(500, 0));
    assert_eq!((&member.file, member.read_indexes), (&file, 1));
    member.pass(100, 2);
    for _before_and_after_a_sample in 0..2 {
        assert_eq!(
            [1, 2, 3, 4].map(|revision| member.time_of(revision)),
            [Err(Unknown::BeforeRecord), Ok(50_000), Ok(50_000), Err(Unknown::Future)]
        );
        assert_eq!(
            [-1, 49_999, 50_000, 50_500, 60_000].map(|ms| member.at(ms)),
            [Err(Unknown::BeforeRecord), Ok((1, 1)), Ok((1, 3)), Ok((3, 3)), Err(Unknown::Future)]
        );
        member.sample(400, 0);
    }
}

#[test]
fn downtime_is_unknown_only_if_the_cluster_has_changed_in_it() {
    for (missed, during) in [(0, Ok((2, 2))), (7, Err(Unknown::Missed))] {
        let mut member = Member::new();
        member.sample(500, 1);
        member.restart();
        member.sample(60_000, missed);
        member.sample(500, 1);
        assert_eq!((member.time_of(2), member.at(30_000)), (Ok(0), during));
        assert_eq!(member.time_of(3 + missed), Ok(60_500));
    }
}

#[test]
fn the_quiet_time_before_an_orderly_stop_stays_known() {
    let mut member = Member::new();
    member.sample(500, 1);
    (0..100).for_each(|_| member.sample(500, 0));
    member.times.note_stop(member.now, 2000);
    member.file.extend(member.times.take_write().unwrap().bytes);
    member.restart();
    member.sample(60_000, 1);
    assert_eq!([member.at(48_000), member.at(49_000)], [Ok((2, 2)), Err(Unknown::Missed)]);
    assert_eq!([member.time_of(2), member.time_of(3)], [Ok(0), Err(Unknown::Missed)]);
}

#[test]
fn a_member_that_was_paused_or_cut_off_does_not_take_itself_for_idle() {
    for is_paused in [true, false] {
        let mut member = Member::new();
        (0..20).for_each(|_| member.sample(500, 0));
        if is_paused {
            member.pass(5000, 0);
        } else {
            member.times.note_cut_off(5000);
        }
        assert!(!member.times.note_idle(member.now));
        member.sample(100, 3);
        assert_eq!((member.time_of(2), member.at(4000)), (Err(Unknown::Missed), Ok((1, 1))));
    }
}

#[test]
fn revisions_that_come_during_a_slow_read_index_are_unknown() {
    let mut member = Member::new();
    member.pass(10_000, 5);
    member.times.confirm(Uptime(500), member.now);
    member.sample(100, 1);
    assert_eq!(member.time_of(7), Err(Unknown::Missed));
}

#[test]
fn a_clock_that_is_set_makes_all_earlier_times_unknown() {
    for (step, restarts) in [(60_000, false), (-60_000, false), (-60_000, true)] {
        let mut member = Member::new();
        member.sample(500, 1);
        if restarts {
            member.restart();
        }
        member.now.time += step;
        assert_eq!(member.time_of(2), Err(Unknown::ClockChanged));
        (0..2).for_each(|_| member.sample(500, 1));
        member.restart();
        assert_eq!(member.time_of(2), Err(Unknown::BeforeRecord));
        assert_eq!(member.time_of(4), Ok(step + 1000));
    }
}

#[test]
fn another_history_does_not_get_the_times_of_this_one() {
    let mut member = Member::new();
    member.sample(500, 9);
    let rollback = Some(AcceptedRollback { term: Term(9), source: MemberId(2) });
    for other in [
        Identity { cluster: ClusterId(9), ..IDENTITY },
        Identity { member: MemberId(9), ..IDENTITY },
        Identity { lineage: Lineage { restore: Some(RestoreId(9)), rollback: None }, ..IDENTITY },
        Identity { lineage: Lineage { restore: None, rollback }, ..IDENTITY },
    ] {
        assert!(RevisionTimes::decode(other, &member.file).is_none(), "{other:?}");
    }
    member.sample(500, -5);
    member.sample(500, 5);
    assert_eq!(member.time_of(10), Ok(1000));
}

#[test]
fn a_full_record_drops_its_oldest_marks() {
    let mut member = Member::new();
    (0..CAPACITY + 10).for_each(|_| member.sample(500, 1));
    assert!(member.times.marks.capacity() <= CAPACITY && member.file.len() < 2 << 20);
    member.restart();
    assert_eq!(member.time_of(2), Err(Unknown::BeforeRecord));
    assert_eq!(member.time_of(20_002), Ok(10_000_000));
}

#[test]
fn no_answer_is_wrong_after_crashes_and_damage() {
    let mut known = 0;
    for seed in 0..100 {
        let (mut random, mut member) = (fastrand::Rng::with_seed(seed), Member::new());
        // The true time of each revision, indexed by revision.
        let mut truth = vec![-1, -1];
        for _ in 0..100 {
            let ms = if random.u8(..10) == 0 { random.u64(2..9000) } else { SAMPLE_MS };
            if random.u8(..20) == 0 {
                let at = random.usize(..member.file.len());
                match random.u8(..3) {
                    0 => member.file.truncate(at),
                    1 => member.file[at] ^= random.u8(1..),
                    _ => {}
                }
                member.restart();
            }
            let (count, time) = (random.usize(..3), member.now.time + random.i64(1..ms as i64));
            truth.extend(vec![time - START; count]);
            member.sample(ms, count as i64);
        }
        for (revision, &time) in (0..).zip(&truth) {
            if let Ok(estimate) = member.time_of(revision) {
                known += 1;
                assert!((0..=WIDTH_MAX_MS as i64).contains(&(time - estimate)), "seed {seed}");
            }
            let time = time + random.i64(-500..500);
            if let Ok((first, last)) = member.at(time) {
                let revision = truth.partition_point(|&applied| applied <= time) as i64 - 1;
                assert!((first..=last).contains(&revision), "seed {seed}");
            }
        }
    }
    assert!(known > 3000, "only {known} times are known");
}
