//! Derives structured choices from a fuzzer's bytes.

/// Bytes that are taken from the front. When they are used up, everything is zero and empty.
pub struct Input<'a>(pub &'a [u8]);

impl<'a> Input<'a> {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn byte(&mut self) -> u8 {
        let (first, rest) = self.0.split_first().unwrap_or((&0, &[]));
        self.0 = rest;
        *first
    }

    /// A number near `middle`: most limits are one off.
    pub fn near(&mut self, middle: u64) -> u64 {
        match self.byte() as i8 {
            i8::MIN => u64::MAX >> (self.byte() % 64),
            off => middle.saturating_add_signed(off.into()),
        }
    }

    /// Bytes behind their length in two bytes, little endian; as many as there are.
    pub fn part(&mut self) -> &'a [u8] {
        let length = usize::from(self.byte()) | usize::from(self.byte()) << 8;
        let (part, rest) = self.0.split_at(length.min(self.0.len()));
        self.0 = rest;
        part
    }
}
