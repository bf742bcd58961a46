//! The monitor: periodic work that no request triggers, such as refreshing gauges.
//!
//! - in: `QuotaExceeded` from transport threads, the applier and the disk monitor
//! - out: `Requests` to raft (set the cluster version, lift a NOSPACE alarm, expire v2 keys);
//!   version queries to the other members, through [`Peers`]
//!
//! If the cluster version may have to change, the leader queries all members for their server
//! versions. It then proposes the version that `core/cluster/cluster_version.rs` derives from the
//! responses.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use actix::prelude::*;
use futures_util::future::join_all;
use quorate_core::alarm::Alarms;
use quorate_core::cluster::cluster_version;
use quorate_core::cluster::membership::{MemberRecord, Version};
use quorate_core::command::{Command, LoggedCommand};
use quorate_core::disk_space::Verdict;
use quorate_core::quota::{Limit, Quota, Recovery, Sizes};
use quorate_core::types::{Index, MemberId, Term};
use quorate_core::v2;
use quorate_proto::etcdserverpb as pb;
use quorate_proto::membershippb::ClusterVersionSetRequest;
use quorate_telemetry::metrics::{Metrics, OpenFiles, RequestKind};
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::actors::integrity::Peers;
use crate::actors::raft::{RaftActor, Requests};
use crate::actors::request::Proposal;
use crate::state::shared::{PublishedState, Shared};

/// How often gauges are refreshed. This is shorter than a typical Prometheus scrape interval.
const GAUGE_INTERVAL: Duration = Duration::from_secs(1);
/// How often expired v2 keys are removed, as in etcd.
const EXPIRY_INTERVAL: Duration = Duration::from_millis(500);
/// How often the cluster version is checked.
const VERSION_INTERVAL: Duration = Duration::from_secs(4);
/// How often open file descriptors are counted.
const FILES_INTERVAL: Duration = Duration::from_secs(600);
/// The value cache is freed after a whole such interval without a read or a write.
const IDLE_INTERVAL: Duration = Duration::from_secs(60);
/// Warn when this percentage of the file descriptor limit is in use.
const FILES_WARNING_PERCENT: u64 = 80;

/// The sender is about to propose this member's NOSPACE alarm. The monitor lifts only alarms that
/// were announced this way, not alarms that an operator has raised. A restart loses that
/// distinction, so an alarm from before it counts as announced.
#[derive(Message)]
#[rtype(result = "()")]
pub struct QuotaExceeded(pub Limit);

/// Settings for lifting NOSPACE alarms. A member lifts its own alarm, and the leader also lifts the
/// alarms of removed members.
#[derive(Clone, Copy, Debug)]
pub struct AlarmOptions {
    /// Whether to lift alarms automatically. Otherwise an operator has to.
    pub auto_disarm: bool,
    pub quota: Quota,
    /// The last raft log index at startup. Alarms raised at or before this index predate the
    /// restart.
    pub log_end: Index,
}

/// Owns the state of the periodic checks.
pub struct Monitor {
    shared: Arc<Shared>,
    raft: Addr<RaftActor>,
    peers: Arc<dyn Peers>,
    /// The version of this server.
    server: Version,
    request_timeout: Duration,
    metrics: &'static Metrics,
    negotiating: bool,
    alarm: AlarmOptions,
    recovery: Recovery,
    alarms_at_start: Alarms,
    /// The commit index at the last check of the alarm.
    committed: Option<Index>,
    disarming: bool,
    /// Whether a `QuotaExceeded` has arrived since the last check of the alarm.
    has_raised: bool,
    /// The last term in which this member was the leader and had applied an entry of that term.
    led: Term,
    /// The downgrade target at the last check.
    downgrade: Option<Version>,
    /// Whether the storage version matched the downgrade target at the last check. This keeps the
    /// "ready to downgrade" message from being logged repeatedly.
    ready: bool,
}

/// Returns the server versions of all members, including this one, with `None` for each that did
/// not respond. During a downgrade it skips members that have never started, because they may be
/// waiting for the lower cluster version.
pub async fn server_versions(
    shared: &Shared,
    peers: &dyn Peers,
    server: Version,
) -> Vec<Option<Version>> {
    let members = shared.published.load().members.clone();
    let counts = |member: &&MemberRecord| members.downgrade.is_none() || !member.name.is_empty();
    let others = members.members().filter(|member| member.id != shared.member_id.0).filter(counts);
    let asking: Vec<_> = others.map(|member| peers.version(member)).collect();
    let mut versions = join_all(asking).await;
    versions.push(Some(server));
    versions
}

/// Whether this member's own NOSPACE alarm is active.
fn nospace(shared: &Shared, now: &PublishedState) -> bool {
    now.alarms.has(shared.member_id, pb::AlarmType::Nospace)
}

impl Monitor {
    pub fn new(
        shared: Arc<Shared>,
        raft: Addr<RaftActor>,
        peers: Arc<dyn Peers>,
        server: Version,
        request_timeout: Duration,
        alarm: AlarmOptions,
    ) -> Self {
        let in_force = nospace(&shared, &shared.published.load());
        let alarms_at_start = Alarms::clone(&shared.published.load().alarms);
        Monitor {
            alarm,
            recovery: Recovery::new(in_force),
            alarms_at_start,
            committed: None,
            disarming: false,
            has_raised: false,
            shared,
            raft,
            peers,
            server,
            request_timeout,
            metrics: Metrics::global(),
            negotiating: false,
            led: Term(0),
            downgrade: None,
            ready: false,
        }
    }

    fn refresh(&mut self, ctx: &mut Context<Self>) {
        // A failed measurement is ignored: the next write to a failed engine stops the member.
        let now = self.shared.published.load_full();
        self.shared.measure(&*now.engine);
        let sizes = self.shared.sizes();
        self.metrics.applier_queue.set(self.shared.apply_lag() as f64);
        self.metrics.memory_used.with(&["value_cache"]).set(now.value_cache.used_bytes() as f64);
        self.metrics.show_space(self.alarm.quota, sizes, &*now.engine);
        if self.alarm.quota.lifted(sizes.live).is_none() {
            self.shared.set_lifted(None);
        }
        self.look_at_alarm(&now, sizes, ctx);
        let learner = now.members.is_learner();
        self.metrics.is_learner.set(f64::from(u8::from(learner)));
        self.metrics.v2_used.set(f64::from(u8::from(now.v2.is_used())));
        let changed = self.look_at_downgrade(now.members.downgrade);
        // A new leader checks the versions as soon as it has applied an entry of its term.
        let is_new =
            self.shared.is_leading() && now.term > self.led && now.term == self.shared.term();
        if is_new {
            self.led = now.term;
        }
        drop(now);
        if is_new || changed {
            self.negotiate_version(ctx);
        }
    }

    /// Proposes the leader's time (etcd's `SYNC`) while any v2 key has a TTL. All members expire
    /// keys by that time.
    fn expire_v2(&mut self, ctx: &mut Context<Self>) {
        if !self.shared.is_leading() || !self.shared.published.load().v2.has_deadlines() {
            return;
        }
        // Skip the proposal only if a peer explicitly refuses v2 entries. A peer whose v2 support
        // is still unknown had to apply the entries that created these keys anyway.
        if !self.shared.v2_support().refusing.is_empty() {
            return;
        }
        let id = self.shared.next_id();
        let request = Command::V2(v2::expire(self.shared.moment()));
        let data = LoggedCommand::new(id, request).encode();
        let (reply, done) = oneshot::channel();
        let proposals = vec![Proposal { id, data, reply: reply.into() }];
        self.raft.do_send(Requests { proposals, reads: Vec::new() });
        // Await the result only because raft drops a proposal that nobody waits for. The next
        // `SYNC` makes up for a lost one.
        let done = tokio::time::timeout(EXPIRY_INTERVAL, done);
        ctx.spawn(done.into_actor(self).map(|_, _, _| ()));
    }

    /// Logs once when this member is ready to be downgraded to `target`. Returns whether the target
    /// has changed since the last check.
    fn look_at_downgrade(&mut self, target: Option<Version>) -> bool {
        let ready = target.is_some() && self.shared.storage_version() == target;
        if let (Some(target), true, false) = (target, ready, self.ready) {
            tracing::info!(
                "target-version" = %target,
                "server-version" = %self.server,
                "The server is ready to downgrade"
            );
        }
        self.ready = ready;
        std::mem::replace(&mut self.downgrade, target) != target
    }

    /// Proposes to lift this member's NOSPACE alarm once enough space is free. The leader also does
    /// so for removed members.
    fn look_at_alarm(&mut self, now: &PublishedState, sizes: Sizes, ctx: &mut Context<Self>) {
        let in_force = nospace(&self.shared, now);
        let raised =
            std::mem::take(&mut self.has_raised) || (in_force && now.applied <= self.alarm.log_end);
        // Trust the engine's sizes only if they cover every entry that was committed at the last
        // check. Recent or replayed writes may not be in the engine yet.
        let committed = Index(self.shared.raft.committed.load(Ordering::Acquire));
        let before = self.committed.replace(committed);
        let counted = before.is_some_and(|before| self.shared.measured() >= before);
        let has_disk_space = self.shared.disk.verdict() == Verdict::Room;
        let is_back = counted && has_disk_space && self.alarm.quota.is_back(sizes);
        let due = self.recovery.step(raised, in_force, is_back);
        if !self.alarm.auto_disarm || self.disarming {
            return;
        }
        if due {
            tracing::info!(
                "live-bytes" = sizes.live,
                "physical-bytes" = sizes.physical,
                "space is back, lifting alarm"
            );
            self.disarm(self.shared.member_id, ctx);
        } else if is_back && self.shared.is_leading() {
            // Lift a former member's alarm only when space is free, since lifting any alarm lets
            // members that are at their quota exceed it.
            let orphaned =
                now.alarms.orphaned(pb::AlarmType::Nospace, &now.members, &self.alarms_at_start);
            if let Some(&member) = orphaned.first() {
                tracing::info!("member-id" = %member, "lifting NOSPACE alarm of a former member");
                self.disarm(member, ctx);
            }
        }
    }

    fn disarm(&mut self, member: MemberId, ctx: &mut Context<Self>) {
        self.disarming = true;
        let id = self.shared.next_id();
        let command = Command::Alarm(pb::AlarmRequest {
            action: pb::alarm_request::AlarmAction::Deactivate as i32,
            member_id: member.0,
            alarm: pb::AlarmType::Nospace as i32,
        });
        let data = LoggedCommand::new(id, command).encode();
        let (reply, done) = oneshot::channel();
        let proposals = vec![Proposal { id, data, reply: reply.into() }];
        self.raft.do_send(Requests { proposals, reads: Vec::new() });
        // An entry that is lost in a leader change never gets a reply. A later check retries.
        let done = tokio::time::timeout(self.request_timeout, done);
        let asked = Instant::now();
        ctx.spawn(done.into_actor(self).map(move |done, this, _| {
            this.disarming = false;
            let ok = matches!(done, Ok(Ok(Ok(_))));
            this.metrics.request_seconds(RequestKind::Alarm, ok).record(asked.elapsed());
            if !ok {
                tracing::warn!("failed to lift alarm");
            }
        }));
    }

    /// Raises or lowers the cluster's version to a version that all members support.
    fn negotiate_version(&mut self, ctx: &mut Context<Self>) {
        let members = self.shared.published.load().members.clone();
        let leading = self.shared.is_leading();
        let (decided, target) = (members.cluster_version, members.downgrade);
        let server = self.shared.reported_version(self.server);
        let may_change = cluster_version::may_change(decided, target, server);
        if self.negotiating || !leading || !may_change {
            return;
        }
        self.negotiating = true;
        let (shared, peers) = (self.shared.clone(), self.peers.clone());
        let asking = async move { server_versions(&shared, &*peers, server).await };
        ctx.spawn(asking.into_actor(self).map(move |servers, this, ctx| {
            match cluster_version::decide(decided, target, &servers) {
                Some(version) => this.propose_version(decided, version, &servers, ctx),
                None => this.negotiating = false,
            }
        }));
    }

    fn propose_version(
        &mut self,
        decided: Option<Version>,
        version: Version,
        servers: &[Option<Version>],
        ctx: &mut Context<Self>,
    ) {
        let short = |Version { major, minor, .. }| format!("{major}.{minor}");
        match decided {
            None => tracing::info!(
                "cluster-version" = short(version),
                "setting up initial cluster version using v3 API"
            ),
            Some(from) => tracing::info!(
                from = short(from),
                to = short(version),
                "updating cluster version using v3 API"
            ),
        }
        let id = self.shared.next_id();
        let set = ClusterVersionSetRequest { ver: version.to_string() };
        let logged = LoggedCommand::new(id, Command::ClusterVersionSet(set));
        let v2 = cluster_version::needs_v2(decided, servers).then(|| logged.encode_v2()).flatten();
        let data = v2.unwrap_or_else(|| logged.encode());
        let (reply, done) = oneshot::channel();
        let proposals = vec![Proposal { id, data, reply: reply.into() }];
        self.raft.do_send(Requests { proposals, reads: Vec::new() });
        // An entry that is lost in a leader change never gets a reply.
        let done = tokio::time::timeout(self.request_timeout, done);
        let asked = Instant::now();
        ctx.spawn(done.into_actor(self).map(move |done, this, _| {
            this.negotiating = false;
            let ok = matches!(done, Ok(Ok(Ok(_))));
            let kind = RequestKind::ClusterVersionSet;
            this.metrics.request_seconds(kind, ok).record(asked.elapsed());
            if ok {
                tracing::info!("cluster-version" = short(version), "cluster version is updated");
            } else {
                tracing::warn!("failed to update cluster version");
            }
        }));
    }

    fn count_files(&mut self, _: &mut Context<Self>) {
        match OpenFiles::count() {
            Ok(OpenFiles { used, limit }) if used >= limit / 100 * FILES_WARNING_PERCENT => {
                tracing::warn!(
                    "file-descriptors-used" = used,
                    "file-descriptors-limit" = limit,
                    "80% of file descriptors are used"
                );
            }
            Ok(_) => {}
            Err(error) => tracing::warn!(%error, "failed to count open files"),
        }
    }
}

impl Actor for Monitor {
    type Context = Context<Self>;

    fn started(&mut self, ctx: &mut Self::Context) {
        self.refresh(ctx);
        ctx.run_interval(GAUGE_INTERVAL, Self::refresh);
        ctx.run_interval(EXPIRY_INTERVAL, Self::expire_v2);
        ctx.run_interval(VERSION_INTERVAL, Self::negotiate_version);
        ctx.run_interval(FILES_INTERVAL, Self::count_files);
        ctx.run_interval(IDLE_INTERVAL, |this, _| {
            this.shared.published.load_full().value_cache.clear_if_idle();
        });
    }
}

impl Handler<QuotaExceeded> for Monitor {
    type Result = ();

    fn handle(&mut self, QuotaExceeded(exceeded): QuotaExceeded, _: &mut Self::Context) {
        // Many writes may exceed the quota before the alarm is applied. Log once for each check.
        if !std::mem::replace(&mut self.has_raised, true) {
            let Sizes { live, physical } = self.shared.sizes();
            tracing::warn!(
                %exceeded,
                "live-bytes" = live,
                "physical-bytes" = physical,
                advice = exceeded.advice(),
                "space quota is exceeded, raising alarm"
            );
        }
    }
}
