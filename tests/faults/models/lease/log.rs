//! The raft log of the model: the entries about the lease, and what they do to a lease table.

use bytes::Bytes;
use quorate_core::command::{Command, LoggedCommand};
use quorate_core::lease::{LeaseTable, Lessor, Unseen};
use quorate_core::types::{Term, Uptime};
use quorate_proto::etcdserverpb as pb;

use super::{LEASE, Leases};

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Request {
    Grant,
    /// A client's revoke.
    Revoke,
    /// A lessor's revoke. Only the properties read for which lease it was decided: see
    /// [`lease_of`].
    Expiry {
        of: Option<usize>,
    },
    /// The remaining seconds, or 0 for a withdrawal.
    Checkpoint(i64),
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Entry {
    pub term: Term,
    pub request: Request,
}

/// Tells the leases with the same ID apart: returns the index of the grant whose lease exists after
/// `entries`. The first lease has 0. This is the judge's view, and calls no code of the product.
pub fn lease_of(entries: &[Entry]) -> Option<usize> {
    let mut lease = Some(0);
    for (entry, index) in entries.iter().zip(1..) {
        lease = match entry.request {
            Request::Grant => lease.or(Some(index)),
            Request::Revoke | Request::Expiry { .. } => None,
            Request::Checkpoint(_) => lease,
        };
    }
    lease
}

impl Leases {
    /// The lease table of a member that has applied `entries`.
    pub(super) fn table(&self, entries: &[Entry]) -> LeaseTable {
        let mut table = LeaseTable::new(1);
        table.grant(LEASE, self.ttl_s).expect("the table is empty");
        for entry in entries {
            self.change_table(&mut table, entry.request);
        }
        table
    }

    /// Returns whether the request has succeeded.
    fn change_table(&self, table: &mut LeaseTable, request: Request) -> bool {
        match request {
            Request::Grant => table.grant(LEASE, self.ttl_s).is_ok(),
            Request::Revoke | Request::Expiry { .. } => table.revoke(LEASE).is_ok(),
            Request::Checkpoint(remaining) => table.checkpoint(LEASE, remaining),
        }
    }

    /// Applies the last of `entries`, and tells the lessor. Returns whether it has succeeded.
    pub(super) fn apply_last(&self, entries: &[Entry], lessor: &mut Lessor, now: Uptime) -> bool {
        let (entry, before) = entries.split_last().expect("there is an entry to apply");
        if !self.change_table(&mut self.table(before), entry.request) {
            return false;
        }
        match entry.request {
            Request::Grant => lessor.granted(LEASE, self.ttl_s, 0, now),
            Request::Revoke | Request::Expiry { .. } => drop(lessor.revoked(LEASE)),
            Request::Checkpoint(remaining) => lessor.checkpointed(LEASE, remaining, now),
        }
        true
    }

    /// Whether a leader with this `log` refuses the `request` of its lessor. The lessor had `seen`
    /// that many entries, and the leader has `applied` that many by now.
    pub(super) fn is_outdated(
        &self,
        request: Request,
        log: &[Entry],
        seen: usize,
        applied: usize,
    ) -> bool {
        let (seen, table) = (self.table(&log[..seen]).version(), self.table(&log[..applied]));
        let unapplied: Vec<Bytes> =
            log[applied..].iter().map(|it| self.encode(it.request)).collect();
        Unseen::new(seen, &table, unapplied.iter().map(|data| &data[..]))
            .outdates(&self.encode(request))
    }

    fn encode(&self, request: Request) -> Bytes {
        let id = LEASE.0;
        let command = match request {
            Request::Grant => Command::LeaseGrant(pb::LeaseGrantRequest { id, ttl: self.ttl_s }),
            Request::Revoke | Request::Expiry { .. } => {
                Command::LeaseRevoke(pb::LeaseRevokeRequest { id })
            }
            Request::Checkpoint(remaining_ttl) => {
                let checkpoints = vec![pb::LeaseCheckpoint { id, remaining_ttl }];
                Command::LeaseCheckpoint(pb::LeaseCheckpointRequest { checkpoints })
            }
        };
        LoggedCommand::new(1, command).encode()
    }
}
