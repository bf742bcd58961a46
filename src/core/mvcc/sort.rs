//! Sorts the rows of a range, and keeps only as many as the request's limit allows.

use std::cmp::{Ordering, Reverse};
use std::collections::BinaryHeap;

use super::key_index::KeyRevision;

/// The sort key of a row. The smallest comes first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Rank {
    Number(i64),
    Ascending(Box<[u8]>),
    Descending(Reverse<Box<[u8]>>),
}

pub(super) struct Row {
    pub rank: Rank,
    /// The row's position in key order. It breaks ties, in both sort directions.
    pub position: usize,
    pub found: KeyRevision,
    /// The user key if the reply is built from the index alone, and otherwise empty.
    pub key: Box<[u8]>,
}

impl Row {
    fn allocated(&self) -> usize {
        match &self.rank {
            Rank::Number(_) => self.key.len(),
            Rank::Ascending(value) | Rank::Descending(Reverse(value)) => value.len(),
        }
    }
}

impl Ord for Row {
    fn cmp(&self, other: &Self) -> Ordering {
        (&self.rank, self.position).cmp(&(&other.rank, other.position))
    }
}

impl PartialOrd for Row {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Row {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for Row {}

/// A top-k sort. The caller first offers all rows, and then pops the best k in order.
#[derive(Default)]
pub(super) struct TopRows {
    /// The best rows offered so far, with the worst of them on top of the heap.
    offered: BinaryHeap<Row>,
    /// The rows that remain to be popped, with the best one last.
    sorted: Vec<Row>,
    allocated: usize,
}

impl TopRows {
    pub fn offer(&mut self, row: Row, limit: usize) {
        if self.offered.len() < limit {
            self.allocated += row.allocated();
            self.offered.push(row);
        } else if let Some(mut worst) = self.offered.peek_mut()
            && row < *worst
        {
            self.allocated = self.allocated + row.allocated() - worst.allocated();
            *worst = row;
        }
    }

    pub fn is_empty(&self) -> bool {
        self.offered.is_empty() && self.sorted.is_empty()
    }

    pub fn pop_best(&mut self) -> Option<Row> {
        if !self.offered.is_empty() {
            self.sorted = std::mem::take(&mut self.offered).into_vec();
            self.sorted.sort_unstable_by(|a, b| b.cmp(a));
        }
        self.sorted.pop().inspect(|row| self.allocated -= row.allocated())
    }

    /// The bytes of memory that the rows occupy.
    pub fn bytes(&self) -> usize {
        (self.offered.capacity() + self.sorted.capacity()) * size_of::<Row>() + self.allocated
    }
}
