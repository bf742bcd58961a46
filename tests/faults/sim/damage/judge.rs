//! Checks what a member detects, repairs and refuses against the faults injected into it. Any error
//! returned is an invariant violation.

use std::path::Path;

use engine_api::EngineExt;
use quorate_core::repair::history::REPAIRS_MAX;
use quorate_core::repair::policy::Obstacle;
use quorate_core::repair::{DamageKind, Finding};
use quorate_server::repair::{Refusal, RepairError};
use quorate_storage::repair::{history, history_path};
use quorate_storage::scrub::read_time;
use quorate_storage::wal;

use crate::machine::{DATA_DIR, Machine, Process, Record, Standing, WAL_DIR};
use crate::world::World;

/// All members of a history start with the same lineage. A former member that has got it counts as
/// one of them.
pub(crate) fn lineage(
    world: &World,
    machine: &mut Machine,
    process: &Process,
) -> Result<(), String> {
    let (own, due) = (process.shared.lineage, world.lineage.get());
    match machine.standing {
        Standing::Current if !machine.has_lineage || machine.damage.loss.is_some() => {}
        Standing::Current if due.is_none_or(|due| due == own) => world.lineage.set(Some(own)),
        Standing::Current => return Err(format!("it starts with {own:?} instead of {due:?}")),
        Standing::Apart => {}
        _ if due == Some(own) => machine.set_standing(Standing::Current),
        Standing::Awaiting => return Err("it starts without the accepted copy".into()),
        Standing::Former => {}
    }
    Ok(())
}

/// Raft may run only with all that the member has applied and synced, and with its last vote.
pub(crate) fn start(world: &World, machine: &mut Machine, process: &Process) -> Result<(), String> {
    let record = &mut machine.damage;
    (record.scrubbed, record.scrubs) = (read_time(&machine.disk, Path::new(DATA_DIR)), 0);
    // It cannot know of a lost directory before it has heard from a peer.
    let (Some(_), None) = (&machine.newest, record.loss) else { return Ok(()) };
    if !process.access.member.now().engine.has_checksums() {
        world.count("start with a migration");
    }
    let applied = machine.settled;
    if !process.log_end.reaches(applied) {
        return Err(format!(
            "its log has lost applied entries: it ends at {:?}, before {applied:?}; {record:?}",
            process.log_end
        ));
    }
    let has_new_wal = record.worst == Some(DamageKind::Wal);
    world.network.audit_start(process.shared.member_id, &process.hard_state, has_new_wal);
    Ok(())
}

pub(crate) fn finding(world: &World, at: usize, finding: &Finding) -> Result<(), String> {
    world.count("damage found");
    let record = &mut world.machines.borrow_mut()[at].damage;
    record.finding = Some(finding.cause.clone());
    explain(record, finding.kind)
}

fn explain(record: &Record, kind: DamageKind) -> Result<(), String> {
    match kind != DamageKind::Diverged && Some(kind) <= record.worst {
        true => Ok(()),
        false => Err(format!("no fault explains a finding of kind {}: {record:?}", kind.name())),
    }
}

pub(crate) fn repair(world: &World, at: usize, kind: DamageKind) -> Result<(), String> {
    world.count(if kind == DamageKind::Wal { "WAL repaired" } else { "engine repaired" });
    let record = &mut world.machines.borrow_mut()[at].damage;
    explain(record, kind)?;
    record.repairs += 1;
    if record.repairs > record.faults.len() {
        return Err(format!("it needs more repairs than it has had faults: {record:?}"));
    }
    record.finding = None;
    record.loss.take_if(|_| kind == DamageKind::Wal);
    Ok(())
}

pub(crate) fn refusal(world: &World, at: usize, error: &RepairError) -> Result<(), String> {
    let machines = world.machines.borrow();
    let Machine { disk, damage: record, .. } = &machines[at];
    let with = |kind| machines.iter().filter(|it| it.damage.worst >= Some(kind)).count();
    let is_justified = match error.refusal {
        Refusal::TooOften => {
            world.count("repair refused as too frequent");
            let repairs = history(disk, Path::new(DATA_DIR)).0.len();
            // The operator follows the advice.
            disk.lose(&history_path(Path::new(DATA_DIR)));
            repairs >= REPAIRS_MAX
        }
        Refusal::Empty => record.loss.is_some() && !machines[at].config.auto_repair_empty,
        // Without a sound peer in reach, it goes by a list of members that may be outdated.
        Refusal::Peers(_) if world.replacements.get() > 0 => true,
        Refusal::Peers(Obstacle::Alone) => machines.len() == 1,
        Refusal::Peers(Obstacle::AllDamaged) => with(DamageKind::Engine) == machines.len(),
        Refusal::Peers(Obstacle::NoMajority) => with(DamageKind::Wal) * 2 > machines.len(),
        // The WAL was damaged while the member waited for an engine. The next start finds it.
        Refusal::Disk(_) => record.worst > Some(error.finding.kind),
        _ => false,
    };
    world.count("repair refused");
    if is_justified {
        Ok(())
    } else {
        Err(format!("nothing justifies this refusal: {error}; {record:?}"))
    }
}

/// A member that serves and has passed a whole scrub counts as sound. So damage that the scrub has
/// missed ends as a finding that no fault explains.
pub(super) fn scrubs(world: &World, at: usize) {
    let machine = &mut world.machines.borrow_mut()[at];
    let scrubbed = read_time(&machine.disk, Path::new(DATA_DIR));
    if scrubbed != machine.damage.scrubbed && scrubbed.is_some() {
        world.count("scrub passed");
        machine.damage.scrubbed = scrubbed;
        machine.damage.scrubs += 1;
    }
    let serves =
        machine.process.as_ref().is_some_and(|it| it.is_ready.get() && !it.shared.exit.failed());
    // One scrub may have ended just before the fault, and the next may have begun.
    if machine.damage.worst.is_none() || machine.damage.scrubs < 3 || !serves {
        return;
    }
    if let Some(row) = machine.rows().and_then(|rows| rows.damaged()) {
        world.violate(format!("machine {at}: a scrub has missed the damaged row {row:?}"));
    }
    let record = &mut machine.damage;
    (record.worst, record.loss, record.finding) = (None, None, None);
    world.count("member sound again");
}

/// Whether the members without a finding are no quorum, and none of them has an engine that another
/// could go on with.
pub(super) fn is_beyond_repair(world: &World) -> bool {
    let machines = world.machines.borrow();
    let (out, others): (Vec<_>, Vec<_>) =
        machines.iter().partition(|it| it.damage.finding.is_some() || it.damage.loss.is_some());
    let offered = others
        .iter()
        .filter_map(|it| Some(it.process.as_ref()?.access.member.now().applied.0))
        .max();
    let has_donor = |machine: &&Machine| {
        let log = || wal::read(&machine.disk, Path::new(WAL_DIR), wal::newest);
        machine.damage.worst == Some(DamageKind::Engine)
            && log().is_ok_and(|log| Some(log.start.index()) <= offered)
    };
    others.len() * 2 <= machines.len() && !out.iter().any(has_donor)
}
