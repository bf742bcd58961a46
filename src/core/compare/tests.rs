use prost::Message;
use quorate_proto::authpb::{Permission, Role, User};

use super::*;
use crate::apply::StateMachine;
use crate::cluster::membership::{MemberRecord, Membership, server_version};
use crate::lease::min_ttl;
use crate::types::{ClusterId, LeaseId};

/// Builds the report of member 1. Each letter is a member's digest, and `-` means that the member
/// did not answer. The voters come first.
fn report(voters: u64, first: &str, second: &str) -> Report {
    let votes = |text: &str| -> Votes {
        let given = (1..).zip(text.bytes()).filter(|(_, digest)| *digest != b'-');
        given.map(|(id, digest)| (MemberId(id), [(Part::Keys, digest.into())].into())).collect()
    };
    let mut report = Report::new(MemberId(1), (1..=voters).map(MemberId).collect());
    let (first, second) = (votes(first), votes(second));
    report.count(&[Part::Keys], &first, differ(&first).then_some(&second));
    report
}

#[test]
fn only_a_repeated_majority_of_voters_blames() {
    for (voters, first, second, blamed, is_disputed) in [
        (3, "aaa", "", vec![], false),
        (3, "a--", "", vec![], false),
        (3, "baa", "dcc", vec![1], false),
        (3, "aab", "aab", vec![3], false),
        (5, "abaca", "abaca", vec![2, 4], false),
        (3, "baa", "aaa", vec![], false),
        (3, "baa", "-aa", vec![], false),
        (3, "baa", "ba-", vec![], true),
        (3, "baa", "aba", vec![], true),
        (3, "abc", "abc", vec![], true),
        (2, "ab", "ab", vec![], true),
        (5, "baa--", "baa--", vec![], true),
        (3, "aabbb", "aabbb", vec![3, 4, 5], false),
        (3, "a-bbb", "a-bbb", vec![], true),
        (1, "ab", "ab", vec![], true),
    ] {
        let report = report(voters, first, second);
        let outvoted: Vec<u64> = report.outvoted.keys().map(|id| id.0).collect();
        assert_eq!(
            (outvoted, !report.disputed.is_empty()),
            (blamed, is_disputed),
            "{first} {second}"
        );
    }
}

/// A capital letter is the digest of a member that serves. The others are in doubt.
#[test]
fn a_guess_stands_only_if_no_peer_can_know_better() {
    use Standing::{IsOutvoted, Serves, Waits};
    for (voters, digests, wanted) in [
        (1, "a", Serves),
        (3, "aA-", Serves),
        (3, "aAB", Serves),
        (3, "aaa", Serves),
        (2, "aa", Serves),
        (3, "aBB", IsOutvoted),
        (3, "abB", IsOutvoted),
        (3, "a--", Waits),
        (3, "aa-", Waits),
        (3, "aB-", Waits),
        (3, "aaB", Waits),
        (3, "aab", Waits),
        (3, "abb", Waits),
        (3, "abc", Waits),
        (2, "aB", Waits),
        (1, "a-", Waits),
        (3, "abbC", Waits),
    ] {
        let peers = (2..).map(MemberId).zip(digests.bytes().skip(1));
        let serving = Vec::from_iter(peers.clone().filter(|it| it.1.is_ascii_uppercase()));
        let [peers, serving] =
            [peers.collect(), serving].map(|all: Vec<_>| Vec::from_iter(all.iter().map(|it| it.0)));
        let lower = digests.to_lowercase();
        let mut report = report(voters, &lower, &lower);
        assert_eq!(report.standing(&peers, &serving), wanted, "{digests}");
        report.skip_keys();
        assert_eq!(report.standing(&peers, &serving) == Waits, !peers.is_empty(), "{digests}");
    }
}

#[test]
fn a_member_stays_diverged_until_a_majority_agrees_with_it() {
    let (none, keys) = (Parts::new(), Parts::from([Part::Keys]));
    assert_eq!(report(3, "baa", "baa").diverged(&none), keys);
    assert_eq!(report(3, "ba-", "ba-").diverged(&none), none);
    assert_eq!(report(3, "b--", "").diverged(&keys), keys);
    assert_eq!(report(3, "aa-", "").diverged(&keys), none);
}

fn set_user(machine: &mut StateMachine, password: &'static str, role: &str) {
    let user = User {
        name: "u".into(),
        password: password.into(),
        roles: vec![role.into()],
        options: None,
    };
    machine.auth.restore_user(&user.encode_to_vec()).unwrap();
}

fn set_role(machine: &mut StateMachine, ends: [&'static str; 2]) {
    let held = ends.map(|end| Permission { perm_type: 0, key: "a".into(), range_end: end.into() });
    let role = Role { name: "r".into(), key_permission: held.into() };
    machine.auth.restore_role(&role.encode_to_vec()).unwrap();
}

fn machine(election_ms: u64) -> StateMachine {
    let members = Membership::new(ClusterId(1), MemberId(1), 1);
    let mut machine = StateMachine::new(members, min_ttl(election_ms), server_version());
    machine.members.restore([MemberRecord { id: 1, ..MemberRecord::default() }], []);
    machine.leases.grant(LeaseId(1), 1).unwrap();
    machine.leases.grant(LeaseId(2), 4098).unwrap();
    set_user(&mut machine, "hash", "r");
    set_role(&mut machine, ["b", "c"]);
    machine
}

#[test]
fn valid_differences_change_no_digest() {
    let mut other = machine(50_000);
    other.leases.checkpoint(LeaseId(2), 100);
    set_user(&mut other, "hash with another salt", "r");
    set_role(&mut other, ["c", "b"]);
    other.members.set_attributes(MemberId(1), "name", &["http://a:1".into()]);
    assert_eq!(State::of(&other).digests(), State::of(&machine(1000)).digests());
}

#[test]
fn a_change_shows_in_its_part_alone() {
    let sound = State::of(&machine(1000)).digests();
    assert!(sound.keys().eq(&Part::OF_STATE));
    let check = |part: Part, change: fn(&mut StateMachine)| {
        let mut other = machine(1000);
        change(&mut other);
        let mut changed = State::of(&other).digests();
        changed.retain(|part, digest| sound[part] != *digest);
        assert_eq!(changed.into_keys().collect::<Vec<Part>>(), [part]);
    };
    check(Part::Leases, |it| {
        it.leases.revoke(LeaseId(2)).unwrap();
        it.leases.grant(LeaseId(2), 2).unwrap();
    });
    check(Part::Auth, |it| it.auth.restore_state(true, 1));
    check(Part::Users, |it| set_user(it, "hash", "root"));
    check(Part::Roles, |it| set_role(it, ["b", "d"]));
    check(Part::Members, |it| it.members.restore([], []));
    check(Part::Alarms, |it| assert!(it.alarms.activate(MemberId(1), 1)));
}
