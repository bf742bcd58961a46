//! Decides when a member defragments by itself (`--auto-defrag`).
//!
//! It does so if a quarter of the file is free and the space is needed, or if a large file is
//! mostly free. Under steady traffic, compactions free pages that the next writes reuse, and a
//! defragmentation would gain nothing. So pages count as free only after half an hour without use,
//! unless NOSPACE is raised.
//!
//! A member that is short of disk space does not wait, if its engine shrinks in place: its free
//! pages are no room until it has returned them.

use std::collections::VecDeque;
use std::time::Duration;

use crate::types::Uptime;

/// Above this percentage of `--quota-physical-bytes`, the space counts as needed.
const QUOTA_PERCENT: u64 = 80;
/// A smaller file is not worth the work, unless the space is needed.
pub const FILE_BYTES_MIN: u64 = 256 << 20;
/// How long past usage of the file is remembered.
const MEMORY_MS: u64 = 30 * 60_000;
const PAUSE_MS: u64 = 6 * 3_600_000;
/// The pause of a short member after a run that has failed.
const RETRY_MS: u64 = 30_000;
/// A short member runs again once this much more can be returned.
const GAIN_BYTES_MIN: u64 = 4 << 20;
const PAUSE_MAX_MS: u64 = 32 * PAUSE_MS;
/// The time between the turns of two members. It allows for notifying the peers, and for clock
/// skew.
const TURN_MS: u64 = 5000;

#[derive(Clone, Copy, Default, Debug)]
pub struct Sample {
    pub now: Uptime,
    /// `dbSize` and `dbSizeInUse`.
    pub file: u64,
    pub used: u64,
    pub physical_quota: Option<u64>,
    /// What a defragmentation would return, or `None` if the disk has no room for it.
    pub returns: Option<u64>,
    pub shrinks_in_place: bool,
    /// The revision of the last compaction.
    pub compacted: i64,
    pub is_disk_short: bool,
    /// Whether NOSPACE is raised, so that no traffic uses the free pages.
    pub are_writes_refused: bool,
}

#[derive(Debug)]
pub struct AutoDefrag {
    /// The samples of `used` in the last [`MEMORY_MS`].
    uses: VecDeque<(Uptime, u64)>,
    started: Uptime,
    not_before: Uptime,
    pause_ms: u64,
    /// Whether the last run has gained a tenth of the file.
    has_gained: bool,
    /// The compaction that preceded the last successful run, and what that has left to return.
    compacted: i64,
    left: u64,
    retry_at: Uptime,
}

impl AutoDefrag {
    pub fn new(now: Uptime) -> Self {
        AutoDefrag {
            uses: VecDeque::new(),
            started: now,
            not_before: now,
            pause_ms: PAUSE_MS,
            has_gained: false,
            compacted: 0,
            left: 0,
            retry_at: now,
        }
    }

    /// Takes a sample, and returns whether a defragmentation is due.
    pub fn is_due(&mut self, sample: Sample) -> bool {
        let Sample { now, file, used, are_writes_refused, .. } = sample;
        while self.uses.pop_front_if(|(at, _)| now.since_ms(*at) > MEMORY_MS).is_some() {}
        self.uses.push_back((now, used));
        let peak = match now.since_ms(self.started) {
            // What the file held before the start is unknown.
            ..MEMORY_MS => file,
            _ => self.uses.iter().map(|(_, used)| *used).max().unwrap_or(used),
        };
        let is_near_quota =
            sample.physical_quota.is_some_and(|quota| file > quota / 100 * QUOTA_PERCENT);
        let kept = if are_writes_refused { used } else { peak };
        let is_needed = (is_near_quota || sample.is_disk_short)
            && file.saturating_sub(kept) >= file.div_ceil(4);
        let is_idle = file > FILE_BYTES_MIN && file / 2 > peak;
        let fits = sample.returns.is_some_and(|bytes| 2 * bytes >= file.saturating_sub(used));
        let is_paused = now < self.not_before && !(are_writes_refused && self.has_gained);
        ((is_needed || is_idle) && fits && !is_paused) || self.ends_shortage(sample)
    }

    /// Whether a run may end a shortage of disk space.
    fn ends_shortage(&mut self, sample: Sample) -> bool {
        let returns = sample.returns.unwrap_or(0);
        self.left = self.left.min(returns);
        let gain = returns - self.left;
        // Deletes that leave each page partly used show in no figure. While writes go on, each
        // compaction would cause a run, so the gain then has to be known.
        let is_promising = match sample.are_writes_refused {
            true => gain >= GAIN_BYTES_MIN || sample.compacted > self.compacted,
            false => gain >= GAIN_BYTES_MIN.max(sample.file / 10),
        };
        sample.is_disk_short
            && sample.shrinks_in_place
            && is_promising
            && sample.now >= self.retry_at
    }

    /// Records that a defragmentation has ended, with samples from before and after it.
    pub fn finished(&mut self, before: Sample, after: Sample, has_failed: bool) {
        let now = after.now;
        match has_failed {
            true => self.retry_at = now.plus_ms(RETRY_MS),
            false => {
                // A compaction during the run may have freed more.
                let is_current = before.compacted == after.compacted;
                self.left = after.returns.filter(|_| is_current).unwrap_or(0);
                self.compacted = before.compacted;
            }
        }
        self.has_gained = before.file.saturating_sub(after.file) >= before.file / 10;
        self.pause_ms =
            if self.has_gained { PAUSE_MS } else { (2 * self.pause_ms).min(PAUSE_MAX_MS) };
        self.not_before = now.plus_ms(self.pause_ms);
    }
}

/// Returns the time until this member's next turn to defragment. `rank` is the number of members
/// with a lower ID.
pub fn until_turn(unix_ms: u64, rank: usize, members: usize) -> Duration {
    let period = TURN_MS * members.max(rank + 1) as u64;
    Duration::from_millis(period - (unix_ms % period + period - TURN_MS * rank as u64) % period)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    /// Feeds one sample a minute, with the usage in MiB. Returns the minutes at which a
    /// defragmentation is due.
    fn due(minutes: u64, base: Sample, used: impl Fn(u64) -> u64) -> Vec<u64> {
        let mut rule = AutoDefrag::new(Uptime(0));
        let sample = |at| Sample { now: Uptime(at * 60_000), used: used(at) * MIB, ..base };
        (0..minutes).filter(|at| rule.is_due(sample(*at))).collect()
    }

    fn file(mib: u64) -> Sample {
        let (file, physical_quota) = (mib * MIB, Some(4096 * MIB));
        Sample { file, physical_quota, returns: Some(file), ..Sample::default() }
    }

    /// Kubernetes compacts every five minutes.
    fn sawtooth(minute: u64) -> u64 {
        [500, 700, 900, 100, 300][minute as usize % 5]
    }

    #[test]
    fn a_mass_delete_makes_one_due_after_half_an_hour() {
        assert_eq!(due(42, file(1000), |at| if at < 10 { 900 } else { 10 }), [40, 41]);
        assert_eq!(due(31, file(1000), |_| 10), [30]);
        assert_eq!(due(100, file(256), |_| 1), [0; 0]);
    }

    #[test]
    fn steady_traffic_makes_none_due_even_near_the_quota() {
        assert_eq!(due(200, file(1000), sawtooth), [0; 0]);
        let near = Sample { physical_quota: Some(1100 * MIB), ..file(1000) };
        assert_eq!(due(200, near, sawtooth), [0; 0]);
        let refusing = Sample { are_writes_refused: true, ..near };
        assert!(due(200, refusing, sawtooth).contains(&198));
    }

    #[test]
    fn space_that_is_needed_is_freed_once_no_write_has_used_it_for_half_an_hour() {
        let near = Sample { physical_quota: Some(120 * MIB), ..file(100) };
        assert_eq!(due(71, near, |at| if at < 40 { 100 } else { 75 }), [70]);
        assert_eq!(due(100, near, |at| if at < 40 { 100 } else { 76 }), [0; 0]);
    }

    #[test]
    fn under_the_alarm_space_is_freed_at_once_if_the_copy_fits() {
        let short = Sample { is_disk_short: true, are_writes_refused: true, ..file(100) };
        assert_eq!(due(1, short, |_| 20), [0]);
        assert_eq!(due(1, Sample { returns: None, ..short }, |_| 20), [0; 0]);
    }

    #[test]
    fn a_short_member_shrinks_once_after_each_compaction_and_retries_after_a_failure() {
        let full = Sample {
            used: 100 * MIB,
            returns: Some(0),
            shrinks_in_place: true,
            is_disk_short: true,
            are_writes_refused: true,
            ..file(100)
        };
        let mut rule = AutoDefrag::new(Uptime(0));
        let compacted = Sample { compacted: 7, ..full };
        assert!(!rule.is_due(full) && rule.is_due(compacted));
        rule.finished(compacted, compacted, true);
        assert!(
            !rule.is_due(compacted) && rule.is_due(Sample { now: Uptime(RETRY_MS), ..compacted })
        );

        let mut rule = AutoDefrag::new(Uptime(0));
        let left = |mib| Sample { returns: Some(mib * MIB), ..compacted };
        rule.finished(compacted, left(5), false);
        assert!(!rule.is_due(left(8)) && rule.is_due(left(9)));
        let writing = |mib| Sample { are_writes_refused: false, compacted: 8, ..left(mib) };
        assert!(!rule.is_due(writing(14)) && rule.is_due(writing(15)));
        assert!(!rule.is_due(Sample { is_disk_short: false, ..writing(15) }));
    }

    #[test]
    fn it_pauses_for_six_hours_and_longer_after_a_small_gain() {
        let mut rule = AutoDefrag::new(Uptime(0));
        for (after, hours) in [(10, 6), (95, 12), (100, 24), (10, 6)] {
            rule.finished(file(100), file(after), false);
            let at = |ms| Sample { now: Uptime(ms), is_disk_short: true, ..file(100) };
            let refusing = Sample { are_writes_refused: true, ..at(0) };
            assert_eq!(rule.is_due(refusing), after == 10, "the pause under the alarm");
            assert!(!rule.is_due(at(hours * 3_600_000 - 1)) && rule.is_due(at(hours * 3_600_000)));
        }
    }

    #[test]
    fn members_take_turns() {
        let turns = |now| [0, 1, 2].map(|rank| until_turn(now, rank, 3).as_millis());
        assert_eq!(turns(15_000), [15_000, 5000, 10_000]);
        assert_eq!(turns(21_000), [9000, 14_000, 4000]);
    }
}
