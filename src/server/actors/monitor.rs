//! The monitor: periodic work that no request triggers, such as refreshing gauges.
//!
//! - in: only timers
//! - out: `Requests` to raft (set the cluster version, expire v2 keys); version queries to the
//!   other members, through [`Peers`]
//!
//! If the cluster version may have to change, the leader queries all members for their server
//! versions. It then proposes the version that `core/cluster/cluster_version.rs` derives from the
//! responses.

use std::sync::Arc;
use std::time::Duration;

use actix::prelude::*;
use futures_util::future::join_all;
use quorate_core::cluster::cluster_version;
use quorate_core::cluster::membership::{MemberRecord, Version};
use quorate_core::command::{Command, LoggedCommand};
use quorate_core::space::quota::Quota;
use quorate_core::types::Term;
use quorate_core::v2;
use quorate_proto::membershippb::ClusterVersionSetRequest;
use quorate_telemetry::metrics::{Metrics, OpenFiles, RequestKind};
use tokio::time::Instant;

use crate::actors::hash_check::Peers;
use crate::actors::raft::{RaftActor, Requests};
use crate::state::shared::Shared;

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
    quota: Quota,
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

impl Monitor {
    pub fn new(
        shared: Arc<Shared>,
        raft: Addr<RaftActor>,
        peers: Arc<dyn Peers>,
        server: Version,
        request_timeout: Duration,
        quota: Quota,
    ) -> Self {
        Monitor {
            quota,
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
        self.metrics.show_space(self.quota, sizes, &*now.engine);
        let learner = now.members.is_learner();
        self.metrics.is_learner.set(f64::from(u8::from(learner)));
        let voters = now.members.voters();
        let is_reachable =
            |id: &&_| **id == self.shared.member_id || self.shared.reachable.since(**id).is_some();
        self.metrics.voters.set(voters.len() as f64);
        self.metrics.voters_reachable.set(voters.iter().filter(is_reachable).count() as f64);
        self.metrics.v2_used.set(f64::from(u8::from(now.v2.is_used())));
        self.metrics.cluster_version_held.set(f64::from(u8::from(self.shared.holds_version())));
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
        let command = Command::V2(v2::expire(self.shared.moment()));
        let (request, done) = Requests::own(self.shared.next_id(), command);
        self.raft.do_send(request);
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

    /// Raises or lowers the cluster's version to a version that all members support.
    fn negotiate_version(&mut self, ctx: &mut Context<Self>) {
        let members = self.shared.published.load().members.clone();
        // Until a leader has applied an entry of its term, its log may have a version to hold.
        let leading = self.shared.is_leading() && self.led == self.shared.term();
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
        let (request, done) = Requests::encoded(id, data);
        self.raft.do_send(request);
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
