//! Ends a downgrade once all members run the target version.
//!
//! - in: only timers
//! - out: `Requests` to actors/raft/mod.rs; version queries to other members, through [`Peers`]
//!
//! The leader itself must run the target version, so this actor ends a downgrade only when Quorate
//! has replaced servers of a later release.

use std::sync::Arc;
use std::time::Duration;

use actix::prelude::*;
use quorate_core::cluster::downgrade::is_complete;
use quorate_core::cluster::membership::Version;
use quorate_core::command::{Command, LoggedCommand};
use quorate_proto::membershippb::DowngradeInfoSetRequest;
use tokio::sync::oneshot;

use crate::actors::hash_check::Peers;
use crate::actors::monitor::server_versions;
use crate::actors::raft::{RaftActor, Requests};
use crate::actors::request::Proposal;
use crate::state::shared::Shared;

/// The parts of the member that the actor uses.
#[derive(Clone)]
pub struct Dependencies {
    pub shared: Arc<Shared>,
    pub raft: Addr<RaftActor>,
    pub peers: Arc<dyn Peers>,
}

/// The settings of the actor.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// The time between two checks.
    pub interval: Duration,
    pub request_timeout: Duration,
    /// The version of this server.
    pub server: Version,
}

/// Checks whether a downgrade is complete, while this member leads.
pub struct DowngradeMonitor {
    deps: Dependencies,
    options: Options,
    /// Whether a check is under way.
    looking: bool,
}

impl DowngradeMonitor {
    /// Creates an idle monitor.
    pub fn new(deps: Dependencies, options: Options) -> Self {
        DowngradeMonitor { deps, options, looking: false }
    }

    fn look(&mut self, ctx: &mut Context<Self>) {
        let shared = &self.deps.shared;
        let target = shared.published.load().members.downgrade;
        let Some(target) = target.filter(|_| shared.is_leading() && !self.looking) else { return };
        self.looking = true;
        let looked = look(self.deps.clone(), self.options, target);
        ctx.spawn(looked.into_actor(self).map(|(), this, _| this.looking = false));
    }
}

/// Queries all members for their versions, and ends the downgrade if all run `target`.
async fn look(deps: Dependencies, options: Options, target: Version) {
    let Dependencies { shared, raft, peers } = deps;
    if !is_complete(target, &server_versions(&shared, &*peers, options.server).await) {
        return;
    }
    tracing::info!("cluster-version" = %target, "the cluster has been downgraded");
    let id = shared.next_id();
    let ended = DowngradeInfoSetRequest { enabled: false, ver: String::new() };
    let data = LoggedCommand::new(id, Command::DowngradeInfoSet(ended)).encode();
    let (reply, done) = oneshot::channel();
    let proposals = vec![Proposal { id, data, reply: reply.into() }];
    raft.do_send(Requests { proposals, reads: Vec::new() });
    // On failure, the next check retries.
    if !matches!(tokio::time::timeout(options.request_timeout, done).await, Ok(Ok(Ok(_)))) {
        tracing::warn!("failed to cancel downgrade");
    }
}

impl Actor for DowngradeMonitor {
    type Context = Context<Self>;

    fn started(&mut self, ctx: &mut Self::Context) {
        ctx.run_interval(self.options.interval, Self::look);
    }
}
