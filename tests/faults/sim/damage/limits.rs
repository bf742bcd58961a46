//! Decides when a fault may be injected, avoiding the cases that docs/repair.md lists as
//! undetectable.

use std::path::Path;
use std::sync::Arc;

use quorate_core::repair::DamageKind;
use quorate_core::repair::progress::Position;
use quorate_core::wal::SyncMark;
use quorate_storage::disk::{Disk as _, MemDisk, read_file};
use quorate_storage::initial_log::FOUNDING_TERM;
use quorate_storage::ledger_file::LedgerFile;
use quorate_storage::repair::Marks;
use quorate_storage::wal::SYNC_MARK;

use super::inject::Backup;
use crate::engine::{Rows, shared};
use crate::machine::{DATA_DIR, Loss, Machine, WAL_DIR};
use crate::world::World;

/// Whether a majority without this machine is sound, and is not being replaced.
pub fn can_spare(world: &World, at: usize) -> bool {
    let (machines, replacing) = (world.machines.borrow(), world.replacing.borrow());
    let is_out = |other: &usize| {
        *other == at || replacing.contains(other) || machines[*other].damage.worst.is_some()
    };
    (0..machines.len()).filter(is_out).count() * 2 < machines.len()
}

/// The rows of a machine, once all have checksums. Older damage would get a valid checksum.
pub fn checked_rows(world: &World, at: usize) -> Option<Arc<Rows>> {
    world.machines.borrow()[at].rows().filter(Rows::has_checksums)
}

/// The recorded end of the synced WAL. Damage behind it looks like a torn write. The mark is
/// written back, because a loss of power could otherwise leave an older one.
pub fn synced(disk: &MemDisk) -> Option<SyncMark> {
    let path = Path::new(WAL_DIR).join(SYNC_MARK);
    disk.write_back(&path);
    SyncMark::decode(&<[u8; SyncMark::BYTES]>::try_from(read_file(disk, &path).ok()?).ok()?)
}

/// Wiped members have to stay a minority, or they would found the cluster again. The command line
/// has to name a peer that is still there and knows better.
pub fn may_wipe(world: &World, at: usize) -> bool {
    let machines = world.machines.borrow();
    let own = &machines[at];
    let peers = || machines.iter().filter(|peer| peer.name != own.name);
    let wiped = 1 + peers().filter(|peer| peer.damage.loss.is_some()).count();
    let is_named = |peer: &Machine| own.config.cluster.initial.contains_key(&peer.name);
    wiped * 2 < machines.len()
        && (wiped == 1 || world.replacements.get() == 0)
        && !peers().any(|it| it.damage.loss == Some(Loss::RolledBack) && it.damage.is_unaware())
        && peers().any(is_named)
        && is_in_ledgers(world, at, Position::default())
}

/// Returns the peers that the member must not reach before it has learned of a rollback to
/// `backup`, because it might vote for them. `None` if no peer can tell it, or if another member
/// has yet to learn of its own loss, which this one's ledger may be needed for.
///
/// A member believes only the peers that it lists.
pub fn may_roll_back(world: &World, at: usize, backup: &Backup) -> Option<Vec<usize>> {
    let machines = world.machines.borrow();
    let is_listed = |at: usize| machines[at].id.is_some_and(|id| backup.members.contains(&id));
    if !is_listed(at)
        || !world.replacing.borrow().is_empty()
        || machines.iter().any(|machine| machine.damage.is_unaware())
    {
        return None;
    }
    let (witnesses, others): (Vec<_>, Vec<_>) = (0..machines.len())
        .filter(|peer| *peer != at)
        .partition(|peer| is_listed(*peer) && is_witness(world, *peer, at, backup.log_end));
    (!witnesses.is_empty()).then_some(others)
}

/// Lets a member reach all peers again, once it has marked or repaired the loss of its directory.
pub(crate) fn follow_loss(world: &World, at: usize) {
    let Machine { disk, damage, .. } = &mut world.machines.borrow_mut()[at];
    if damage.is_unaware() && !disk.has_failed() {
        let mark = Marks::new(shared(disk), Path::new(DATA_DIR)).path(DamageKind::Wal);
        damage.knows_of_loss = disk.exists(&mark).expect("memory does not fail");
    }
    if !damage.is_unaware() {
        world.network.reunite(at);
    }
}

/// A new member's ledger is empty, so none comes while a rollback is unrepaired. A wiped
/// founder can do without one of the peers on its command line.
pub fn may_replace(world: &World, at: usize) -> bool {
    let allows = |machine: &Machine| match machine.damage.loss {
        Some(loss) => loss == Loss::Wiped && world.replacements.get() == 0,
        None => true,
    };
    can_spare(world, at) && world.machines.borrow().iter().all(allows)
}

/// Whether each peer that has its directory knows that the member's log went beyond `log_end`.
pub(crate) fn is_in_ledgers(world: &World, at: usize, log_end: Position) -> bool {
    let machines = world.machines.borrow();
    let mut peers =
        (0..machines.len()).filter(|peer| *peer != at && machines[*peer].damage.loss.is_none());
    machines[at].id.is_some()
        && world.replacing.borrow().is_empty()
        && peers.all(|peer| is_witness(world, peer, at, log_end))
}

/// Whether `peer` knows for good that the log of the member on `at` went beyond `log_end`.
pub(crate) fn is_witness(world: &World, peer: usize, at: usize, log_end: Position) -> bool {
    let machines = world.machines.borrow();
    let (peer, id) = (&machines[peer], machines[at].id);
    peer.disk.write_back(&Path::new(DATA_DIR).join("member/witnessed"));
    let ledger = LedgerFile::new(shared(&peer.disk.crash(0)), Path::new(DATA_DIR)).read();
    // A founder that has synced nothing beyond the initial log restarts as an empty one, and sets
    // its ledger aside.
    let ledger = ledger.filter(|ledger| ledger.own.term.0 > FOUNDING_TERM);
    let report = ledger.and_then(|ledger| ledger.reports.get(&id?).copied());
    peer.damage.loss.is_none() && report.is_some_and(|report| !log_end.reaches(report.applied))
}
