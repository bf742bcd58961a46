//! Simulates a member that lists only itself as the initial cluster, as after `kubeadm upgrade`,
//! and starts on an empty data directory.

use std::time::Duration;

use fastrand::Rng;
use quorate_config::ClusterState;
use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::kv_server::Kv as _;
use quorate_server::api::grpc::kv::Kv;
use tokio::time::sleep;

use super::lives::{mend, pause};
use super::{Layout, Operator};
use crate::machine::{Machine, Standing};
use crate::members;
use crate::report::{Report, Violation};

/// A part of the error of a founder that keeps its data.
const CONTESTED: &str = "keeps the writes that it has acknowledged alone";
/// Long enough for many dials, and for several starts by the supervisor.
const A_WHILE: Duration = Duration::from_secs(2);

/// Lets a late mount look like a new disk.
pub fn prepare(machine: &mut Machine) {
    machine.mounts.in_container = true;
    // As in etcd, these would raise CORRUPT for a founder that has the old IDs and other data.
    machine.config.checks.corrupt_check_time = Duration::ZERO;
    machine.config.checks.compact_hash_check_time = Duration::ZERO;
}

impl Operator {
    /// Stops a member, hides its directory, and has it name only itself. It stays stopped.
    pub async fn lose_directory_and_peers(&self, at: usize) {
        self.await_ledgers(at).await;
        self.stop([at]);
        self.hide_directory(at).await;
        self.world.network.restart_audit([at]);
        let mut machine = self.machine(at);
        machine.set_standing(Standing::Apart);
        let name = machine.name.clone();
        machine.config.cluster.initial.retain(|listed, _| *listed == name);
        machine.config.cluster.state = ClusterState::New;
    }

    /// Has the peers list a stopped member under a new ID and without client URLs, as they do if it
    /// was wiped before it published them. It still names only itself.
    pub async fn list_unpublished(&self, at: usize, is_learner: bool) {
        let name = self.machine(at).name.clone();
        members::add(&self.world, at, &name, is_learner).await;
        for other in self.world.running().into_iter().filter(|other| *other != at) {
            self.put(other, 1).await;
        }
    }

    /// The revision of the member, if it serves as a cluster of its own.
    pub fn revision_apart(&self, at: usize) -> Option<i64> {
        let now = self.world.process(at).filter(|it| it.is_ready.get())?.access.member.now();
        (now.members.members().count() == 1).then(|| now.store.revision())
    }

    /// Starts a member that no peer reaches, and waits until it serves as a cluster of its own.
    pub async fn found_apart(&self, at: usize) {
        self.start([at]);
        self.until("it serves alone", || self.revision_apart(at).is_some()).await;
        self.world.count("fault: cluster founded apart");
    }

    /// Begins a put on a member that is apart. The result is whether it was acknowledged.
    pub fn put_apart(&self, at: usize) -> impl Future<Output = bool> + use<> {
        self.world.history.borrow_mut().refused.insert("apart".into());
        let process = self.world.process(at).expect("it runs");
        let put = pb::PutRequest { key: "k0".into(), value: "apart".into(), ..Default::default() };
        let kv = Kv(process.access.clone());
        let put = async move { kv.put(tonic::Request::new(put)).await.is_ok() };
        let put = process.transport.tasks.spawn_local(put);
        async move { put.await.unwrap_or(false) }
    }

    /// For a while, the member must not serve as a cluster of its own.
    pub async fn assert_never_apart(&self, at: usize) {
        for _ in 0..A_WHILE.as_millis() / 10 {
            if self.revision_apart(at).is_some() {
                self.world.violate(format!("machine {at} serves as a second cluster"));
            }
            sleep(Duration::from_millis(10)).await;
        }
    }

    fn has_ended_with(&self, at: usize, text: &str) -> bool {
        self.machine(at).damage.last_error.as_ref().is_some_and(|error| error.contains(text))
    }

    /// Waits until a founder with data has stopped. It has to stay stopped without its peers too.
    pub async fn await_contested(&self, at: usize) {
        self.until("it is contested", || self.has_ended_with(at, CONTESTED)).await;
        self.world.isolate(at);
        self.assert_never_apart(at).await;
        mend(&self.world);
        self.world.count("founder contested");
    }

    /// Overrides the verdict. The member has to keep serving, at `revision` or later.
    pub async fn override_verdict(&self, at: usize, revision: i64) {
        for force_new in [true, false] {
            self.stop([at]);
            self.machine(at).config.cluster.force_new = force_new;
            self.found_apart(at).await;
            sleep(A_WHILE).await;
            if self.revision_apart(at) < Some(revision) {
                self.world.violate(format!("machine {at} does not serve its own writes"));
            }
        }
        self.world.count("verdict overridden");
    }

    fn is_repaired(&self, at: usize) -> bool {
        let process = self.world.process(at).filter(|it| it.is_ready.get());
        process.is_some_and(|it| it.access.member.now().members.members().count() > 1)
    }

    /// Waits until a founder without data has become a member again.
    pub async fn await_repair_of_founder(&self, at: usize) {
        self.until("it is repaired", || self.is_repaired(at)).await;
        self.stop([at]);
        self.machine(at).set_standing(Standing::Current);
        self.world.count("founder repaired");
    }

    /// Mounts the volume of a member that is apart.
    pub async fn return_to_cluster(&self, at: usize) {
        self.stop([at]);
        self.return_directory(at).await;
        self.machine(at).set_standing(Standing::Current);
    }
}

/// The first member computes its old IDs, and the others new ones. Its peers are there or not, it
/// writes or not, and it may restart before they return. They may list it without client URLs.
pub(crate) fn life(seed: u64) -> Result<Report, Violation> {
    let mut random = Rng::with_seed(seed);
    super::run(seed, Layout::Grown { spares: 0 }, prepare, async move |operator: &Operator| {
        let at = random.usize(operator.all());
        let repairs = random.bool();
        let may_found = random.u32(0..4) > 0;
        operator.lose_directory_and_peers(at).await;
        let is_unpublished = may_found && random.u32(0..4) == 0;
        if is_unpublished {
            operator.remove(at).await;
            operator.list_unpublished(at, false).await;
        }
        let come_back = async || match is_unpublished {
            true => operator.join(at).await,
            false => operator.return_to_cluster(at).await,
        };
        operator.machine(at).config.auto_repair_empty = repairs;
        operator.machine(at).config.allow_new_cluster = may_found;
        let mut writes = 0;
        let mut last_write = None;
        if may_found && random.u32(0..4) > 0 {
            operator.world.isolate(at);
            operator.found_apart(at).await;
            for _ in 0..[0, 0, 1, 40][random.usize(0..4)] {
                writes += i64::from(operator.put_apart(at).await);
            }
            if random.bool() {
                operator.world.crash(at, random.bool());
                operator.found_apart(at).await;
            }
            mend(&operator.world);
            // This write races with the verdict.
            pause(&mut random, 300).await;
            if random.bool() && operator.revision_apart(at).is_some() {
                last_write = Some(operator.put_apart(at));
            }
        } else {
            if !may_found && random.bool() {
                operator.world.isolate(at);
            }
            operator.start([at]);
            operator.assert_never_apart(at).await;
            mend(&operator.world);
        }
        let may_have_written = writes > 0 || last_write.is_some();
        if let Some(last_write) = last_write {
            let acknowledged = tokio::time::timeout(A_WHILE, last_write).await;
            writes += i64::from(acknowledged == Ok(true));
        }
        let is_refused = || operator.has_ended_with(at, "--auto-repair-empty is false");
        let is_contested = || operator.has_ended_with(at, CONTESTED);
        operator
            .until("a verdict", || is_contested() || is_refused() || operator.is_repaired(at))
            .await;
        if is_contested() && may_have_written {
            operator.await_contested(at).await;
            if random.bool() {
                operator.override_verdict(at, 1 + writes).await;
            }
            come_back().await;
        } else if writes > 0 || is_contested() || (!repairs && !is_refused()) {
            let error = operator.machine(at).damage.last_error.clone();
            operator.world.violate(format!("a wrong verdict after {writes} writes: {error:?}"));
        } else if repairs {
            operator.await_repair_of_founder(at).await;
        } else {
            come_back().await;
        }
        operator.finish().await;
    })
}
