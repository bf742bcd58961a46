//! Finds the most recent changes in a key range by replaying history with watches.
//!
//! A watch only moves forward, so each new watch starts further back, until enough changes have
//! been found.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::Duration;

use quorate_client::{CallError, methods};
use quorate_proto::KeyValue;
use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::watch_request::RequestUnion;
use tokio::time::{Instant, timeout};

use crate::reader::Budget;
use crate::scope::{Scope, probe};
use crate::span::Span;
use crate::{Error, Inspector, Revision};

/// The number of revisions that the first watch covers. Each further window is at least `GROWTH`
/// times as large.
const WINDOW_FIRST: i64 = 1000;
const GROWTH: i64 = 8;
const VALUE_BYTES_MAX: usize = 256;
/// The interval at which progress requests are repeated, because etcd ignores them while the
/// watcher is unsynced.
const PROGRESS_EVERY: Duration = Duration::from_millis(25);
/// How often a watch is opened again because its first events lack `prev_kv`.
const REOPENINGS: u32 = 3;
/// How often a watch that makes no progress checks whether a limit has paused it.
const CHECK_EVERY: Duration = Duration::from_secs(1);
/// The timeout for a watch that makes no progress.
const SILENCE_MAX: Duration = Duration::from_secs(60);
/// Old etcd releases send a progress notification before all events have been sent. With such a
/// release, a watch counts as complete only after this long without an event.
const SILENCE_OF_OLD_RELEASES: Duration = Duration::from_secs(1);

pub(crate) struct Replay<'a> {
    pub inspector: &'a Inspector,
    pub scope: &'a Scope,
    /// The oldest revision that can have changes.
    pub first: i64,
}

fn reports_progress_early(version: &str) -> bool {
    let numbers: Vec<u32> = version.split(['.', '-']).map_while(|it| it.parse().ok()).collect();
    matches!(numbers[..], [3, ..=3, ..] | [3, 4, ..=30] | [3, 5, ..=12])
}

/// Collects the newest `limit` revisions seen.
struct Newest {
    revisions: BTreeMap<i64, Revision>,
    limit: usize,
}

impl Newest {
    fn add(&mut self, pair: &KeyValue) {
        self.revisions.entry(pair.mod_revision).or_default().add(pair, VALUE_BYTES_MAX);
        if self.revisions.len() > self.limit {
            self.revisions.pop_first();
        }
    }
}

/// Which version of a changed key is visited.
#[derive(Clone, Copy, PartialEq)]
enum Side {
    Before,
    After,
}

/// The callback for each change. A deletion has version 0.
type Visit<'a> = dyn FnMut(&KeyValue) -> Result<(), Error> + Send + 'a;

impl Replay<'_> {
    /// Visits the changes of the readable keys in `within`. Each key's changes are visited in
    /// revision order.
    pub async fn each(
        &self,
        within: &Span,
        revisions: RangeInclusive<i64>,
        visit: &mut Visit<'_>,
    ) -> Result<(), Error> {
        let silence = self.silence_at_end().await;
        for span in self.scope.readable.0.iter().filter_map(|span| span.intersect(within)) {
            self.watch(&span, revisions.clone(), silence, Side::After, visit).await?;
        }
        Ok(())
    }

    /// Visits the versions of the readable keys that `revisions` have overwritten or deleted.
    pub async fn each_superseded(
        &self,
        revisions: RangeInclusive<i64>,
        visit: &mut Visit<'_>,
    ) -> Result<(), Error> {
        let silence = self.silence_at_end().await;
        for span in &self.scope.readable.0 {
            self.watch(span, revisions.clone(), silence, Side::Before, visit).await?;
        }
        Ok(())
    }

    /// Returns up to `limit` revisions from `at` backwards, and the revision at which to resume.
    /// Returns at least one revision if any exists.
    pub async fn newest(&self, mut at: i64, limit: usize) -> Result<(Vec<Revision>, i64), Error> {
        let (budget, silence) = (Budget::start(), self.silence_at_end().await);
        let (mut found, mut window) = (Newest { revisions: BTreeMap::new(), limit }, WINDOW_FIRST);
        while at >= self.first {
            let from = self.first.max(at - window + 1);
            for span in &self.scope.readable.0 {
                let mut add = |pair: &KeyValue| {
                    found.add(pair);
                    Ok(())
                };
                self.watch(span, from..=at, silence, Side::After, &mut add).await?;
            }
            at = from - 1;
            match found.revisions.first_key_value() {
                Some((oldest, _)) if found.revisions.len() >= limit => at = oldest - 1,
                Some(_) if budget.is_spent() => {}
                _ => {
                    // The server may scan up to the newest revision for each watch, so a shorter
                    // window would save nothing.
                    window = window.saturating_mul(GROWTH).max(self.scope.newest - at);
                    continue;
                }
            }
            break;
        }
        Ok((found.revisions.into_values().rev().collect(), at))
    }

    /// Whether the server's progress notifications reliably show that a watch has sent all events.
    pub async fn is_reliable(&self) -> bool {
        self.silence_at_end().await.is_zero()
    }

    async fn silence_at_end(&self) -> Duration {
        if self.scope.is_quorate() {
            return Duration::ZERO;
        }
        match self.inspector.call(methods::STATUS, &pb::StatusRequest {}).await {
            Ok(status) if !reports_progress_early(&status.version) => Duration::ZERO,
            // Some releases report their version only to root, so an error counts as an old
            // release.
            _ => SILENCE_OF_OLD_RELEASES,
        }
    }

    /// Fails if a limit refuses reads of `span`. A limit only pauses a watch that has a start
    /// revision, because it looks like an application that resumes.
    async fn check_limits(&self, span: &Span) -> Result<(), Error> {
        if self.scope.is_quorate() {
            self.inspector.range(&probe(&span.from, 0)).await?;
        }
        Ok(())
    }

    async fn watch(
        &self,
        span: &Span,
        revisions: RangeInclusive<i64>,
        silence: Duration,
        side: Side,
        visit: &mut Visit<'_>,
    ) -> Result<(), Error> {
        let broken = |error: CallError| Error::Watch(error.to_string());
        let request = |union| pb::WatchRequest { request_union: Some(union) };
        let open = async |start_revision, fragment| {
            let (key, range_end) = (span.from.clone(), span.range_end());
            let create = pb::WatchCreateRequest {
                key,
                range_end,
                start_revision,
                fragment,
                prev_kv: side == Side::Before,
                ..Default::default()
            };
            let mut stream = self.inspector.client.stream(methods::WATCH).await?;
            stream.send_message(&request(RequestUnion::CreateRequest(create))).map_err(broken)?;
            Ok::<_, Error>(stream)
        };
        let progress = request(RequestUnion::ProgressRequest(pb::WatchProgressRequest {}));
        // etcd recomputes a fragment's size for each event that it adds, which takes minutes for
        // many small events. So fragments are requested from etcd only after a response was too
        // large to receive.
        let (mut next, mut fragment) = (*revisions.start(), self.scope.is_quorate());
        self.check_limits(span).await?;
        let mut stream = open(next, fragment).await?;
        let (mut heard, mut checked) = (Instant::now(), Instant::now());
        // etcd starts a watcher before it notes that `prev_kv` is wanted. Only events before the
        // first one with `prev_kv` can lack it for that reason.
        let mut reopenings = if self.scope.is_quorate() { 0 } else { REOPENINGS };
        while heard.elapsed() < SILENCE_MAX {
            let Ok(reply) = timeout(PROGRESS_EVERY, stream.message()).await else {
                if heard.max(checked).elapsed() >= CHECK_EVERY {
                    self.check_limits(span).await?;
                    checked = Instant::now();
                }
                stream.send_message(&progress).map_err(broken)?;
                continue;
            };
            if !fragment && matches!(reply, Err(CallError::Malformed(_))) {
                fragment = true;
                stream = open(next, fragment).await?;
                continue;
            }
            let reply = reply.and_then(|it| it.ok_or(CallError::Ended)).map_err(broken)?;
            if reply.compact_revision > 0 {
                let (revision, oldest) = (*revisions.start(), reply.compact_revision);
                return Err(Error::Compacted { revision, oldest });
            }
            if reply.canceled {
                return Err(Error::Watch(reply.cancel_reason));
            }
            if reply.events.is_empty() && !reply.created {
                let reached = reply.header.map_or(0, |header| header.revision);
                if reached >= *revisions.end() && heard.elapsed() >= silence {
                    return Ok(());
                }
                continue;
            }
            heard = Instant::now();
            for event in &reply.events {
                let Some(pair) = &event.kv else { continue };
                let pair = pair.parse()?;
                if pair.mod_revision > *revisions.end() {
                    return Ok(());
                }
                let lacks_before =
                    side == Side::Before && event.prev_kv.is_none() && pair.version != 1;
                if lacks_before && reopenings > 0 {
                    reopenings -= 1;
                    next = pair.mod_revision;
                    stream = open(next, fragment).await?;
                    break;
                }
                next = pair.mod_revision + 1;
                match (side, &event.prev_kv) {
                    (Side::After, _) => visit(&pair)?,
                    (Side::Before, Some(before)) => {
                        reopenings = 0;
                        visit(&before.parse()?)?;
                    }
                    (Side::Before, None) => {}
                }
            }
        }
        let advice = "if the endpoint is a proxy, ask a member";
        Err(Error::Watch(format!("no progress notification within {SILENCE_MAX:?}; {advice}")))
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn only_old_releases_report_progress_early() {
        let versions = ["3.3.27", "3.4.30", "3.4.31", "3.5.12", "3.5.13", "3.6.0-rc.1", "3.7.1"];
        let early = [true, true, false, true, false, false, false];
        assert_eq!(versions.map(super::reports_progress_early), early);
    }
}
