//! The rules that revert, undo and import share: which keys a plan writes, and what it warns of.

use std::collections::{HashMap, HashSet};

use bytes::Bytes;
use quorate_client::methods;
use quorate_proto::etcdserverpb::LeaseTimeToLiveRequest;

use crate::error::{NOT_FOUND, OUT_OF_RANGE, PERMISSION_DENIED};
use crate::scope::Scope;
use crate::{
    Change, Error, Inspector, Plan, PlanOptions, Reason, Risk, Selection, Skipped, Summary, Value,
    Warning, kubernetes,
};

const PLAN_BYTES_DEFAULT: u64 = 1 << 30;
/// An import keeps further values in a temporary file once its plan has this many bytes.
const SPOOL_AFTER_BYTES: usize = 8 << 20;

/// Where the wanted values come from.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Origin {
    /// The cluster's own history, so their revisions can be followed further back.
    History,
    Backup,
    File,
}

pub(crate) struct Planner<'a> {
    inspector: &'a Inspector,
    scope: &'a Scope,
    options: PlanOptions,
    origin: Origin,
    plan: Plan,
    bytes: usize,
    /// For each lease that was looked up, why it cannot be attached.
    leases: HashMap<i64, Option<Reason>>,
}

impl PlanOptions {
    pub(crate) fn check_memory(&self, bytes: usize) -> Result<(), Error> {
        let max_bytes = if self.max_bytes == 0 { PLAN_BYTES_DEFAULT } else { self.max_bytes };
        if bytes as u64 > max_bytes { Err(Error::TooLarge { max_bytes }) } else { Ok(()) }
    }
}

impl Change {
    fn memory(&self) -> usize {
        size_of::<Change>() + self.bytes()
    }

    fn differs(&self) -> bool {
        let [before, after] =
            [&self.before, &self.after].map(|side| side.as_ref().map(|it| (&it.value, it.lease)));
        before != after
    }

    /// Returns the lease that the write attaches, or 0.
    pub(crate) fn lease(&self) -> i64 {
        self.after.as_ref().map_or(0, |after| after.lease)
    }

    fn restores_mark(&self) -> bool {
        self.after.as_ref().is_some_and(|it| kubernetes::is_marked(&self.key, &it.value))
    }

    fn risks(&self) -> impl Iterator<Item = Risk> + use<> {
        let (before, after) = (self.before.as_ref(), self.after.as_ref());
        let is_object = |it: &Value| kubernetes::is_object(&self.key, &it.value);
        let has_lease = before.is_some_and(|it| it.lease != 0);
        let risks = [
            (Risk::DeletesObject, after.is_none() && before.is_some_and(is_object)),
            (Risk::Marked, self.restores_mark()),
            (Risk::Encrypted, after.is_some_and(|it| kubernetes::is_encrypted(&it.value))),
            (Risk::RevivesLease, self.lease() != 0),
            (Risk::DetachesLease, has_lease && after.is_some_and(|it| it.lease == 0)),
        ];
        risks.into_iter().filter_map(|(risk, applies)| applies.then_some(risk))
    }
}

impl<'a> Planner<'a> {
    pub fn new(
        inspector: &'a Inspector,
        scope: &'a Scope,
        origin: Origin,
        options: PlanOptions,
    ) -> Self {
        // A file names its keys, so those that the caller cannot read are listed one by one.
        let restricted = scope.restricted && origin != Origin::File;
        let plan = Plan { base: scope.newest, restricted, ..Plan::default() };
        Planner { inspector, scope, options, origin, plan, bytes: 0, leases: HashMap::new() }
    }

    pub fn skip(&mut self, key: Bytes, reason: Reason) -> Result<(), Error> {
        self.bytes += size_of::<Skipped>() + key.len();
        self.plan.skipped.push(Skipped { key, reason });
        self.options.check_memory(self.bytes)
    }

    /// Adds a key with its present and its wanted state. Each key may be added once.
    pub async fn add(&mut self, mut change: Change, is_conflict: bool) -> Result<(), Error> {
        if !change.differs() {
            return Ok(());
        }
        if self.options.only_missing && change.before.is_some() {
            return self.skip(change.key, Reason::Exists);
        }
        let mut unmarked_revision = 0;
        if let Some((revision, value)) = self.last_unmarked(&change).await? {
            unmarked_revision = revision;
            if self.options.unmarked {
                change.after = Some(value);
                if !change.differs() {
                    return Ok(());
                }
            }
        }
        if let Some(reason) = self.obstacle(&change).await? {
            return self.skip(change.key, reason);
        }
        for risk in change.risks() {
            let unmarked_revision = if risk == Risk::Marked { unmarked_revision } else { 0 };
            self.bytes += size_of::<Warning>();
            self.plan.warnings.push(Warning { key: change.key.clone(), risk, unmarked_revision });
        }
        if self.origin == Origin::File && self.bytes >= SPOOL_AFTER_BYTES {
            self.plan.spool.store(&mut change).map_err(Error::Spool)?;
        }
        self.bytes += change.memory();
        let list = if is_conflict { &mut self.plan.conflicts } else { &mut self.plan.changes };
        list.push(change);
        self.options.check_memory(self.bytes)
    }

    /// Returns why the change is left out, if it is.
    async fn obstacle(&mut self, change: &Change) -> Result<Option<Reason>, Error> {
        if !self.scope.writable.contains(&change.key) {
            return Ok(Some(Reason::ReadOnly));
        }
        // To write such a key can revive a lock, and to delete one takes a lock from its holder.
        let lease = change.after.as_ref().or(change.before.as_ref()).map_or(0, |it| it.lease);
        if lease != 0 && !self.options.with_leases {
            return Ok(Some(Reason::Leased));
        }
        if change.lease() == 0 {
            return Ok(None);
        }
        if let Some(known) = self.leases.get(&lease) {
            return Ok(*known);
        }
        let request = LeaseTimeToLiveRequest { id: lease, keys: false };
        let obstacle = match self.inspector.call(methods::LEASE_TIME_TO_LIVE, &request).await {
            Ok(reply) => (reply.ttl < 0).then_some(Reason::LeaseEnded),
            Err(error) if error.code() == NOT_FOUND => Some(Reason::LeaseEnded),
            Err(error) if error.code() == PERMISSION_DENIED => Some(Reason::ReadOnly),
            Err(error) => return Err(error),
        };
        self.leases.insert(lease, obstacle);
        Ok(obstacle)
    }

    /// For an object with a `deletionTimestamp`, returns the last revision and value without it.
    async fn last_unmarked(&self, change: &Change) -> Result<Option<(i64, Value)>, Error> {
        let follows = self.origin == Origin::History && change.restores_mark();
        let Some(marked) = change.after.as_ref().filter(|_| follows) else { return Ok(None) };
        let mut revision = marked.mod_revision - 1;
        while revision > 0 {
            match self.inspector.get(&change.key, revision).await {
                Ok(Some(pair)) if kubernetes::is_marked(&pair.key, &pair.value) => {
                    revision = pair.mod_revision.min(revision) - 1;
                }
                Ok(pair) => return Ok(pair.map(|pair| (revision, Value::whole(&pair)))),
                Err(error) if error.code() == OUT_OF_RANGE => break,
                Err(error) => return Err(error),
            }
        }
        Ok(None)
    }

    pub fn finish(self) -> Plan {
        self.plan.sorted_and_counted()
    }
}

fn find<'a>(changes: &'a [Change], key: &[u8]) -> Option<&'a Change> {
    changes.binary_search_by(|change| change.key[..].cmp(key)).ok().map(|at| &changes[at])
}

impl Summary {
    /// Returns the number of keys that were asked for and will not be written.
    pub fn left_out(&self) -> u64 {
        self.conflict + self.leased + self.lease_ended + self.read_only
    }
}

impl Plan {
    fn sorted_and_counted(mut self) -> Plan {
        self.changes.sort_by(|a, b| a.key.cmp(&b.key));
        self.conflicts.sort_by(|a, b| a.key.cmp(&b.key));
        self.skipped.sort_by(|a, b| a.key.cmp(&b.key));
        self.warnings.sort_by(|a, b| a.key.cmp(&b.key));
        let mut sum = Summary { conflict: self.conflicts.len() as u64, ..Summary::default() };
        for change in &self.changes {
            change.count([&mut sum.create, &mut sum.update, &mut sum.delete]);
        }
        for skipped in &self.skipped {
            *match skipped.reason {
                Reason::Leased => &mut sum.leased,
                Reason::LeaseEnded => &mut sum.lease_ended,
                Reason::ReadOnly => &mut sum.read_only,
                Reason::Newer => &mut sum.newer,
                Reason::Exists => &mut sum.exists,
                Reason::Excluded => &mut sum.excluded,
            } += 1;
        }
        Plan { summary: sum, ..self }
    }

    /// Returns the plan for a choice of its keys. It refuses a key that the plan lacks, because a
    /// mistyped exclusion would be written.
    pub fn select(mut self, selection: &Selection) -> Result<Plan, Error> {
        let is_unknown = |key: &&Bytes| {
            self.change(key).is_none()
                && self.skipped.binary_search_by(|it| it.key.cmp(key)).is_err()
        };
        if let Some(key) = selection.exclude.iter().chain(&selection.overwrite).find(is_unknown) {
            return Err(Error::Invalid(format!("the plan has no key \"{}\"", key.escape_ascii())));
        }
        let [exclude, overwrite]: [HashSet<&Bytes>; 2] =
            [&selection.exclude, &selection.overwrite].map(HashSet::from_iter);
        let is_chosen = |it: &mut Change| selection.overwrite_all || overwrite.contains(&it.key);
        self.changes.extend(self.conflicts.extract_if(.., is_chosen));
        self.changes.retain(|it| !exclude.contains(&it.key));
        self.conflicts.retain(|it| !exclude.contains(&it.key));
        self.skipped.retain(|it| !exclude.contains(&it.key));
        self.warnings.retain(|it| !exclude.contains(&it.key));
        let excluded = |key: &Bytes| Skipped { key: key.clone(), reason: Reason::Excluded };
        self.skipped.extend(exclude.into_iter().map(excluded));
        Ok(self.sorted_and_counted())
    }

    /// Returns the change or the conflict of a key.
    pub fn change(&self, key: &[u8]) -> Option<&Change> {
        find(&self.changes, key).or_else(|| find(&self.conflicts, key))
    }

    /// Returns a change of this plan with its values, which an import may keep in a file.
    pub fn load(&self, change: &Change) -> Result<Change, Error> {
        self.spool.load(change).map_err(Error::Spool)
    }

    /// Returns the deletes and then the overwrites. People have to see these first.
    pub fn destructive(&self) -> impl Iterator<Item = &Change> {
        let existing = || self.changes.iter().filter(|it| it.before.is_some());
        existing().filter(|it| it.after.is_none()).chain(existing().filter(|it| it.after.is_some()))
    }

    pub fn creates(&self) -> impl Iterator<Item = &Change> {
        self.changes.iter().filter(|it| it.before.is_none())
    }

    /// Returns the skipped keys, beginning with those that were asked for.
    pub fn skipped_by_urgency(&self) -> impl Iterator<Item = &Skipped> {
        let is_intended =
            |it: &&Skipped| matches!(it.reason, Reason::Newer | Reason::Exists | Reason::Excluded);
        let asked_for = self.skipped.iter().filter(move |it| !is_intended(it));
        asked_for.chain(self.skipped.iter().filter(is_intended))
    }

    pub fn warnings_of(&self, key: &[u8]) -> &[Warning] {
        let rest = &self.warnings[self.warnings.partition_point(|it| it.key[..] < *key)..];
        &rest[..rest.partition_point(|it| it.key == key)]
    }

    /// Returns the warnings of one risk about the keys that will be written.
    pub fn at_risk(&self, risk: Risk) -> impl Iterator<Item = &Warning> {
        let applies =
            move |it: &&Warning| it.risk == risk && find(&self.changes, &it.key).is_some();
        self.warnings.iter().filter(applies)
    }

    /// Whether its writes restore all that was asked for. Keys that the caller cannot read were
    /// not checked, and an object with a `deletionTimestamp` does not last.
    pub fn is_complete(&self) -> bool {
        self.summary.left_out() == 0
            && !self.restricted
            && self.at_risk(Risk::Marked).next().is_none()
    }

    /// Returns about how many bytes the plan holds.
    pub fn memory(&self) -> usize {
        let changes = self.changes.iter().chain(&self.conflicts).map(Change::memory);
        let skipped = self.skipped.iter().map(|it| size_of::<Skipped>() + it.key.len());
        changes.chain(skipped).sum::<usize>() + size_of_val(&self.warnings[..])
    }
}
