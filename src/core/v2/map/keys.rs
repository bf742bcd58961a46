//! The keys of a page, with a short number for each that decides most comparisons.
//!
//! Neighbours in a tree of paths begin alike, and the bytes of a long path lie apart from its page. So a search compares
//! the common begin once, and then the four bytes behind it, which lie together for all keys.

use std::hint::black_box;
use std::ops::Deref;

use smallvec::SmallVec;

use super::ROOM;
use crate::v2::path::Path;

/// Paths in ascending order.
#[derive(Clone, Default)]
// A search reads the fields in this order, and of the paths mostly the first alone.
#[repr(C)]
pub(super) struct Keys {
    /// So many bytes at the begin are the same in all paths.
    common: usize,
    /// The next four bytes of each path. A path with a lower hint is lower.
    hints: [u32; ROOM],
    paths: SmallVec<[Path; ROOM]>,
}

impl Keys {
    /// The place of `key`, or where it would have to go.
    pub fn search(&self, key: &Path) -> Result<usize, usize> {
        let Some(first) = self.paths.first() else { return Err(0) };
        if !key.begins_like(first, self.common) {
            return Err(if key < first { 0 } else { self.paths.len() });
        }
        let (wanted, used) = (key.four_at(self.common), self.paths.len() as u32);
        // Without a branch, so that the processor compares several hints at a time.
        let (mut lower, mut alike) = (0, 0);
        for (at, hint) in (0..).zip(self.hints) {
            lower += u32::from((at < used) & (hint < wanted));
            alike += u32::from((at < used) & (hint == wanted));
        }
        let (from, alike) = (lower as usize, alike as usize);
        let found = self.paths[from..from + alike].binary_search(key);
        found.map(|at| from + at).map_err(|at| from + at)
    }

    /// Brings what every search reads into the processor's cache.
    pub fn fetch(&self) {
        let first = self.paths.first().map_or(0, |first| first.parts().len());
        black_box(self.common ^ first ^ self.hints[ROOM - 1] as usize);
    }

    pub fn insert(&mut self, at: usize, key: Path) {
        if !self.paths.first().is_some_and(|first| key.begins_like(first, self.common)) {
            return self.change(|paths| paths.insert(at, key));
        }
        self.hints.copy_within(at..self.paths.len(), at + 1);
        self.hints[at] = key.four_at(self.common);
        self.paths.insert(at, key);
    }

    pub fn remove(&mut self, at: usize) {
        self.hints.copy_within(at + 1..self.paths.len(), at);
        self.paths.remove(at);
    }

    /// Changes the paths in any way that leaves them in order.
    pub fn change<T>(&mut self, change: impl FnOnce(&mut SmallVec<[Path; ROOM]>) -> T) -> T {
        let result = change(&mut self.paths);
        self.renew();
        result
    }

    fn renew(&mut self) {
        let (Some(first), Some(last)) = (self.paths.first(), self.paths.last()) else { return };
        self.common = first.parts().iter().zip(last.parts()).take_while(|(a, b)| a == b).count();
        for (place, path) in self.hints.iter_mut().zip(&self.paths) {
            *place = path.four_at(self.common);
        }
    }
}

impl Deref for Keys {
    type Target = [Path];

    fn deref(&self) -> &[Path] {
        &self.paths
    }
}

#[cfg(test)]
mod tests {
    use fastrand::Rng;

    use super::*;

    #[test]
    fn a_search_finds_what_comparisons_of_whole_paths_find() {
        let mut rng = Rng::with_seed(1);
        for round in 0..300 {
            // Few letters, among them the zero that also fills a short hint. So paths begin alike and have equal hints.
            let begin = vec![b'a'; [0, 3, 13, 22, 40][round % 5]];
            let path = |rng: &mut Rng| {
                let mut parts =
                    begin[rng.usize(..=begin.len()) * usize::from(rng.u8(..8) == 0)..].to_vec();
                parts.extend((0..rng.usize(..12)).map(|_| [0, 0, 0, b'a', 255][rng.usize(..5)]));
                Path::from_parts(&parts)
            };
            let mut keys = Keys::default();
            for _ in 0..100 {
                let key = path(&mut rng);
                let found = keys.search(&key);
                assert_eq!(found, keys.binary_search(&key), "round {round}");
                match found {
                    Ok(at) => keys.remove(at),
                    Err(at) if keys.len() < ROOM => keys.insert(at, key),
                    Err(_) => drop(keys.change(|paths| paths.remove(rng.usize(..ROOM)))),
                }
            }
        }
    }
}
