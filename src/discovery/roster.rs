//! Decides from the registered members whether a new cluster is complete, and who belongs to it.

use std::collections::BTreeSet;

use super::error::DiscoveryError;

/// The registered members, in the order of their registration. The first `size` of them are the
/// cluster.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Roster {
    size: usize,
    members: Vec<Registration>,
}

/// A member's record in a registry.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Registration {
    /// The member's ID as hexadecimal digits: the last part of the record's key.
    pub id: String,
    /// `name=url`, and further URLs as `,name=url`.
    pub urls: String,
    /// The index or revision at which the record was created.
    pub since: u64,
}

/// Why a record is ignored. The messages match etcd's.
#[derive(thiserror::Error, Clone, Copy, PartialEq, Eq, Debug)]
pub enum SkipReason {
    #[error("found duplicate peer from discovery service")]
    Known,
    #[error("invalid peer info returned from discovery service")]
    Malformed,
}

/// Whether the cluster is complete, and whether the caller belongs to it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum RosterStatus {
    /// This many members are missing.
    Wait(usize),
    /// The cluster is complete. Lists its members in the format of `--initial-cluster`.
    Found(String),
    /// Like `Found`, but the caller is not one of the members.
    Full(String),
}

/// Parses the cluster size that an operator has set.
pub fn size(text: &str) -> Option<usize> {
    text.trim().parse().ok().filter(|size| *size > 0)
}

impl Roster {
    /// An empty roster for a cluster of `size` members.
    pub fn new(size: usize) -> Self {
        Roster { size, members: Vec::new() }
    }

    pub fn size(&self) -> usize {
        self.size
    }

    pub fn registered(&self) -> usize {
        self.members.len()
    }

    /// Adds a record, unless it is malformed or a duplicate.
    pub fn add(&mut self, member: Registration) -> Result<(), SkipReason> {
        if !member.urls.contains('=') {
            return Err(SkipReason::Malformed);
        }
        if self.members.iter().any(|known| known.id == member.id) {
            return Err(SkipReason::Known);
        }
        let place = self.members.partition_point(|known| known.since <= member.since);
        self.members.insert(place, member);
        Ok(())
    }

    /// Returns the status for the member with the ID `own`. A proxy, which only reads the registry,
    /// passes `None`.
    pub fn status(&self, own: Option<&str>) -> RosterStatus {
        let missing = self.size.saturating_sub(self.members.len());
        if missing > 0 {
            return RosterStatus::Wait(missing);
        }
        let first = &self.members[..self.size];
        let urls: Vec<&str> = first.iter().map(|member| member.urls.as_str()).collect();
        let cluster = urls.join(",");
        match own {
            Some(own) if !first.iter().any(|member| member.id == own) => {
                RosterStatus::Full(cluster)
            }
            _ => RosterStatus::Found(cluster),
        }
    }
}

/// Returns `cluster` if it has exactly `size` distinct member names.
pub fn named(cluster: String, size: usize) -> Result<String, DiscoveryError> {
    let names = cluster.split(',').map(|item| item.split('=').next().unwrap_or_default());
    match names.collect::<BTreeSet<_>>().len() == size {
        true => Ok(cluster),
        false => Err(DiscoveryError::DuplicateName { cluster, size }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn registered(id: &str, since: u64) -> Registration {
        Registration { id: id.into(), urls: format!("{id}=http://{id}:1"), since }
    }

    #[test]
    fn the_first_to_register_are_the_cluster() {
        let mut roster = Roster::new(2);
        assert_eq!(roster.status(Some("a")), RosterStatus::Wait(2));
        roster.add(registered("b", 9)).unwrap();
        assert_eq!(roster.status(Some("a")), RosterStatus::Wait(1));
        // This record is listed later, but was created earlier.
        roster.add(registered("a", 5)).unwrap();
        roster.add(registered("c", 7)).unwrap();
        let both = "a=http://a:1,c=http://c:1".to_owned();
        assert_eq!(roster.status(Some("a")), RosterStatus::Found(both.clone()));
        assert_eq!(roster.status(None), RosterStatus::Found(both.clone()));
        assert_eq!(roster.status(Some("b")), RosterStatus::Full(both));
    }

    #[test]
    fn records_that_make_no_sense_do_not_count() {
        let mut roster = Roster::new(1);
        let odd = Registration { id: "x".into(), urls: String::new(), since: 1 };
        assert_eq!(roster.add(odd), Err(SkipReason::Malformed));
        roster.add(registered("a", 1)).unwrap();
        assert_eq!(roster.add(registered("a", 2)), Err(SkipReason::Known));
        assert_eq!(roster.registered(), 1);
    }

    #[test]
    fn a_size_is_a_number_above_zero() {
        assert_eq!((size("3"), size(" 5\n")), (Some(3), Some(5)));
        for wrong in ["", "0", "-1", "three", "3.0", "99999999999999999999999"] {
            assert_eq!(size(wrong), None, "{wrong}");
        }
    }

    #[test]
    fn each_member_has_a_name_of_its_own() {
        let cluster = "a=http://a:1,a=http://a:2,b=http://b:1".to_owned();
        assert_eq!(named(cluster.clone(), 2).unwrap(), cluster);
        assert!(matches!(named(cluster, 3), Err(DiscoveryError::DuplicateName { .. })));
    }
}
