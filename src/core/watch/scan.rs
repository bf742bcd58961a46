//! A scan of history for unsynced watchers. It needs no access to the hub, so another thread can
//! run it.

use std::sync::Arc;

use super::encoder::Positions;
use super::index::{Index, Slot};
use super::{Filter, Job, Step, StreamId};
use crate::event::{Event, EventBatch, History, HistoryError};
use crate::types::Revision;

/// The most distinct revisions in one response to a watcher that is catching up.
const REVISIONS_MAX: usize = 1000;
/// Every this many bytes of a change add the cost of one more change.
const CHANGE_BYTES: usize = 4 << 10;
/// Every this many watchers of a change add the cost of one more change.
const CHANGE_WATCHERS: usize = 32;
/// A revision that costs more is read in slices.
const REVISION_COST_MAX: usize = 4000;

/// A watcher in a scan.
#[derive(Debug)]
pub(super) struct Reader {
    pub(super) slot: Slot,
    pub(super) stream: StreamId,
    pub(super) next: i64,
    pub(super) filter: Filter,
    pub(super) matched: Positions,
}

/// A scan normally reads complete revisions in a single step. If the first revision is too large
/// for that, the scan takes several steps, and reads no other revision.
#[derive(Debug)]
pub struct Scan {
    pub(super) id: u64,
    /// The watchers, sorted by ascending `next`.
    pub(super) readers: Vec<Reader>,
    /// The store's revision when the scan began.
    pub(super) current: i64,
    /// The last revision of the scan. A step may lower it.
    pub(super) last: i64,
    /// The changes that a reader matched, once the scan is done.
    pub(super) batch: Arc<EventBatch>,
    /// The compact revision, if a compaction overtook the scan.
    pub(super) compacted: Option<i64>,
    /// Maps keys to positions in `readers`.
    index: Index,
    from: Revision,
    budget: usize,
    events: Vec<Event>,
    bytes: usize,
}

impl Scan {
    pub(super) fn new(
        id: u64,
        readers: Vec<Reader>,
        index: Index,
        current: i64,
        budget: usize,
    ) -> Self {
        Scan {
            id,
            from: Revision::main(readers[0].next),
            readers,
            current,
            last: current,
            batch: Arc::default(),
            compacted: None,
            index,
            budget,
            events: Vec::new(),
            bytes: 0,
        }
    }

    /// The stream of the watcher that is furthest behind.
    pub fn stream(&self) -> StreamId {
        self.readers[0].stream
    }

    /// The number of revisions by which the slowest watcher is behind.
    pub fn lag(&self) -> u64 {
        (self.current + 1 - self.from.main) as u64
    }

    /// Puts the positions of the readers that want `event` into `found`.
    fn find_readers(&self, event: &Event, found: &mut Vec<usize>) {
        found.clear();
        self.index.matching(event, &mut |position| {
            let reader = &self.readers[position as usize];
            if event.revision.main >= reader.next && reader.filter.admits(event) {
                found.push(position as usize);
            }
        });
    }

    /// Ends the scan before revision `main`, and discards the events already read from that
    /// revision.
    fn end_before(&mut self, main: i64) {
        self.last = main - 1;
        let kept = self.events.partition_point(|event| event.revision.main < main);
        self.bytes -= self.events.drain(kept..).map(|event| event.size()).sum::<usize>();
        self.readers.iter_mut().for_each(|reader| reader.matched.truncate(kept));
    }
}

impl Job for Scan {
    fn step(&mut self, history: &dyn History, bytes_max: usize) -> Result<Step, HistoryError> {
        let (from, to) = (self.from, self.last);
        let (mut first, mut main, mut revisions) = (None, i64::MIN, 0);
        let (mut cost, mut revision_cost) = (0, 0);
        let (mut step, mut found) = (Step::Done, Vec::new());
        let read = history.changes_from(from, to, &mut |event| {
            if event.revision.main != main {
                main = event.revision.main;
                cost += std::mem::take(&mut revision_cost);
            }
            self.find_readers(&event, &mut found);
            let bytes = self.bytes + if found.is_empty() { 0 } else { event.size() };
            let is_new = self.events.last().is_none_or(|kept| kept.revision.main != main);
            let is_too_large = bytes > bytes_max || revision_cost >= REVISION_COST_MAX;
            if main == *first.get_or_insert(main) {
                if is_too_large {
                    (self.from, self.last, step) = (event.revision, main, Step::Needs(bytes));
                    return false;
                }
            } else if is_too_large || cost >= self.budget || (is_new && revisions == REVISIONS_MAX)
            {
                self.end_before(main);
                return false;
            }
            revision_cost += 1 + event.kv.0.len() / CHANGE_BYTES + found.len() / CHANGE_WATCHERS;
            if !found.is_empty() {
                let at = self.events.len();
                found.iter().for_each(|reader| self.readers[*reader].matched.push(at..at + 1));
                revisions += usize::from(is_new);
                self.bytes = bytes;
                self.events.push(event);
            }
            true
        });
        match read {
            Err(HistoryError::Compacted { compacted, .. }) if from.main < compacted => {
                self.compacted = Some(compacted);
                self.end_before(from.main);
                step = Step::Done;
            }
            other => other?,
        }
        if step == Step::Done {
            self.batch = EventBatch::new(std::mem::take(&mut self.events));
        }
        Ok(step)
    }

    fn bytes(&self) -> usize {
        self.bytes
    }
}
