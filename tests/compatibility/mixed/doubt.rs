//! Single cases beside an older etcd: a wrong guess, and the requests that would stop it.

use std::process::Command;

use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::alarm_request::AlarmAction;
use tonic::Code;

use super::call::{Caller, PASSWORD, Request};
use super::{ETCD, Mixed, requests};
use crate::features::migration::ctl;
use crate::kit::process::binary;
use crate::kit::rig::{self, wait_for};
use crate::kit::scenario::page;
use crate::kit::server::op;

/// etcd 3.4 checks no permission after an alarm was raised, until it restarts. Here both etcds
/// restart, so Quorate's guess is wrong: it deletes `w/a`.
async fn mislead(mixed: &mut Mixed) {
    let root = mixed.caller(2, Some("root")).await;
    root.send::<()>(&requests::alarm(AlarmAction::Activate, 1)).await.unwrap();
    for node in [ETCD, 1] {
        // An alarm that it applied only after its restart would count.
        mixed.wait_serving(node).await;
        mixed.cluster.terminate(node).await;
        mixed.cluster.run(node);
        mixed.wait_serving(node).await;
    }
    let delete = pb::DeleteRangeRequest { key: "w/a".into(), ..Default::default() };
    let (nobody, delete) = (mixed.caller(ETCD, None).await, Request::of("KV/DeleteRange", &delete));
    wait_for("etcd's refusal", || async {
        let refusal = nobody.send::<()>(&delete).await.unwrap_err();
        refusal.message().contains("user name is empty").then_some(()).ok_or(refusal.to_string())
    })
    .await;
    let root = mixed.caller(ETCD, Some("root")).await;
    root.send::<()>(&requests::alarm(AlarmAction::Deactivate, 1)).await.unwrap();
    mixed.cluster.wait_logged(2, 0, "this member serves no keys").await;
}

/// Runs a command as root through the first member, until it succeeds.
async fn as_root(mixed: &Mixed, line: &str) {
    let (ports, line) = (mixed.cluster.client_ports(), format!("--user=root:{PASSWORD} {line}"));
    wait_for(&line, async || {
        let output = ctl(&ports[..1], &line, "");
        let errors = String::from_utf8_lossy(&output.stderr);
        let is_repeated = errors.contains("member not found") || errors.contains("already exists");
        (output.status.success() || is_repeated).then_some(()).ok_or(format!("{output:?}"))
    })
    .await;
}

async fn add(mixed: &mut Mixed) -> usize {
    let node = mixed.cluster.place_joining(&mixed.cluster.running());
    let member = &mixed.cluster.members[node];
    as_root(mixed, &format!("member add {} --peer-urls {}", member.name, member.peer_url)).await;
    mixed.cluster.run(node);
    mixed.wait_serving(node).await;
    node
}

async fn remove(mixed: &mut Mixed, node: usize) {
    let (root, list) = (mixed.caller(ETCD, Some("root")).await, "Cluster/MemberList");
    let list: pb::MemberListResponse = root.send(&Request::of(list, &())).await.unwrap();
    let name = &mixed.cluster.members[node].name;
    let id = list.members.iter().find(|member| member.name == *name).unwrap().id;
    as_root(mixed, &format!("member remove {id:x}")).await;
    mixed.cluster.kill(node);
}

/// Leaves the last etcd beside two members that have guessed wrong, and swaps it. Unless it
/// `has_written` since, its index is behind the entry, so that it has to guess too.
async fn wrong_majority(has_written: bool) {
    let Some(mut mixed) = Mixed::start("3.4", 2).await else { return };
    let second = add(&mut mixed).await;
    mislead(&mut mixed).await;
    remove(&mut mixed, 1).await;
    mixed.wait_serving(ETCD).await;
    let root = mixed.caller(ETCD, Some("root")).await;
    if has_written {
        root.send::<()>(&requests::put("later")).await.unwrap();
    }
    let wanted = Mixed::keys(&root).await.unwrap();
    mixed.cluster.terminate(ETCD).await;
    mixed.cluster.members[ETCD].binary = None;
    mixed.cluster.run_until(ETCD, "ready to serve client requests").await;
    // After a restart, the next warning follows a comparison with the swapped member.
    for node in [2, second] {
        mixed.cluster.terminate(node).await;
        mixed.cluster.run_until(node, "this member serves no keys").await;
    }

    // As the log advises.
    remove(&mut mixed, second).await;
    if has_written {
        // With the empty member, a majority outvotes the other guess.
        add(&mut mixed).await;
    } else {
        remove(&mut mixed, 2).await;
    }
    for node in mixed.cluster.running() {
        mixed.wait_serving(node).await;
        assert_eq!(Mixed::keys(&mixed.caller(node, Some("root")).await).await.unwrap(), wanted);
    }
}

#[test]
fn members_that_have_guessed_wrong_do_not_outvote_the_last_etcd() {
    needs::require!(Slow);
    rig::run(wrong_majority(true));
}

#[test]
fn members_that_have_guessed_wrong_do_not_outvote_its_guess_either() {
    needs::require!(Slow);
    rig::run(wrong_majority(false));
}

#[test]
fn a_member_that_has_guessed_wrong_serves_no_keys_until_no_etcd_is_left() {
    needs::require!(Slow);
    rig::run(async {
        let Some(mut mixed) = Mixed::start("3.4", 2).await else { return };
        mixed.wait_serving(2).await;
        let root = mixed.caller(2, Some("root")).await;
        let from = pb::WatchCreateRequest { key: "w/a".into(), ..Default::default() };
        let mut events = root.watch(from).await;
        assert!(events.message().await.unwrap().unwrap().created);
        mislead(&mut mixed).await;
        let root = mixed.caller(2, Some("root")).await;
        assert_eq!(Mixed::keys(&root).await.unwrap_err().code(), Code::Unavailable);
        assert_eq!(
            root.send::<()>(&requests::put("k")).await.unwrap_err().code(),
            Code::Unavailable
        );
        assert!(page(&mixed.cluster, 2, "/health").await.1.contains("may differ"));
        let event = futures_util::FutureExt::now_or_never(events.message());
        assert!(event.is_none(), "{event:?}");

        // The doubt outlasts a restart.
        let logged = mixed.cluster.members[2].log_text().len();
        drop(events);
        mixed.cluster.terminate(2).await;
        mixed.cluster.run(2);
        mixed.cluster.wait_logged(2, logged, "this member serves no keys").await;

        for node in [1, ETCD] {
            mixed.cluster.terminate(node).await;
            mixed.cluster.members[node].binary = None;
            mixed.cluster.run(node);
            mixed.wait_serving(node).await;
        }
        mixed.assert_all_serve().await;
        assert!(mixed.cluster.members[2].log_text().contains("had to guess the rules of an etcd"));
    });
}

#[test]
fn a_peer_url_that_nobody_can_dial_does_not_reach_the_log() {
    needs::require!(Slow);
    rig::run(async {
        let Some(mut mixed) = Mixed::start("3.7.5", 2).await else { return };
        let root = mixed.caller(2, Some("root")).await;
        let list: pb::MemberListResponse =
            root.send(&Request::of("Cluster/MemberList", &())).await.unwrap();
        for urls in [&["127.0.0.1:2380"][..], &[], &["http://127.0.0.1:2380", "http://m%zz:1"]] {
            let peer_ur_ls = urls.iter().map(ToString::to_string).collect();
            let update = pb::MemberUpdateRequest { id: list.members[0].id, peer_ur_ls };
            let refusal = root.send::<()>(&Request::of("Cluster/MemberUpdate", &update)).await;
            assert_eq!(refusal.unwrap_err().message(), "etcdserver: given member URLs are invalid");
        }
        mixed.assert_all_serve().await;
    });
}

#[test]
fn a_transaction_of_any_depth_stops_no_member_and_no_start() {
    needs::require!(Slow);
    rig::run(async {
        let Some(mut mixed) = Mixed::start("3.7.5", 1).await else { return };
        let txn = pb::TxnRequest { success: vec![op::put("deep", "v")], ..<_>::default() };
        for (user, levels) in [(None, 51), (Some("root"), 127), (Some("root"), 300)] {
            let answer =
                mixed.caller(ETCD, user).await.send::<()>(&requests::nested(&txn, levels)).await;
            assert_eq!(answer.is_ok(), user.is_some(), "{answer:?}");
        }
        mixed.assert_all_serve().await;
        mixed.cluster.terminate(ETCD).await;
        mixed.cluster.members[ETCD].binary = None;
        mixed.cluster.run(ETCD);
        mixed.wait_serving(ETCD).await;
        mixed.assert_all_serve().await;
    });
}

#[test]
fn a_restore_from_a_directory_keeps_the_writes_that_only_the_etcd_admits() {
    needs::require!(Slow);
    rig::run(async {
        let Some(mut mixed) = Mixed::start("3.4", 1).await else { return };
        let txn = pb::TxnRequest { success: vec![op::put("lax", "v")], ..<_>::default() };
        mixed.caller(ETCD, None).await.send::<()>(&requests::nested(&txn, 1)).await.unwrap();
        mixed.assert_all_serve().await;
        // From here on, an entry is committed only once member 2 has synced it.
        mixed.cluster.terminate(1).await;
        mixed.caller(2, Some("root")).await.send::<()>(&requests::put("last")).await.unwrap();
        let wanted = Mixed::keys(&mixed.caller(ETCD, Some("root")).await).await.unwrap();
        [ETCD, 2].into_iter().for_each(|node| mixed.cluster.kill(node));

        let (source, restored) =
            (mixed.cluster.members[2].data.clone(), mixed.cluster.path().join("new"));
        let member = &mut mixed.cluster.members[2];
        member.initial_cluster = format!("{}={}", member.name, member.peer_url);
        let mut command = Command::new(binary());
        command.args(["utl", "snapshot", "restore", "--bump-revision=0", "--name", &member.name]);
        command.arg(source).arg("--data-dir").arg(&restored);
        command.args(["--initial-cluster", &member.initial_cluster]);
        command.args(["--initial-advertise-peer-urls", &member.peer_url]);
        let output = launcher::run(command, "");
        assert!(output.status.success(), "{output:?}");
        member.data = restored;
        mixed.cluster.run(2);
        let root = Caller::new(mixed.cluster.client_ports()[2]).logged_in(Some("root")).await;
        assert_eq!(Mixed::keys(&root).await.unwrap(), wanted);
    });
}
