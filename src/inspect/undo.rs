//! Plans to undo the changes of a range of revisions, and no others.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_proto::KeyValue;

use crate::diff::Compared;
use crate::lookup::Lookup;
use crate::plan::{Origin, Planner};
use crate::replay::Replay;
use crate::scope::Scope;
use crate::span::{Span, successor};
use crate::{Change, Error, Inspector, Plan, UndoRequest, Value};

/// The approximate memory overhead per touched key, in addition to the key itself.
const KEY_OVERHEAD: usize = 128;

/// What happened to a key that the undone revisions wrote.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Fate {
    Put,
    Deleted,
    DeletedAndWrittenSince,
}

fn content(pair: Option<&KeyValue>) -> Option<(&Bytes, i64)> {
    pair.map(|pair| (&pair.value, pair.lease))
}

impl Inspector {
    /// Returns the plan that undoes a range of revisions. Writes nothing.
    pub async fn plan_undo(&self, request: &UndoRequest) -> Result<Plan, Error> {
        let UndoRequest { first, last, options, .. } = *request;
        if first < 2 {
            return Err(Error::Invalid("the first revision with a change is 2".into()));
        }
        if last < first {
            let why = format!("the range {first}..{last} is empty: name the older revision first");
            return Err(Error::Invalid(why));
        }
        let scope = self.scope(&request.keys).await?;
        self.resolve(&scope, last).await?;
        self.resolve(&scope, first - 1).await?;
        let (keys, fates): (Vec<_>, Vec<_>) =
            self.touched(&scope, request).await?.into_iter().unzip();
        let [mut earlier, mut undone, mut present] = [first - 1, last, scope.newest]
            .map(|revision| Lookup::new(self, &scope, &keys, revision));
        let mut planner = Planner::new(self, &scope, Origin::History, options);
        for (key, fate) in keys.iter().zip(fates) {
            let (earlier, undone) = (earlier.next().await?, undone.next().await?);
            let present =
                if last == scope.newest { undone.clone() } else { present.next().await? };
            if content(earlier.as_ref()) == content(undone.as_ref()) {
                continue;
            }
            let is_conflict =
                present.as_ref().map_or(fate != Fate::Deleted, |pair| pair.mod_revision > last);
            let [before, after] = [present, earlier].map(|pair| pair.as_ref().map(Value::whole));
            planner.add(Change { key: key.clone(), before, after }, is_conflict).await?;
        }
        Ok(planner.finish())
    }

    /// Returns the keys that the revisions wrote.
    async fn touched(
        &self,
        scope: &Scope,
        request: &UndoRequest,
    ) -> Result<BTreeMap<Bytes, Fate>, Error> {
        let UndoRequest { first, last, options, .. } = *request;
        let replay = Replay { inspector: self, scope, first };
        let (mut touched, mut bytes) = (BTreeMap::new(), 0);
        let mut note = |key: &[u8], is_put: bool| {
            let fate = if is_put { Fate::Put } else { Fate::Deleted };
            if touched.insert(Bytes::copy_from_slice(key), fate).is_none() {
                bytes += KEY_OVERHEAD + key.len();
            }
            options.check_memory(bytes)
        };
        if replay.is_reliable().await {
            let mut visit = |pair: &KeyValue| note(&pair.key, pair.version > 0);
            replay.each(&Span::prefix(b""), first..=last, &mut visit).await?;
        } else {
            // Comparing both states reads much more than a watch, but cannot miss a key.
            let mut earlier = self.side(scope, &Bytes::new(), first - 1, None).await?;
            let mut undone = self.side(scope, &Bytes::new(), last, None).await?;
            while let Some(compared) = Compared::next(&mut earlier, &mut undone).await? {
                if let Some(change) = compared.change() {
                    note(&change.key, change.after.is_some())?;
                }
            }
        }
        if touched.is_empty() {
            let keys = if scope.restricted { "the keys that you may read" } else { "these keys" };
            return Err(Error::Invalid(format!("{} changed none of {keys}", request.name())));
        }

        // A key that was recreated and deleted again since `last` looks unchanged in the current
        // state, so only a replay finds that conflict.
        let mut deleted = touched.iter().filter(|it| *it.1 == Fate::Deleted).map(|it| it.0);
        if let Some(from) = deleted.next().filter(|_| last < scope.newest) {
            let to = Some(successor(deleted.next_back().unwrap_or(from)));
            let span = Span { from: from.clone(), to };
            let mut note = |pair: &KeyValue| {
                if let Some(fate @ Fate::Deleted) = touched.get_mut(&pair.key) {
                    *fate = Fate::DeletedAndWrittenSince;
                }
                Ok(())
            };
            replay.each(&span, last + 1..=scope.newest, &mut note).await?;
        }
        Ok(touched)
    }
}

impl UndoRequest {
    /// Returns `revision 7` or `revisions 7..9`.
    pub fn name(&self) -> String {
        let UndoRequest { first, last, .. } = self;
        if first == last {
            format!("revision {first}")
        } else {
            format!("revisions {first}..{last}")
        }
    }
}
