//! Stops trying to compress values that do not shrink, such as encrypted ones.

/// This many failures in a row begin the skipping.
const FAILURES_MIN: u32 = 8;

/// At least one value in this many is tried, so that a change of the data is noticed.
const SKIPS_MAX: u32 = 128;

/// An exponential backoff for each power of two of the length. So encrypted values seldom keep
/// other kinds of values from being compressed.
#[derive(Default)]
pub(crate) struct Backoff([Class; u32::BITS as usize]);

#[derive(Clone, Copy, Default)]
struct Class {
    failures: u32,
    skips_left: u32,
}

impl Backoff {
    /// Calls `compress` for a value of `length` bytes, which is not 0, unless the value is skipped.
    pub fn attempt<T>(&mut self, length: usize, compress: impl FnOnce() -> Option<T>) -> Option<T> {
        let class = &mut self.0[length.ilog2().min(u32::BITS - 1) as usize];
        if class.skips_left > 0 {
            class.skips_left -= 1;
            return None;
        }
        let compressed = compress();
        class.failures = if compressed.is_some() { 0 } else { class.failures.saturating_add(1) };
        if let Some(excess) = class.failures.checked_sub(FAILURES_MIN) {
            class.skips_left = (1 << excess.min(SKIPS_MAX.ilog2())) - 1;
        }
        compressed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_that_do_not_shrink_are_seldom_tried_and_hinder_no_others() {
        let (mut backoff, mut tries) = (Backoff::default(), 0);
        for _ in 0..10_000 {
            backoff.attempt(3000, || {
                tries += 1;
                None::<()>
            });
            assert!(backoff.attempt(500, || Some(())).is_some());
        }
        assert!(tries < 100, "{tries}");
        let missed = (0..1000).filter(|_| backoff.attempt(3000, || Some(())).is_none()).count();
        assert!(missed < SKIPS_MAX as usize, "{missed}");
    }
}
