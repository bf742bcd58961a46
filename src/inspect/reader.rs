//! Reads keys with `Range`, page by page.
//!
//! etcd counts all keys up to the end of the range for each page, and has no admission control. So
//! the reader keeps `range_end` close, aims for pages of about a megabyte, and pauses to leave etcd
//! idle half of the time.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use quorate_proto::KeyValue;
use quorate_proto::etcdserverpb::{RangeRequest, RangeResponse};
use tokio::time::{Instant, sleep};

use crate::page::{Need, Page};
use crate::span::{Span, prefix_end, shared_length, successor};
use crate::{Error, Inspector};

/// The number of keys per page. The first page is small, because the value sizes are not known yet.
pub(crate) const KEYS_FIRST: usize = 32;
pub(crate) const KEYS_MAX: usize = 2000;
const GROWTH: usize = 8;
pub(crate) const PAGE_BYTES: usize = 1 << 20;
/// Shorter pauses are accumulated until they are long enough to be worth a sleep.
const PAUSE_MIN: Duration = Duration::from_millis(5);
const PAUSE_MAX: Duration = Duration::from_millis(200);

/// The time budget for one page of a result, so that the user sees progress.
pub(crate) struct Budget(Instant);

impl Budget {
    const TIME: Duration = Duration::from_millis(300);
    /// A reader's first call is its most expensive, so a reader makes at least this many calls
    /// before the budget stops it.
    const CALLS_MIN: usize = 8;

    pub fn start() -> Self {
        Budget(Instant::now())
    }

    pub fn is_spent(&self) -> bool {
        self.0.elapsed() >= Budget::TIME
    }
}

pub(crate) struct Reader<'a> {
    inspector: &'a Inspector,
    /// The ranges that remain to be read.
    spans: VecDeque<Span>,
    revision: i64,
    keys_only: bool,
    buffer: VecDeque<KeyValue>,
    page_keys: usize,
    /// The `range_end` for the next page, if it should be closer than the end of the span.
    near_end: Option<Bytes>,
    /// The pause before the next call. `None` for a server with admission control.
    pause: Option<Duration>,
    calls: usize,
}

impl<'a> Reader<'a> {
    pub fn new(
        inspector: &'a Inspector,
        spans: impl IntoIterator<Item = Span>,
        revision: i64,
        pauses: bool,
    ) -> Self {
        Reader {
            inspector,
            spans: spans.into_iter().collect(),
            revision,
            keys_only: false,
            buffer: VecDeque::new(),
            page_keys: KEYS_FIRST,
            near_end: None,
            pause: pauses.then_some(Duration::ZERO),
            calls: 0,
        }
    }

    /// Fetches pages without values, and reads each needed value separately. This suits a page that
    /// needs few values.
    pub fn keys_only(self, keys_only: bool) -> Self {
        Reader { keys_only, ..self }
    }

    pub fn should_stop(&self, budget: &Budget) -> bool {
        self.calls >= Budget::CALLS_MIN && budget.is_spent()
    }

    pub async fn range(&mut self, request: &RangeRequest) -> Result<RangeResponse, Error> {
        if let Some(pause) = self.pause.as_mut().filter(|pause| **pause >= PAUSE_MIN) {
            sleep(std::mem::take(pause).min(PAUSE_MAX)).await;
        }
        let started = Instant::now();
        let reply = self.inspector.range(request).await?;
        self.pause = self.pause.map(|pause| pause + started.elapsed());
        self.calls += 1;
        Ok(reply)
    }

    /// Continues at `key` if it is in the first span, and otherwise moves to the next span.
    fn advance(&mut self, key: Option<Bytes>) {
        match (self.spans.front_mut(), key) {
            (Some(span), Some(key)) if span.contains(&key) => span.from = key,
            _ => drop(self.spans.pop_front()),
        }
    }

    async fn read_page(&mut self, mut span: Span) -> Result<(), Error> {
        if let Some(end) =
            self.near_end.as_ref().filter(|end| span.contains(end) && span.from < **end)
        {
            span.to = Some(end.clone());
        }
        let (limit, keys_only) = (self.page_keys as i64, self.keys_only);
        let request = RangeRequest { limit, keys_only, ..span.range(self.revision) };
        let reply = match self.range(&request).await {
            Err(Error::ReplyTooLarge { .. }) if limit > 1 => {
                self.page_keys /= 2;
                return Ok(());
            }
            reply => reply?,
        };
        self.buffer = reply.kvs.iter().map(|pair| pair.parse()).collect::<Result<_, _>>()?;
        if !reply.more {
            self.advance(span.to);
            return Ok(());
        }
        let ends = self.buffer.front().zip(self.buffer.back());
        let Some((first, last)) = ends.filter(|(_, last)| span.contains(&last.key)) else {
            return Err(Error::Malformed("a page of a range has no key of that range".into()));
        };
        // Shortening this page's common prefix by one byte gives a range that should cover a few
        // more pages.
        let shared = shared_length(&first.key, &last.key);
        self.near_end = prefix_end(&last.key[..shared.saturating_sub(1)]);
        let bytes: usize = reply.kvs.iter().map(|pair| pair.0.len()).sum();
        let page_bytes = PAGE_BYTES.min(self.inspector.reply_bytes_max / 2);
        let fitting = page_bytes * reply.kvs.len() / bytes.max(1);
        self.page_keys = fitting.clamp(1, KEYS_MAX.min(GROWTH * self.page_keys));
        self.advance(Some(successor(&last.key)));
        Ok(())
    }

    /// Returns the next key without consuming it.
    pub async fn peek(&mut self) -> Result<Option<&KeyValue>, Error> {
        while self.buffer.is_empty()
            && let Some(span) = self.spans.front()
        {
            self.read_page(span.clone()).await?;
        }
        Ok(self.buffer.front())
    }

    /// Consumes the key that [`Reader::peek`] returned.
    pub fn pop(&mut self) -> Option<KeyValue> {
        self.buffer.pop_front()
    }

    /// Skips the upcoming keys with `prefix`, and returns how many there were.
    async fn skip(&mut self, prefix: &[u8]) -> Result<u64, Error> {
        let buffered = self.buffer.partition_point(|pair| pair.key.starts_with(prefix));
        self.buffer.drain(..buffered);
        let rest = self.spans.front().and_then(|span| span.intersect(&Span::prefix(prefix)));
        let Some(rest) = rest else { return Ok(buffered as u64) };
        let count = RangeRequest { count_only: true, ..rest.range(self.revision) };
        let count = self.range(&count).await?.count;
        self.advance(rest.to);
        self.page_keys = KEYS_FIRST;
        Ok(buffered as u64 + count.max(0) as u64)
    }

    /// Fills `page` until it is full or `budget` is spent. Returns the key at which the next page
    /// begins.
    pub async fn fill(
        &mut self,
        page: &mut (dyn Page + Send),
        budget: Option<&Budget>,
    ) -> Result<Option<Bytes>, Error> {
        while let Some(pair) = self.peek().await?.cloned() {
            if page.is_full() || budget.is_some_and(|budget| self.should_stop(budget)) {
                return Ok(Some(pair.key));
            }
            match page.need(&pair.key) {
                Need::Count(prefix) => {
                    page.add_directory(prefix, self.skip(prefix).await?);
                    continue;
                }
                Need::Value if self.keys_only => {
                    if let Some(whole) = self.inspector.get(&pair.key, self.revision).await? {
                        page.add(&whole);
                    }
                }
                Need::Value => page.add(&pair),
                Need::Nothing => {}
            }
            self.pop();
        }
        Ok(None)
    }
}

impl Inspector {
    pub(crate) async fn get(&self, key: &Bytes, revision: i64) -> Result<Option<KeyValue>, Error> {
        let request = RangeRequest { key: key.clone(), revision, ..Default::default() };
        let reply = self.range(&request).await?;
        Ok(reply.kvs.first().map(|pair| pair.parse()).transpose()?)
    }
}
