//! Simulated v2 API clients, which check that responses stay consistent and that keys with a TTL
//! expire.

mod record;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use fastrand::Rng;
use quorate_core::apply::ApplyError;
use quorate_core::command::V2Request;
use quorate_core::v2::{Deadline, Event, HISTORY_EVENTS, Path, Reply, Timestamp, View, Watch};
use quorate_server::actors::applier::v2_watchers::Events;
use quorate_server::actors::request::RequestError;
use tokio::time::{Instant, sleep, timeout};

use self::record::Record;
use crate::machine::Process;
use crate::world::{Failure, World};

const KEYS: usize = 6;
/// How long nodes live that have a TTL.
const TTL: Duration = Duration::from_secs(2);

/// The key for which two clients compete.
const CONTESTED: &str = "/1/contested";
/// A watcher goes to another member after this long without an event.
const WATCHER_WAITS: Duration = Duration::from_millis(500);

/// What the writer knows of its keys.
#[derive(Default)]
pub struct Known {
    /// Values, and `None` for keys that are gone, each with the index of its write. A key is not
    /// here while nobody knows what became of its last write.
    acknowledged: BTreeMap<String, (Option<String>, u64)>,
    /// The values of puts without an answer. Such a put may still be under way, and take effect
    /// after a later one.
    unanswered: Vec<String>,
    /// The keys of deletes without an answer, for which the same holds.
    unanswered_deletes: Vec<String>,
}

/// Lets a writer, two clients that read and swap, and a watcher work until `end`. Returns what the
/// writer knows.
pub async fn run(world: Rc<World>, mut random: Rng, end: Instant) -> Known {
    let record = RefCell::default();
    let mut client = || Client { world: &world, record: &record, random: random.fork(), end };
    tokio::join!(client().write(), client().swap(), client().swap(), client().watch()).0
}

struct Client<'w> {
    world: &'w World,
    record: &'w RefCell<Record>,
    random: Rng,
    end: Instant,
}

fn request(method: &str, path: &str, value: String) -> V2Request {
    let (method, path, value) = (method.to_owned(), path.to_owned().into(), value.into());
    V2Request { method, path, value, ..V2Request::default() }
}

impl Client<'_> {
    /// Waits for up to this many milliseconds. Returns whether there is time for another call.
    async fn goes_on(&mut self, pause: u64) -> bool {
        sleep(Duration::from_millis(self.random.u64(1..pause))).await;
        Instant::now() < self.end
    }

    fn machine(&mut self) -> usize {
        self.random.usize(0..self.world.machines.borrow().len())
    }

    fn key(&mut self) -> String {
        format!("/1/k/{}", self.random.usize(0..KEYS))
    }

    fn check(&self, check: impl FnOnce(&mut Record) -> Result<(), String>) {
        if let Err(fault) = check(&mut self.record.borrow_mut()) {
            self.world.violate(format!("the v2 API: {fault}"));
        }
    }

    /// The event of a write, or `None` if the store has refused it.
    async fn propose(
        &mut self,
        mut request: V2Request,
        is_short: bool,
    ) -> Result<Option<Arc<Event>>, Failure> {
        let seen = self.record.borrow().seen;
        let done = self.world.call(self.machine(), |access| async move {
            if is_short {
                let deadline = Deadline::after(access.member.moment(), TTL.as_secs());
                request.expiration = deadline.map_or(0, |deadline| deadline.moment().0);
            }
            match access.member.propose_v2(request).await {
                Ok(Reply::Event(event)) => Ok(Some(event)),
                Ok(other) => panic!("a write is answered by {other:?}"),
                Err(RequestError::Apply(ApplyError::V2(_))) => Ok(None),
                Err(error) => Err(error.into()),
            }
        });
        Ok(done.await?.inspect(|event| self.check(|record| record.written(event, seen))))
    }

    /// The only one who writes the keys below `/1/k`.
    async fn write(mut self) -> Known {
        let (mut known, mut written) = (Known::default(), 0);
        while self.goes_on(200).await {
            written += 1;
            let value = (self.random.u32(0..4) > 0).then(|| written.to_string());
            let is_short = self.random.u32(0..4) == 0;
            let path = if is_short { format!("/1/short/{written}") } else { self.key() };
            known.acknowledged.remove(&path);
            let method = if value.is_some() { "PUT" } else { "DELETE" };
            let request = request(method, &path, value.clone().unwrap_or_default());
            // A refusal is as certain as a success: the key was not there.
            let seen = self.record.borrow().seen;
            let Ok(event) = self.propose(request, is_short).await else {
                match value {
                    Some(value) => known.unanswered.push(value),
                    None => known.unanswered_deletes.push(path),
                }
                continue;
            };
            self.world.count("write of the v2 API");
            if !is_short {
                known.acknowledged.insert(path, (value, event.map_or(seen, |event| event.index())));
            }
        }
        known
    }

    /// A get with a quorum. Returns the modified index of the node.
    async fn get(&mut self, path: &str) -> Result<Option<u64>, Failure> {
        let (seen, path) = (self.record.borrow().seen, Path::new(path));
        let read = self.world.call(self.machine(), |access| async move {
            access.member.read_index().await?;
            Ok(access.member.now().v2.tree().clone())
        });
        let tree = read.await?;
        let node = tree.get(&path, false, Timestamp(0)).ok().map(|found| found.node().clone());
        self.check(|record| match tree.index() {
            index if index < seen => Err(format!("a get after {seen} is answered at {index}")),
            index => record.found(&path, node.as_ref(), index),
        });
        self.world.count("get of the v2 API");
        Ok(node.map(|node| node.modified))
    }

    /// Reads the writer's keys, and swaps the contested key.
    async fn swap(mut self) {
        while self.goes_on(400).await {
            let key = self.key();
            let (_, Ok(read)) = (self.get(&key).await, self.get(CONTESTED).await) else { continue };
            let mut swap = request("PUT", CONTESTED, self.random.u32(..).to_string());
            (swap.prev_exist, swap.prev_index) = (Some(read.is_some()), read.unwrap_or(0));
            let (what, is_right) = match self.propose(swap, false).await {
                Ok(Some(event)) => {
                    ("swap of the v2 API", event.prev_node.as_ref().map(|old| old.modified) == read)
                }
                Ok(None) => {
                    ("swap of the v2 API refused", self.get(CONTESTED).await.ok() != Some(read))
                }
                Err(_) => continue,
            };
            self.world.count(what);
            if !is_right {
                self.world.violate(format!("{what}: wrong for the index {read:?}"));
            }
        }
    }

    /// Follows all keys by long polls, each at any member.
    async fn watch(mut self) {
        let mut since = 1;
        while self.goes_on(20).await {
            let watch = Watch { path: Path::new("/1"), recursive: true, stream: false, since };
            let told = self.world.call(self.machine(), |access| async move {
                Ok(match access.member.watch_v2(watch).await.map(|watching| watching.events) {
                    Ok(Events::Past(event)) => {
                        Ok(Some((event, "event of the v2 API from the history")))
                    }
                    Ok(Events::Live(mut live)) => {
                        let event = timeout(WATCHER_WAITS, live.next()).await.ok().flatten();
                        Ok(event.zip(Some("event of the v2 API")))
                    }
                    Err(RequestError::Apply(ApplyError::V2(cleared))) => Err(cleared),
                    Err(error) => return Err(error.into()),
                })
            });
            match told.await {
                Ok(Ok(Some((event, what)))) => {
                    self.check(|record| record.told(&event, since));
                    self.world.count(what);
                    since = event.index() + 1;
                }
                Ok(Err(cleared)) if cleared.index < since + HISTORY_EVENTS as u64 => {
                    self.world.violate(format!("the v2 API: {cleared:?} from {since} on"));
                }
                Ok(Err(cleared)) => since = cleared.index + 1,
                Ok(Ok(None)) | Err(_) => {}
            }
        }
    }
}

/// Whether the member's history shows that the write at `index` lasted until a later change of
/// `key`.
async fn was_replaced(process: &Process, key: &str, index: u64) -> bool {
    let watch = Watch { path: Path::new(key), recursive: false, stream: false, since: index + 1 };
    let next = process.access.member.watch_v2(watch).await.map(|watching| watching.events);
    let Ok(Events::Past(event)) = next else { return false };
    event.prev_node.as_ref().is_some_and(|node| node.modified == index)
}

/// Whether every member shows what is known, and nothing whose time is up by all clocks. Each
/// machine may have a time of its own, and only the leader's counts.
pub async fn is_right(world: &World, known: &Known) -> Result<(), String> {
    let machines = world.machines.borrow().len();
    let processes: Vec<_> = (0..machines).filter_map(|at| world.process(at)).collect();
    let clocks = processes.iter().map(|process| process.access.member.moment());
    let earliest = clocks.min().unwrap_or(Timestamp(0));
    for process in processes {
        let now = process.access.member.now();
        let value = |path: &str| {
            let found = now.v2.tree().get(&Path::new(path), true, Timestamp(0)).ok()?;
            let node = found.node();
            Some((String::from_utf8_lossy(node.value.as_deref()?).into_owned(), node.modified))
        };
        for (key, (expected, index)) in &known.acknowledged {
            let (found, modified) = value(key).unzip();
            let came_late = modified > Some(*index)
                && found.as_ref().is_some_and(|it| known.unanswered.contains(it));
            let may_be_deleted = found.is_none() && known.unanswered_deletes.contains(key);
            if found != *expected
                && !came_late
                && !(may_be_deleted && was_replaced(&process, key, *index).await)
            {
                return Err(format!("{key} is {found:?}, and {expected:?} was acknowledged"));
            }
        }
        let short = now.v2.tree().get(&Path::new("/1/short"), true, Timestamp(0));
        let is_due = |node: &View| node.deadline.is_some_and(|at| at.moment() <= earliest);
        if let Some(node) = short.ok().and_then(|short| short.nodes().find(is_due)) {
            return Err(format!("{:?} is still there at {earliest:?}", node.path));
        }
    }
    Ok(())
}
