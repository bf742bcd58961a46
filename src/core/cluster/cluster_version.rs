//! Decides the cluster version, and which request format the raft log must use to store it.

use crate::cluster::downgrade;
use crate::cluster::membership::{Version, server_version};

/// Key of the table `cluster`.
pub const CLUSTER_VERSION: &[u8] = b"clusterVersion";

/// The version of a cluster while the versions of some members are unknown.
const LOWEST: Version = Version { major: 3, minor: 0, patch: 0 };
/// The first release that applies v3 requests for member attributes and the cluster version.
const FIRST_WITH_REQUESTS: Version = Version { major: 3, minor: 5, patch: 0 };

/// Returns the new cluster version, or `None` if it does not change. `servers` has the version of
/// each member, or `None` for a member that did not answer.
///
/// A cluster without a version gets the lowest version of its members, or 3.0 if a member did not
/// answer. Any later change needs an answer from every member. The version only rises, except
/// during a downgrade, which lowers it to `target`.
pub fn decide(
    decided: Option<Version>,
    target: Option<Version>,
    servers: &[Option<Version>],
) -> Option<Version> {
    let all: Option<Vec<Version>> = servers.iter().copied().collect();
    let lowest = all.and_then(|versions| versions.into_iter().min());
    let lowest = lowest.map(|version| Version { patch: 0, ..version });
    match (decided, target) {
        (None, _) => Some(lowest.unwrap_or(LOWEST)),
        (Some(decided), None) => lowest.filter(|lowest| *lowest > decided),
        (Some(decided), Some(target)) => {
            let is_next = downgrade::before(decided) == Some(target);
            (is_next && lowest >= Some(target)).then_some(target)
        }
    }
}

/// Returns the server version that a member with `--hold-cluster-version` reports to its peers.
/// No leader, of etcd or of Quorate, raises the cluster above the lowest reported version.
///
/// A member that is not `caught_up` may not know the cluster version yet, so it blocks any
/// increase. A new cluster has no version to hold, and gets its members' version.
pub fn held(decided: Option<Version>, caught_up: bool, own: Version) -> Version {
    if !caught_up {
        return LOWEST;
    }
    decided.filter(|_| is_older(decided, own)).unwrap_or(own)
}

/// Whether the cluster has the version `own`, or is being downgraded from it.
pub fn has_reached(decided: Option<Version>, target: Option<Version>, own: Version) -> bool {
    decided >= Some(Version { patch: 0, ..own })
        || target.is_some_and(|target| downgrade::before(own) == Some(target))
}

/// Whether the cluster has the version of an earlier release than `own`.
pub fn is_older(decided: Option<Version>, own: Version) -> bool {
    decided.is_some_and(|version| LOWEST < version && version < Version { patch: 0, ..own })
}

/// Whether a snapshot or a restore keeps the cluster version, so that the members can hold it.
/// The newest version is dropped, because it would only keep an older etcd from starting.
/// The version is also dropped if there is a downgrade `target`, since the cluster is moving to an
/// older etcd.
pub fn outlives_restore(decided: Option<Version>, target: Option<Version>) -> bool {
    target.is_none() && is_older(decided, server_version())
}

/// Whether the members' versions could change the cluster version at all. If not, there is no need
/// to query the members.
pub fn may_change(decided: Option<Version>, target: Option<Version>, own: Version) -> bool {
    match target {
        // The cluster version cannot be higher than the leader's version.
        None => decided < Some(Version { patch: 0, ..own }),
        Some(_) => decided != target,
    }
}

/// Whether names, client URLs and versions must be written as requests of the v2 API: members
/// before 3.5 panic on the newer requests, and members from 3.7 on panic on v2 requests.
///
/// A cluster whose decided version is below 3.5 may have such a member, even if the member did not
/// answer now. Version 3.0 proves nothing: every cluster begins with it if some members were absent
/// at first, and a holding member reports it until it has caught up.
pub fn needs_v2(decided: Option<Version>, servers: &[Option<Version>]) -> bool {
    let old = |version: &Version| LOWEST < *version && *version < FIRST_WITH_REQUESTS;
    decided.iter().chain(servers.iter().flatten()).any(old)
}

/// Whether the cluster's version rules out members that need requests of the v2 API.
pub fn settled(decided: Option<Version>) -> bool {
    decided >= Some(FIRST_WITH_REQUESTS)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn versions(texts: &[&str]) -> Vec<Option<Version>> {
        // A string that is not a version stands for a member that did not answer.
        texts.iter().map(|text| Version::parse(text)).collect()
    }

    #[test]
    fn only_an_older_version_without_a_downgrade_outlives_a_restore() {
        let outlives =
            |decided, target| outlives_restore(Version::parse(decided), Version::parse(target));
        assert!(outlives("3.4.0", "") && outlives("3.6.0", ""));
        assert!(!outlives("3.7.0", "") && !outlives("3.0.0", "") && !outlives("", ""));
        assert!(!outlives("3.6.0", "3.6.0"));
    }

    #[test]
    fn the_cluster_runs_at_what_all_members_can_do() {
        let own = Version::parse("3.7.1").expect("a version");
        for (decided, servers, expected) in [
            ("", &["3.7.1"][..], "3.7.0"),
            ("", &["3.7.1", "3.6.14", "3.7.0"], "3.6.0"),
            ("", &["3.7.1", "3.4.23"], "3.4.0"),
            ("", &["3.7.1", "?"], "3.0.0"),
            ("3.0.0", &["3.7.1", "3.4.23"], "3.4.0"),
            ("3.0.0", &["3.7.1", "?", "3.7.1"], ""),
            ("3.6.0", &["3.7.1", "3.7.1", "3.7.1"], "3.7.0"),
            ("3.6.0", &["3.7.1", "3.7.1", "3.6.2"], ""),
            ("3.6.0", &["3.7.1", "3.7.1", "?"], ""),
            ("3.7.0", &["3.7.1", "3.7.9"], ""),
            // The version is never lowered without a downgrade.
            ("3.6.0", &["3.7.1", "3.5.21"], ""),
        ] {
            let decided = Version::parse(decided);
            let decision = decide(decided, None, &versions(servers));
            assert_eq!(decision, Version::parse(expected), "{decided:?} {servers:?}");
            assert!(decision.is_none() || may_change(decided, None, own));
        }
    }

    #[test]
    fn a_downgrade_lowers_the_version_by_one_release() {
        let own = Version::parse("3.7.1").expect("a version");
        for (decided, target, servers, expected) in [
            ("3.7.0", "3.6.0", &["3.7.1", "3.7.1"][..], "3.6.0"),
            // A member was replaced before the leader lowered the version.
            ("3.7.0", "3.6.0", &["3.7.1", "3.6.14"], "3.6.0"),
            ("3.7.0", "3.6.0", &["3.7.1", "?"], ""),
            ("3.7.0", "3.6.0", &["3.7.1", "3.5.30"], ""),
            // The version is not raised again during the downgrade.
            ("3.6.0", "3.6.0", &["3.7.1", "3.7.1"], ""),
            ("3.7.0", "3.5.0", &["3.7.1"], ""),
            ("3.6.0", "3.7.0", &["3.7.1"], ""),
            ("", "3.6.0", &["3.7.1"], "3.7.0"),
        ] {
            let (decided, target) = (Version::parse(decided), Version::parse(target));
            let decision = decide(decided, target, &versions(servers));
            assert_eq!(decision, Version::parse(expected), "{decided:?} {target:?} {servers:?}");
            assert!(decision.is_none() || may_change(decided, target, own));
        }
        assert!(!may_change(Version::parse("3.6"), Version::parse("3.6"), own));
        assert!(!may_change(Version::parse("3.7"), None, own));
    }

    #[test]
    fn the_log_holds_what_the_oldest_member_understands() {
        for (decided, servers, expected) in [
            ("", &["3.7.1"][..], false),
            ("", &["3.7.1", "3.4.23"], true),
            ("", &["3.7.1", "3.5.0"], false),
            ("", &["3.7.1", "?"], false),
            ("3.0.0", &["3.7.1", "?"], false),
            ("3.0.0", &["3.7.1", "?", "3.4.37"], true),
            ("3.0.0", &["3.7.1", "3.0.0"], false),
            ("3.4.0", &["3.7.1", "?"], true),
            ("3.7.0", &["3.7.1", "?"], false),
        ] {
            assert!(!settled(Version::parse(decided)) || decided == "3.7.0");
            let needed = needs_v2(Version::parse(decided), &versions(servers));
            assert_eq!(needed, expected, "{decided:?} {servers:?}");
        }
    }

    #[test]
    fn one_holding_member_keeps_the_version() {
        let own = Version { major: 3, minor: 7, patch: 5 };
        let with_holder = |decided, seen, caught_up| {
            decide(decided, None, &[Some(own), Some(held(seen, caught_up, own))])
        };
        for old in ["3.4", "3.5", "3.6"].map(Version::parse) {
            assert_eq!(with_holder(old, old, true), None);
            assert_eq!(with_holder(old, None, false), None, "a holder that has just joined");
        }
        for new in [None, Some(LOWEST)] {
            assert_eq!(with_holder(new, new, true), Version::parse("3.7"));
        }
    }
}
