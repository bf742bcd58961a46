//! Learns dictionaries from the values that are committed.
//!
//! The values are divided into windows. A random sample of each window trains a dictionary, which
//! replaces the current one only if it is clearly better. The windows grow, so that a new store
//! soon has a dictionary, and a busy one spends little on training.

use std::thread::{self, JoinHandle};

use bytes::Bytes;

use crate::sample::{SAMPLE_BYTES_MAX, Sample, Trained};

/// Each window has this many times the bytes of the one before, up to the limit.
const WINDOW_GROWTH: usize = 4;

/// The training gets a third of the CPU time of a thread that serves requests.
const NICE: i32 = 5;

/// The bounds of learning. Tests have smaller ones.
#[derive(Clone, Copy)]
pub(crate) struct Limits {
    pub window_bytes_min: usize,
    pub window_bytes_max: usize,
    /// With this many dictionaries in use, no more are learned.
    pub dictionaries_max: usize,
}

impl Limits {
    pub const DEFAULT: Limits =
        Limits { window_bytes_min: 1 << 20, window_bytes_max: 256 << 20, dictionaries_max: 24 };

    /// A rewrite may exceed `dictionaries_max`, since it frees the others. Only one that is
    /// interrupted leaves more.
    pub fn dictionaries_max_of_rewrite(self) -> usize {
        self.dictionaries_max + self.dictionaries_max / 3
    }
}

/// Dropping a learner discards its sample, and the result of a running training.
pub(crate) struct Learner {
    limits: Limits,
    /// Whether training happens on the calling thread.
    is_alone: bool,
    window_bytes: usize,
    sample: Sample,
    random: fastrand::Rng,
    training: Option<JoinHandle<Option<Trained>>>,
}

impl Learner {
    pub fn new(limits: Limits, is_alone: bool, has_dictionary: bool) -> Self {
        let skipped = if has_dictionary { WINDOW_GROWTH * WINDOW_GROWTH } else { 1 };
        Learner {
            limits,
            is_alone,
            window_bytes: limits.window_bytes_max.min(limits.window_bytes_min * skipped),
            sample: Sample::default(),
            random: fastrand::Rng::with_seed(0),
            training: None,
        }
    }

    /// Samples `values`. Returns a dictionary that is better than `current`, once there is one.
    pub fn learn<'v>(
        &mut self,
        values: impl Iterator<Item = &'v [u8]>,
        current: &Bytes,
    ) -> Option<Trained> {
        if self.training.is_some() {
            let finished = self.training.take_if(|training| training.is_finished())?;
            return finished.join().ok().flatten();
        }
        let sample_bytes = self.window_bytes.min(SAMPLE_BYTES_MAX);
        for value in values {
            if self.sample.bytes() < sample_bytes
                && self.random.usize(..self.window_bytes) < sample_bytes
            {
                self.sample.add(value);
            }
        }
        if self.sample.bytes() < sample_bytes {
            return None;
        }
        self.window_bytes = self.limits.window_bytes_max.min(self.window_bytes * WINDOW_GROWTH);
        let (sample, rival) = (std::mem::take(&mut self.sample), current.clone());
        if self.is_alone {
            return sample.train(&rival);
        }
        let spawned = thread::Builder::new().name("dictionary".into()).spawn(move || {
            quorate_priority::lower_priority(NICE);
            sample.train(&rival)
        });
        // Without a thread, the next window gets its chance.
        self.training = spawned.ok();
        None
    }
}
