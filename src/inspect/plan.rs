//! The rules that revert, undo and import share: which keys a plan writes, and what it warns of.

use std::collections::{HashMap, HashSet};

use bytes::Bytes;
use quorate_client::methods;
use quorate_proto::etcdserverpb::LeaseTimeToLiveRequest;

use crate::error::{NOT_FOUND, OUT_OF_RANGE, PERMISSION_DENIED};
use crate::scope::Scope;
use crate::{
    Change, Error, HistoryRequest, Inspector, Keys, Outcome, Plan, PlanOptions, Reason, Risk,
    Selection, Skipped, Summary, Value, Warning, kubernetes,
};

const PLAN_BYTES_DEFAULT: u64 = 1 << 30;
/// Once the plan of an import reaches this size, further values are spooled to a temporary file.
const SPOOL_AFTER_BYTES: usize = 8 << 20;

/// Where the target values come from.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Origin {
    /// The cluster's own history, so earlier versions of a value can be looked up.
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
    /// A cache of lease lookups: why the lease cannot be attached, or `None` if it can.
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

    fn risks(&self) -> Vec<Risk> {
        let (before, after) = (self.before.as_ref(), self.after.as_ref());
        let is_object = |it: &Value| kubernetes::is_object(&self.key, &it.value);
        let is_namespace = |it: &Value| kubernetes::is_namespace(&self.key, &it.value);
        let has_lease = before.is_some_and(|it| it.lease != 0);
        let risks = [
            (Risk::DeletesObject, after.is_none() && before.is_some_and(is_object)),
            (Risk::DeletesLeased, has_lease && after.is_none()),
            (Risk::Marked, self.restores_mark()),
            (Risk::Encrypted, after.is_some_and(|it| kubernetes::is_opaque(&it.value))),
            (Risk::EmptyNamespace, before.is_none() && after.is_some_and(is_namespace)),
            (Risk::RevivesLease, self.lease() != 0),
            (Risk::DetachesLease, has_lease && after.is_some_and(|it| it.lease == 0)),
        ];
        risks.into_iter().filter_map(|(risk, applies)| applies.then_some(risk)).collect()
    }
}

impl Warning {
    fn new(key: &Bytes, risk: Risk) -> Self {
        Warning { key: key.clone(), risk, unmarked_revision: 0, unmarked: None }
    }

    fn memory(&self) -> usize {
        size_of::<Warning>() + self.unmarked.as_ref().map_or(0, |it| it.value.len())
    }
}

impl<'a> Planner<'a> {
    pub fn new(
        inspector: &'a Inspector,
        scope: &'a Scope,
        origin: Origin,
        options: PlanOptions,
    ) -> Self {
        // An import knows its keys from the file, so it lists unreadable keys as skipped instead of
        // marking the plan as restricted.
        let restricted = scope.restricted && origin != Origin::File;
        let (keys, readable) = (scope.keys.clone(), scope.readable.clone());
        let (base, writable) = (scope.newest, scope.writable.clone());
        let plan = Plan { base, restricted, keys, readable, writable, ..Plan::default() };
        Planner { inspector, scope, options, origin, plan, bytes: 0, leases: HashMap::new() }
    }

    pub fn skip(&mut self, key: Bytes, reason: Reason) -> Result<(), Error> {
        self.bytes += size_of::<Skipped>() + key.len();
        self.plan.skipped.push(Skipped { key, reason });
        self.options.check_memory(self.bytes)
    }

    /// Adds a key with its current and its target state. Each key may be added only once.
    pub async fn add(&mut self, mut change: Change, is_conflict: bool) -> Result<(), Error> {
        // An unchanged object may still need a write, if an earlier undo restored it with its
        // `deletionTimestamp`.
        let needs_write = change.differs() || self.options.unmarked && change.restores_mark();
        if !needs_write {
            return Ok(());
        }
        if self.options.only_missing && change.before.is_some() {
            return self.skip(change.key, Reason::Exists);
        }
        if let Some(reason) = self.obstacle(&change).await? {
            return self.skip(change.key, reason);
        }
        let mut unmarked_revision = 0;
        for risk in change.risks() {
            let mut warning = Warning::new(&change.key, risk);
            if risk == Risk::Marked
                && let Some((revision, value)) = self.last_unmarked(&change).await?
            {
                unmarked_revision = revision;
                warning.unmarked_revision = revision;
                // Use the change's lease, because the lease of the older value has not been
                // checked.
                warning.unmarked = Some(Box::new(Value { lease: change.lease(), ..value }));
            }
            if risk == Risk::EmptyNamespace {
                // A file brings back what it lists, and may follow one that had the objects.
                if self.origin == Origin::File {
                    continue;
                }
                warning.unmarked_revision = unmarked_revision;
            }
            self.bytes += warning.memory();
            self.plan.warnings.push(warning);
        }
        if self.origin == Origin::File && self.bytes >= SPOOL_AFTER_BYTES {
            self.plan.spool.store(&mut change).map_err(Error::Spool)?;
        }
        self.bytes += change.memory();
        let list = if is_conflict { &mut self.plan.conflicts } else { &mut self.plan.changes };
        list.push(change);
        self.options.check_memory(self.bytes)
    }

    /// Returns the changes that are not conflicts so far.
    pub fn changes(&self) -> &[Change] {
        &self.plan.changes
    }

    /// Turns the changes that `is_conflict` selects into conflicts.
    pub fn add_conflicts(&mut self, is_conflict: impl Fn(&Change) -> bool) {
        self.plan.conflicts.extend(self.plan.changes.extract_if(.., |it| is_conflict(it)));
    }

    /// Returns the reason to skip the change, if there is one.
    async fn obstacle(&mut self, change: &Change) -> Result<Option<Reason>, Error> {
        if !self.options.is_review && !self.scope.writable.contains(&change.key) {
            return Ok(Some(Reason::ReadOnly));
        }
        // Writing a leased key can revive a lock, and deleting one takes a lock from its holder.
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
        let follows = self.origin == Origin::History;
        let Some(marked) = change.after.as_ref().filter(|_| follows) else { return Ok(None) };
        let (mut revision, uid) = (marked.mod_revision - 1, kubernetes::uid(&marked.value));
        while revision > 0 {
            match self.inspector.get(&change.key, revision).await {
                Ok(Some(pair)) if kubernetes::uid(&pair.value) != uid => break,
                Ok(Some(pair)) if kubernetes::is_marked(&pair.key, &pair.value) => {
                    revision = pair.mod_revision.min(revision) - 1;
                }
                Ok(Some(pair)) => return Ok(Some((revision, Value::whole(&pair)))),
                // The object was deleted and then restored with its `deletionTimestamp`, so
                // continue before that deletion.
                Ok(None) => {
                    let request =
                        HistoryRequest { keys: Keys::Key(change.key.clone()), revision, limit: 1 };
                    let history = self.inspector.history(&request).await?;
                    revision =
                        history.revisions.first().map_or(0, |it| it.revision.min(revision) - 1);
                }
                Err(error) if error.code() == OUT_OF_RANGE => break,
                Err(error) => return Err(error),
            }
        }
        Ok(None)
    }

    pub fn finish(mut self) -> Plan {
        if self.plan.warnings.iter().any(|it| it.risk == Risk::EmptyNamespace) {
            let filled = kubernetes::Filled::by(&self.plan.changes);
            self.plan
                .warnings
                .retain(|it| it.risk != Risk::EmptyNamespace || !filled.contains(&it.key));
        }
        let plan = self.plan.sorted_and_counted();
        if self.options.unmarked { plan.unmarked() } else { plan }
    }
}

fn find<'a>(changes: &'a [Change], key: &[u8]) -> Option<&'a Change> {
    changes.binary_search_by(|change| change.key[..].cmp(key)).ok().map(|at| &changes[at])
}

impl Summary {
    /// Returns the number of keys that were requested but will not be written.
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

    fn has(&self, key: &Bytes) -> bool {
        self.change(key).is_some() || self.skipped.binary_search_by(|it| it.key.cmp(key)).is_ok()
    }

    fn remove(&mut self, keys: &HashSet<Bytes>) {
        self.changes.retain(|it| !keys.contains(&it.key));
        self.conflicts.retain(|it| !keys.contains(&it.key));
        self.skipped.retain(|it| !keys.contains(&it.key));
        self.warnings.retain(|it| !keys.contains(&it.key));
    }

    /// Returns the plan with each object as it was before its `deletionTimestamp`, where known.
    pub fn unmarked(mut self) -> Plan {
        let solved = self.warnings.extract_if(.., |it| it.unmarked.is_some());
        let mut values: HashMap<Bytes, Value> =
            solved.filter_map(|it| Some((it.key, *it.unmarked?))).collect();
        let mut equal = HashSet::new();
        for change in self.changes.iter_mut().chain(&mut self.conflicts) {
            let Some(value) = values.remove(&change.key) else { continue };
            change.after = Some(value);
            if !change.differs() {
                equal.insert(change.key.clone());
            }
        }
        self.remove(&equal);
        self.sorted_and_counted()
    }

    /// Returns the plan without the keys that were definitely written by applying `selected`, which
    /// is a subset of this plan.
    pub fn rest(mut self, selected: &Plan, outcome: &Outcome) -> Plan {
        let mut written: HashSet<Bytes> =
            selected.changes.iter().map(|it| it.key.clone()).collect();
        for key in outcome.conflicts.iter().chain(&outcome.uncertain).chain(&outcome.remaining) {
            written.remove(key);
        }
        self.remove(&written);
        self.sorted_and_counted()
    }

    /// Applies the exclusions and overwrites of `selection`. Keys that are not in the plan are
    /// ignored.
    pub fn select(mut self, selection: &Selection) -> Plan {
        let exclude: HashSet<Bytes> =
            selection.exclude.iter().filter(|key| self.has(key)).cloned().collect();
        self.remove(&exclude);
        self.skipped
            .extend(exclude.into_iter().map(|key| Skipped { key, reason: Reason::Excluded }));
        let overwrite: HashSet<&Bytes> = selection.overwrite.iter().collect();
        let is_chosen = |it: &mut Change| selection.overwrite_all || overwrite.contains(&it.key);
        for change in self.conflicts.extract_if(.., is_chosen) {
            self.warnings.push(Warning::new(&change.key, Risk::DiscardsWrite));
            self.changes.push(change);
        }
        self.sorted_and_counted()
    }

    /// Returns the change or the conflict of a key.
    pub fn change(&self, key: &[u8]) -> Option<&Change> {
        find(&self.changes, key).or_else(|| find(&self.conflicts, key))
    }

    /// Returns a change of this plan with its values, which are read back if they were spooled to a
    /// file.
    pub fn load(&self, change: &Change) -> Result<Change, Error> {
        self.spool.load(change).map_err(Error::Spool)
    }

    /// Returns the deletes and then the overwrites, which the user has to see first.
    pub fn destructive(&self) -> impl Iterator<Item = &Change> {
        let existing = || self.changes.iter().filter(|it| it.before.is_some());
        existing().filter(|it| it.after.is_none()).chain(existing().filter(|it| it.after.is_some()))
    }

    /// Returns the changes that the plan's creator may not write. Only a review has any.
    pub fn unwritable(&self) -> impl Iterator<Item = &Change> {
        self.changes.iter().filter(|it| !self.writable.contains(&it.key))
    }

    pub fn creates(&self) -> impl Iterator<Item = &Change> {
        self.changes.iter().filter(|it| it.before.is_none())
    }

    /// Returns the skipped keys, starting with those that the user wanted written.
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

    /// Returns the warnings of kind `risk`, but only for keys that the plan will write.
    pub fn at_risk(&self, risk: Risk) -> impl Iterator<Item = &Warning> {
        let applies =
            move |it: &&Warning| it.risk == risk && find(&self.changes, &it.key).is_some();
        self.warnings.iter().filter(applies)
    }

    /// Whether the plan restores everything that was requested. Returns false if unreadable keys or
    /// encrypted objects could not be checked, or if Kubernetes will delete a restored object again
    /// because of its `deletionTimestamp`.
    pub fn is_complete(&self) -> bool {
        self.summary.left_out() == 0
            && !self.restricted
            && self.at_risk(Risk::Marked).next().is_none()
            && self.at_risk(Risk::Encrypted).next().is_none()
    }

    /// Estimates the memory that the plan uses, in bytes.
    pub fn memory(&self) -> usize {
        let changes = self.changes.iter().chain(&self.conflicts).map(Change::memory);
        let skipped = self.skipped.iter().map(|it| size_of::<Skipped>() + it.key.len());
        changes.chain(skipped).chain(self.warnings.iter().map(Warning::memory)).sum()
    }
}

impl Inspector {
    /// [`Plan::select`] for keys that the user typed. Rejects an excluded key that is in neither
    /// the plan nor the store, because after such a typo the intended key would be written.
    pub async fn select(&self, plan: Plan, selection: &Selection) -> Result<Plan, Error> {
        for key in &selection.exclude {
            if !plan.has(key) && self.get(key, 0).await?.is_none() {
                return Err(Error::Invalid(format!(
                    "the plan has no key \"{}\"",
                    key.escape_ascii()
                )));
            }
        }
        Ok(plan.select(selection))
    }

    /// Checks that the caller may read every key that the creator of `plan` could.
    pub async fn check_access(&self, plan: &Plan) -> Result<(), Error> {
        let readable = self.scope(&plan.keys).await?.readable;
        let is_covered =
            plan.readable.0.iter().all(|span| {
                readable.0.iter().any(|own| own.intersect(span).as_ref() == Some(span))
            });
        if is_covered { Ok(()) } else { Err(Error::Denied) }
    }
}
