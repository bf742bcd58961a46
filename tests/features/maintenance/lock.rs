//! Tests the lock that `ok-to-stop --lock` takes, and that all maintenance commands respect.

use std::path::Path;

use super::{BRIEF, Ctl, long_wait};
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

async fn lasts_until_the_member_is_back(program: Option<&Path>) {
    let mut cluster = start(program, 3, &[]).await;
    let (ports, wait) = (cluster.client_ports(), long_wait());
    cluster.let_lead(0).await;
    enable_auth(&ports);
    let revision = async |cluster: &Cluster| {
        let status = must(&cluster.client_ports()[1..2], &format!("{ROOT} get k -w fields"));
        status.lines().find(|line| line.contains("Revision")).unwrap().to_owned()
    };
    let before = revision(&cluster).await;
    let patient = [ROOT, "--lock=1h", &wait];
    ask(&cluster, "m0", &patient).succeeds().await;

    // The command has ended, and m0 is still sound.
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
    assert_eq!(revision(&cluster).await, before);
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
        ask(&cluster, "m1", &[]).fails("is running, and holds the lock").await;

        roll.0.kill();
        ctl(&ports, "lease revoke 71756f72617465", "");
        let no = ask(&cluster, "m2", &["--lock=1h"]).fails("a roll holds the lock until m1").await;
        must(&ports, way_out(&no));
        ask(&cluster, "m2", &["--lock=1h", &long_wait()]).succeeds().await;
    });
}
