//! Reads the backup with the production reader, and compares it with the cluster and with the
//! simulator's record.

use std::error::Error;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use engine_memory::Memory;
use quorate_backup::error::BackupError;
use quorate_backup::read::{Backup, Listed, Replica};
use quorate_core::backup::choice::Moment;
use quorate_core::backup::layout::Name;
use quorate_server::state::shared::PublishedState;
use quorate_storage::offline::backend::NamedEngine;
use quorate_storage::offline::job::{Job, Progress};
use tokio::time::{Instant, sleep};

use super::Bucket;
use super::ledger::restorable;
use crate::client::{Client, SUPERVISOR};

/// Within this after the last fault, the backup has to have the cluster's state. A shipper may wait
/// for 30 s of it.
const SHIPS_WITHIN: Duration = Duration::from_secs(90);
/// This many past revisions of each history are restored.
const PAST_REVISIONS: usize = 2;

struct Silent;

impl Progress for Silent {
    fn step(&self, _: &'static str, _: u64) {}
    fn add(&self, _: u64) {}
    fn warn(&self, _: String) {}
}

type Verdict = Result<(), Box<dyn Error>>;

pub(crate) const JOB: Job<'static> =
    Job { progress: &Silent, interrupted: &|| false, lock_timeout: Duration::ZERO };

/// Judges the store at the end of a life. If the cluster `serves`, the backup has to catch up with
/// it.
pub async fn judge(bucket: &Bucket, serves: bool) {
    let judged = async {
        let now = if serves { Some(caught_up(bucket).await?) } else { None };
        if restorable(&bucket.objects).is_empty() {
            return Ok(());
        }
        // The reader blocks, so the store does not change meanwhile.
        let (store, keys) = (bucket.objects.clone(), Vec::from_iter(bucket.key.take()));
        let mut backup = Backup::open(store, "the store".into(), keys, std::env::temp_dir(), &JOB)?;
        for Listed { span, inventory, .. } in &mut backup.histories {
            let ledger = bucket.ledger.borrow();
            inventory
                .snapshots
                .retain(|it| !ledger.overtaken.contains(&Name::Snapshot(*it).of(&span.id)));
            span.first = inventory.snapshots.first().map(|it| it.point);
        }
        now.map_or(Ok(()), |now| check_newest(bucket, &backup, &now))?;
        // Without an origin, a history has expired, and what is left of it has come late.
        let mut held = backup.histories.iter().filter(|listed| listed.inventory.has_origin);
        held.try_for_each(|listed| check_history(bucket, &backup, listed))
    };
    if let Err(what) = judged.await {
        bucket.world.violate(format!("backup: {what}{}", bucket.names()));
    }
}

/// Waits until the store ends with the last entry of the cluster, and returns the state after it.
async fn caught_up(bucket: &Bucket) -> Result<Arc<PublishedState>, String> {
    let (world, end) = (&bucket.world, Instant::now() + SHIPS_WITHIN);
    let mut client = Client::new(world, SUPERVISOR + 2);
    loop {
        // Other entries than writes are only shipped along with a write.
        client.put_at(0).await;
        for _ in 0..20 {
            sleep(Duration::from_millis(50)).await;
            let reached = restorable(&bucket.objects).into_values().max();
            let running = world.running().into_iter().filter_map(|at| world.process(at));
            let now = running.map(|it| it.access.member.now()).max_by_key(|now| now.applied);
            let now = now.ok_or("no member runs")?;
            if reached == Some(now.applied.0) {
                return Ok(now);
            }
            if Instant::now() >= end {
                return Err(format!("the store has entry {reached:?} of {}", now.applied));
            }
        }
    }
}

pub(crate) fn replay(
    backup: &Backup,
    history: &Listed,
    moment: Moment,
) -> Result<Replica, BackupError> {
    let engine =
        || Ok(NamedEngine { engine: Arc::new(Memory::new()), name: "memory", dir: PathBuf::new() });
    backup.replay(history, moment, &engine, &JOB)
}

/// Restores a moment that `holder` has. The reader may ask for the history only after a fault that
/// has caused a second one.
fn restore(
    bucket: &Bucket,
    backup: &Backup,
    holder: &Listed,
    moment: Moment,
) -> Result<Replica, Box<dyn Error>> {
    let history = match backup.find(None, moment, &JOB) {
        Err(BackupError::Refused(_)) if bucket.ledger.borrow().histories() > 1 => {
            bucket.world.count("backup: history named");
            backup.find(Some(&holder.span.id), moment, &JOB)?
        }
        found => found?,
    };
    let replica = replay(backup, history, moment)?;
    let (revision, keys) = (replica.point.revision, replica.range(b"\0", b"\0"));
    let keys = keys.collect::<Result<Vec<_>, _>>()?;
    let due = bucket.world.history.borrow().at(b"\0", b"\0", revision);
    if let Some(due) = due.filter(|due| !keys.iter().eq(due.values())) {
        return Err(format!("{moment:?} is restored as {keys:?}, but there was {due:?}").into());
    }
    Ok(replica)
}

fn check_newest(bucket: &Bucket, backup: &Backup, now: &PublishedState) -> Verdict {
    let held = backup.histories.iter().filter(|listed| listed.span.first.is_some());
    let longest = held.max_by_key(|listed| listed.span.last.index).ok_or("it lists no snapshot")?;
    let replica = restore(bucket, backup, longest, Moment::Newest)?;
    let machine = &replica.state.machine;
    let (store, auth, v2) = (machine.store.now(), &machine.auth, machine.v2.tree());
    let leases: Vec<_> = machine.leases.iter().map(|(id, lease)| (id, lease.ttl)).collect();
    let found = (machine.applied(), store.revision(), leases, auth.revision(), v2.digest());
    let leases: Vec<_> = now.leases.iter().map(|(id, lease)| (id, lease.ttl)).collect();
    let due =
        (now.applied, now.store.revision(), leases, now.auth.revision(), now.v2.tree().digest());
    if found != due {
        return Err(format!("the newest state is {found:?}, and the cluster has {due:?}").into());
    }
    bucket.world.count("backup: newest state restored");
    Ok(())
}

fn check_history(bucket: &Bucket, backup: &Backup, listed: &Listed) -> Verdict {
    let (Some(first), last) = (listed.span.first, listed.span.last) else { return Ok(()) };
    let verified = backup.verify(listed, None, &JOB)?;
    let runs: Vec<_> =
        verified.restorable.iter().map(|(from, to)| (from.index, to.index)).collect();
    if !verified.problems.is_empty()
        || runs != [(first.index, last.index)]
        || verified.entries != last.index - first.index
    {
        return Err(format!("{:?} is verified as {verified:?}", listed.span).into());
    }
    // A segment may know only a bound of its revision.
    let newest = verified.restorable[0].1.revision;
    for _ in 0..PAST_REVISIONS {
        let revision = bucket.random.borrow_mut().i64(first.revision..=newest);
        let found = restore(bucket, backup, listed, Moment::Revision(revision))?.point;
        if found.revision != revision {
            return Err(format!("revision {revision} is restored as {found:?}").into());
        }
        bucket.world.count("backup: past revision restored");
    }
    Ok(())
}
