//! Plans an import: writes the keys of a file, and optionally deletes the keys that it lacks.

use std::collections::HashSet;
use std::io::Read;

use bytes::Bytes;
use tokio::sync::mpsc;

use super::read::{Batch, Content, read};
use super::{Format, Imported};
use crate::error::OUT_OF_RANGE;
use crate::lookup::Lookup;
use crate::plan::{Origin, Planner};
use crate::reader::Reader;
use crate::scope::Scope;
use crate::span::{Span, Spans};
use crate::{Change, Error, Inspector, Keys, Plan, PlanOptions, Reason, Value};

#[derive(Clone, Default, Debug)]
pub struct ImportRequest {
    /// If `None`, the format is detected from the start of the file.
    pub format: Option<Format>,
    /// Takes only the keys with this prefix.
    pub prefix: Option<Bytes>,
    /// Replaces `prefix`, or else the prefix that an export names.
    pub dest_prefix: Option<Bytes>,
    pub only_missing: bool,
    /// Also imports the keys that had a lease, but without a lease. Otherwise they are skipped.
    pub drop_leases: bool,
    /// Accepts output of etcdctl in which no key has a value.
    pub empty_values: bool,
    /// Deletes every key under the prefix that is missing from the file. Keys with a lease are
    /// never changed.
    pub prune: bool,
    /// See [`PlanOptions::is_review`].
    pub is_review: bool,
}

struct Import<'a> {
    inspector: &'a Inspector,
    scope: &'a Scope,
    request: &'a ImportRequest,
    planner: Planner<'a>,
    /// See [`Imported::lost_revision`].
    lost_revision: Option<i64>,
    /// See [`Imported::leased`].
    leased: u64,
    /// Whether the pruned prefix has a key of the file.
    keeps_any: bool,
    /// Whether an export's revision is newer than the cluster's, as after a restore.
    is_from_future: bool,
}

impl Import<'_> {
    /// Returns which of the sorted `keys` existed at `revision`. The result is incomplete if that
    /// revision can no longer be read.
    async fn existing(&mut self, keys: &[Bytes], revision: i64) -> Result<HashSet<Bytes>, Error> {
        let mut then = Lookup::new(self.inspector, self.scope, keys, revision);
        let mut found = HashSet::new();
        for _ in keys {
            match then.next().await {
                Err(error) if error.code() == OUT_OF_RANGE => {
                    self.lost_revision = Some(revision);
                    break;
                }
                pair => found.extend(pair?.map(|pair| Bytes::copy_from_slice(&pair.key))),
            }
        }
        Ok(found)
    }

    async fn add(&mut self, Batch { mut pairs, exported_at }: Batch) -> Result<(), Error> {
        let (scope, request) = (self.scope, self.request);
        // A guarded write also reads its key, so a key that cannot be read cannot be written.
        for hidden in pairs.extract_if(.., |pair| !scope.readable.contains(&pair.key)) {
            self.planner.skip(hidden.key, Reason::ReadOnly)?;
        }
        if exported_at > Some(scope.newest) {
            (self.lost_revision, self.is_from_future) = (exported_at, true);
        }
        pairs.sort_by(|a, b| a.key.cmp(&b.key));
        let keys: Vec<Bytes> = pairs.iter().map(|pair| pair.key.clone()).collect();
        let mut present = Lookup::new(self.inspector, scope, &keys, scope.newest);
        let mut creates = Vec::new();
        for mut pair in pairs {
            if request.drop_leases {
                pair.lease = 0;
            }
            let before = present.next().await?.as_ref().map(Value::whole);
            let is_leased = before.as_ref().is_some_and(|it| it.lease != 0);
            if request.prune && pair.lease != 0 {
                self.leased += u64::from(is_leased);
            } else if request.prune && is_leased {
                match before.is_some_and(|it| it.value == pair.value) {
                    true => self.leased += 1,
                    false => self.planner.skip(pair.key, Reason::Leased)?,
                }
            } else if let Some(before) = before {
                let is_conflict = exported_at.is_some_and(|at| before.mod_revision > at);
                let (before, after) = (Some(before), Some(Value::whole(&pair)));
                self.planner.add(Change { key: pair.key, before, after }, is_conflict).await?;
            } else {
                creates.push(pair);
            }
        }
        let keys: Vec<Bytes> = creates.iter().map(|pair| pair.key.clone()).collect();
        let deleted = match exported_at {
            Some(revision) => self.existing(&keys, revision).await?,
            None => HashSet::new(),
        };
        for pair in creates {
            let (is_conflict, after) = (deleted.contains(&pair.key), Some(Value::whole(&pair)));
            self.planner.add(Change { key: pair.key, before: None, after }, is_conflict).await?;
        }
        Ok(())
    }

    /// Finds the conflicts among `keys`, which were planned before their header was read.
    async fn add_conflicts(&mut self, keys: &HashSet<Bytes>, revision: i64) -> Result<(), Error> {
        let creates = self.planner.changes().iter().filter(|it| it.before.is_none());
        let mut creates =
            Vec::from_iter(creates.map(|it| it.key.clone()).filter(|key| keys.contains(key)));
        creates.sort();
        let deleted = self.existing(&creates, revision).await?;
        self.planner.add_conflicts(|change| match &change.before {
            Some(before) => before.mod_revision > revision && keys.contains(&change.key),
            None => deleted.contains(&change.key),
        });
        Ok(())
    }

    /// Plans to delete the unleased keys of `prefix` that the file lacks. Returns whether the
    /// caller may read only part of `prefix`.
    async fn prune(&mut self, prefix: &Bytes, file: &Content) -> Result<bool, Error> {
        let (scope, span) = (self.scope, Span::prefix(prefix));
        let readable = Spans::union(scope.readable.0.iter().cloned(), &span).0;
        let is_restricted = readable != [span];
        let mut reader = Reader::new(self.inspector, readable, scope.newest, !scope.is_quorate());
        while reader.peek().await?.is_some() {
            let Some(pair) = reader.pop().filter(|it| !file.lines.contains_key(&it.key)) else {
                self.keeps_any = true;
                continue;
            };
            if pair.lease != 0 {
                self.leased += 1;
                continue;
            }
            let is_conflict = file.exported_at.is_some_and(|at| pair.mod_revision > at);
            // Copy the key, because it is a slice of a response that the plan must not keep in
            // memory.
            let (key, before) = (Bytes::copy_from_slice(&pair.key), Some(Value::whole(&pair)));
            self.planner.add(Change { key, before, after: None }, is_conflict).await?;
        }
        Ok(is_restricted)
    }
}

impl Inspector {
    /// Reads the entire file and returns the plan to import it, without writing anything. A key
    /// that has changed in this cluster since it was exported is a conflict.
    pub async fn plan_import(
        &self,
        input: Box<dyn Read + Send>,
        request: ImportRequest,
    ) -> Result<(Plan, Imported), Error> {
        if request.prune && request.only_missing {
            let why = "an import of only the missing keys cannot prune: choose one";
            return Err(Error::Invalid(why.into()));
        }
        let scope = &self.scope(&Keys::default()).await?;
        let ImportRequest { only_missing, is_review, .. } = request;
        let options = PlanOptions { only_missing, is_review, ..PlanOptions::default() };
        let planner = Planner::new(self, scope, Origin::File, options);
        let (sender, mut batches) = mpsc::channel(1);
        let (asked, cluster) = (request.clone(), scope.cluster);
        let reading = tokio::task::spawn_blocking(move || {
            let send = |batch| sender.blocking_send(batch).map_err(|it| it.to_string());
            read(input, &asked, cluster, send)
        });
        let mut import = Import {
            inspector: self,
            scope,
            request: &request,
            planner,
            lost_revision: None,
            leased: 0,
            keeps_any: false,
            is_from_future: false,
        };
        while let Some(batch) = batches.recv().await {
            import.add(batch).await?;
        }
        let file = reading.await.expect("the reader does not panic").map_err(Error::File)?;
        if let Some((keys, revision)) = &file.early {
            import.add_conflicts(keys, *revision).await?;
        }
        let restricted = match &file.found.subject {
            Some(subject) => import.prune(&subject.prefix, &file).await?,
            None => false,
        };
        let Import { planner, lost_revision, leased, keeps_any, is_from_future, .. } = import;
        let mut found = Imported { lost_revision, leased, ..file.found };
        found.finds_conflicts &= !is_from_future;
        if let Some(subject) = &mut found.subject {
            subject.keeps_any = keeps_any;
        }
        Ok((Plan { restricted, ..planner.finish() }, found))
    }
}
