//! A model test of [`Coalescer`] with random clients, members and failures. Each client checks
//! etcd's watch guarantees.

use std::collections::BTreeMap;

use prost::Message;
use quorate_proto::etcdserverpb as pb;
use quorate_proto::mvccpb::{Event, KeyValue};

use super::*;

const KEYS: u8 = 4;

/// The store's changes as revision and key, in order. A revision may have several.
#[derive(Default)]
struct Store {
    changes: Vec<(i64, u8)>,
    revision: i64,
    compacted: i64,
}

/// A model of a member: its pending responses and the positions of its watchers.
struct Member {
    /// The member's revision, which may lag behind the store's.
    revision: i64,
    watchers: BTreeMap<i64, Upstream>,
    next_id: i64,
    answers: VecDeque<pb::WatchResponse>,
    wants_progress: bool,
}

struct Upstream {
    scope: Arc<Scope>,
    next: i64,
}

/// A client's watcher, and what it expects next.
#[derive(Debug)]
struct Client {
    scope: Arc<Scope>,
    start: i64,
    /// The lowest revision that the next event may have, or `None` until the watcher is created.
    from: Option<i64>,
    shown: i64,
    is_cancelled: bool,
}

struct World {
    random: fastrand::Rng,
    store: Store,
    member: Option<Member>,
    sharing: Coalescer,
    clients: BTreeMap<(StreamId, i64), Client>,
    /// The unanswered create requests of each stream, in order.
    asked: BTreeMap<StreamId, VecDeque<(i64, Client)>>,
    full: Vec<StreamId>,
    next_stream: StreamId,
    cancelled_by_compaction: u32,
    progress_replies: u32,
    shared: bool,
}

fn covers(scope: &Scope, key: u8) -> bool {
    match &scope.end[..] {
        [] => scope.key[..] == [key],
        [0] => scope.key[0] <= key,
        [end, ..] => (scope.key[0]..*end).contains(&key),
    }
}

fn header(revision: i64) -> Option<pb::ResponseHeader> {
    Some(pb::ResponseHeader { revision, ..Default::default() })
}

impl World {
    fn new(seed: u64) -> Self {
        World {
            random: fastrand::Rng::with_seed(seed),
            store: Store { revision: 1, ..Store::default() },
            member: None,
            sharing: Coalescer::default(),
            clients: BTreeMap::new(),
            asked: BTreeMap::new(),
            full: Vec::new(),
            next_stream: 0,
            cancelled_by_compaction: 0,
            progress_replies: 0,
            shared: false,
        }
    }

    fn step(&mut self) {
        match self.random.u8(..100) {
            0..25 => self.write(),
            25..60 => self.member_works(),
            60..63 => self.open(),
            63..75 => self.create(),
            75..79 => self.cancel(),
            79..80 => self.close(),
            80..83 => self.ask_progress(),
            83..86 => self.fill(),
            86..89 => self.drain(),
            89..91 => self.compact(),
            91..93 => self.sharing.mark_progress(),
            93..95 => self.disconnect(),
            _ => self.connect(),
        }
        self.apply();
    }

    fn write(&mut self) {
        self.store.revision += 1;
        for _ in 0..self.random.usize(1..3) {
            self.store.changes.push((self.store.revision, self.random.u8(..KEYS)));
        }
    }

    fn compact(&mut self) {
        let to = self.random.i64(self.store.compacted..=self.store.revision);
        self.store.compacted = to;
    }

    fn connect(&mut self) {
        if self.member.is_none() {
            let revision =
                self.store.revision - self.random.i64(0..=3.min(self.store.revision - 1));
            self.member = Some(Member {
                revision,
                watchers: BTreeMap::new(),
                next_id: 0,
                answers: VecDeque::new(),
                wants_progress: false,
            });
            self.sharing.connected();
        }
    }

    fn disconnect(&mut self) {
        if self.member.take().is_some() {
            self.sharing.lost();
        }
    }

    fn open(&mut self) {
        self.next_stream += 1;
        self.sharing.open(self.next_stream);
        self.asked.insert(self.next_stream, VecDeque::new());
    }

    fn some_stream(&mut self) -> Option<StreamId> {
        let all: Vec<StreamId> = self.asked.keys().copied().collect();
        self.random.choice(all)
    }

    fn create(&mut self) {
        let Some(stream) = self.some_stream() else { return };
        let key = self.random.u8(..KEYS);
        let end = self.random.choice([vec![], vec![], vec![0], vec![KEYS]]).unwrap_or_default();
        let scope = Arc::new(Scope { key: vec![key].into(), end: end.into(), ..Scope::default() });
        let start = match self.random.u8(..3) {
            0 => self.random.i64(1..=self.store.revision + 3),
            _ => 0,
        };
        // Clients may choose their watch IDs, including IDs that are in use.
        let watch_id = if self.random.u8(..8) == 0 { self.random.i64(1..4) } else { 0 };
        let progress = self.random.bool();
        let client =
            Client { scope: scope.clone(), start, from: None, shown: 0, is_cancelled: false };
        self.asked.get_mut(&stream).expect("it is open").push_back((watch_id, client));
        let asked = WatchSpec { scope, watch_id, start, progress, part_max: 0 };
        self.sharing.create(stream, asked);
    }

    fn cancel(&mut self) {
        let all: Vec<(StreamId, i64)> = self.clients.keys().copied().collect();
        if let Some((stream, id)) = self.random.choice(all) {
            self.clients.get_mut(&(stream, id)).expect("it is there").is_cancelled = true;
            self.sharing.cancel(stream, id);
        }
    }

    fn close(&mut self) {
        if let Some(stream) = self.some_stream() {
            self.asked.remove(&stream);
            self.clients.retain(|(of, _), _| *of != stream);
            self.sharing.close(stream);
        }
    }

    fn ask_progress(&mut self) {
        if let Some(stream) = self.some_stream() {
            self.sharing.ask_progress(stream);
        }
    }

    fn fill(&mut self) {
        if let Some(stream) = self.some_stream() {
            self.full.push(stream);
            self.sharing.filled(stream);
        }
    }

    fn drain(&mut self) {
        for stream in std::mem::take(&mut self.full) {
            self.sharing.drained(stream);
        }
    }

    /// Advances the member towards the store's revision, and delivers some pending responses.
    fn member_works(&mut self) {
        let Some(member) = &mut self.member else { return };
        member.revision = self.random.i64(member.revision..=self.store.revision);
        if member.answers.is_empty() || self.random.bool() {
            let due: Vec<i64> = member.watchers.keys().copied().collect();
            if let Some(id) = self.random.choice(due) {
                let batch = self.random.usize(1..4);
                member.send_events(id, &self.store, batch);
            }
            let changes = &self.store.changes;
            if member.wants_progress
                && member.watchers.values().all(|one| one.is_synced(member.revision, changes))
            {
                member.wants_progress = false;
                let header = header(member.revision);
                member.answers.push_back(pb::WatchResponse {
                    header,
                    watch_id: -1,
                    ..Default::default()
                });
            }
        }
        for _ in 0..self.random.usize(1..4) {
            let Some(answer) = member.answers.pop_front() else { break };
            let answer = Response::read(&answer.encode_to_vec().into()).expect("a response");
            self.sharing.response(answer);
        }
    }

    /// Executes the coalescer's pending effects.
    fn apply(&mut self) {
        let (watchers, feeds) = self.sharing.counts();
        self.shared |= watchers > 2 * feeds && feeds > 0;
        let effects: Vec<Effect> = self.sharing.effects().collect();
        for effect in effects {
            match effect {
                Effect::Reply { stream, reply } => self.receive(stream, &reply),
                Effect::Create { scope, start, .. } => {
                    let member = self.member.as_mut().expect("connected");
                    member.create(scope, start, self.store.compacted);
                }
                Effect::Cancel { watch_id } => {
                    let member = self.member.as_mut().expect("connected");
                    if member.watchers.remove(&watch_id).is_some() {
                        let header = header(member.revision);
                        let canceled = pb::WatchResponse {
                            header,
                            watch_id,
                            canceled: true,
                            ..Default::default()
                        };
                        member.answers.push_back(canceled);
                    }
                }
                Effect::AskProgress => {
                    self.member.as_mut().expect("connected").wants_progress = true;
                }
            }
        }
    }

    /// Checks a response as its client would.
    fn receive(&mut self, stream: StreamId, reply: &Reply) {
        let revision = pb::ResponseHeader::decode(reply.header.clone()).expect("a header").revision;
        match &reply.kind {
            ReplyKind::Created => {
                let asked = self.asked.get_mut(&stream).expect("it is open");
                let (wanted, mut client) = asked.pop_front().expect("it was asked for");
                assert!(wanted == 0 || wanted == reply.watch_id, "another number");
                client.from = Some(if client.start == 0 { revision + 1 } else { client.start });
                client.shown = revision;
                let known = self.clients.insert((stream, reply.watch_id), client);
                assert!(known.is_none(), "the number is taken");
            }
            ReplyKind::Refused { .. } => {
                let asked = self.asked.get_mut(&stream).expect("it is open");
                assert_ne!(
                    asked.pop_front().expect("it was asked for").0,
                    0,
                    "refused without reason"
                );
            }
            ReplyKind::Canceled { compact_revision, .. } => {
                let client = self.clients.remove(&(stream, reply.watch_id)).expect("it is known");
                if !client.is_cancelled {
                    self.cancelled_by_compaction += 1;
                    let from = client.from.expect("it is created");
                    assert!(from < *compact_revision, "{client:?} cancelled at {compact_revision}");
                }
            }
            ReplyKind::Events { events, .. } => {
                let client = self.clients.get_mut(&(stream, reply.watch_id)).expect("it is known");
                let from = client.from.expect("it is created");
                let found: Vec<(i64, u8)> = events
                    .each()
                    .map(|event| event.expect("an event"))
                    .map(|event| (event.revision, events.bytes[event.key][0]))
                    .collect();
                let last = found.last().expect("an event").0;
                let expected = self.store.changes.iter().copied().filter(|(revision, key)| {
                    (from..=last).contains(revision) && covers(&client.scope, *key)
                });
                assert_eq!(found, expected.collect::<Vec<_>>(), "{client:?}");
                client.from = Some(last + 1);
                client.shown = client.shown.max(revision);
            }
            ReplyKind::Progress => {
                self.progress_replies += 1;
                let all = reply.watch_id == Reply::NO_WATCHER;
                for ((of, id), client) in &mut self.clients {
                    if *of == stream && (all || *id == reply.watch_id) {
                        let from = client.from.expect("it is created");
                        assert!(revision >= client.shown, "progress went back: {client:?}");
                        assert!(revision >= client.start, "it has not begun: {client:?}");
                        client.shown = revision;
                        let missed = self.store.changes.iter().find(|(at, key)| {
                            (from..=revision).contains(at) && covers(&client.scope, *key)
                        });
                        assert_eq!(missed, None, "{client:?} was told {revision}");
                        client.from = Some(from.max(revision + 1));
                    }
                }
            }
        }
    }

    /// Runs without further failures, and checks that every watcher gets all its events.
    fn settle(&mut self) {
        self.drain();
        self.connect();
        self.apply();
        for _ in 0..10_000 {
            self.member_works();
            self.apply();
            let member = self.member.as_ref().expect("connected");
            let changes = &self.store.changes;
            let is_due = |one: &Upstream| !one.is_synced(self.store.revision, changes);
            if member.answers.is_empty()
                && member.revision == self.store.revision
                && !member.watchers.values().any(is_due)
            {
                break;
            }
        }
        assert!(self.asked.values().all(VecDeque::is_empty), "a request has no answer");
        for ((_, _), client) in &self.clients {
            let from = client.from.expect("it is created");
            let missed = self
                .store
                .changes
                .iter()
                .find(|(at, key)| *at >= from && covers(&client.scope, *key));
            assert_eq!(missed, None, "{client:?}");
        }
        assert_eq!(self.sharing.counts().0, self.clients.len());
    }
}

impl Upstream {
    fn is_synced(&self, revision: i64, changes: &[(i64, u8)]) -> bool {
        !changes
            .iter()
            .any(|(at, key)| (self.next..=revision).contains(at) && covers(&self.scope, *key))
    }
}

impl Member {
    fn create(&mut self, scope: Arc<Scope>, start: i64, compacted: i64) {
        let watch_id = self.next_id;
        self.next_id += 1;
        let header = header(self.revision);
        let created = pb::WatchResponse { header, watch_id, created: true, ..Default::default() };
        self.answers.push_back(created);
        if start > 0 && start < compacted {
            self.compact(watch_id, compacted);
            return;
        }
        let next = if start == 0 { self.revision + 1 } else { start };
        self.watchers.insert(watch_id, Upstream { scope, next });
    }

    fn compact(&mut self, watch_id: i64, compact_revision: i64) {
        self.answers.push_back(pb::WatchResponse {
            header: header(0),
            watch_id,
            canceled: true,
            compact_revision,
            ..Default::default()
        });
    }

    /// Sends up to `batch` revisions of a watcher.
    fn send_events(&mut self, watch_id: i64, store: &Store, batch: usize) {
        let watcher = self.watchers.get_mut(&watch_id).expect("it is known");
        let wanted = |(at, key): &&(i64, u8)| {
            (watcher.next..=self.revision).contains(at) && covers(&watcher.scope, *key)
        };
        let mut revisions: Vec<i64> =
            store.changes.iter().filter(wanted).map(|(revision, _)| *revision).collect();
        revisions.dedup();
        let Some(&last) = revisions.get(batch.min(revisions.len()).wrapping_sub(1)) else {
            // The watcher is idle, so send a progress notification.
            let header = header(self.revision);
            self.answers.push_back(pb::WatchResponse { header, watch_id, ..Default::default() });
            return;
        };
        if revisions[0] < store.compacted {
            self.watchers.remove(&watch_id);
            self.compact(watch_id, store.compacted);
            return;
        }
        let events = store.changes.iter().filter(wanted).filter(|(revision, _)| *revision <= last);
        let events = events
            .map(|(revision, key)| {
                let key = vec![*key].into();
                let kv = KeyValue { key, mod_revision: *revision, ..KeyValue::default() };
                Event { kv: Some((&kv).into()), ..Event::default() }
            })
            .collect();
        watcher.next = last + 1;
        let header = header(self.revision);
        self.answers.push_back(pb::WatchResponse {
            header,
            watch_id,
            events,
            ..Default::default()
        });
    }
}

#[test]
fn watchers_get_what_a_member_promises() {
    needs::require!(Slow);
    let seed = std::env::var("WATCH_SEED").ok().and_then(|seed| seed.parse().ok());
    let seeds = seed.map_or(0..300, |seed| seed..seed + 1);
    let (mut compacted, mut progress, mut shared) = (0, 0, 0);
    for seed in seeds.clone() {
        let failed = std::panic::catch_unwind(|| {
            let mut world = World::new(seed);
            for _ in 0..1000 {
                world.step();
            }
            world.settle();
            (world.cancelled_by_compaction, world.progress_replies, u32::from(world.shared))
        });
        let Ok(counts) = failed else { panic!("repeat it with WATCH_SEED={seed}") };
        compacted += counts.0;
        progress += counts.1;
        shared += counts.2;
    }
    if seeds.count() > 1 {
        assert!(
            compacted > 100 && progress > 1000 && shared > 30,
            "{compacted} {progress} {shared}"
        );
    }
}

#[test]
fn a_client_that_asks_for_progress_gets_an_answer() {
    let mut sharing = Coalescer::default();
    let answer = |sharing: &mut Coalescer, watch_id: i64, created: bool| {
        sharing.response(Response { revision: 5, watch_id, created, ..Response::default() });
    };
    let notified = |sharing: &mut Coalescer| -> Vec<StreamId> {
        let streams = sharing.effects().filter_map(|effect| match effect {
            Effect::Reply { stream, reply } if reply.kind == ReplyKind::Progress => Some(stream),
            _ => None,
        });
        streams.collect()
    };
    sharing.connected();
    for (stream, key) in [(1, "a"), (2, "b")] {
        sharing.open(stream);
        let scope = Arc::new(Scope { key: key.into(), ..Scope::default() });
        sharing.create(stream, WatchSpec { scope, ..WatchSpec::default() });
        sharing.ask_progress(stream);
    }
    answer(&mut sharing, 1, true);
    // This progress response answers only the first client, because the second client's watcher is
    // not created yet.
    answer(&mut sharing, Reply::NO_WATCHER, false);
    assert_eq!(notified(&mut sharing), [1]);
    answer(&mut sharing, 2, true);
    answer(&mut sharing, Reply::NO_WATCHER, false);
    assert_eq!(notified(&mut sharing), [2]);
    // After a reconnect, progress is requested again once the new member has created the watchers.
    sharing.ask_progress(1);
    sharing.lost();
    sharing.connected();
    answer(&mut sharing, 1, true);
    answer(&mut sharing, 2, true);
    assert!(notified(&mut sharing).is_empty());
    sharing.mark_progress();
    assert_eq!(sharing.effects().next_back(), Some(Effect::AskProgress));
    answer(&mut sharing, Reply::NO_WATCHER, false);
    assert_eq!(notified(&mut sharing), [1]);
}

/// etcd answers no progress request while it holds a watcher that a compaction has ended.
#[test]
fn a_feed_that_a_compaction_has_ended_is_cancelled_at_the_member() {
    let mut sharing = Coalescer::default();
    sharing.connected();
    sharing.open(1);
    let scope = Arc::new(Scope { key: "a".into(), ..Scope::default() });
    sharing.create(1, WatchSpec { scope, start: 2, ..WatchSpec::default() });
    sharing.response(Response { revision: 9, watch_id: 1, created: true, ..Response::default() });
    let compacted = Response { watch_id: 1, canceled: true, ..Response::default() };
    sharing.response(Response { compact_revision: 5, ..compacted });
    let cancels = sharing.effects().filter(|effect| matches!(effect, Effect::Cancel { .. }));
    assert_eq!(cancels.collect::<Vec<_>>(), [Effect::Cancel { watch_id: 1 }]);
}

#[test]
fn a_watcher_that_has_not_begun_is_told_no_progress() {
    let mut sharing = Coalescer::default();
    let count_notified =
        |sharing: &mut Coalescer, revision: i64, watch_id: i64, created: bool| -> usize {
            sharing.response(Response { revision, watch_id, created, ..Response::default() });
            let replies = sharing.effects().filter(|effect| match effect {
                Effect::Reply { reply, .. } => reply.kind == ReplyKind::Progress,
                _ => false,
            });
            replies.count()
        };
    sharing.connected();
    sharing.open(1);
    let scope = Arc::new(Scope { key: "a".into(), ..Scope::default() });
    for (watch_id, start) in [(1, 0), (2, 8)] {
        let asked =
            WatchSpec { scope: scope.clone(), start, progress: true, ..WatchSpec::default() };
        sharing.create(1, asked);
        assert_eq!(count_notified(&mut sharing, 5, watch_id, true), 0);
    }
    assert_eq!(sharing.counts(), (2, 1), "they share a feed");
    sharing.ask_progress(1);
    assert_eq!(count_notified(&mut sharing, 7, 1, false), 1);
    assert_eq!(count_notified(&mut sharing, 7, Reply::NO_WATCHER, false), 0);
    // The notice of the only feed goes to both watchers, and answers the request too.
    assert_eq!(count_notified(&mut sharing, 8, 1, false), 3);
    assert_eq!(count_notified(&mut sharing, 8, Reply::NO_WATCHER, false), 0);
}

/// A member sends a notice for each feed, and none for the stream, while a limit pauses one feed.
#[test]
fn a_paused_feed_keeps_progress_only_from_its_own_clients() {
    let mut sharing = Coalescer::default();
    sharing.connected();
    for (stream, watch_id, key) in [(1, 1, "paused"), (2, 2, "b"), (2, 3, "c")] {
        if key != "c" {
            sharing.open(stream);
        }
        let scope = Arc::new(Scope { key: key.into(), ..Scope::default() });
        sharing.create(stream, WatchSpec { scope, ..WatchSpec::default() });
        sharing.response(Response { revision: 5, watch_id, created: true, ..Response::default() });
    }
    (1..=2).for_each(|stream| sharing.ask_progress(stream));
    for (watch_id, expected) in [(2, vec![]), (3, vec![2])] {
        sharing.response(Response { revision: 9, watch_id, ..Response::default() });
        let notified = sharing.effects().filter_map(|effect| match effect {
            Effect::Reply { stream, reply } if reply.kind == ReplyKind::Progress => Some(stream),
            _ => None,
        });
        assert_eq!(Vec::from_iter(notified), expected);
    }
}
