//! Shrinks a failing sequence to the few steps that cause the difference.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use tokio::task::JoinHandle;

use crate::compatibility::differential::pair::{Difference, Pair, Setting};
use crate::compatibility::differential::step::Step;

/// A step as it was taken.
#[derive(Clone, Debug)]
pub struct Taken {
    pub step: Step,
    /// The store's revision before the step.
    pub revision: i64,
}

/// The shortest part of `items` that was found for which `fails` holds as for all items. No half,
/// quarter, eighth and so on can be left out, and no single item.
pub async fn shortest<T: Clone>(items: Vec<T>, mut fails: impl AsyncFnMut(&[T]) -> bool) -> Vec<T> {
    let mut left = items;
    // Mostly it is the last few.
    let mut last = 4;
    while last < left.len() {
        if fails(&left[left.len() - last..]).await {
            left.drain(..left.len() - last);
            break;
        }
        last *= 4;
    }
    let mut part = left.len().div_ceil(2);
    while !left.is_empty() {
        let mut from = 0;
        let mut less = false;
        while from < left.len() {
            let to = (from + part).min(left.len());
            let rest = [&left[..from], &left[to..]].concat();
            if fails(&rest).await {
                left = rest;
                less = true;
            } else {
                from = to;
            }
        }
        if part == 1 && !less {
            break;
        }
        part = part.div_ceil(2);
    }
    left
}

/// Takes the same steps anew, as far as they were kept: on new members, at the revisions that these
/// have. Returns the steps as they were taken now, if there is a difference again.
async fn repeat(pair: &mut Pair, kept: &[Taken]) -> Option<(Vec<Step>, Difference)> {
    let mut taken: Vec<Step> = Vec::new();
    // The revision before each kept step, then and now.
    let mut before: Vec<(i64, i64)> = Vec::new();
    let mut rest = kept;
    while let Some(first) = rest.first() {
        let reads = rest.iter().take(16).take_while(|taken| taken.step.reads()).count();
        let (now, later) = rest.split_at(reads.max(1));
        rest = later;
        before.push((first.revision, pair.world.revision));
        let steps: Vec<Step> = now
            .iter()
            .map(|taken| {
                let mut step = taken.step.clone();
                step.revisions(&mut |revision| *revision = moved(*revision, &before));
                step
            })
            .collect();
        taken.extend_from_slice(&steps);
        if let Err(difference) = pair.take(&steps).await {
            return Some((taken, difference));
        }
    }
    pair.settle().await.err().map(|difference| (taken, difference))
}

/// The revision in the shorter run that takes the place of `revision`: the revision after the same
/// step, or after the last kept step before it.
fn moved(revision: i64, before: &[(i64, i64)]) -> i64 {
    let (then, now) = *before.last().expect("there is a step");
    if revision <= 0 {
        return revision;
    }
    if revision >= then {
        return revision - then + now;
    }
    // The first step that was taken at this revision or later knows its new number.
    let after = before.partition_point(|(then, _)| *then < revision);
    before[after].1
}

/// The shortest steps that show a difference.
pub struct Minimal {
    /// The steps as they were taken on new members.
    pub steps: Vec<Step>,
    pub difference: Difference,
    /// The number of steps at first.
    of: usize,
    runs: usize,
}

impl std::fmt::Display for Minimal {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Minimal { steps, difference, of, runs } = self;
        writeln!(f, "{}", difference.text)?;
        if *runs == 1 {
            writeln!(f, "The same {of} steps do not show it again. The last of them:")?;
        } else {
            writeln!(f, "{} of {of} steps are left after {runs} runs:", steps.len())?;
        }
        steps.iter().try_for_each(|step| writeln!(f, "  {step:?}"))
    }
}

/// Finds the fewest and simplest steps that still end in a difference of this class.
pub async fn minimise(
    setting: Setting,
    taken: Vec<Taken>,
    difference: Difference,
    time: Duration,
) -> Minimal {
    let deadline = Instant::now() + time;
    let class = difference.class.clone();
    let of = taken.len();
    let mut members = Members { setting, next: VecDeque::new() };
    let last = taken.iter().skip(of.saturating_sub(20)).map(|taken| taken.step.clone());
    let mut best = Minimal { steps: last.collect(), difference, of, runs: 0 };
    let mut fails = async |kept: &[Taken]| {
        if Instant::now() > deadline {
            return false;
        }
        best.runs += 1;
        let mut pair = members.fresh().await;
        match repeat(&mut pair, kept).await {
            Some((steps, difference)) if difference.class == class => {
                (best.steps, best.difference) = (steps, difference);
                true
            }
            _ => false,
        }
    };
    if !fails(&taken).await {
        return best;
    }
    let mut left = shortest(taken, &mut fails).await;
    let mut at = 0;
    while at < left.len() {
        let mut found = false;
        for step in left[at].step.simpler() {
            let mut variant = left.clone();
            variant[at].step = step;
            if fails(&variant).await {
                left = variant;
                found = true;
                break;
            }
        }
        // A simpler one may be made simpler still.
        at += usize::from(!found);
    }
    best
}

/// Pairs that start while another is at work. A start takes longer than a few steps.
const AHEAD: usize = 2;

/// New members; the next ones start while these are at work.
struct Members {
    setting: Setting,
    next: VecDeque<JoinHandle<Pair>>,
}

impl Members {
    async fn fresh(&mut self) -> Pair {
        while self.next.len() <= AHEAD {
            self.next.push_back(tokio::spawn(Pair::start(self.setting)));
        }
        let next = self.next.pop_front().expect("some were started");
        next.await.expect("members start")
    }
}

impl Drop for Members {
    fn drop(&mut self) {
        for next in &self.next {
            next.abort();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn what_is_not_needed_goes() {
        for needed in [&[0][..], &[99], &[3, 50, 97], &[10, 11, 12, 13, 90], &[]] {
            let all: Vec<u32> = (0..100).collect();
            let mut runs = 0;
            let left = shortest(all, async |kept: &[u32]| {
                runs += 1;
                needed.iter().all(|item| kept.contains(item))
            });
            assert_eq!(left.await, needed);
            assert!(runs < 100, "{runs} runs for {needed:?}");
        }
    }

    #[test]
    fn revisions_follow_their_steps() {
        // Taken at revisions 5, 8 and 20 then, and at 1, 2 and 3 now.
        let before = [(5, 1), (8, 2), (20, 3)];
        let expected = [(0, 0), (-1, -1), (3, 1), (5, 1), (6, 2), (8, 2), (9, 3), (20, 3), (23, 6)];
        for (then, now) in expected {
            assert_eq!(moved(then, &before), now, "{then}");
        }
    }
}
