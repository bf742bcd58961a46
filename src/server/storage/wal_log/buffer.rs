//! The records that wait for their write.

use crate::storage::disk::BLOCK;

/// Memory that the buffer keeps.
const KEPT: usize = 2 << 20;

#[derive(Default, Debug)]
pub(super) struct Buffer {
    memory: Vec<u8>,
    /// Where the records begin in the memory.
    start: usize,
}

impl Buffer {
    pub(super) fn records(&self) -> &[u8] {
        &self.memory[self.start..]
    }

    /// The memory, to whose end a record is added.
    pub(super) fn end(&mut self) -> &mut Vec<u8> {
        &mut self.memory
    }

    /// Lets the records lie in the blocks of memory as they will in a file from `at` on, which spares their write a copy.
    /// Does nothing if they fill a block already. They may move again if they outgrow the memory.
    pub(super) fn align(&mut self, at: u64) {
        let records = self.start..self.memory.len();
        if records.len() < BLOCK {
            self.memory.reserve_exact(KEPT - records.end);
            self.start = (at as usize).wrapping_sub(self.memory.as_ptr().addr()) % BLOCK;
            let end = self.start + records.len();
            self.memory.resize(end.max(records.end), 0);
            self.memory.copy_within(records, self.start);
            self.memory.truncate(end);
        }
    }

    pub(super) fn clear(&mut self) {
        self.start = 0;
        self.memory.clear();
        // A huge entry must not hold its memory for ever.
        self.memory.shrink_to(KEPT);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_lie_as_in_the_file_and_have_no_other_bytes() {
        let (mut buffer, long) = (Buffer::default(), vec![7; KEPT / 2]);
        for at in [0, 8, 4088, 4096, 1_000_000] {
            buffer.align(2000);
            buffer.end().extend_from_slice(b"first");
            buffer.align(at);
            buffer.end().extend_from_slice(&long);
            buffer.align(at);
            assert!(buffer.records() == [b"first", &long[..]].concat());
            assert_eq!(buffer.records().as_ptr().addr() % BLOCK, at as usize % BLOCK);
            buffer.clear();
            assert_eq!(buffer.records(), b"");
        }
    }
}
