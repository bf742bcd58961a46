//! Reads a list of keys at a revision. It uses large ranges where the keys are adjacent in the
//! store, and small ones where other keys lie between them.

use std::collections::VecDeque;

use bytes::Bytes;
use quorate_proto::KeyValue;
use quorate_proto::etcdserverpb::RangeRequest;

use crate::reader::{KEYS_FIRST, KEYS_MAX, PAGE_BYTES, Reader};
use crate::scope::Scope;
use crate::span::{Span, successor};
use crate::{Error, Inspector};

pub(crate) struct Lookup<'a> {
    /// Used only to throttle the calls.
    reader: Reader<'a>,
    scope: &'a Scope,
    revision: i64,
    unread: &'a [Bytes],
    answers: VecDeque<Option<KeyValue>>,
    limit: usize,
}

impl<'a> Lookup<'a> {
    /// `keys` have to be sorted and readable.
    pub fn new(
        inspector: &'a Inspector,
        scope: &'a Scope,
        keys: &'a [Bytes],
        revision: i64,
    ) -> Self {
        let reader = Reader::new(inspector, [], revision, !scope.is_quorate());
        let limit = KEYS_FIRST.min(keys.len());
        Lookup { reader, scope, revision, unread: keys, answers: VecDeque::new(), limit }
    }

    /// Returns the stored pair for the next key of the list, or `None` if that key does not exist.
    pub async fn next(&mut self) -> Result<Option<KeyValue>, Error> {
        while self.answers.is_empty() && !self.unread.is_empty() {
            self.read_page().await?;
        }
        Ok(self.answers.pop_front().flatten())
    }

    async fn read_page(&mut self) -> Result<(), Error> {
        let from = self.unread[0].clone();
        let readable = self.scope.readable.starting(&from).next().filter(|it| it.from == from);
        let readable = readable.ok_or(Error::Denied)?;
        // etcd counts all keys of a range despite the limit, so the range spans only a few pages'
        // worth of keys.
        let asked = &self.unread[..self.unread.len().min(8 * self.limit)];
        let asked = &asked[..asked.partition_point(|key| readable.contains(key))];
        let span = Span { from, to: asked.last().map(|key| successor(key)) };
        let request = RangeRequest { limit: self.limit as i64, ..span.range(self.revision) };
        let reply = match self.reader.range(&request).await {
            Err(Error::ReplyTooLarge { .. }) if self.limit > 1 => {
                self.limit /= 2;
                return Ok(());
            }
            reply => reply?,
        };
        let pairs: Vec<KeyValue> =
            reply.kvs.iter().map(|it| it.parse()).collect::<Result<_, _>>()?;
        let is_covered = |key: &Bytes| !reply.more || pairs.last().is_some_and(|it| *key <= it.key);
        let covered = asked.partition_point(is_covered);
        if covered == 0 {
            return Err(Error::Malformed("a page of a range has no key of that range".into()));
        }
        let find =
            |key| pairs.binary_search_by(|it| it.key.cmp(key)).ok().map(|at| pairs[at].clone());
        self.answers.extend(asked[..covered].iter().map(find));
        self.unread = &self.unread[covered..];
        if reply.more {
            let bytes: usize = reply.kvs.iter().map(|pair| pair.0.len()).sum();
            let fitting = PAGE_BYTES * pairs.len() / bytes.max(1);
            self.limit = fitting.clamp(1, KEYS_MAX.min(8 * covered));
        }
        Ok(())
    }
}
