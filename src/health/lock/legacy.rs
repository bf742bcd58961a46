//! The lock of release 0.6.0, which every holder also takes, and every reader also honours.
//!
//! It consists of leases without keys, whose IDs are fixed or encode a note:
//! - the exclusion, while a command runs. Release 0.5.0 knows only this one;
//! - a reservation for each member and kind of command;
//! - the process that this member ran then. Without that lease, the member has restarted.
//!
//! A holder attaches a *mark* to each that it grants: a key that names the holder's own lease. It
//! protects the lease, and tells later releases to judge by the holder's key instead.

use std::time::Duration;

use quorate_client::{Client, ClientError, ServerError, methods};
use quorate_proto::etcdserverpb as pb;
use quorate_proto::mvccpb::KeyValue;

use super::{Holding, Keys, Lock, NotHeld, OK_TO_STOP, ROLL, Record, leases, put};
use crate::{Cluster, Id, Member};

/// "quorate" in ASCII.
pub(super) const EXCLUSION: i64 = 0x0071_756f_7261_7465;
/// How much longer the lease of the process lasts. Its expiry would look like a restart.
const MARGIN: Duration = Duration::from_secs(60);
const MARKS: &str = "0.6.0/";

fn reservation(command: &str, member: Id) -> i64 {
    let holder = if command == ROLL { "roll" } else { "operator" };
    leases::id(&format!("{holder} stops {member}"))
}

fn process(reservation: i64, start: Option<i64>) -> i64 {
    let start = start.map_or("unknown".to_owned(), |start| start.to_string());
    leases::id(&format!("{reservation:x} began at {start}"))
}

fn mark_key(keys: &Keys, lease: i64) -> String {
    keys.key(&format!("{MARKS}{lease:016x}"))
}

fn mark(keys: &Keys, lease: i64, owner: i64) -> pb::RequestOp {
    put(mark_key(keys, lease), format!("{owner:016x}"), lease)
}

enum Found {
    Nothing,
    Marked,
    /// A lease of release 0.6.0, or of any user, with its seconds left.
    Foreign(u64),
}

async fn find(client: &Client, keys: &Keys, id: i64) -> Result<Found, ClientError> {
    let request = pb::LeaseTimeToLiveRequest { id, keys: true };
    let lease = client.call(methods::LEASE_TIME_TO_LIVE, &request).await?;
    let is_marked = lease.keys.iter().any(|key| *key == mark_key(keys, id).as_bytes());
    Ok(match u64::try_from(lease.ttl) {
        _ if is_marked => Found::Marked,
        Ok(left) => Found::Foreign(left),
        Err(_) => Found::Nothing,
    })
}

/// Grants the exclusion for the holder of the lock, whose lease is `owner`. Returns its mark.
pub(super) async fn exclude(
    client: &Client,
    keys: &Keys,
    owner: i64,
    ttl: Duration,
) -> Result<pb::RequestOp, NotHeld> {
    // An earlier holder has left it behind.
    if let Found::Marked = find(client, keys, EXCLUSION).await? {
        leases::revoke(client, EXCLUSION).await?;
    }
    match leases::grant(client, EXCLUSION, ttl).await {
        Ok(_) => Ok(mark(keys, EXCLUSION, owner)),
        Err(failed) if failed.error.is(ServerError::LeaseExists) => Err(NotHeld::Lost),
        Err(failed) => Err(failed.into()),
    }
}

/// Returns the key that exists while the exclusion is the one that a holder has granted, with its
/// lease.
pub(super) fn exclusion_mark(keys: &Keys) -> (String, i64) {
    (mark_key(keys, EXCLUSION), EXCLUSION)
}

/// Revokes the leases that stand in the place of those for `holding`.
pub(super) async fn revoke(
    client: &Client,
    holding: &Holding,
    member: Id,
) -> Result<(), ClientError> {
    let reserved = reservation(&holding.record.command, member);
    for lease in
        [reserved, process(reserved, None), process(reserved, holding.record.process.start)]
    {
        if leases::remaining(client, lease).await?.is_some() {
            leases::revoke(client, lease).await?;
        }
    }
    Ok(())
}

/// Grants the leases for `holding`, in place of earlier ones. Returns their marks.
pub(super) async fn reserve(
    client: &Client,
    keys: &Keys,
    holding: &Holding,
    member: Id,
    ttl: Duration,
) -> Result<Vec<pb::RequestOp>, ClientError> {
    let reserved = reservation(&holding.record.command, member);
    let running = process(reserved, holding.record.process.start);
    revoke(client, holding, member).await?;
    leases::grant(client, running, ttl.saturating_add(MARGIN)).await?;
    leases::grant(client, reserved, ttl).await?;
    Ok([running, reserved].map(|lease| mark(keys, lease, holding.lease())).into())
}

/// Adds the leases without a mark to `lock`, and those whose owner has ended to its leftovers.
/// `found` has the keys of the lock.
pub(super) async fn read(
    client: &Client,
    cluster: &Cluster,
    found: &[KeyValue],
    is_healthy: impl Fn(&Member) -> bool,
    lock: &mut Lock,
) -> Result<(), ClientError> {
    let keys = Keys::of(cluster);
    let marks = found.iter().filter(|kv| kv.key == mark_key(&keys, kv.lease).as_bytes());
    for mark in marks.filter(|mark| mark.lease != EXCLUSION) {
        let owner = Id::parse(&String::from_utf8_lossy(&mark.value));
        if lock.reservations.iter().all(|it| Some(it.lease) != owner) {
            lock.leftovers.push(mark.lease);
        }
    }
    let holding = |lease: i64, command: &str, member: Option<&Member>, seconds_left| Holding {
        lease: Id(lease.cast_unsigned()),
        member_id: member.map(|member| member.id),
        seconds_left,
        record: Record {
            command: command.to_owned(),
            member: member.map(Member::called),
            ..Record::default()
        },
    };
    // The exclusion is read first, because its holder leaves a reservation before it ends.
    if let Found::Foreign(left) = find(client, &keys, EXCLUSION).await? {
        lock.add(holding(EXCLUSION, "a command of Quorate 0.6.0 or older", None, left));
    }
    for member in &cluster.members {
        for command in [OK_TO_STOP, ROLL] {
            let lease = reservation(command, member.id);
            let Found::Foreign(left) = find(client, &keys, lease).await? else { continue };
            if is_healthy(member) && has_restarted(client, lease, member).await? {
                lock.leftovers.push(lease);
            } else {
                lock.add(holding(lease, command, Some(member), left));
            }
        }
    }
    Ok(())
}

/// Whether `member` is known to run another process than when it was reserved.
async fn has_restarted(client: &Client, lease: i64, member: &Member) -> Result<bool, ClientError> {
    let Some(start) = member.process().start else { return Ok(false) };
    // A start time is derived from the wall clock, so it can move by a whole second.
    for start in [Some(start), Some(start - 100), Some(start + 100), None] {
        if leases::remaining(client, process(lease, start)).await?.is_some() {
            return Ok(false);
        }
    }
    Ok(true)
}
