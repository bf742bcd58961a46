//! Tests how v2 keys interact with a downgrade to etcd 3.6, which refuses to start if any exist.

use std::process::Command;

use super::member::{Call, Member, Program};
use crate::kit::deadlines::ctl_timeouts;
use crate::kit::process::binary;

/// Runs `quorate ctl downgrade`. Returns whether it succeeded, and all its output.
fn downgrade(member: &Member, args: &[&str]) -> (bool, String) {
    let endpoint = format!("--endpoints={}", member.client);
    let output = Command::new(binary())
        .args(["ctl", &endpoint, "downgrade"])
        .args(ctl_timeouts())
        .args(args)
        .output();
    let output = output.expect("the program runs");
    let text = [output.stdout, output.stderr].concat();
    (output.status.success(), String::from_utf8(text).expect("text"))
}

#[test]
fn a_cluster_has_such_keys_or_a_downgrade() {
    let dir = tempfile::tempdir().unwrap();
    let member = Member::start(Program::Quorate, dir.path(), &[]);
    member.set("/a/b", "1");
    for action in ["validate", "enable"] {
        let (done, told) = downgrade(&member, &[action, "3.6"]);
        assert!(!done && told.contains("the store has 2 keys of the v2 API"), "{told}");
    }
    let deleted = member.call(&Call::new("DELETE", "/v2/keys/a?recursive=true"));
    assert_eq!(deleted.status, 200, "{deleted:?}");
    let (done, told) = downgrade(&member, &["enable", "3.6"]);
    assert!(done, "{told}");

    let put = Call::new("PUT", "/v2/keys/a").form("value=1");
    let refused = member.call(&put);
    assert!(refused.body.contains("is being downgraded to 3.6.0"), "{refused:?}");
    let (done, told) = downgrade(&member, &["cancel"]);
    assert!(done, "{told}");
    assert_eq!(member.call(&put).status, 201);
}
