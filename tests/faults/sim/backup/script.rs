//! A scripted run of three members, whose only fault is that a member is killed at a chosen request
//! to the store.

use std::cell::Cell;
use std::time::Duration;

use fastrand::Rng;
use quorate_core::backup::layout::{LogName, Name, RECORDS};
use quorate_core::backup::upkeep::Thresholds;
use tokio::task::spawn_local;
use tokio::time::sleep;

use super::ledger::parse;
use super::store::Faults;
use super::{Bucket, LARGE_BACKLOG, Settings, judge};
use crate::client::{Client, SUPERVISOR};
use crate::machine::Machine;
use crate::machine::connection::Call;
use crate::report::{Report, Violation};
use crate::scenario::{heal, recover, restart, simulate};
use crate::world::World;

/// Counts the requests at which a member could have been killed.
pub const REQUEST: &str = "backup: request";
/// Counts the deaths at requests that change nothing.
pub const AT_A_READ: &str = "fault: killed at a read of the store";

/// The puts end once retention has deleted a snapshot, and after this many at the latest.
const PUTS_MAX: usize = 60;
const PUT_INTERVAL: Duration = Duration::from_millis(100);

/// The member that makes a request dies before it has the answer.
#[derive(Clone, Copy, Debug)]
pub struct Kill {
    /// Counted from 0, among those of all members.
    pub request: u64,
    pub takes_effect: bool,
}

/// The name that a death at `call` is counted by.
pub(super) fn step(call: &Call) -> &'static str {
    match call {
        Call::Get(_) | Call::List(_) => AT_A_READ,
        Call::Create(name) if name.starts_with(RECORDS) => "fault: killed at a record",
        Call::Create(name) => match parse(name).1 {
            Name::Origin => "fault: killed at an origin",
            Name::Log(LogName { level: 0, .. }) => "fault: killed at a segment",
            Name::Log(LogName { level: 1, .. }) => "fault: killed at a merge",
            Name::Log(_) => "fault: killed at a second merge",
            Name::Part { .. } => "fault: killed at a part",
            Name::Check(_) => "fault: killed at the record of a check",
            Name::Clock(_) => "fault: killed at the record of the clock",
            Name::Snapshot(_) => "fault: killed at a manifest",
        },
        Call::Delete(names) => match names.last().map(|name| parse(name).1) {
            Some(Name::Snapshot(_)) => "fault: killed at the expiry of a snapshot",
            Some(Name::Part { .. }) => "fault: killed at the expiry of parts",
            _ => "fault: killed at a deletion of segments",
        },
    }
}

/// Lives of one seed are the same up to the kill. Nothing in them excuses a second history.
pub fn run(seed: u64, kill: Option<Kill>) -> Result<Report, Violation> {
    let set_up = move || {
        let names = ["a", "b", "c"].map(String::from);
        let mut machines = Vec::from(names.each_ref().map(|it| Machine::new(it, &names, false)));
        // A start finds all entries in its WAL.
        machines.iter_mut().for_each(|machine| machine.config.raft.snapshot_count = 100_000);
        let world = World::new(machines, seed);
        (world.clone(), async move {
            let settings = Settings {
                interval: Duration::from_millis(200),
                retention: Some(Duration::from_millis(1600)),
                check_interval: Duration::from_hours(1),
                backlog_bytes: LARGE_BACKLOG,
                thresholds: Thresholds {
                    replay_bytes: 1 << 20,
                    merge_objects: 2,
                    object_bytes: 2 << 10,
                },
                key: None,
            };
            let bucket =
                Bucket::open(&world, settings, Faults::Scripted(kill), Rng::with_seed(seed));
            heal(&world);
            spawn_local(restart(world.clone()));
            while world.leader().is_none() {
                sleep(PUT_INTERVAL).await;
            }
            for name in 0..PUTS_MAX {
                let is_last = world.counts.borrow().0.contains_key("backup: snapshot expired");
                // Each on its own: a put that a dead leader has taken waits for long.
                let mut client = Client::new(&world, name);
                spawn_local(async move { client.put_at(name % 3).await });
                sleep(PUT_INTERVAL).await;
                if is_last {
                    break;
                }
            }
            bucket.faults.set(Faults::Random { percent: 0, end: tokio::time::Instant::now() });
            recover(&world, &Cell::new(0), SUPERVISOR).await;
            judge(&bucket, true).await;
            let histories = bucket.ledger.borrow().histories();
            if histories != 1 {
                world.violate(format!("backup: {histories} histories were begun"));
            }
        })
    };
    crate::on_own_thread(seed, move || simulate(seed, Duration::ZERO, set_up))
}
