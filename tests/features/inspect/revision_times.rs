//! Tests the members' record of when they applied each revision.

use std::time::Duration;

use quorate_client::methods;
use quorate_flags::time::now;
use quorate_inspect::Inspector;
use quorate_inspect::times::{QUESTIONS_MAX, Unknown};
use quorate_proto::quoratepb::RevisionTimesRequest;

use super::{User, both, start};
use crate::features::proxy::Front;
use crate::kit::process::{Setup, copy_dir};
use crate::kit::rig;
use crate::kit::rig::cluster::{Cluster, Options};
use crate::kit::rig::program::Program;

async fn time_of(user: &User, revision: i64) -> Result<i64, Unknown> {
    Inspector::new(user.client.clone()).times_of(&[revision]).await.unwrap()[0]
}

/// Returns a new revision whose mark is complete, and its time. A starved member knows no time,
/// so this may take several writes.
async fn timed_put(user: &User) -> (i64, i64) {
    let began = std::time::Instant::now();
    while began.elapsed() < launcher::TIMEOUT {
        let (before, revision, after) = (now(), user.put(b"k", b"v").await, now());
        while let Ok(time) = time_of(user, revision).await {
            assert!((before - 3000..=after).contains(&time), "{time} for {before} to {after}");
            let next = time_of(user, user.put(b"k", b"v").await).await;
            if next != Ok(time) && time_of(user, revision).await == Ok(time) {
                return (revision, time);
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
    panic!("no write gets a time");
}

#[test]
fn times_pass_the_proxy_and_etcd_says_that_it_has_none() {
    rig::run(async {
        for cluster in both(Options::default()).await {
            let endpoints = format!("--endpoints=127.0.0.1:{}", cluster.members[0].client_port);
            let front = Front::start(&["grpc-proxy", "start", &endpoints, "--namespace=n/"]).await;
            let user = User::at(front.address.port());
            let inspector = Inspector::new(user.client.clone());
            let refusal = inspector.revision_at(0).await.unwrap_err().to_string();
            if cluster.program == Program::Etcd {
                assert_eq!(time_of(&user, 1).await, Err(Unknown::Unsupported));
                assert!(refusal.contains("records no times"), "{refusal}");
                continue;
            }
            assert!(refusal.contains("begins later"), "{refusal}");
            let (revision, time) = timed_put(&user).await;
            assert_eq!(inspector.times_of(&[revision; 2500]).await.unwrap(), [Ok(time); 2500]);
            let at = inspector.revision_at(time + 1).await.unwrap();
            assert!(at.revision <= revision && revision <= at.latest, "{at:?}");
            assert_eq!(time_of(&user, i64::MAX).await, Err(Unknown::Future));
        }
    });
}

#[test]
fn a_call_is_bounded_and_needs_a_user() {
    rig::run(async {
        let cluster = start(Program::Quorate, Options::default().with(&["--bcrypt-cost=4"])).await;
        let user = User::of(&cluster);
        let refusal = async |count| {
            let request = RevisionTimesRequest { revisions: vec![1; count], times: vec![] };
            user.client.call(methods::REVISION_TIMES, &request).await.unwrap_err().to_string()
        };
        assert!(refusal(QUESTIONS_MAX + 1).await.contains("at most 1000"));
        user.ok("user add root:r");
        user.ok("auth enable");
        assert!(refusal(1).await.contains("user name is empty"));
    });
}

#[test]
fn times_survive_a_restart_but_neither_damage_nor_a_rollback() {
    needs::require!(Slow);
    rig::run(async {
        let setup = Setup::new(&[]);
        let user = || User::at(setup.client.port());
        let (file, old) =
            (setup.member_dir().join("revision-times"), setup.temp.path().join("old"));
        setup.start().stop();
        copy_dir(&setup.data, &old);
        let daemon = setup.start();
        let (revision, time) = timed_put(&user()).await;
        daemon.stop();
        let saved = std::fs::read(&file).unwrap();
        for (bytes, known) in [(&saved[..], Ok(time)), (&saved[1..], Err(Unknown::BeforeRecord))] {
            std::fs::write(&file, bytes).unwrap();
            let daemon = setup.start();
            assert_eq!(time_of(&user(), revision).await, known);
            daemon.stop();
        }

        std::fs::remove_dir_all(&setup.data).unwrap();
        copy_dir(&old, &setup.data);
        std::fs::write(&file, saved).unwrap();
        let (restarted, _daemon) = (now(), setup.start());
        assert_eq!(time_of(&user(), revision).await, Err(Unknown::Future));
        assert!(timed_put(&user()).await.1 >= restarted);
    });
}

#[test]
fn a_member_has_no_times_for_what_it_has_caught_up_on() {
    rig::run(async {
        let mut cluster = Cluster::start(Program::Quorate, 3, Options::default()).await;
        let (leader, follower) = (cluster.leader().await, cluster.follower().await);
        let ports = cluster.client_ports();
        let user = |node: usize| User::at(ports[node]);
        for is_killed in [false, true] {
            timed_put(&user(follower)).await;
            if is_killed {
                cluster.kill(follower)
            } else {
                cluster.pause(follower)
            }
            let (missed, time) = timed_put(&user(leader)).await;
            // A shorter absence still gives a time.
            while timed_put(&user(leader)).await.1 < time + 3100 {}
            if is_killed {
                cluster.run(follower)
            } else {
                cluster.resume(follower)
            }
            cluster.wait_ready().await;
            assert_eq!(time_of(&user(follower), missed).await, Err(Unknown::Missed));
            let found = Inspector::new(user(follower).client).revision_at(time + 3050).await;
            assert!(found.unwrap_err().to_string().contains("ask another member"));
        }
    });
}
