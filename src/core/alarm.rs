//! Alarms. A member raises an alarm of some type, and the raft log replicates it to every member
//! (docs/internals/etcd/api.md, "Alarms").

use std::collections::BTreeSet;

use bytes::Bytes;
use prost::Message;
use quorate_proto::etcdserverpb::{AlarmMember, AlarmType};

use crate::cluster::membership::Membership;
use crate::types::MemberId;

/// The active alarms.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Alarms {
    active: BTreeSet<(i32, MemberId)>,
}

impl Alarms {
    /// Raises an alarm; returns false if it is already active.
    pub fn activate(&mut self, member: MemberId, kind: i32) -> bool {
        self.active.insert((kind, member))
    }

    /// Clears exactly this alarm; returns false if it was not raised.
    pub fn deactivate(&mut self, member: MemberId, kind: i32) -> bool {
        self.active.remove(&(kind, member))
    }

    /// Whether any member has raised an alarm of this kind.
    pub fn any(&self, kind: AlarmType) -> bool {
        self.active
            .range((kind as i32, MemberId(0))..)
            .next()
            .is_some_and(|(k, _)| *k == kind as i32)
    }

    /// Whether `member` has raised an alarm of this kind.
    pub fn has(&self, member: MemberId, kind: AlarmType) -> bool {
        self.active.contains(&(kind as i32, member))
    }

    /// The alarms of a kind, or of all kinds for `None`, by kind and member. A kind is a number
    /// here and not an
    /// [`AlarmType`]: newer members may raise kinds that this release has no name for.
    pub fn list(&self, kind: Option<i32>) -> Vec<AlarmMember> {
        self.active
            .iter()
            .filter(|(active, _)| kind.is_none_or(|kind| *active == kind))
            .map(|(kind, member)| AlarmMember { member_id: member.0, alarm: *kind })
            .collect()
    }

    /// Returns the former members that still have an alarm of this kind.
    ///
    /// A restored backup has no record of its former members, so an unknown ID also counts if its
    /// alarm was active `at_start`. Other unknown IDs, and 0 (the cluster), do not count: operators
    /// raise alarms for them by hand.
    pub fn orphaned(
        &self,
        kind: AlarmType,
        members: &Membership,
        at_start: &Alarms,
    ) -> Vec<MemberId> {
        let owners = self.active.iter().filter(|(k, _)| *k == kind as i32).map(|(_, id)| *id);
        owners
            .filter(|id| id.0 != 0 && members.get(*id).is_none())
            .filter(|id| at_start.has(*id, kind) || members.removed().any(|gone| gone == *id))
            .collect()
    }

    /// Returns an alarm's key in the `alarm` bucket. The value of that key is empty.
    pub fn record(member: MemberId, kind: i32) -> Bytes {
        AlarmMember { member_id: member.0, alarm: kind }.encode_to_vec().into()
    }

    /// Adds an alarm read from the bucket.
    ///
    /// # Errors
    /// If the key is not an `AlarmMember`.
    pub fn restore(&mut self, key: &[u8]) -> Result<(), prost::DecodeError> {
        let alarm = AlarmMember::decode(key)?;
        self.active.insert((alarm.alarm, MemberId(alarm.member_id)));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::membership::MemberRecord;
    use crate::types::ClusterId;

    #[test]
    fn an_alarm_is_a_pair_of_member_and_kind() {
        let (nospace, corrupt) = (AlarmType::Nospace, AlarmType::Corrupt);
        let mut alarms = Alarms::default();
        assert!(alarms.activate(MemberId(7), nospace as i32));
        assert!(!alarms.activate(MemberId(7), nospace as i32));
        assert!(alarms.any(nospace) && !alarms.any(corrupt));
        assert!(!alarms.deactivate(MemberId(0), nospace as i32), "0 is no wildcard");
        let mut read_back = Alarms::default();
        read_back.restore(&Alarms::record(MemberId(7), nospace as i32)).unwrap();
        assert_eq!(read_back, alarms);
        assert_eq!(alarms.list(None).len(), 1);
        assert_eq!(alarms.list(Some(corrupt as i32)), vec![]);
        assert!(alarms.deactivate(MemberId(7), nospace as i32));
        assert!(!alarms.any(nospace));
    }

    #[test]
    fn only_alarms_of_former_members_are_orphaned() {
        let [cluster, member, removed, restored, invented] = [0, 1, 2, 3, 4].map(MemberId);
        let mut members = Membership::new(ClusterId(1), member, 1);
        members.restore([MemberRecord { id: member.0, ..MemberRecord::default() }], [removed]);
        let of = |ids: &[MemberId]| Alarms {
            active: ids.iter().map(|id| (AlarmType::Nospace as i32, *id)).collect(),
        };
        let at_start = of(&[cluster, member, restored]);
        let now = of(&[cluster, member, removed, restored, invented]);
        assert_eq!(now.orphaned(AlarmType::Nospace, &members, &at_start), [removed, restored]);
        assert!(now.orphaned(AlarmType::Corrupt, &members, &at_start).is_empty());
    }
}
