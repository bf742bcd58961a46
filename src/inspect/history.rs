//! The revisions that changed a key or a prefix.

use bytes::Bytes;
use quorate_client::methods;
use quorate_proto::KeyValue;
use quorate_proto::quoratepb as pb;

use crate::page::BYTES_MAX;
use crate::reader::Budget;
use crate::replay::Replay;
use crate::scope::Scope;
use crate::span::shared_length;
use crate::{Error, Event, History, HistoryRequest, Inspector, Keys, Revision, Value, rows};

/// The maximum number of events that are listed per revision.
const EVENTS_MAX: usize = 10;
/// Finding a deletion takes a watch replay. If the retained history has more revisions than this,
/// `walk` ends a non-empty page instead, and leaves the replay to the next request.
const CHEAP_REPLAY: i64 = 10_000;

impl Revision {
    /// Adds an event to this revision. A `pair` with version 0 is a deletion.
    pub(crate) fn add(&mut self, pair: &KeyValue, value_max: usize) {
        let is_put = pair.version > 0;
        if self.events.is_empty() {
            self.revision = pair.mod_revision;
            self.common_prefix = Bytes::copy_from_slice(&pair.key);
        }
        self.common_prefix.truncate(shared_length(&self.common_prefix, &pair.key));
        *if is_put { &mut self.puts } else { &mut self.deletes } += 1;
        if self.events.len() < EVENTS_MAX {
            let put = is_put.then(|| Value::of(pair, value_max));
            self.events.push(Event { key: Bytes::copy_from_slice(&pair.key), put });
        }
    }

    fn of(pair: &KeyValue) -> Revision {
        let mut revision = Revision::default();
        revision.add(pair, usize::MAX);
        revision
    }
}

impl Inspector {
    /// Returns a page of the revisions that changed a key or a prefix. The oldest version of a key
    /// may predate [`History::oldest`].
    ///
    /// # Errors
    /// If the request is invalid, its revision cannot be read, or a call fails.
    pub async fn history(&self, request: &HistoryRequest) -> Result<History, Error> {
        let (scope, limit) = (self.scope(&request.keys).await?, rows(request.limit));
        let at = self.resolve(&scope, request.revision).await?;
        let oldest = self.oldest(&scope).await?;
        // Revision 1 is the empty store.
        let first = oldest.max(2);
        let replay = Replay { inspector: self, scope: &scope, first };
        let (revisions, next) = match &request.keys {
            Keys::Prefix(_) => replay.newest(at, limit).await?,
            Keys::Key(key) => match self.versions(&scope, key, at, limit).await? {
                Some(page) => page,
                None => self.walk(&replay, key, at, limit).await?,
            },
        };
        let next = if next < first { 0 } else { next };
        Ok(History { revisions, next, oldest, restricted: scope.restricted })
    }

    /// Reads the versions of a key from Quorate's index. Returns them with the revision of the next
    /// page, or `None` if the server lacks the RPC.
    async fn versions(
        &self,
        scope: &Scope,
        key: &Bytes,
        revision: i64,
        limit: usize,
    ) -> Result<Option<(Vec<Revision>, i64)>, Error> {
        let request = pb::VersionsRequest { key: key.clone(), revision, limit: limit as u32 };
        if scope.is_quorate()
            && let Some(reply) = self.call_extension(methods::VERSIONS, &request).await?
        {
            let versions =
                reply.versions.iter().map(|pair| pair.parse().map(|it| Revision::of(&it)));
            return Ok(Some((versions.collect::<Result<_, _>>()?, reply.next)));
        }
        Ok(None)
    }

    /// The fallback of `versions` for etcd: walks backwards by reading the key just before each
    /// version's `mod_revision`. A deletion can only be found with a watch.
    async fn walk(
        &self,
        replay: &Replay<'_>,
        key: &Bytes,
        mut at: i64,
        limit: usize,
    ) -> Result<(Vec<Revision>, i64), Error> {
        let (mut revisions, mut bytes, budget) = (Vec::new(), 0, Budget::start());
        while at >= replay.first && revisions.len() < limit && bytes < BYTES_MAX {
            let found = match self.get(key, at).await? {
                Some(pair) => {
                    bytes += pair.value.len();
                    Revision::of(&pair)
                }
                None if !revisions.is_empty()
                    && replay.scope.newest - replay.first > CHEAP_REPLAY =>
                {
                    break;
                }
                None => match replay.newest(at, 1).await?.0.pop() {
                    Some(deletion) => deletion,
                    None => return Ok((revisions, 0)),
                },
            };
            at = found.revision.min(at) - 1;
            revisions.push(found);
            if budget.is_spent() {
                break;
            }
        }
        Ok((revisions, at))
    }
}
