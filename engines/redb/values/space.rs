//! Tracks the free space of the value file. Does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use engine_shared::shrink::Vacated;

/// The gaps between values, and the end of the last value. Adjacent gaps are merged, and no gap
/// touches the end.
#[derive(Default, Debug)]
pub(super) struct FreeList {
    /// The length of each gap, keyed by its start.
    gaps: BTreeMap<u64, u64>,
    /// The gaps again, as `(length, start)`, for lookups by length.
    by_length: BTreeSet<(u64, u64)>,
    /// The length of all gaps.
    gap_bytes: u64,
    end: u64,
    /// Set during a shrink.
    pub(super) vacated: Option<Vacated>,
}

impl FreeList {
    /// Where the last value ends.
    pub(super) fn end(&self) -> u64 {
        self.end
    }

    /// The bytes that are allocated.
    pub(super) fn taken(&self) -> u64 {
        self.end - self.gap_bytes
    }

    /// Marks `bytes` as allocated. The range must lie after all earlier allocations.
    pub(super) fn take_behind(&mut self, bytes: Range<u64>) {
        assert!(self.end <= bytes.start);
        self.add_gap(self.end..bytes.start);
        self.end = bytes.end;
    }

    /// Allocates `bytes` bytes from the shortest gap that is large enough, or else at the end.
    /// During a shrink, they come from its frontier if they fit there. Returns their offset.
    pub(super) fn take(&mut self, bytes: u64) -> u64 {
        let near = self.vacated.and_then(|it| self.gaps.range(..=it.frontier).next_back());
        let near = near.filter(|(_, length)| **length >= bytes).map(|(start, _)| *start);
        let fitting = self.by_length.range((bytes, 0)..).map(|(_, start)| *start);
        let is_allowed = |start: &u64| self.vacated.is_none_or(|it| it.allows(*start));
        let start = near.into_iter().chain(fitting).find(is_allowed).unwrap_or(self.end);
        self.take_at(start..start + bytes);
        start
    }

    /// Allocates `bytes`, which begin at the start of a gap that holds them, or at the end.
    fn take_at(&mut self, bytes: Range<u64>) {
        let end = self.remove_gap(bytes.start);
        self.add_gap(bytes.end..end);
        self.end = self.end.max(bytes.end);
        if let Some(vacated) = &mut self.vacated {
            vacated.note(bytes);
        }
    }

    /// Extends a run by allocating `more`, if that range is free, to make room for a value of
    /// `length` bytes. Grows the file only if no gap is large enough for the value. Returns whether
    /// it succeeded.
    pub(super) fn try_extend(&mut self, more: Range<u64>, length: u64) -> bool {
        if more.is_empty() {
            return true;
        }
        let fits = match self.gaps.get(&more.start) {
            Some(gap) => more.start + gap >= more.end,
            None => more.start == self.end && self.by_length.last().is_none_or(|it| it.0 < length),
        };
        if fits {
            self.take_at(more);
        }
        fits
    }

    /// Frees an allocated range.
    pub(super) fn free(&mut self, Range { mut start, mut end }: Range<u64>) {
        assert!(end <= self.end, "these bytes are free");
        if let Some((&before, &length)) = self.gaps.range(..end).next_back() {
            assert!(before + length <= start, "these bytes are free");
            if before + length == start {
                self.remove_gap(before);
                start = before;
            }
        }
        end = self.remove_gap(end);
        match end == self.end {
            true => self.end = start,
            false => self.add_gap(start..end),
        }
    }

    fn add_gap(&mut self, Range { start, end }: Range<u64>) {
        if start < end {
            self.gaps.insert(start, end - start);
            self.by_length.insert((end - start, start));
            self.gap_bytes += end - start;
        }
    }

    /// Removes the gap at `start` and returns its end. Returns `start` if no gap begins there.
    fn remove_gap(&mut self, start: u64) -> u64 {
        let length = self.gaps.remove(&start).unwrap_or(0);
        self.by_length.remove(&(length, start));
        self.gap_bytes -= length;
        start + length
    }
}

#[cfg(test)]
mod tests {
    use engine_conformance::Rng;

    use super::*;

    #[test]
    fn values_never_overlap_and_gaps_stay_few_and_exact() {
        let (mut rng, mut space, mut taken) = (Rng::new(1), FreeList::default(), Vec::new());
        for _ in 0..300 {
            while taken.len() < 200 {
                let length = 1 + rng.below(100);
                let start = space.take(length);
                taken.push(start..start + length);
            }
            let used: u64 = taken.iter().map(|bytes| bytes.end - bytes.start).sum();
            assert!(space.end() < used * 3 / 2, "{} bytes for {used}", space.end());
            for _ in 0..rng.below(100) {
                space.free(taken.swap_remove(rng.below(taken.len() as u64) as usize));
            }
            taken.sort_by_key(|bytes| bytes.start);
            let mut rebuilt = FreeList::default();
            taken.iter().for_each(|bytes| rebuilt.take_behind(bytes.clone()));
            assert_eq!(format!("{space:?}"), format!("{rebuilt:?}"));
        }
        taken.into_iter().for_each(|bytes| space.free(bytes));
        assert_eq!((space.end(), space.gaps.len(), space.by_length.len()), (0, 0, 0));
    }
}
