//! The rules for downgrades, which prepare a cluster for members of the previous release.
//!
//! An entry of the raft log enables a downgrade. The leader then lowers the version of the cluster
//! to the target ([`cluster_version`](crate::cluster::cluster_version)), and every member is
//! replaced by a server of the target. When all members run the target, another entry ends the
//! downgrade.

use serde::{Deserialize, Serialize};

use crate::cluster::membership::{Membership, Version};

/// Key of the `cluster` table.
pub const DOWNGRADE: &[u8] = b"downgrade";

/// The first release that understands the log entries of a downgrade.
const OLDEST: Version = Version { major: 3, minor: 5, patch: 0 };
/// The first release that refuses to start if the store has keys of the v2 API.
const WITHOUT_V2: Version = Version { major: 3, minor: 6, patch: 0 };

/// Why a cluster cannot be downgraded.
#[derive(thiserror::Error, Clone, PartialEq, Eq, Debug)]
pub enum DowngradeError {
    #[error("{0:?} is not a version such as 3.6")]
    Format(String),
    #[error("the cluster has no version yet")]
    Undecided,
    #[error("a cluster of version {cluster} cannot be downgraded to {target}")]
    Target { cluster: Version, target: Version },
    #[error("a downgrade to {0} is under way")]
    InProgress(Version),
    #[error(
        "the store has {keys} keys of the v2 API, and etcd {}.{} does not start with any: delete them first",
        target.major, target.minor
    )]
    V2Keys { keys: usize, target: Version },
}

/// The record of a downgrade in an engine.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
struct Record {
    #[serde(default)]
    target_version: String,
    #[serde(default)]
    enabled: bool,
}

/// Encodes the row for a downgrade to `target`, or for no downgrade if `target` is `None`.
pub fn to_record(target: Option<Version>) -> Vec<u8> {
    let target_version = target.map_or(String::new(), |version| version.to_string());
    let record = Record { target_version, enabled: target.is_some() };
    serde_json::to_vec(&record).expect("a record is always JSON")
}

/// Decodes the downgrade target from a row.
///
/// # Errors
/// If the row is malformed.
pub fn from_record(row: &[u8]) -> Result<Option<Version>, String> {
    let record: Record = serde_json::from_slice(row).map_err(|error| error.to_string())?;
    if !record.enabled {
        return Ok(None);
    }
    let target = Version::parse(&record.target_version);
    target.map(Some).ok_or_else(|| format!("{:?} is not a version", record.target_version))
}

/// Parses the target release that a client requests. The patch version is ignored.
pub fn target(text: &str) -> Result<Version, DowngradeError> {
    // A three-part version may have a pre-release or build suffix, as in 3.6.0-rc.1.
    let numbers = match text.split_once(['-', '+']) {
        Some((numbers, _)) if numbers.matches('.').count() == 2 => numbers,
        _ => text,
    };
    let version = Version::parse(numbers).ok_or_else(|| DowngradeError::Format(text.to_owned()))?;
    Ok(Version { patch: 0, ..version })
}

/// The release before `version`.
pub fn before(version: Version) -> Option<Version> {
    Some(Version { minor: version.minor.checked_sub(1)?, patch: 0, ..version })
}

/// Checks whether a cluster with these members can be downgraded to `target`. `v2_keys` is the
/// number of keys that the store of the v2 API holds.
///
/// # Errors
/// Any but `Format`.
pub fn check(members: &Membership, target: Version, v2_keys: usize) -> Result<(), DowngradeError> {
    let cluster = members.cluster_version.ok_or(DowngradeError::Undecided)?;
    if before(cluster) != Some(target) || target < OLDEST {
        return Err(DowngradeError::Target { cluster, target });
    }
    if let Some(target) = members.downgrade {
        return Err(DowngradeError::InProgress(target));
    }
    if v2_keys > 0 && target >= WITHOUT_V2 {
        return Err(DowngradeError::V2Keys { keys: v2_keys, target });
    }
    Ok(())
}

/// Whether all members run the target; `servers` has what each member runs, and `None` for a member
/// that did not answer.
pub fn is_complete(target: Version, servers: &[Option<Version>]) -> bool {
    let runs_target = |server: &Option<Version>| {
        server.is_some_and(|server| (server.major, server.minor) == (target.major, target.minor))
    };
    servers.iter().all(runs_target)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::ClusterId;
    use crate::types::MemberId;

    fn version(text: &str) -> Version {
        Version::parse(text).expect("a version")
    }

    #[test]
    fn a_target_has_two_or_three_numbers() {
        for text in ["3.6", "3.6.0", "3.6.14", "3.6.0-rc.1", "3.6.0+build"] {
            assert_eq!(target(text), Ok(version("3.6")), "{text}");
        }
        for text in ["", "3", "v3.6", "3.6.x", "3.6-rc.1", "3.6.0.0", "-3.6.0", "3.6 "] {
            assert_eq!(target(text), Err(DowngradeError::Format(text.into())), "{text}");
        }
    }

    #[test]
    fn a_cluster_goes_down_by_one_release_at_a_time() {
        let check = |cluster: &str, under_way: &str, target: &str, v2_keys| {
            let mut members = Membership::new(ClusterId(1), MemberId(1), 1);
            members.cluster_version = Version::parse(cluster);
            members.downgrade = Version::parse(under_way);
            check(&members, version(target), v2_keys).map_err(|error| error.to_string())
        };
        let refused = |text: &str| Err(text.to_owned());
        assert_eq!(check("3.7", "", "3.6", 0), Ok(()));
        assert_eq!(check("3.6", "", "3.5", 9), Ok(()));
        assert_eq!(check("", "", "3.6", 0), refused("the cluster has no version yet"));
        for (cluster, target) in [("3.7", "3.7"), ("3.7", "3.5"), ("3.7", "3.8"), ("3.5", "3.4")] {
            let text =
                format!("a cluster of version {cluster}.0 cannot be downgraded to {target}.0");
            assert_eq!(check(cluster, "", target, 0), refused(&text));
        }
        // As in etcd, the target is looked at first.
        assert!(check("3.6", "3.6", "3.6", 0).unwrap_err().contains("cannot be downgraded"));
        assert_eq!(check("3.7", "3.6", "3.6", 0), refused("a downgrade to 3.6.0 is under way"));
        assert_eq!(
            check("3.7", "", "3.6", 2),
            refused(
                "the store has 2 keys of the v2 API, and etcd 3.6 does not start with any: delete them first"
            )
        );
    }

    #[test]
    fn a_downgrade_ends_when_all_members_run_the_target() {
        let complete = |servers: &[&str]| {
            let servers: Vec<_> = servers.iter().map(|text| Version::parse(text)).collect();
            is_complete(version("3.6"), &servers)
        };
        assert!(complete(&["3.6.0", "3.6.14"]));
        assert!(!complete(&["3.6.0", "3.7.1"]));
        assert!(!complete(&["3.6.0", "?"]));
        assert!(!complete(&["3.6.0", "3.5.1"]));
    }

    #[test]
    fn rows_are_those_of_etcd() {
        let row = br#"{"target-version":"3.6.0","enabled":true}"#;
        assert_eq!(to_record(Some(version("3.6"))), row);
        assert_eq!(from_record(row), Ok(Some(version("3.6"))));
        let row = br#"{"target-version":"","enabled":false}"#;
        assert_eq!(to_record(None), row);
        assert_eq!(from_record(row), Ok(None));
        assert_eq!(
            from_record(br#"{"target-version":"x","enabled":true}"#),
            Err("\"x\" is not a version".into())
        );
        assert!(from_record(b"{").is_err());
    }
}
