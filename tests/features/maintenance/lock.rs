//! Tests the lock that `ok-to-stop --lock` takes, and that all maintenance commands respect.

use std::path::Path;

use quorate_health::lock::leases;
use quorate_proto::etcdserverpb as pb;

use super::{BRIEF, Ctl, long_wait};
use crate::features::migration::doctor::doctor;
use crate::features::migration::{ctl, enable_auth, etcd, must, start};
use crate::kit::process::binary;
use crate::kit::rig;
use crate::kit::rig::cluster::Cluster;

const ROOT: &str = "--user=root:secret";

fn ask(cluster: &Cluster, member: &str, flags: &[&str]) -> Ctl {
    Ctl::start(cluster, &[&["ok-to-stop", member, BRIEF], flags].concat())
}

/// Returns the command that `output` advises for ending the lock early: its own lock if it has got
/// one, or else the last for which it has waited.
pub fn way_out(output: &str) -> &str {
    // The lines of stdout and stderr have no order among each other.
    let own = output.lines().rfind(|line| line.starts_with("The lock ends")).unwrap_or(output);
    let start = own.rfind("lease revoke").expect(output);
    own[start..].split('`').next().unwrap()
}

/// m0 is reserved. Its lease has to withstand a user who owns all of `/`.
async fn only_root_ends_it(cluster: &Cluster) {
    let (ports, team) = (cluster.client_ports(), "--user=team:secret");
    for line in [
        "user add team:secret",
        "role add team",
        "role grant-permission team --prefix readwrite /",
        "user grant-role team team",
    ] {
        must(&ports, &format!("{ROOT} {line}"));
    }
    ask(cluster, "m1", &[team, "--lock=1h"]).fails("needs a user with the role root").await;
    ask(cluster, "m1", &[team]).fails("permission denied").await;
    let leases = must(&ports, &format!("{ROOT} lease list"));
    assert!(leases.starts_with("found 1 leases"), "{leases}");
    for lease in leases.lines().skip(1) {
        let refused = ctl(&ports, &format!("{team} lease revoke {lease}"), "");
        assert!(String::from_utf8_lossy(&refused.stderr).contains("denied"), "{refused:?}");
    }
    let held = &doctor(&ports, ROOT)["lock"][0];
    assert_eq!([&held["command"], &held["user"], &held["member"]], ["ok-to-stop", "root", "m0"]);
    assert!((3000..=3600).contains(&held["secondsLeft"].as_u64().unwrap()), "{held}");

    must(&ports, &format!("{ROOT} role grant-permission team --prefix read quorate/maintenance/"));
    ask(cluster, "m1", &[team]).fails("ok-to-stop of root on ").await;
}

async fn lasts_until_the_member_is_back(program: Option<&Path>) {
    let mut cluster = start(program, 3, &[]).await;
    let (ports, wait) = (cluster.client_ports(), long_wait());
    cluster.let_lead(0).await;
    enable_auth(&ports);
    let patient = [ROOT, "--lock=1h", &wait];
    ask(&cluster, "m0", &patient).succeeds().await;

    only_root_ends_it(&cluster).await;

    // The command has ended, and m0 is still healthy.
    let held = "holds the lock until m0 has restarted";
    for (member, flags) in [("m1", &[ROOT][..]), ("m1", &patient[..2]), ("m0", &patient[..2])] {
        ask(&cluster, member, flags).fails(held).await;
    }
    let roll = ["member", "roll", ROOT, BRIEF, "--wait=3s", "--", "true"];
    assert!(!Ctl::start(&cluster, &roll).fails(held).await.contains("running the command"));

    let mut waiters = ["m1", "m2"].map(|member| ask(&cluster, member, &patient));
    waiters[0].prints(held).await;
    cluster.kill(0);
    launcher::wait_for("a leader", || {
        let read = ctl(&ports[1..], &format!("{ROOT} get k"), "");
        if read.status.success() { Ok(()) } else { Err(format!("{read:?}")) }
    });
    assert!(waiters.iter_mut().all(|waiter| waiter.0.ended().is_none()));
    cluster.run(0);
    let first = launcher::wait_for("a yes", || {
        (0..2).find(|at| waiters[*at].0.ended().is_some()).ok_or_else(String::new)
    });
    waiters.swap(0, first);
    let [winner, other] = waiters;
    let yes = winner.succeeds().await;
    other.prints(&format!("holds the lock until m{} has restarted", first + 1)).await;
    must(&ports, &format!("{ROOT} {}", way_out(&yes)));
    must(&ports, &format!("{ROOT} {}", way_out(&other.succeeds().await)));

    ask(&cluster, "m0", &[ROOT, "--lock=3s", &wait]).succeeds().await;
    ask(&cluster, "m1", &[ROOT, &wait]).succeeds().await;
}

#[test]
fn it_lasts_until_the_member_has_restarted_or_its_time_is_over() {
    needs::require!(Slow);
    rig::run(lasts_until_the_member_is_back(None));
}

#[test]
fn it_works_on_etcd() {
    needs::require!(Slow);
    for program in ["3.4", "3.7.5"].into_iter().filter_map(etcd) {
        rig::run(lasts_until_the_member_is_back(Some(&program)));
    }
}

#[test]
fn the_return_of_a_member_that_was_down_does_not_end_it() {
    needs::require!(Slow);
    rig::run(async {
        let mut cluster = start(None, 3, &[]).await;
        cluster.let_lead(0).await;
        cluster.kill(2);
        let yes = ask(&cluster, "m2", &["--lock=1h", &long_wait()]).succeeds().await;
        assert!(yes.contains("only after 1h"), "{yes}");
        cluster.run(2);
        let waiter = ask(&cluster, "m1", &[&long_wait()]);
        waiter.prints("holds the lock until m2").await;
        must(&cluster.client_ports(), way_out(&yes));
        waiter.succeeds().await;
    });
}

#[test]
fn without_the_lock_the_answer_is_no() {
    needs::require!(Slow);
    rig::run(async {
        let cluster = start(None, 3, &["--quota-backend-bytes=1000000"]).await;
        let ports = cluster.client_ports();
        super::wait_proved(&cluster).await;
        for time in ["--lock=", "--lock=0s", "--lock=15"] {
            ask(&cluster, "m1", &[time]).fails("--lock needs a time").await;
        }
        must(&ports, "limit add --name all --address 127.0.0.1 --block --force --for 1h");
        ask(&cluster, "m1", &["--lock=1h"]).fails("the lock cannot be").await;
        must(&ports, "limit remove all");

        let mut keys = (0..).map(|n| format!("/fill/{n}"));
        while cluster.client(0).put(&keys.next().unwrap(), vec![0; 100_000]).await.is_ok() {}
        ask(&cluster, "m1", &["--lock=1h"]).fails("NOSPACE refuses the lease").await;
        ask(&cluster, "m1", &[&long_wait()]).succeeds().await;
        let roll = Ctl::start(&cluster, &["member", "roll", BRIEF, "--", "false"]);
        let log = roll.fails("has failed").await;
        assert!(log.contains("warning: NOSPACE refuses the lease"), "{log}");
    });
}

#[test]
fn a_roll_exempts_only_its_own_command_and_leaves_its_member_locked() {
    needs::require!(Slow);
    rig::run(async {
        let cluster = start(None, 3, &[]).await;
        cluster.let_lead(0).await;
        let ports = cluster.client_ports();
        let endpoints = crate::features::migration::endpoints(&ports);
        let own = format!("{} ctl {endpoints} ok-to-stop {BRIEF}", binary());
        let script = format!(
            "{own} $QUORATE_MEMBER --lock=1h {} && ! {own} m0 && echo has asked",
            long_wait()
        );
        let mut roll = Ctl::start(&cluster, &["member", "roll", BRIEF, "--", "sh", "-c", &script]);
        roll.prints("has asked").await;
        let no = ask(&cluster, "m1", &[]).fails("is running, and holds the lock").await;

        roll.0.kill();
        ctl(&ports, way_out(no.lines().find(|line| line.contains("is running")).unwrap()), "");
        let no = ask(&cluster, "m2", &["--lock=1h"]).fails("holds the lock until m1").await;
        must(&ports, way_out(&no));
        ask(&cluster, "m2", &["--lock=1h", &long_wait()]).succeeds().await;
    });
}

#[test]
fn a_roll_whose_lock_another_has_taken_stops_before_its_next_member() {
    needs::require!(Slow);
    rig::run(async {
        let mut cluster = start(None, 3, &[]).await;
        cluster.let_lead(0).await;
        let (ports, wait) = (cluster.client_ports(), long_wait());
        let roll = ["member", "roll", BRIEF, &wait, "--", "sh", "-c", "echo turn $QUORATE_MEMBER"];
        let first = Ctl::start(&cluster, &roll);
        first.prints("turn m1").await;
        let refused = Ctl::start(&cluster, &roll).fails("is running, and holds the lock").await;
        must(&ports, way_out(&refused));
        let second = Ctl::start(&cluster, &roll);
        second.prints("holds the lock until m1 has restarted").await;

        cluster.kill(1);
        cluster.run(1);
        assert!(!first.fails("has lost the lock").await.contains("turn m2"));
        second.prints("turn m1").await;
        ask(&cluster, "m2", &[]).fails("is running, and holds the lock").await;
    });
}

#[test]
fn neither_a_lease_without_a_key_nor_a_copied_key_holds_the_lock() {
    needs::require!(Slow);
    rig::run(async {
        let cluster = start(None, 3, &[]).await;
        let (ports, wait, mut client) = (cluster.client_ports(), long_wait(), cluster.client(0));
        super::wait_proved(&cluster).await;
        let reserved = leases::id(&format!("operator stops {:x}", cluster.id(1).await));
        // Any user may grant a lease. Release 0.7.0 takes these two for the lock.
        for id in [0x0071_756f_7261_7465, reserved] {
            client.lease.lease_grant(pb::LeaseGrantRequest { id, ttl: 3600 }).await.unwrap();
        }

        let yes = ask(&cluster, "m1", &["--lock=1h", &wait]).succeeds().await;
        let keys = must(&ports, "get --prefix quorate/maintenance/ --keys-only");
        let key = keys.lines().find(|key| key.contains("/members/")).unwrap();
        let value = client.get(key).await.unwrap().unwrap().value;
        must(&ports, way_out(&yes));
        client.put(key, value).await.unwrap();
        ask(&cluster, "m2", &["--lock=1h", &wait]).succeeds().await;
    });
}
