//! Keeps a leader from proposing an expiry or a checkpoint that the raft log has outdated.
//!
//! The lessor decides by the entries that it has seen applied, but its proposal lands behind all
//! that the log holds by then. An entry names a lease only by its ID, and etcd's format has no room
//! for a condition. So the leader looks at the entries in between, right before it appends.

use std::collections::BTreeSet;

use prost::Message;
use quorate_proto::etcdserverpb as pb;

use super::{LeaseTable, TableVersion};
use crate::types::LeaseId;

/// The fields of a log entry that concern leases. Decoding skips all others without reading them.
#[derive(Message)]
struct LeaseEntry {
    #[prost(message, optional, tag = "8")]
    grant: Option<pb::LeaseGrantRequest>,
    #[prost(message, optional, tag = "9")]
    revoke: Option<pb::LeaseRevokeRequest>,
    #[prost(message, optional, tag = "11")]
    checkpoint: Option<pb::LeaseCheckpointRequest>,
}

impl LeaseEntry {
    /// An entry of another format, such as a v2 request, concerns no lease.
    fn of(data: &[u8]) -> Self {
        LeaseEntry::decode(data).unwrap_or_default()
    }

    fn checkpoints(&self) -> impl Iterator<Item = &pb::LeaseCheckpoint> {
        self.checkpoint.iter().flat_map(|request| &request.checkpoints)
    }
}

/// The changes of leases that precede the leader's next entry, and that its lessor may not know.
pub struct Unseen<'t> {
    seen: TableVersion,
    table: &'t LeaseTable,
    /// The IDs that an unapplied entry may give to a new lease.
    granted: BTreeSet<LeaseId>,
    /// The leases of which an unapplied entry is a checkpoint or a withdrawal.
    checkpointed: BTreeSet<LeaseId>,
}

impl<'t> Unseen<'t> {
    /// The lessor has decided with all changes up to `seen`. `unapplied` is the data of each entry
    /// of the raft log that `table` lacks, in order.
    pub fn new<'e>(
        seen: TableVersion,
        table: &'t LeaseTable,
        unapplied: impl IntoIterator<Item = &'e [u8]>,
    ) -> Self {
        let [mut revoked, mut granted, mut checkpointed] = [const { BTreeSet::new() }; 3];
        for entry in unapplied.into_iter().map(LeaseEntry::of) {
            revoked.extend(entry.revoke.map(|revoke| LeaseId(revoke.id)));
            // A grant of an ID in use fails. It must not count, or clients that keep trying to get
            // this ID would keep its lease alive.
            let grant = entry.grant.map(|grant| LeaseId(grant.id));
            granted.extend(grant.filter(|id| revoked.contains(id) || !table.contains(*id)));
            checkpointed.extend(entry.checkpoints().map(|checkpoint| LeaseId(checkpoint.id)));
        }
        Unseen { seen, table, granted, checkpointed }
    }

    /// Whether the lessor's entry with this `data` must not be proposed.
    ///
    /// An expiry or a checkpoint could hit a later lease with the same ID. A checkpoint must not
    /// follow an unseen withdrawal either: the lessor would take that for the checkpoint's own, and
    /// acknowledge a renewal that the next leader cuts short. A withdrawal shortens no lease.
    pub fn outdates(&self, data: &[u8]) -> bool {
        let entry = LeaseEntry::of(data);
        let noted = entry.checkpoints().filter(|checkpoint| checkpoint.remaining_ttl > 0);
        let mut noted = noted.map(|checkpoint| LeaseId(checkpoint.id));
        entry.revoke.is_some_and(|revoke| self.may_differ(LeaseId(revoke.id)))
            || noted.any(|id| self.may_differ(id) || self.checkpointed.contains(&id))
    }

    fn may_differ(&self, id: LeaseId) -> bool {
        self.granted.contains(&id) || self.table.has_changed_since(id, self.seen)
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::command::{Command, LoggedCommand, V2Request};

    fn encoded(command: Command) -> Bytes {
        LoggedCommand::new(1, command).encode()
    }

    fn grant(id: i64) -> Bytes {
        encoded(Command::LeaseGrant(pb::LeaseGrantRequest { id, ttl: 60 }))
    }

    fn revoke(id: i64) -> Bytes {
        encoded(Command::LeaseRevoke(pb::LeaseRevokeRequest { id }))
    }

    fn checkpoint(id: i64, remaining_ttl: i64) -> Bytes {
        let checkpoints = vec![pb::LeaseCheckpoint { id, remaining_ttl }];
        encoded(Command::LeaseCheckpoint(pb::LeaseCheckpointRequest { checkpoints }))
    }

    /// Returns whether an expiry, a checkpoint and a withdrawal of lease 7 are outdated. After the
    /// lessor's decision, `apply` changes the table, and the log gets the `unapplied` entries.
    fn outdated(apply: fn(&mut LeaseTable), unapplied: &[Bytes]) -> [bool; 3] {
        let mut table = LeaseTable::new(1);
        table.grant(LeaseId(7), 3).unwrap();
        let seen = table.version();
        apply(&mut table);
        let unseen = Unseen::new(seen, &table, unapplied.iter().map(|data| &data[..]));
        [revoke(7), checkpoint(7, 2), checkpoint(7, 0)].map(|data| unseen.outdates(&data))
    }

    #[test]
    fn a_later_lease_with_the_same_id_is_spared_however_far_its_grant_has_come() {
        let revoked = |table: &mut LeaseTable| drop(table.revoke(LeaseId(7)).unwrap());
        let replaced = |table: &mut LeaseTable| {
            table.revoke(LeaseId(7)).unwrap();
            table.grant(LeaseId(7), 3).unwrap();
        };
        assert_eq!(outdated(|_| {}, &[revoke(7), grant(7)]), [true, true, false]);
        assert_eq!(outdated(revoked, &[grant(7)]), [true, true, false]);
        assert_eq!(outdated(replaced, &[]), [true, true, false]);
    }

    #[test]
    fn a_checkpoint_does_not_follow_an_unseen_withdrawal() {
        assert_eq!(outdated(|_| {}, &[checkpoint(7, 0)]), [false, true, false]);
        assert!(outdated(|table| assert!(table.checkpoint(LeaseId(7), 0)), &[])[1]);
    }

    #[test]
    fn other_entries_delay_no_expiry() {
        let put = encoded(Command::Put(pb::PutRequest { lease: 7, ..Default::default() }));
        let v2 = V2Request { prev_exist: Some(true), expiration: 7, ..Default::default() };
        let v2 = v2.encode_to_vec().into();
        let others = [grant(7), put, v2, revoke(8), grant(8), checkpoint(8, 0), revoke(7)];
        let busy = |table: &mut LeaseTable| {
            table.grant(LeaseId(7), 60).unwrap_err();
            table.grant(LeaseId(8), 60).unwrap();
            table.attach(b"key", LeaseId(7)).unwrap();
        };
        assert_eq!(outdated(busy, &others), [false; 3]);
    }
}
