//! Records the history that all members must agree on, and checks responses against it.
//!
//! A member's state is read whenever the member publishes it. The first member to reach a revision
//! adds it to the history, and every other member must match it. Calls and watches are recorded
//! with their responses, and compared with the complete history at the end.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{Hash, Hasher};

use bytes::Bytes;
use quorate_core::cluster::storage_version::FIRST_NAMED;
use quorate_core::event::{EventKind, History as _};
use quorate_core::types::LeaseId;
use quorate_proto::mvccpb::event::EventType;
use quorate_proto::{KeyValue, etcdserverpb as pb};
use quorate_server::state::shared::{PublishedState, Shared, SharedHistory};
use rustc_hash::FxHasher;
use tokio::time::Instant;

/// One change, as a watcher is told it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Change {
    pub key: Bytes,
    /// `None`: a tombstone.
    pub put: Option<KeyValue>,
}

/// What a lease is known to be.
#[derive(Clone, Copy, Debug)]
struct Lease {
    /// It may not end before, unless someone revokes it.
    until: Instant,
    revoked: bool,
}

/// A read that was answered.
pub struct Read {
    pub key: Bytes,
    pub range_end: Bytes,
    /// The revision asked for; 0 for the newest.
    pub at: i64,
    pub response: pb::RangeResponse,
}

/// A write that was answered: what it must have changed at its revision.
pub struct Write {
    pub revision: i64,
    pub changes: Vec<(Bytes, Option<Bytes>)>,
}

/// What one watcher has been told, from its creation to its end.
#[derive(Default, Debug)]
pub struct Watched {
    pub key: Bytes,
    pub range_end: Bytes,
    /// The first revision that it was to be told of.
    pub from: i64,
    pub prev_kv: bool,
    pub fragment: bool,
    pub responses: Vec<pb::WatchResponse>,
}

/// The keys and values of a history that has only puts, from revision 2 on.
pub type Puts = Vec<(Bytes, Bytes)>;

/// All that is known.
#[derive(Default)]
pub struct History {
    revisions: BTreeMap<i64, Vec<Change>>,
    /// Revisions that were compacted before anyone looked.
    missed: BTreeSet<i64>,
    /// A hash of the whole state after some entries.
    states: BTreeMap<u64, (u64, String)>,
    newest: i64,
    applied: u64,
    leases: BTreeMap<i64, Lease>,
    /// When each lease was first seen to have ended.
    ended_leases: BTreeMap<i64, Instant>,
    /// The renewals that were acknowledged after that, each with the end that it has promised.
    late_renewals: Vec<(i64, Instant)>,
    /// Leases from before the cluster version 3.6. As in etcd, a restart forgets their checkpoints
    /// of that time.
    early_leases: BTreeSet<LeaseId>,
    /// The voters that were seen last.
    voters: Vec<u64>,
    /// Members that have been learners.
    learners: BTreeSet<u64>,
    /// The greatest revision that any answered call has shown.
    pub answered: i64,
    pub reads: Vec<Read>,
    pub writes: Vec<Write>,
    pub watched: Vec<Watched>,
    /// Values of writes that were refused: they must not appear.
    pub refused: BTreeSet<Bytes>,
}

/// How often the whole state is compared: once in this many entries.
const STATE_EVERY: u64 = 16;

/// What a member has shown before.
#[derive(Clone, Copy, Default, Debug)]
pub struct Seen {
    pub revision: i64,
    pub applied: u64,
}

impl History {
    /// Compares a state that a member has just published; returns what it is up to.
    pub fn look(
        &mut self,
        shared: &Shared,
        now: &PublishedState,
        seen: Seen,
    ) -> Result<Seen, String> {
        let (revision, applied) = (now.store.revision(), now.applied.0);
        if revision < seen.revision || applied < seen.applied {
            return Err(format!(
                "a state of revision {revision} and index {applied} follows one of {} and {}",
                seen.revision, seen.applied
            ));
        }
        let committed = shared.raft.committed.load(std::sync::atomic::Ordering::Acquire);
        if committed > 0 && applied > committed {
            return Err(format!("entry {applied} is applied, and {committed} the last committed"));
        }
        self.compare_changes(shared, now, seen.revision)?;
        if applied > self.applied && now.members.cluster_version < Some(FIRST_NAMED) {
            self.early_leases.extend(now.leases.iter().map(|(id, _)| id));
        }
        if applied > seen.applied && applied.is_multiple_of(STATE_EVERY) {
            self.compare_state(shared, now)?;
        }
        if applied > self.applied {
            self.applied = applied;
            self.look_at_leases(now)?;
            self.look_at_members(now)?;
        }
        Ok(Seen { revision, applied })
    }

    fn compare_changes(
        &mut self,
        shared: &Shared,
        now: &PublishedState,
        seen: i64,
    ) -> Result<(), String> {
        let revision = now.store.revision();
        let from = (seen + 1).max(now.store.compact_revision() + 1).max(2);
        for missed in (self.newest + 1).max(2)..from.min(revision + 1) {
            self.missed.insert(missed);
        }
        self.newest = self.newest.max(revision);
        if from > revision {
            return Ok(());
        }
        let mut shown: BTreeMap<i64, Vec<Change>> = BTreeMap::new();
        let mut damaged = None;
        let visited = SharedHistory::new(shared).changes(from, revision, &mut |event| {
            let put = match (event.kind, event.kv.parse()) {
                (EventKind::Delete, _) => None,
                (EventKind::Put { .. }, Ok(kv)) => Some(kv),
                (EventKind::Put { .. }, Err(error)) => {
                    damaged = Some(error.to_string());
                    return false;
                }
            };
            shown.entry(event.revision.main).or_default().push(Change { key: event.key, put });
            true
        });
        if let Some(damaged) = damaged {
            return Err(format!("a stored value is damaged: {damaged}"));
        }
        visited.map_err(|error| format!("history cannot be read: {error}"))?;
        for main in from..=revision {
            let changes = shown.remove(&main).unwrap_or_default();
            match self.revisions.get(&main) {
                Some(known) if *known != changes => {
                    return Err(format!(
                        "revision {main} is {changes:?} here, and was {known:?} elsewhere"
                    ));
                }
                Some(_) => {}
                None => {
                    self.revisions.insert(main, changes);
                }
            }
        }
        Ok(())
    }

    fn compare_state(&mut self, shared: &Shared, now: &PublishedState) -> Result<(), String> {
        let hash = shared.hash_kv(0).map_err(|error| format!("cannot hash: {error}"))?.0;
        let leases: Vec<_> = now
            .leases
            .iter()
            .map(|(id, lease)| {
                let remaining = (!self.early_leases.contains(&id)).then_some(lease.remaining);
                (id.0, lease.ttl, remaining, lease.keys().collect::<Vec<_>>())
            })
            .collect();
        let members: Vec<_> = now.members.members().collect();
        let removed: Vec<_> = now.members.removed().collect();
        let text = format!(
            "revision {}, compacted {}, hash {}, leases {leases:?}, alarms {:?}, auth {} {}, members \
             {members:?} without {removed:?}, version {:?} going to {:?}, term {}, v2 {} {:?}",
            now.store.revision(),
            now.store.compact_revision(),
            hash.hash,
            now.alarms,
            now.auth.enabled(),
            now.auth.revision(),
            now.members.cluster_version,
            now.members.downgrade,
            now.term,
            now.v2.is_counted(),
            now.v2.tree(),
        );
        let mut hasher = FxHasher::default();
        text.hash(&mut hasher);
        let state = (hasher.finish(), text);
        let known = self.states.entry(now.applied.0).or_insert_with(|| state.clone());
        if *known == state {
            return Ok(());
        }
        Err(format!(
            "after entry {} a member has {}, another had {}",
            now.applied, state.1, known.1
        ))
    }

    /// Compares the whole state of a member with the states that others had after the same entry,
    /// and all of its keys with those that the history makes.
    pub fn compare_whole(&mut self, shared: &Shared, now: &PublishedState) -> Result<(), String> {
        self.compare_state(shared, now)?;
        let revision = now.store.revision();
        let Some(expected) = self.at(b"\0", b"\0", revision) else { return Ok(()) };
        let all = Bytes::from_static(b"\0");
        let all = pb::RangeRequest { key: all.clone(), range_end: all, ..Default::default() };
        let shown = shared.read(|now, values| now.store.range(values, &all));
        let shown = shown.map_err(|error| format!("the keys cannot be read: {error}"))?.kvs;
        let shown: Result<Vec<KeyValue>, _> =
            shown.iter().map(quorate_proto::KeyValueBytes::parse).collect();
        let shown = shown.map_err(|error| format!("a stored pair is damaged: {error}"))?;
        if !shown.iter().eq(expected.values()) {
            let differs = shown.iter().zip(expected.values()).find(|(shown, due)| shown != due);
            let (have, due) = (shown.len(), expected.len());
            return Err(format!(
                "at revision {revision} there are {have} keys where {due} are due; this differs first: {differs:?}"
            ));
        }
        // A range and a single key are found in different ways.
        if let Some(lost) = expected.keys().find(|key| now.store.find(key, revision).is_none()) {
            return Err(format!("key {lost:?} is in a range, and not found by itself"));
        }
        if now.store.live_keys() != expected.len() {
            let (counted, due) = (now.store.live_keys(), expected.len());
            return Err(format!("{counted} keys are counted, and {due} are there"));
        }
        let attached: Vec<&KeyValue> = expected.values().filter(|kv| kv.lease != 0).collect();
        let is_free = |kv: &&&KeyValue| !now.leases.keys(LeaseId(kv.lease)).any(|k| *k == kv.key);
        if let Some(free) = attached.iter().find(is_free) {
            return Err(format!("lease {:x} does not have its key {:?}", free.lease, free.key));
        }
        if now.leases.attached_count() != attached.len() {
            let (count, due) = (now.leases.attached_count(), attached.len());
            return Err(format!("leases have {count} keys, and {due} keys have leases"));
        }
        Ok(())
    }

    /// A change of the members may not make a majority of voters that have never run. Only a member
    /// alone may let in a second one.
    fn look_at_members(&mut self, now: &PublishedState) -> Result<(), String> {
        let members = || now.members.members();
        self.learners.extend(members().filter(|member| member.is_learner).map(|member| member.id));
        let voters: Vec<u64> = now.members.conf_state().voters;
        if voters == self.voters {
            return Ok(());
        }
        // A learner is promoted only if it has caught up.
        let has_run = members().filter(|member| {
            !member.is_learner && (!member.name.is_empty() || self.learners.contains(&member.id))
        });
        let has_run = has_run.count();
        if has_run * 2 <= voters.len() && (has_run, voters.len()) != (1, 2) {
            let before = &self.voters;
            return Err(format!(
                "only {has_run} of the voters {voters:x?} have ever run; before, they were {before:x?}"
            ));
        }
        self.voters = voters;
        Ok(())
    }

    /// A lease may end only when its time is up or someone has revoked it.
    fn look_at_leases(&mut self, now: &PublishedState) -> Result<(), String> {
        let at = Instant::now();
        let gone: Vec<i64> = self
            .leases
            .keys()
            .copied()
            .filter(|id| now.leases.get(LeaseId(*id)).is_none())
            .collect();
        for id in gone {
            let lease = self.leases.remove(&id).expect("it was found");
            self.ended_leases.insert(id, at);
            if !lease.revoked {
                check_lease_end(id, at, lease.until)?;
            }
        }
        Ok(())
    }

    /// The lease was granted or renewed by a call that was sent at `asked`. It has to last its TTL
    /// from then, to the letter: all members measure leases by the simulator's clock.
    pub fn lease_renewed(&mut self, id: i64, ttl: i64, asked: Instant) {
        let until = asked + std::time::Duration::from_secs(ttl.max(0) as u64);
        if self.ended_leases.contains_key(&id) {
            return self.late_renewals.push((id, until));
        }
        let lease = self.leases.entry(id).or_insert(Lease { until, revoked: false });
        lease.until = lease.until.max(until);
    }

    /// Someone is about to revoke the lease.
    pub fn lease_revoked(&mut self, id: i64) {
        if let Some(lease) = self.leases.get_mut(&id) {
            lease.revoked = true;
        }
    }

    /// Leases whose time was up at `at` and that are still there.
    pub fn overdue(&self, at: Instant) -> Vec<i64> {
        self.leases.iter().filter(|(_, l)| l.until < at).map(|(id, _)| *id).collect()
    }

    /// The puts up to a revision.
    pub fn puts(&self, revision: i64) -> Puts {
        let changes = self.revisions.range(..=revision).flat_map(|(_, changes)| changes);
        changes.filter_map(|change| change.put.clone()).map(|kv| (kv.key, kv.value)).collect()
    }

    /// Begins a new history that has to start with exactly `kept`. No other value of the old one
    /// may appear in it.
    ///
    /// # Errors
    /// A contradiction in the old history.
    pub fn rewind(&mut self, kept: &Puts) -> Result<(), String> {
        let old = std::mem::take(self);
        self.refused.extend(old.puts(i64::MAX).into_iter().map(|(_, value)| value));
        self.refused.extend(old.refused.iter().cloned());
        for (revision, (key, value)) in (2..).zip(kept.iter().cloned()) {
            self.refused.remove(&value);
            self.writes.push(Write { revision, changes: vec![(key, Some(value))] });
            self.answered = revision;
        }
        old.check()
    }

    /// The newest revision that any member has shown.
    pub fn newest(&self) -> i64 {
        self.newest
    }

    /// The pairs in a range as of a revision; `None` if part of the past was missed.
    pub fn at(&self, key: &[u8], range_end: &[u8], at: i64) -> Option<BTreeMap<Bytes, KeyValue>> {
        if self.missed.iter().any(|missed| *missed <= at) {
            return None;
        }
        let mut pairs = BTreeMap::new();
        for change in self.revisions.range(..=at).flat_map(|(_, changes)| changes) {
            if within(&change.key, key, range_end) {
                match &change.put {
                    Some(kv) => pairs.insert(change.key.clone(), kv.clone()),
                    None => pairs.remove(&change.key),
                };
            }
        }
        Some(pairs)
    }

    /// Compares everything that was answered with the history.
    ///
    /// # Errors
    /// The first contradiction.
    pub fn check(&self) -> Result<(), String> {
        for (id, until) in &self.late_renewals {
            check_lease_end(*id, self.ended_leases[id], *until)?;
        }
        self.check_writes()?;
        self.check_versions()?;
        self.reads.iter().try_for_each(|read| self.check_read(read))?;
        self.watched.iter().try_for_each(|watched| self.check_watched(watched))
    }

    fn check_writes(&self) -> Result<(), String> {
        for write in &self.writes {
            if self.missed.contains(&write.revision) {
                continue;
            }
            let Some(changes) = self.revisions.get(&write.revision) else {
                return Err(format!(
                    "a write was acknowledged at revision {}, which does not exist",
                    write.revision
                ));
            };
            let value = |change: &Change| change.put.as_ref().map(|kv| kv.value.clone());
            let made: Vec<_> = changes.iter().map(|c| (c.key.clone(), value(c))).collect();
            if made != write.changes {
                return Err(format!(
                    "revision {} is {made:?}, but {:?} was acknowledged there",
                    write.revision, write.changes
                ));
            }
        }
        // Every value is written by one call alone. The keys of locks have none.
        let mut values = BTreeMap::new();
        for (revision, changes) in &self.revisions {
            let puts = changes.iter().filter_map(|change| change.put.as_ref());
            for kv in puts.filter(|kv| !kv.key.starts_with(b"lock/")) {
                if let Some(first) = values.insert((kv.key.clone(), kv.value.clone()), revision) {
                    return Err(format!(
                        "{:?} was written at revision {first} and again at {revision}",
                        kv.value
                    ));
                }
                if self.refused.contains(&kv.value) {
                    return Err(format!("{:?} was refused and is there", kv.value));
                }
            }
        }
        Ok(())
    }

    /// Each put tells what came before it: when its key was created, and how often it was put since
    /// then.
    fn check_versions(&self) -> Result<(), String> {
        let known = self.missed.first().copied().unwrap_or(i64::MAX);
        let mut pairs: BTreeMap<&Bytes, &KeyValue> = BTreeMap::new();
        for (revision, changes) in self.revisions.range(..known) {
            for Change { key, put } in changes {
                let Some(kv) = put else {
                    if pairs.remove(key).is_none() {
                        return Err(format!(
                            "revision {revision} deletes {key:?}, which was not there"
                        ));
                    }
                    continue;
                };
                let before = pairs.insert(key, kv);
                let (created, version) =
                    before.map_or((*revision, 1), |kv| (kv.create_revision, kv.version + 1));
                let told = (kv.mod_revision, kv.create_revision, kv.version);
                if told != (*revision, created, version) {
                    return Err(format!(
                        "revision {revision} puts {kv:?}, where version {version} since {created} is due"
                    ));
                }
            }
        }
        Ok(())
    }

    fn check_read(&self, read: &Read) -> Result<(), String> {
        let header = read.response.header.unwrap_or_default();
        let at = if read.at > 0 { read.at } else { header.revision };
        let Some(expected) = self.at(&read.key, &read.range_end, at) else { return Ok(()) };
        let told: Result<Vec<KeyValue>, _> =
            read.response.kvs.iter().map(quorate_proto::KeyValueBytes::parse).collect();
        let told =
            told.map_err(|error| format!("a read was answered with a damaged pair: {error}"))?;
        if told.iter().eq(expected.values()) {
            return Ok(());
        }
        Err(format!(
            "a read of {:?} to {:?} at revision {at} was answered with {told:?}, but there was {expected:?}",
            read.key, read.range_end
        ))
    }

    fn check_watched(&self, watched: &Watched) -> Result<(), String> {
        let mut expected = self
            .revisions
            .range(watched.from..)
            .flat_map(|(revision, changes)| changes.iter().map(move |change| (*revision, change)))
            .filter(|(_, change)| within(&change.key, &watched.key, &watched.range_end))
            .peekable();
        if self.missed.iter().any(|missed| *missed >= watched.from) {
            return Ok(());
        }
        let told = |what: String| Err(format!("a watcher from revision {} {what}", watched.from));
        for response in &watched.responses {
            let header = response.header.unwrap_or_default().revision;
            for event in &response.events {
                let kv = event.kv.as_ref().ok_or("an event has no pair")?;
                let kv = kv.parse().map_err(|error| format!("an event is damaged: {error}"))?;
                let deleted = event.r#type == EventType::Delete as i32;
                let shown = (kv.mod_revision, kv.key.clone(), (!deleted).then(|| kv.clone()));
                let next = expected.next().map(|(at, c)| (at, c.key.clone(), c.put.clone()));
                if next.as_ref() != Some(&shown) {
                    return told(format!("was told {shown:?} where {next:?} was due"));
                }
                if kv.mod_revision > header {
                    return told(format!("got revision {} under {header}", kv.mod_revision));
                }
                if watched.prev_kv {
                    let before = self.at(&kv.key, b"", kv.mod_revision - 1);
                    let before = before.and_then(|pairs| pairs.get(&kv.key).cloned());
                    let prev = event.prev_kv.as_ref().and_then(|kv| kv.parse().ok());
                    // A compaction may have taken it away; another one than this it may not be.
                    if prev.is_some() && prev != before {
                        return told(format!(
                            "was told that {kv:?} replaced {prev:?}, not {before:?}"
                        ));
                    }
                }
            }
            let whole = !watched.fragment || !response.fragment;
            if let Some((next, _)) = expected.peek()
                && whole
            {
                let last = response.events.last().and_then(|event| event.kv.as_ref()?.parse().ok());
                if last.is_some_and(|last| last.mod_revision == *next) {
                    return told(format!("got a part of revision {next}"));
                }
                // Without events it is a promise: all up to there was told.
                if response.events.is_empty()
                    && !response.created
                    && !response.canceled
                    && *next <= header
                {
                    return told(format!(
                        "was told of progress up to {header} before revision {next}"
                    ));
                }
            }
        }
        Ok(())
    }

    /// How far the events of a watcher reach: those who end up behind have missed some.
    pub fn last_due(&self, watched: &Watched) -> Option<i64> {
        let all = self.revisions.range(watched.from..).rev();
        let mut due = all.filter(|(_, changes)| {
            changes.iter().any(|change| within(&change.key, &watched.key, &watched.range_end))
        });
        due.next().map(|(revision, _)| *revision)
    }
}

fn check_lease_end(id: i64, ended: Instant, until: Instant) -> Result<(), String> {
    match ended < until {
        true => Err(format!("lease {id:x} has ended {:?} too early", until - ended)),
        false => Ok(()),
    }
}

/// Whether a range holds a key, by the rules of etcd's requests.
pub fn within(key: &[u8], from: &[u8], range_end: &[u8]) -> bool {
    match range_end {
        b"" => key == from,
        b"\0" => key >= from,
        end => key >= from && key < end,
    }
}
