//! Fills the pages of `Inspect` responses from the store, one slice at a time.

use std::ops::Bound::Included;

use bytes::Bytes;
use quorate_core::admission::Cost;
use quorate_core::mvcc::encoding::tombstone_event;
use quorate_core::mvcc::query::ROW_OVERHEAD;
use quorate_core::mvcc::{ReadError, Snapshot, ValueReader};
use quorate_inspect::page::{self, Need, Page};
use quorate_inspect::span::Span;
use quorate_proto::quoratepb as pb;

pub(super) trait Scan: Send + 'static {
    /// Reads one slice at revision `at`. Adds the work done to `cost`, and stops when `cost`
    /// reaches [`Cost::SLICE`]. A failed step can be retried on a newer snapshot.
    fn step(
        &mut self,
        store: &Snapshot,
        values: &ValueReader<'_>,
        at: i64,
        cost: &mut Cost,
    ) -> Result<(), ReadError>;

    fn is_complete(&self) -> bool;
}

fn is_spent(cost: Cost) -> bool {
    cost.keys >= Cost::SLICE.keys || cost.bytes >= Cost::SLICE.bytes
}

fn keys_left(cost: Cost) -> usize {
    Cost::SLICE.keys.saturating_sub(cost.keys) as usize
}

/// Adds the keys of a range to a page.
pub(super) struct KeyScan<P> {
    pub page: P,
    /// The part of the range that has not been scanned yet.
    pub rest: Option<Span>,
    /// Whether the scan stopped at a key because the page was full.
    is_full: bool,
}

impl<P: Page> KeyScan<P> {
    pub fn new(page: P, span: &Span) -> Self {
        KeyScan { page, rest: span.intersect(span), is_full: false }
    }

    /// Moves the scan forward to `key`. `None` ends the scan.
    fn advance(&mut self, key: Option<Bytes>) {
        let rest = self.rest.take().zip(key);
        self.rest = rest.and_then(|(rest, key)| rest.intersect(&Span::starting(&key)));
    }

    /// Adds keys to the page. If the scan reaches a directory whose keys only have to be counted,
    /// stops there and returns the directory's prefix.
    fn visit(
        &mut self,
        rest: &Span,
        store: &Snapshot,
        values: &ValueReader<'_>,
        at: i64,
        cost: &mut Cost,
    ) -> Result<Option<Vec<u8>>, ReadError> {
        let (mut stopped_at, mut ended) = (None, Ok(None));
        let (from, to) = (Included(&rest.from[..]), rest.to.as_deref());
        let scan = store.index().visit_live(from, to, at, keys_left(*cost), |key, found| {
            self.is_full = self.page.is_full();
            if !self.is_full && !is_spent(*cost) {
                match self.page.need(key) {
                    Need::Nothing => {
                        cost.bytes += key.len() as u64;
                        return true;
                    }
                    Need::Count(prefix) => ended = Ok(Some(prefix.to_vec())),
                    Need::Value => {
                        let read = store.value(values, found.modified).and_then(|stored| {
                            cost.bytes += (ROW_OVERHEAD + stored.0.len()) as u64;
                            stored.parse().map_err(|_| ReadError::Damaged(found.modified))
                        });
                        match read {
                            Ok(pair) => {
                                cost.bytes += self.page.inflates(&pair) as u64;
                                self.page.add(&pair);
                                return true;
                            }
                            Err(error) => ended = Err(error),
                        }
                    }
                }
            }
            stopped_at = Some(key.to_vec());
            false
        });
        cost.keys += scan.examined as u64;
        self.advance(stopped_at.or(scan.resume).map(Bytes::from));
        ended
    }

    /// Counts the keys under `prefix`. The key index counts whole subtrees without visiting each
    /// key.
    fn count(&mut self, prefix: &[u8], store: &Snapshot, at: i64, cost: &mut Cost) {
        let keys = self.rest.as_ref().and_then(|rest| rest.intersect(&Span::prefix(prefix)));
        let Some(Span { from, to }) = keys else { return };
        let scan = store.index().count_live(Included(&from), to.as_deref(), at, keys_left(*cost));
        cost.keys += scan.examined as u64;
        cost.bytes += (ROW_OVERHEAD + prefix.len()) as u64;
        self.page.add_directory(prefix, scan.live as u64);
        self.advance(scan.resume.map(Bytes::from).or(to));
    }
}

impl<P: Page + Send + 'static> Scan for KeyScan<P> {
    fn step(
        &mut self,
        store: &Snapshot,
        values: &ValueReader<'_>,
        at: i64,
        cost: &mut Cost,
    ) -> Result<(), ReadError> {
        while let Some(rest) = self.rest.clone().filter(|_| !self.is_full && !is_spent(*cost)) {
            if let Some(prefix) = self.visit(&rest, store, values, at, cost)? {
                self.count(&prefix, store, at, cost);
            }
        }
        Ok(())
    }

    fn is_complete(&self) -> bool {
        self.is_full || self.rest.is_none()
    }
}

/// Reads one page of a key's versions, newest first. It finishes in a single `step`, bounded by
/// `limit` and `page::BYTES_MAX` instead of [`Cost::SLICE`].
pub(super) struct VersionScan {
    key: Bytes,
    limit: usize,
    pub reply: pb::VersionsResponse,
}

impl VersionScan {
    pub fn new(key: Bytes, limit: usize) -> Self {
        VersionScan { key, limit, reply: pb::VersionsResponse::default() }
    }
}

impl Scan for VersionScan {
    fn step(
        &mut self,
        store: &Snapshot,
        values: &ValueReader<'_>,
        mut at: i64,
        cost: &mut Cost,
    ) -> Result<(), ReadError> {
        let (oldest, mut reply, mut bytes) =
            (store.compact_revision(), pb::VersionsResponse::default(), 0);
        // Below the compaction revision, only the put that was current at that revision is
        // guaranteed to be still stored.
        while at >= oldest
            && let Some((change, is_tombstone)) = store.last_change(&self.key, at)
            && !(is_tombstone && change.main < oldest)
        {
            if reply.versions.len() >= self.limit || bytes >= page::BYTES_MAX {
                reply.next = at;
                break;
            }
            let version = if is_tombstone {
                tombstone_event(&self.key, change.main)
            } else {
                store.value(values, change)?
            };
            bytes += ROW_OVERHEAD + version.0.len();
            reply.versions.push(version);
            at = change.main - 1;
        }
        *cost = Cost { keys: reply.versions.len() as u64, bytes: bytes as u64 };
        self.reply = reply;
        Ok(())
    }

    fn is_complete(&self) -> bool {
        true
    }
}
