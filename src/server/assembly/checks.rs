//! Starts the background tasks of a serving member.

use std::sync::Arc;
use std::time::Duration;

use actix::Actor;
use quorate_config::{Config, Gate};
use quorate_core::cluster::membership::server_version;
use quorate_core::repair::DamageKind;
use quorate_core::types::Index;
use quorate_storage::disk::OsDisk;
use quorate_storage::repair::Marks;

use crate::actors::downgrade::{self, DowngradeMonitor};
use crate::actors::hash_check::{self, CorruptionChecker, Peers};
use crate::actors::monitor::Monitor;
use crate::member::{Actors, Member};
use crate::peer::client::Dialer;
use crate::peer::compare::Comparison;
use crate::peer::hashkv::HashClient;
use crate::peer::{auto_promote, etcd_members};
use crate::runtime::exit::Exit;
use crate::runtime::spawn::task;
use crate::state::shared::Shared;

/// The parts of a member that its background tasks use.
#[derive(Clone)]
pub struct Checks {
    pub member: Arc<Member>,
    pub shared: Arc<Shared>,
    pub actors: Actors,
    pub dialer: Dialer,
    pub exit: Exit,
    /// The last index in the raft log when this member started.
    pub log_end: Index,
}

/// Starts the tasks that monitor the cluster's version, its alarms and the consistency of its
/// members. They run on the calling thread for as long as that thread lives.
pub fn start_checks(config: &Config, checks: &Checks) {
    let Checks { member, shared, actors, dialer, .. } = checks;
    let peers: Arc<dyn Peers> =
        Arc::new(HashClient { cluster_id: shared.cluster_id, dialer: dialer.clone() });
    let request_timeout = config.raft.request_timeout();
    let (raft, quota) = (actors.raft.clone(), member.limits().quota);
    Monitor::new(shared.clone(), raft, peers.clone(), server_version(), request_timeout, quota)
        .start();
    let interval = |time: Duration| (!time.is_zero()).then_some(time);
    if let Some(interval) = interval(config.cluster.downgrade_check_time) {
        let deps = downgrade::Dependencies {
            shared: shared.clone(),
            raft: actors.raft.clone(),
            peers: peers.clone(),
        };
        let options = downgrade::Options { interval, request_timeout, server: server_version() };
        DowngradeMonitor::new(deps, options).start();
    }
    let options = hash_check::Options {
        periodic: interval(config.checks.corrupt_check_time),
        compactions: interval(config.checks.compact_hash_check_time)
            .filter(|_| config.gates.enabled(Gate::CompactHashCheck)),
        request_timeout,
    };
    if options.periodic.is_some() || options.compactions.is_some() {
        let deps = hash_check::Dependencies {
            shared: shared.clone(),
            raft: actors.raft.clone().recipient(),
            peers,
        };
        CorruptionChecker::new(deps, options).start();
    }
    if let Some(interval) = config.compare_interval() {
        // The path is made absolute, because the operator's shell has a different working
        // directory.
        let dir = &config.member.data_dir;
        let dir = std::path::absolute(dir).unwrap_or_else(|_| dir.clone());
        let comparison = Comparison {
            member: member.clone(),
            shared: shared.clone(),
            dialer: dialer.clone(),
            applier: actors.applier.clone(),
            exit: checks.exit.clone(),
            mark: Marks::new(Arc::new(OsDisk), &dir).path(DamageKind::Diverged),
        };
        task(comparison.run(interval));
    }
    task(etcd_members::run(
        member.clone(),
        dialer.clone(),
        actors.applier.clone(),
        checks.exit.clone(),
    ));
    if config.auto_defrag {
        task(member.clone().defragment_when_due());
    }
    if config.auto_promote {
        task(auto_promote::run(member.clone(), dialer.clone()));
    }
}
