//! Random lives of a backup that two sites share: outages, restores, forced clusters, rollbacks,
//! copies of disks, foundings, and a store that calls objects missing.
//!
//! The judge knows no records. Each put has its own key, so it compares the keys that a restore
//! gives with those that the clusters have served.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use fastrand::Rng;
use quorate_backup::error::BackupError;
use quorate_backup::read::{Backup, Listed, Replica};
use quorate_backup::ship::RESTORED_FILE;
use quorate_core::backup::choice::Moment;
use quorate_core::backup::layout::HistoryId;
use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::kv_server::Kv as _;
use quorate_server::actors::raft::TransferLeader;
use quorate_server::api::grpc::kv::Kv;
use quorate_storage::disk::{Disk, OpenMode};
use tokio::task::spawn_local;
use tokio::time::{sleep, timeout};

use super::{Image, Operator, restore, supervise};
use crate::backup::judge::{JOB, replay};
use crate::backup::{Bucket, share};
use crate::machine::{DATA_DIR, Machine, Standing, Volume};
use crate::report::{Report, Violation};
use crate::scenario::{simulate, within};
use crate::world::World;

type Keys = BTreeSet<Bytes>;

const EVENTS: usize = 4;
/// Longer than the retention period and a snapshot's age together.
const PRUNED_WITHIN: Duration = Duration::from_secs(9);
/// It allows for two waits of a shipper.
const SHIPS_WITHIN_S: usize = 90;

/// A site's machines. The first `members` of them belong to its cluster.
struct Site {
    operator: Operator,
    members: Cell<usize>,
}

/// Copies of all disks of a site, taken at one moment.
struct Images {
    images: Vec<Image>,
    members: usize,
    keys: Keys,
}

struct Life {
    world: Rc<World>,
    production: Site,
    drill: Site,
    bucket: Rc<Bucket>,
    random: RefCell<Rng>,
    puts: Cell<usize>,
    /// Production's keys at some times.
    moments: RefCell<Vec<(i64, Keys)>>,
    /// Production's keys when the backup last had them all.
    shipped: RefCell<Keys>,
    /// States that no cluster has continued from its disks. Retention must never take them.
    lost: RefCell<Vec<Keys>>,
}

pub(crate) fn life(seed: u64) -> Result<Report, Violation> {
    let set_up = move || {
        let mut random = Rng::with_seed(seed);
        let size = if random.u32(0..3) == 0 { 3 } else { 1 };
        let [production, drill] = [seed, !seed].map(|seed| Site::new(size, seed));
        let world = production.operator.world.clone();
        (world.clone(), async move {
            let bucket = share(&[&world, &drill.operator.world], random.fork());
            let (other, own) = (drill.operator.world.clone(), world.clone());
            spawn_local(async move {
                let violation = other.run(supervise(other.clone())).await;
                own.violate(format!("at the second site: {violation:?}"));
            });
            spawn_local(supervise(world.clone()));
            let (puts, moments, shipped, lost) = Default::default();
            let random = RefCell::new(random);
            let life =
                Life { world, production, drill, bucket, random, puts, moments, shipped, lost };
            life.run().await;
            life.drill.operator.world.network.unplug_all();
        })
    };
    crate::on_own_thread(seed, move || simulate(seed, Duration::from_secs(600), set_up))
}

impl Site {
    fn new(size: usize, seed: u64) -> Site {
        let names: Vec<String> = (0..size).map(|at| format!("m{at}")).collect();
        let machine = |name: &String| {
            let mut machine = Machine::new(name, &names, false);
            machine.segment_bytes = 1 << 10;
            let raft = &mut machine.config.raft;
            (raft.snapshot_count, raft.snapshot_catchup_entries, raft.max_wals) = (12, 4, 1);
            machine.skip_checks();
            // The usual judge knows only one cluster.
            machine.set_standing(Standing::Apart);
            machine
        };
        let world = World::new(names.iter().map(machine).collect(), seed);
        let operator = Operator { world, clients: Cell::new(0) };
        operator.world.network.restart_audit(operator.all());
        operator.stop(operator.all());
        Site { operator, members: Cell::new(size) }
    }

    fn stop(&self) {
        self.operator.stop(self.operator.all());
    }

    fn start(&self) {
        self.operator.start(0..self.members.get());
    }

    /// Repeats a call on the members in turn, until one answers.
    async fn call<T: 'static, F>(&self, call: impl Fn(Kv) -> F) -> T
    where
        F: Future<Output = Result<tonic::Response<T>, tonic::Status>> + 'static,
    {
        for at in (0..self.members.get()).cycle() {
            let process = self.operator.world.process(at).filter(|it| it.is_ready.get());
            let answer =
                process.map(|it| it.transport.tasks.spawn_local(call(Kv(it.access.clone()))));
            if let Some(answer) = answer
                && let Ok(Ok(Ok(answer))) = timeout(Duration::from_secs(8), answer).await
            {
                return answer.into_inner();
            }
            sleep(Duration::from_millis(50)).await;
        }
        unreachable!("a cluster has a member")
    }

    async fn keys(&self) -> Keys {
        let all =
            || pb::RangeRequest { key: "k".into(), range_end: "l".into(), ..Default::default() };
        let found = self.call(|kv| async move { kv.range(tonic::Request::new(all())).await }).await;
        found.kvs.iter().map(|kv| kv.parse().expect("a member has encoded it").key).collect()
    }

    async fn images(&self) -> Images {
        let keys = self.keys().await;
        let images = self.operator.all().map(|at| self.operator.take_image(at)).collect();
        Images { images, members: self.members.get(), keys }
    }

    fn clear(&self) {
        self.stop();
        self.members.set(self.operator.all().len());
        self.operator.all().for_each(|at| self.operator.machine(at).mount(Volume::default()));
    }
}

fn keys_of(replica: &Replica) -> Keys {
    replica.range(b"k", b"l").map(|kv| kv.expect("memory does not fail").key).collect()
}

impl Life {
    fn chance(&self, one_in: u32) -> bool {
        self.random.borrow_mut().u32(0..one_in) == 0
    }

    async fn put(&self, site: &Site, count: usize) {
        for _ in 0..count {
            let key = Bytes::from(format!("k{:04}", self.puts.replace(self.puts.get() + 1)));
            let put = |kv: Kv| {
                let put = pb::PutRequest { key: key.clone(), ..Default::default() };
                async move { kv.put(tonic::Request::new(put)).await }
            };
            within(&self.world, "a site acknowledges a write", site.call(put)).await;
        }
    }

    /// Writes to production, and notes a moment after that.
    async fn write(&self, count: usize) {
        self.put(&self.production, count).await;
        let keys = self.production.keys().await;
        sleep(Duration::from_millis(100)).await;
        let now = self.production.operator.machine(0).unix_ms() as i64;
        self.moments.borrow_mut().push((now, keys));
        sleep(Duration::from_millis(2)).await;
    }

    fn open(&self) -> Result<Backup, BackupError> {
        Backup::open(
            self.bucket.objects.clone(),
            "the store".into(),
            Vec::new(),
            std::env::temp_dir(),
            &JOB,
        )
    }

    /// The keys of a restore, or `None` if it is refused.
    fn restored(&self, backup: &Backup, named: Option<&HistoryId>, moment: Moment) -> Option<Keys> {
        match backup.find(named, moment, &JOB).and_then(|history| replay(backup, history, moment)) {
            Ok(replica) => Some(keys_of(&replica)),
            Err(BackupError::Refused(_)) => None,
            Err(error) => {
                self.world.violate(format!("a restore fails: {error}"));
                None
            }
        }
    }

    /// The newest history that ends with exactly these keys.
    fn holder<'a>(&self, backup: &'a Backup, keys: &Keys) -> Option<&'a Listed> {
        let newest = |it: &Listed| self.restored(backup, Some(&it.span.id), Moment::Newest);
        backup.histories.iter().rfind(|it| newest(it).as_ref() == Some(keys))
    }

    /// Waits until the backup has the site's keys. Returns them and their history.
    async fn settle(&self, site: &Site) -> (Keys, Option<HistoryId>) {
        let keys = site.keys().await;
        for _ in 0..SHIPS_WITHIN_S {
            sleep(Duration::from_secs(1)).await;
            let Ok(backup) = self.open() else { continue };
            let unasked = self.restored(&backup, None, Moment::Newest);
            if let Some(found) = unasked.filter(|it| !it.is_superset(&self.shipped.borrow())) {
                self.world
                    .violate(format!("a restore gives {found:?} instead of {:?}", self.shipped));
            }
            if let Some(holder) = self.holder(&backup, &keys).filter(|it| it.closed_by.is_none()) {
                return (keys, Some(holder.span.id.clone()));
            }
        }
        self.world.violate(format!("no history gets {keys:?}: {}", self.bucket.names()));
        (keys, None)
    }

    /// Judges the backup after an event, and answers its question.
    async fn judge(&self, event: &'static str, is_ordinary: bool) {
        self.world.count(event);
        self.write(1).await;
        let (keys, Some(own)) = self.settle(&self.production).await else { return };
        let mut backup = self.open().expect("it has a history");
        let violate =
            |what: String| self.world.violate(format!("{event}: {what}: {}", self.bucket.names()));
        if self.restored(&backup, None, Moment::Newest).is_none() {
            self.world.count("backup: question answered");
            if is_ordinary {
                violate(format!("a restore asks: {:?}", backup.question(&JOB)));
            }
            let others =
                backup.histories.iter().map(|it| it.span.id.clone()).filter(|id| *id != own);
            for other in Vec::from_iter(others) {
                backup.close(&other, &JOB).expect("another history is open");
            }
        }
        let found = self.restored(&backup, None, Moment::Newest);
        if found.as_ref() != Some(&keys) {
            violate(format!("a restore gives {found:?} instead of {keys:?}"));
        }
        for (time, due) in
            self.moments.borrow().iter().rev().take(6).filter(|it| it.1.is_subset(&keys))
        {
            match self.restored(&backup, None, Moment::Time(*time)) {
                Some(found) if found != *due => {
                    violate(format!("{time} gives {found:?} instead of {due:?}"))
                }
                Some(_) => self.world.count("backup: time restored"),
                None => self.world.count("backup: time refused"),
            }
        }
        self.shipped.replace(keys);
    }

    fn check_lost_states(&self) {
        let backup = self.open().expect("it has a history");
        for lost in self.lost.borrow().iter().filter(|lost| self.holder(&backup, lost).is_none()) {
            self.world.violate(format!("{lost:?} is deleted: {}", self.bucket.names()));
        }
    }

    /// Notes that production's cluster ends with the state that it has shipped.
    fn lose_production(&self) {
        self.production.stop();
        self.lost.borrow_mut().push(self.shipped.borrow().clone());
    }

    fn put_back(&self, site: &Site, Images { images, members, keys }: &Images) {
        site.operator.all().for_each(|at| site.operator.put_back(at, &images[at]));
        site.members.set(*members);
        self.lost.borrow_mut().retain(|lost| !lost.is_subset(keys));
    }

    /// Writes what `backup restore --bump-revision 0` would write for the newest state.
    fn restore(&self, site: &Site) {
        let backup = self.open().expect("it has a history");
        let history = backup.find(None, Moment::Newest, &JOB).expect("each question is answered");
        let replica = replay(&backup, history, Moment::Newest).expect("the judge has restored it");
        let name = HistoryId::new(site.operator.machine(0).unix_ms() as i64, 1);
        let note = serde_json::to_vec(&backup.note(history, &name, replica.point.revision));
        let note = note.expect("its keys are texts");
        site.clear();
        for at in site.operator.all() {
            let mut machine = site.operator.machine(at);
            let (rows, _) =
                restore::rows(&*replica.state.engine.engine).expect("memory does not fail");
            restore::write(&machine, rows).expect("the disk is sound");
            let path = Path::new(DATA_DIR).join("member").join(RESTORED_FILE);
            let file = machine.disk.open(&path, OpenMode::Truncate);
            file.and_then(|file| file.write_at(&note, 0)).expect("the disk is sound");
            machine.disk = machine.disk.crash(1);
        }
    }

    async fn restart(&self) {
        let world = &self.world;
        let one = self.random.borrow_mut().usize(..self.production.members.get());
        let all = self.chance(2);
        for at in (0..self.production.members.get()).filter(|at| all || *at == one) {
            world.crash(at, self.chance(2));
        }
        sleep(Duration::from_secs(2)).await;
    }

    /// The writes may overflow the backlog, and raft snapshots cut them from the WAL.
    async fn outage(&self, loses_anchor: bool) {
        self.bucket.is_away.set(true);
        for _ in 0..2 {
            self.write(if self.chance(2) && !loses_anchor { 2 } else { 30 }).await;
            if self.chance(2) {
                self.restart().await;
            }
        }
        if loses_anchor {
            self.production.stop();
            for at in self.production.operator.all() {
                self.production
                    .operator
                    .machine(at)
                    .disk
                    .lose(&Path::new(DATA_DIR).join("member/backup-anchor"));
            }
            self.production.start();
        }
        self.bucket.is_away.set(false);
    }

    /// A member receives a raft snapshot, and leads at once.
    async fn new_leader(&self) {
        let operator = &self.production.operator;
        operator.stop([2]);
        self.write(20).await;
        sleep(Duration::from_secs(1)).await;
        operator.start([2]);
        let leads = || {
            let Some(member) = self.world.process(2).map(|it| it.access.member.clone()) else {
                return false;
            };
            for other in (0..2).filter_map(|at| self.world.process(at)) {
                other.actors.raft.do_send(TransferLeader(member.id()));
            }
            member.is_leading()
        };
        operator.until("the third member leads", leads).await;
    }

    /// Returns whether the survivor has had every shipped entry.
    async fn force(&self) -> bool {
        let (site, is_whole) = (&self.production, self.chance(2));
        if !is_whole {
            site.operator.stop([0]);
            self.judge("backup: member stopped", true).await;
            self.lose_production();
        }
        site.stop();
        site.members.set(1);
        site.operator.machine(0).config.cluster.force_new = true;
        site.start();
        site.keys().await;
        site.operator.machine(0).config.cluster.force_new = false;
        is_whole
    }

    async fn roll_back(&self, images: &Images) {
        let site = &self.production;
        self.lose_production();
        self.put_back(site, images);
        if images.members > 1 && self.chance(2) {
            for at in site.operator.all() {
                site.operator.run_accept_rollback(at, 0).await.expect("all members are stopped");
            }
        }
        site.start();
    }

    /// A second cluster ships to the same store, beside production or while that is down.
    async fn drill(&self, old: &Images) {
        let (current, is_down) = (self.production.images().await, self.chance(2));
        if is_down {
            self.production.stop();
        }
        let is_restored = self.chance(2);
        match is_restored {
            true => self.restore(&self.drill),
            false => self.put_back(&self.drill, if self.chance(2) { old } else { &current }),
        }
        self.drill.start();
        self.put(&self.drill, if self.chance(2) { 30 } else { 1 }).await;
        self.settle(&self.drill).await;
        for _ in 0..3 {
            self.put(&self.drill, 1).await;
            sleep(PRUNED_WITHIN / 3).await;
        }
        // A drill from a copy of disks may prune what a stopped production has shipped.
        let backup = self.open().expect("it has a history");
        if (is_restored || !is_down) && self.holder(&backup, &current.keys).is_none() {
            self.world
                .violate(format!("a drill has pruned production's state: {}", self.bucket.names()));
        }
        if !is_down && self.restored(&backup, None, Moment::Newest).is_some() {
            self.world.violate(format!("no question beside a drill: {}", self.bucket.names()));
        }
        self.drill.stop();
        self.production.start();
    }

    async fn run(&self) {
        let site = &self.production;
        site.start();
        self.judge("backup: founded", true).await;
        let mut old = site.images().await;
        for _ in 0..EVENTS {
            if self.chance(3) {
                old = site.images().await;
            }
            let (kind, has_peers) = (self.random.borrow_mut().u32(0..11), site.members.get() > 1);
            let (event, is_ordinary) = match kind {
                0 | 1 if has_peers && self.chance(2) => {
                    ("backup: cluster forced", self.force().await)
                }
                0 | 1 if has_peers => {
                    self.new_leader().await;
                    ("backup: new member leads", true)
                }
                0 => {
                    self.write(15).await;
                    self.restart().await;
                    ("backup: restart", true)
                }
                1 | 2 => {
                    self.outage(false).await;
                    ("backup: outage", true)
                }
                3 => {
                    self.outage(true).await;
                    ("backup: anchor lost", false)
                }
                4 => {
                    self.bucket.hides_objects.set(true);
                    self.write(3).await;
                    self.restart().await;
                    sleep(PRUNED_WITHIN).await;
                    self.bucket.hides_objects.set(false);
                    ("backup: false 404s", true)
                }
                5 => {
                    self.lose_production();
                    self.restore(site);
                    site.start();
                    ("backup: cluster restored", true)
                }
                6 => {
                    self.roll_back(&old).await;
                    ("backup: cluster rolled back", false)
                }
                7 => {
                    self.lose_production();
                    site.clear();
                    site.start();
                    if self.chance(2) {
                        self.outage(false).await;
                    }
                    ("backup: founded anew", false)
                }
                _ => {
                    self.drill(&old).await;
                    ("backup: drill", false)
                }
            };
            self.judge(event, is_ordinary).await;
        }
        for _ in 0..3 {
            self.write(1).await;
            sleep(PRUNED_WITHIN / 3).await;
        }
        self.judge("backup: retention has run", true).await;
        self.check_lost_states();
    }
}
