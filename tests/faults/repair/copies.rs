//! Tests the copy of the data that a peer sends for a repair: who may get it, what it contains, and
//! where it is stored.

use std::net::SocketAddr;
use std::time::Duration;

use pki::Leaf;

use super::faults::{self, flip_entry, flip_value, wipe};
use super::{
    A, B, C, REPAIRED, all_agree, binary, direct, filled, is_repaired, read_keys, repairs,
    restart_with,
};
use crate::compatibility::v2::member::Call;
use crate::kit::deck::{Deck, shows};
use crate::kit::process::wait_for;
use crate::kit::rig;
use crate::kit::rig::cluster::Cluster;
use crate::kit::scenario::metric;

fn local(port: u16) -> SocketAddr {
    ([127, 0, 0, 1], port).into()
}

#[test]
fn a_copy_goes_only_to_a_listed_member_that_asks_for_it_at_its_registered_url() {
    needs::require!(Slow);
    rig::run(async {
        let mut cluster = filled(3, direct("redb")).await;
        let header = cluster.client(B).status().await.unwrap().header.unwrap();
        let (ours, b) = (header.cluster_id, header.member_id);
        for (cluster_id, member_id) in [(ours, b ^ 1), (ours ^ 1, b), (ours, b)] {
            let request = serde_json::json!({ "cluster_id": cluster_id, "member_id": member_id, "token": 1, "barrier": false });
            let call = Call::new("POST", "/quorate/repair").body(&request.to_string());
            assert_eq!(call.reply(local(cluster.members[A].peer_port)).unwrap().status, 403);
        }

        // The member moves, and nobody tells the cluster.
        let port = crate::kit::ports::free_port();
        let url = format!("http://{}", local(port));
        (cluster.members[B].peer_port, cluster.members[B].peer_url) = (port, url.clone());
        restart_with(&mut cluster, B, flip_value).await;
        cluster.wait_logged(B, 0, "finds no member that waits for this copy").await;
        for node in [A, C] {
            assert_eq!(metric(&cluster, node, "quorate_repair_copies_sent_total").await, 0.0);
        }
        let update = ["member", "update", &format!("{b:x}"), "--peer-urls", &url];
        wait_for("the update", || super::ctl(&cluster.members[A], &update));
        is_repaired(&mut cluster, B, 1).await;
    });
}

#[test]
fn authentication_stays_on_through_repairs_over_mutual_tls() {
    needs::require!(Slow);
    rig::run(async {
        let deck = Deck::new();
        let mut cluster = filled(3, deck.options()).await;
        let root = shows(&deck.ca, &deck.write(&deck.signer.issue(&Leaf::client("root")), "root"));
        let as_root = |cluster: &Cluster, line: &str| {
            let endpoint = format!("--endpoints=https://{}", local(cluster.members[B].client_port));
            let mut ctl = std::process::Command::new(binary());
            ctl.args(["ctl", &endpoint]).args(&root).args(line.split(' '));
            wait_for(line, || {
                let output = ctl.output().unwrap();
                let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
                if output.status.success() || text.contains("already exists") {
                    Ok(text)
                } else {
                    Err(text)
                }
            })
        };
        as_root(&cluster, "user add root --no-password");
        as_root(&cluster, "auth enable");

        let turn_off = |member: &_| faults::flip_row(member, b"authEnabled", &[1], 0);
        for (before, fault) in [turn_off, wipe].into_iter().enumerate() {
            restart_with(&mut cluster, B, fault).await;
            let without_role = cluster.client(B);
            crate::kit::rig::wait_for("a denial", || async {
                let status = read_keys(&without_role).await.expect_err("authentication is off");
                (status.code() == tonic::Code::PermissionDenied)
                    .then_some(())
                    .ok_or(status.to_string())
            })
            .await;
            assert_eq!(repairs(&cluster.members[B]), before + 1);
            assert!(as_root(&cluster, "get key-0150").contains("value-0150"));
        }
        as_root(&cluster, "auth disable");
        all_agree(&cluster).await;
    });
}

#[test]
fn keys_of_the_v2_api_survive() {
    needs::require!(Slow);
    rig::run(async {
        let mut cluster = filled(3, direct("redb").with(&["--enable-v2"])).await;
        let ports = cluster.client_ports();
        let ask = |node: usize, call: &Call| {
            wait_for("an answer", || match call.reply(local(ports[node])) {
                Ok(reply) if reply.status < 300 => Ok(reply),
                other => Err(format!("{:?}", other.map(|reply| reply.body))),
            })
        };
        for (before, fault) in [flip_value, wipe].into_iter().enumerate() {
            ask(B, &Call::new("POST", "/v2/keys/queue").form("value=kept"));
            restart_with(&mut cluster, B, fault).await;
            is_repaired(&mut cluster, B, before + 1).await;
            let [a, b] =
                [A, B].map(|node| ask(node, &Call::new("GET", "/v2/keys/queue?sorted=true")));
            assert_eq!((&a.body, a.index()), (&b.body, b.index()));
            assert!(b.body.matches("kept").count() > before);
        }
    });
}

#[test]
fn either_of_two_disks_may_be_lost() {
    needs::require!(Slow);
    rig::run(async {
        let mut cluster =
            filled(3, direct("bbolt").with(&["--wal-dir=ssd", "--snapshot-count=10"])).await;
        let wal = cluster.members[B].dir.join("ssd");
        std::fs::write(wal.join("notes"), "mine").unwrap();
        restart_with(&mut cluster, B, |_| {
            faults::at_each(&faults::named(&wal, "wal"), b"value-0150", faults::flip)
        })
        .await;
        is_repaired(&mut cluster, B, 1).await;
        assert!(wal.join("notes").exists() && wal.join("damaged.tmp").exists());
        restart_with(&mut cluster, B, wipe).await;
        is_repaired(&mut cluster, B, 2).await;
        restart_with(&mut cluster, B, |_| std::fs::remove_dir_all(&wal).unwrap()).await;
        is_repaired(&mut cluster, B, 3).await;
        assert!(!cluster.members[B].data.join("member/wal").exists());
    });
}

#[test]
fn the_engine_memory_starts_from_its_copy_again_and_again() {
    needs::require!(Slow);
    rig::run(async {
        let mut cluster = filled(3, direct("memory")).await;
        restart_with(&mut cluster, B, flip_entry).await;
        is_repaired(&mut cluster, B, 1).await;
        restart_with(&mut cluster, B, |_| ()).await;
        is_repaired(&mut cluster, B, 1).await;
        let copy = faults::named(&cluster.members[B].data.join("member/snap"), "db");
        restart_with(&mut cluster, B, |_| faults::at_each(&copy, b"value-0150", faults::flip))
            .await;
        is_repaired(&mut cluster, B, 2).await;
    });
}

#[test]
fn a_repair_survives_kills() {
    needs::require!(Slow);
    const FETCHING: &str = "fetching a copy from a peer";
    rig::run(async {
        let mut cluster = filled(3, direct("redb")).await;
        let (id, dir) = (cluster.id(B).await, cluster.members[B].data.join("member"));
        // A step shows in the log or as a file.
        for (step, is_wal) in [
            (FETCHING, true),
            ("damaged", true),
            ("damaged", false),
            (REPAIRED, true),
            ("engine-redb.installing", false),
        ] {
            cluster.terminate(B).await;
            std::fs::remove_file(dir.join("repairs")).ok();
            std::fs::remove_dir_all(dir.join("damaged")).ok();
            match is_wal {
                true => {
                    faults::at_each(&faults::wal_files(&cluster.members[B]), b"probe", faults::flip)
                }
                false => flip_value(&cluster.members[B]),
            }
            let (from, began) = (cluster.members[B].log_text().len(), std::time::Instant::now());
            cluster.run(B);
            loop {
                let log = cluster.members[B].log_text().split_off(from);
                let is_reached =
                    if step.contains(' ') { log.contains(step) } else { dir.join(step).exists() };
                if is_reached || log.contains("ready to serve") {
                    // This directory may come and go between two looks. All other signs last.
                    assert!(
                        is_reached || step.ends_with(".installing") && log.contains(REPAIRED),
                        "no repair reached {step}"
                    );
                    break;
                }
                assert!(began.elapsed() < crate::kit::rig::TIMEOUT, "waited for {step}");
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
            cluster.kill(B);
            cluster.run(B);
            cluster.wait_serving(B).await;
            all_agree(&cluster).await;
            assert_eq!(cluster.id(B).await, id);
        }
    });
}
