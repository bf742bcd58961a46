//! Simulates raft clusters on a single thread, from a seed, with a lossy network, slow disks, and
//! crashes that lose all unpersisted data.

mod disk;
mod elections;
mod failover;
mod members;
mod messages;
mod reads;
mod replication;
mod restart;
mod rollback;
mod snapshots;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use prost::Message as _;
use quorate_core::raft::{
    Config, LeaderChange, Node, Output, ProgressState, ProposeError, ReadState, RestoredState,
    Role, StepError, confchange,
};
use quorate_core::types::{Index, MemberId, Term};
use quorate_proto::raftpb::{
    ConfChange, ConfChangeType, ConfState, Entry, EntryType, HardState, Message, Snapshot,
    SnapshotMetadata,
};
use seeded::Random;

const PROP: u32 = 2;
const APP: u32 = 3;
const APP_RESP: u32 = 4;
const SNAP: u32 = 7;
const HEARTBEAT: u32 = 8;
const HEARTBEAT_RESP: u32 = 9;
const READ_INDEX: u32 = 15;
const READ_INDEX_RESP: u32 = 16;

/// The state that survives a crash.
#[derive(Default)]
struct Disk {
    hard_state: HardState,
    /// Position before the first of `entries`.
    front: (u64, u64),
    entries: Vec<Entry>,
    applied: u64,
}

impl Disk {
    fn write(&mut self, write: Write) {
        if let Some(metadata) = write.snapshot {
            self.front = (metadata.index, metadata.term);
            self.entries.clear();
            self.applied = metadata.index;
        }
        if let Some(first) = write.entries.first() {
            let keep = first.index.checked_sub(self.front.0 + 1).expect("entries after the front");
            assert!(keep as usize <= self.entries.len(), "a gap on disk before {}", first.index);
            self.entries.truncate(keep as usize);
            self.entries.extend(write.entries);
        }
        if let Some(state) = write.hard_state {
            assert!(state.term >= self.hard_state.term && state.commit >= self.hard_state.commit);
            self.hard_state = state;
        }
    }

    fn compact(&mut self, to: u64) {
        let gone = to.saturating_sub(self.front.0) as usize;
        if let Some(last) = self.entries.drain(..gone.min(self.entries.len())).last() {
            self.front = (last.index, last.term);
        }
    }
}

struct Write {
    number: u64,
    snapshot: Option<SnapshotMetadata>,
    entries: Vec<Entry>,
    hard_state: Option<HardState>,
}

struct Member {
    node: Option<Node>,
    disk: Disk,
    writes: VecDeque<Write>,
    committed: VecDeque<Entry>,
    applied: u64,
    /// Conf state after each index that changed it.
    confs: BTreeMap<u64, ConfState>,
    reads: Vec<ReadState>,
    leader: LeaderChange,
    snapshots: usize,
    /// Whether the member's disk finishes no writes.
    hangs: bool,
    /// The commit index at its last output, if it decided alone then. Its readers know no more.
    alone_at: Option<Index>,
}

impl Member {
    /// Whether the member has no pending work, like a member that does not run. Writes for a
    /// hanging disk do not count as pending.
    fn idle(&self) -> bool {
        self.node.as_ref().is_none_or(|node| !node.has_output())
            && (self.hangs || self.writes.is_empty())
            && self.committed.is_empty()
    }

    fn node(&mut self) -> &mut Node {
        self.node.as_mut().expect("the member runs")
    }
}

struct Cluster {
    random: Random,
    seed: u64,
    members: BTreeMap<u64, Member>,
    network: Vec<Message>,
    /// Messages that were sent and not lost.
    sent: usize,
    /// The members that are cut off.
    cut: BTreeSet<u64>,
    /// Percent of messages lost and doubled.
    loss: u64,
    double: u64,
    /// Whether snapshots are made when they are sent, with the entries that the sender has applied
    /// by then.
    made_late: bool,
    /// The committed entries, as the first member that applied them saw them.
    log: BTreeMap<u64, Entry>,
    leaders: BTreeMap<u64, u64>,
    /// The commit index at the time of each read, by the context of the read.
    asked: BTreeMap<u64, u64>,
    contexts: u64,
    /// Hash of everything that happened.
    trace: u64,
}

fn conf_change(kind: ConfChangeType, node_id: u64) -> ConfChange {
    let context = Bytes::from(format!("{{\"id\":{node_id}}}"));
    ConfChange { id: 7, r#type: kind as i32, node_id, context }
}

/// The seed of members that apply nothing ahead of their disks. With lower seeds they do, and
/// higher ones vary.
const WAITS_FOR_DISK: u64 = 21;

fn config(id: u64, seed: u64) -> Config {
    let apply_ahead_bytes = match seed.checked_sub(WAITS_FOR_DISK) {
        Some(beyond) => [0, 300, 1 << 20][(beyond % 3) as usize],
        None => 1 << 20,
    };
    Config {
        max_message_bytes: 256,
        max_inflight: 8,
        apply_ahead_bytes,
        ..Config::new(MemberId(id), seed)
    }
}

/// A member of a new cluster of `n`, as etcd bootstraps it: one entry that adds each member.
fn bootstrapped(n: u64) -> Disk {
    let entry = |id| Entry {
        r#type: EntryType::EntryConfChange as i32,
        term: 1,
        index: id,
        data: confchange::encode(&conf_change(ConfChangeType::AddNode, id)),
    };
    Disk {
        hard_state: HardState { term: 1, vote: 0, commit: n },
        entries: (1..=n).map(entry).collect(),
        ..Default::default()
    }
}

impl Cluster {
    fn new(n: u64, seed: u64) -> Cluster {
        let mut cluster = Cluster {
            random: Random::new(seed),
            seed,
            members: BTreeMap::new(),
            network: Vec::new(),
            sent: 0,
            cut: BTreeSet::new(),
            loss: 0,
            double: 0,
            made_late: false,
            log: BTreeMap::new(),
            leaders: BTreeMap::new(),
            asked: BTreeMap::new(),
            contexts: 0,
            trace: 0,
        };
        for id in 1..=n {
            cluster.add(id, bootstrapped(n));
        }
        cluster.quiet();
        cluster
    }

    fn add(&mut self, id: u64, disk: Disk) {
        let member = Member {
            node: None,
            disk,
            writes: VecDeque::new(),
            committed: VecDeque::new(),
            applied: 0,
            confs: BTreeMap::new(),
            reads: Vec::new(),
            leader: LeaderChange::default(),
            snapshots: 0,
            hangs: false,
            alone_at: None,
        };
        self.members.insert(id, member);
        self.start(id);
    }

    fn start(&mut self, id: u64) {
        let seed = self.seed;
        let member = self.member(id);
        let disk = &member.disk;
        let conf_state = member.confs.range(..=disk.applied).next_back();
        let restored = RestoredState {
            hard_state: disk.hard_state,
            conf_state: conf_state.map(|(_, state)| state.clone()).unwrap_or_default(),
            snapshot: (Index(disk.front.0), Term(disk.front.1)),
            entries: disk.entries.clone(),
            applied: Index(disk.applied),
        };
        member.applied = disk.applied;
        member.node = Some(Node::new(&config(id, seed), restored).expect("a sound disk"));
    }

    /// The member is gone; only the first `survive` of the pending writes reach the disk.
    fn crash(&mut self, id: u64, survive: usize) {
        let member = self.member(id);
        member.node = None;
        for write in std::mem::take(&mut member.writes).into_iter().take(survive) {
            if let Some(SnapshotMetadata { conf_state: Some(state), index, .. }) = &write.snapshot {
                member.confs.insert(*index, state.clone());
            }
            member.disk.write(write);
        }
        member.committed.clear();
        member.reads.clear();
        member.alone_at = None;
    }

    /// The member crashes in its first pending write, after the entries and before the hard state.
    fn tear(&mut self, id: u64) {
        self.member(id).writes.front_mut().expect("a pending write").hard_state = None;
        self.crash(id, 1);
    }

    fn member(&mut self, id: u64) -> &mut Member {
        self.members.get_mut(&id).expect("a member")
    }

    fn node(&mut self, id: u64) -> &mut Node {
        self.member(id).node()
    }

    fn ids(&self) -> Vec<u64> {
        self.members.keys().copied().collect()
    }

    fn running(&self) -> Vec<u64> {
        let runs = |(id, member): (&u64, &Member)| member.node.is_some().then_some(*id);
        self.members.iter().filter_map(runs).collect()
    }

    fn note(&mut self, what: &impl std::fmt::Debug) {
        for byte in format!("{what:?}").bytes() {
            self.trace = (self.trace ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
        }
    }

    /// Takes the outputs of a member.
    fn drain(&mut self, id: u64) {
        while self.member(id).node.as_ref().is_some_and(Node::has_output) {
            let node = self.node(id);
            let output = node.output();
            let alone_at = node.decides_alone().then(|| node.committed());
            self.member(id).alone_at = alone_at;
            self.note(&output);
            self.take(id, output);
        }
    }

    fn take(&mut self, id: u64, output: Output) {
        if let Some(change) = output.leader {
            self.member(id).leader = change;
            if change.role == Role::Leader {
                let other = *self.leaders.entry(change.term.0).or_insert(id);
                assert_eq!(other, id, "two leaders in term {}, seed {}", change.term, self.seed);
            }
        }
        for read in &output.reads {
            let committed = self.asked[&read.context];
            assert!(read.index.0 >= committed, "a stale read, seed {}", self.seed);
        }
        let wanted = output.snapshot_wanted.is_some();
        let member = self.member(id);
        member.reads.extend(output.reads);
        for entry in output.committed {
            let before = member.committed.back().map_or(member.applied, |entry| entry.index);
            assert_eq!(entry.index, before + 1, "entries to apply have a gap");
            let persisted = member.node().last_persisted();
            let may_be_early = entry.r#type == EntryType::EntryNormal as i32;
            assert!(
                may_be_early || entry.index <= persisted.0,
                "given out before it was persisted"
            );
            member.committed.push_back(entry);
        }
        match output.number {
            Some(number) => {
                let snapshot = output.snapshot.map(|s| s.metadata.expect("metadata"));
                let (entries, hard_state) = (output.entries, output.hard_state);
                member.writes.push_back(Write { number, snapshot, entries, hard_state });
            }
            None => {
                assert!(output.entries.is_empty() && output.snapshot.is_none());
                // Only the commit index is new. It goes with the next write, or to the disk by
                // itself.
                if let Some(state) = output.hard_state {
                    match member.writes.back_mut() {
                        Some(write) => write.hard_state = Some(state),
                        None => member.disk.hard_state = state,
                    }
                }
            }
        }
        if wanted {
            self.offer(id);
        }
        let sends = output.messages.iter().any(|message| message.r#type == SNAP);
        let late = (self.made_late && sends).then(|| self.position(id));
        for mut message in output.messages {
            if message.r#type == SNAP
                && let Some(metadata) = &late
            {
                message.snapshot.as_mut().expect("a snapshot").metadata = Some(metadata.clone());
            }
            assert_eq!(message.from != 0, message.to != 0);
            let lost = self.random.percent(self.loss);
            if lost && message.r#type == SNAP {
                self.node(id).report_snapshot(MemberId(message.to), false);
            }
            if lost {
                continue;
            }
            if self.random.percent(self.double) {
                self.network.push(message.clone());
            }
            self.sent += 1;
            self.network.push(message);
        }
    }

    /// The index that the member has applied, and the members at this index.
    fn position(&mut self, id: u64) -> SnapshotMetadata {
        let member = self.member(id);
        let applied = member.node().last_settled();
        let conf_state = member.confs.range(..=applied.0).next_back();
        let conf_state = conf_state.expect("applied conf changes").1.clone();
        let term = member.node().term_at(applied).expect("the applied entry is held");
        SnapshotMetadata { conf_state: Some(conf_state), index: applied.0, term: term.0 }
    }

    /// Lets the member offer its state as a snapshot.
    fn offer(&mut self, id: u64) {
        let SnapshotMetadata { conf_state, index, term } = self.position(id);
        let conf_state = conf_state.expect("a position has members");
        self.node(id).set_snapshot(Index(index), Term(term), conf_state);
    }

    fn persist(&mut self, id: u64, count: usize) {
        let member = self.member(id);
        if member.hangs {
            return;
        }
        let mut last = None;
        for write in member.writes.drain(..count.min(member.writes.len())) {
            last = Some((write.number, write.snapshot.clone().or(last.and_then(|(_, s)| s))));
            member.disk.write(write);
        }
        let Some((number, snapshot)) = last else { return };
        member.node().persisted(number);
        if let Some(snapshot) = snapshot {
            member.snapshots += 1;
            member.applied = snapshot.index;
            member.committed.retain(|entry| entry.index > snapshot.index);
            member.confs.insert(snapshot.index, snapshot.conf_state.expect("conf state"));
            member.node().applied(Index(snapshot.index));
        }
    }

    fn apply(&mut self, id: u64, count: usize) {
        for _ in 0..count {
            let Some(entry) = self.member(id).committed.pop_front() else { return };
            let seen = self.log.entry(entry.index).or_insert_with(|| entry.clone());
            assert_eq!(*seen, entry, "member {id} applies something else, seed {}", self.seed);
            // From here on, member `id` may acknowledge the entry to a client.
            for (other, Member { alone_at, .. }) in &self.members {
                let knows = alone_at.is_none_or(|index| index.0 >= entry.index);
                assert!(knows, "{other} decides alone and lacks a commit, seed {}", self.seed);
            }
            let member = self.member(id);
            member.applied = entry.index;
            if entry.r#type == EntryType::EntryConfChange as i32 {
                let change = confchange::decode(&entry.data).expect("a sound conf change");
                let state = member
                    .node()
                    .apply_conf_change(Index(entry.index), Some(&change))
                    .expect("applies");
                member.confs.insert(entry.index, state);
            }
            member.node().applied(Index(entry.index));
        }
    }

    fn deliver(&mut self, at: usize) {
        let message = self.network.remove(at);
        let (from, to) = (message.from, message.to);
        let cut = self.cut.contains(&from) || self.cut.contains(&to);
        let runs = self.members.get(&to).is_some_and(|member| member.node.is_some());
        let arrives = !cut && runs;
        let snapshot = message.r#type == SNAP;
        if arrives {
            let bytes = message.encode_to_vec();
            let message = Message::decode(Bytes::from(bytes)).expect("decodes");
            match self.node(to).step(message) {
                Ok(()) | Err(StepError::ProposalDropped | StepError::UnknownPeer { .. }) => {}
                Err(error) => panic!("{from:x} to {to:x}: {error}, seed {}", self.seed),
            }
        }
        if let Some(node) = self.members.get_mut(&from).and_then(|member| member.node.as_mut()) {
            if snapshot {
                node.report_snapshot(MemberId(to), arrives);
            } else if !arrives {
                node.report_unreachable(MemberId(to));
            }
        }
    }

    /// Delivers all messages and writes, until none are left.
    fn quiet(&mut self) {
        loop {
            for id in self.running() {
                self.drain(id);
                self.persist(id, usize::MAX);
                self.apply(id, usize::MAX);
                self.drain(id);
            }
            if !self.network.is_empty() {
                self.deliver(0);
            } else if self.members.values().all(Member::idle) {
                return;
            }
        }
    }

    fn tick(&mut self, ticks: usize) {
        for _ in 0..ticks {
            for id in self.running() {
                self.node(id).tick();
            }
            self.quiet();
        }
    }

    /// The leader of the highest term, after as many ticks as it takes.
    fn elect(&mut self) -> u64 {
        for _ in 0..200 {
            if let Some(leader) = self.leader() {
                return leader;
            }
            self.tick(1);
        }
        panic!("no leader, seed {}", self.seed);
    }

    fn leader(&mut self) -> Option<u64> {
        let leads = |id: &u64| {
            let node = self.members[id].node.as_ref().expect("runs");
            (node.is_leader() && !self.cut.contains(id)).then(|| (node.term(), *id))
        };
        self.running().iter().filter_map(leads).max().map(|(_, id)| id)
    }

    fn put(&mut self, id: u64, data: &'static str) {
        self.node(id).propose(Bytes::from_static(data.as_bytes())).expect("a leader");
        self.quiet();
    }

    fn read(&mut self, id: u64) -> u64 {
        self.contexts += 1;
        let context = self.contexts << 8 | id;
        let committed = self.log.keys().next_back().copied().unwrap_or(0);
        self.asked.insert(context, committed);
        self.node(id).read_index(context);
        context
    }

    fn answered(&mut self, id: u64, context: u64) -> bool {
        self.member(id).reads.iter().any(|read| read.context == context)
    }

    fn change(&mut self, kind: ConfChangeType, id: u64) {
        let leader = self.elect();
        self.node(leader).propose_conf_change(&conf_change(kind, id)).expect("a leader");
        self.quiet();
    }

    fn applied_data(&self) -> Vec<Bytes> {
        let data = |entry: &Entry| {
            (entry.r#type == 0 && !entry.data.is_empty()).then(|| entry.data.clone())
        };
        self.log.values().filter_map(data).collect()
    }

    /// Checks that two logs never differ in an entry that the same leader wrote.
    fn check_log_matching(&self) {
        let disks: Vec<_> = self.members.values().map(|member| &member.disk).collect();
        for (at, one) in disks.iter().enumerate() {
            for other in &disks[at + 1..] {
                let theirs: BTreeMap<_, _> =
                    other.entries.iter().map(|e| ((e.index, e.term), e)).collect();
                for entry in &one.entries {
                    if let Some(same) = theirs.get(&(entry.index, entry.term)) {
                        assert_eq!(*same, entry, "seed {}", self.seed);
                    }
                }
            }
        }
    }
}

/// Thousands of steps with all kinds of faults, then a time without faults. All members must agree,
/// and no committed entry may be lost.
fn chaos(seed: u64, steps: usize) -> (u64, usize) {
    let mut cluster = Cluster::new(5, seed);
    cluster.add(6, Disk::default());
    cluster.loss = cluster.random.below(15);
    cluster.double = cluster.random.below(10);
    let mut proposed = 0u64;
    for step in 0..steps {
        let ids = cluster.ids();
        let id = ids[cluster.random.index(ids.len())];
        let runs = cluster.members[&id].node.is_some();
        match cluster.random.index(100) {
            0..=19 if runs => cluster.node(id).tick(),
            20..=54 => {
                for _ in 0..cluster.random.index(12).min(cluster.network.len()) {
                    // Mostly in order, now and then from anywhere.
                    let newest = if cluster.random.percent(80) { 1 } else { cluster.network.len() };
                    let at = cluster.random.index(newest);
                    cluster.deliver(at);
                }
            }
            55..=69 if runs => {
                let count = cluster.random.index(4);
                cluster.persist(id, count);
            }
            70..=79 if runs => {
                let count = cluster.random.index(6);
                cluster.apply(id, count);
            }
            80..=86 if runs => {
                proposed += 1;
                let size = cluster.random.index(120);
                let mut data = proposed.to_be_bytes().to_vec();
                data.resize(8 + size, 0);
                let _ = cluster.node(id).propose(data.into());
            }
            87..=89 if runs => {
                cluster.read(id);
            }
            90 if runs => cluster.node(id).retry_reads(),
            91 if runs && cluster.random.percent(40) => {
                let survive = cluster.random.index(3);
                cluster.crash(id, survive);
            }
            92 if !runs => cluster.start(id),
            93 if runs => {
                // The state machine and the snapshot reach the disk, and the raft log before the
                // snapshot is dropped.
                let member = cluster.member(id);
                let applied = member.node().last_settled().0;
                if applied > 0 && member.writes.is_empty() {
                    member.disk.applied = applied;
                    member.disk.compact(applied.saturating_sub(5));
                    cluster.offer(id);
                    cluster.node(id).compact(Index(applied.saturating_sub(3)));
                }
            }
            94 if cluster.random.percent(30) => {
                cluster.cut.clear();
                for _ in 0..cluster.random.index(3) {
                    let at = cluster.random.index(ids.len());
                    cluster.cut.insert(ids[at]);
                }
            }
            95 if cluster.random.percent(20) => {
                if let Some(leader) = cluster.leader() {
                    cluster.node(leader).transfer_leader(MemberId(id));
                }
            }
            96 if cluster.random.percent(30) => {
                if let Some(leader) = cluster.leader() {
                    let state = cluster.node(leader).conf_state();
                    let change = match cluster.random.index(3) {
                        _ if !state.voters.contains(&6) && !state.learners.contains(&6) => {
                            conf_change(ConfChangeType::AddLearnerNode, 6)
                        }
                        0 if state.learners.contains(&6) => conf_change(ConfChangeType::AddNode, 6),
                        1 if state.voters.contains(&6) => {
                            conf_change(ConfChangeType::RemoveNode, 5)
                        }
                        _ => conf_change(ConfChangeType::UpdateNode, 1),
                    };
                    let _ = cluster.node(leader).propose_conf_change(&change);
                }
            }
            97 => {
                let hangs = cluster.members[&id].hangs;
                if cluster.random.percent(if hangs { 80 } else { 10 }) {
                    cluster.member(id).hangs = !hangs;
                }
            }
            _ => {}
        }
        for id in cluster.running() {
            cluster.drain(id);
            let status = cluster.members[&id].node.as_ref().expect("runs");
            assert!(
                status.last_applied() <= status.committed()
                    && status.last_settled() <= status.last_persisted(),
                "seed {seed}"
            );
            assert!(status.last_persisted() <= status.last_index(), "seed {seed}");
        }
        if step % 256 == 0 {
            cluster.check_log_matching();
        }
    }
    cluster.cut.clear();
    (cluster.loss, cluster.double) = (0, 0);
    for id in cluster.ids() {
        cluster.member(id).hangs = false;
        if cluster.members[&id].node.is_none() {
            cluster.start(id);
        }
    }
    cluster.quiet();
    cluster.tick(20);
    let leader = cluster.elect();
    cluster.put(leader, "the end");
    cluster.tick(20);
    let leader = cluster.elect();
    let state = cluster.node(leader).conf_state();
    let applied = cluster.members[&leader].applied;
    assert_eq!(cluster.log.len() as u64, applied, "no gap in what was applied, seed {seed}");
    for id in state.voters.iter().chain(&state.learners) {
        assert_eq!(cluster.members[id].applied, applied, "member {id} behind, seed {seed}");
        assert_eq!(cluster.node(*id).conf_state(), state, "seed {seed}");
    }
    cluster.check_log_matching();
    assert!(cluster.applied_data().contains(&Bytes::from_static(b"the end")), "seed {seed}");
    (cluster.trace, cluster.log.len())
}

#[test]
fn nothing_committed_is_lost_whatever_goes_wrong() {
    if let Ok(seed) = std::env::var("RAFT_SEED") {
        chaos(seed.parse().expect("a number"), 9000);
        return;
    }
    let committed: usize = (1..41).map(|seed| chaos(seed, 9000).1).sum();
    assert!(committed > 3000, "{committed} entries were committed");
}

/// Members come and go, so that the cluster has one to three voters. Returns how often a member
/// decided alone.
fn grow_and_shrink(seed: u64) -> usize {
    let mut cluster = Cluster::new(1, seed);
    (cluster.loss, cluster.double) = (5, 5);
    let (mut newest, mut alone) = (1, 0);
    for _ in 0..6000 {
        let ids = cluster.ids();
        let id = ids[cluster.random.index(ids.len())];
        match cluster.random.index(100) {
            0..=19 => cluster.node(id).tick(),
            20..=54 => {
                for _ in 0..cluster.random.index(12).min(cluster.network.len()) {
                    cluster.deliver(0);
                }
            }
            55..=72 => cluster.persist(id, 2),
            73..=82 => {
                let count = cluster.random.index(4);
                cluster.apply(id, count);
            }
            83..=92 => {
                let _ = cluster.node(id).propose(Bytes::from_static(b"put"));
            }
            93 => {
                cluster.cut.clear();
                if cluster.random.percent(50) {
                    cluster.cut.insert(id);
                }
            }
            _ => {
                let Some(leader) = cluster.leader() else { continue };
                let voters = cluster.node(leader).conf_state().voters;
                let joins = voters.len() == 1 || (voters.len() == 2 && cluster.random.percent(30));
                let change = if joins {
                    conf_change(ConfChangeType::AddNode, newest + 1)
                } else {
                    let leaves = voters[cluster.random.index(voters.len())];
                    conf_change(ConfChangeType::RemoveNode, leaves)
                };
                if cluster.node(leader).propose_conf_change(&change).is_ok() && joins {
                    if voters.len() == 1 {
                        // Removed members go on until here.
                        cluster.members.retain(|id, _| voters.contains(id));
                    }
                    newest += 1;
                    cluster.add(newest, Disk::default());
                }
            }
        }
        for id in cluster.ids() {
            cluster.drain(id);
        }
        alone += cluster.members.values().filter(|member| member.alone_at.is_some()).count();
    }
    alone
}

/// Such a member answers reads without a question to others. Another member may apply an entry
/// first, and acknowledge it.
#[test]
fn a_member_that_decides_alone_knows_every_commit() {
    if let Ok(seed) = std::env::var("RAFT_SEED") {
        grow_and_shrink(seed.parse().expect("a number"));
        return;
    }
    let alone: usize = (1..21).map(grow_and_shrink).sum();
    assert!(alone > 1000, "a member decided alone after {alone} steps");
}

#[test]
fn the_same_seed_repeats_every_output() {
    let (trace, committed) = chaos(4711, 3000);
    assert_eq!(chaos(4711, 3000), (trace, committed));
    assert_ne!(chaos(4712, 3000).0, trace);
}
