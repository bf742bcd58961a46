//! Tests migrating from etcd to Quorate and back to the same etcd release, under the hold of
//! the cluster version.
//!
//! Nothing shows that a leader has checked the versions and raised none. So the simulator checks
//! that a hold lasts, in `tests/faults/sim/tests/seeds/hold.rs`.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::PathBuf;

use super::doctor::doctor;
use super::{ROOT, ctl, enable_auth, etcd, must, restore, start, wait_for_version};
use crate::faults::cluster::takeover::exchange;
use crate::kit::process::snapshot_files;
use crate::kit::record::{Load, Recorder};
use crate::kit::rig;
use crate::kit::rig::cluster::Cluster;
use crate::kit::scenario::{page, wait_metric};

const HOLD: &str = "--hold-cluster-version";
const END: &str = "--hold-cluster-version=false";

fn assert_guarded(port: u16) {
    let output = ctl(&[port], "txn", "\ndel zz --from-key\nput zzz 1\n\n\n");
    assert!(String::from_utf8_lossy(&output.stderr).contains("duplicate key"), "{output:?}");
}

fn newest_raft_snapshot(cluster: &Cluster, node: usize) -> Option<PathBuf> {
    snapshot_files(&cluster.members[node].data.join("member/snap")).pop()
}

/// Of several members, only the first holds the version, and the last one leads. A single member
/// has no flag.
async fn there_and_back(release: &str, members: usize) {
    let Some(etcd) = etcd(release) else { return };
    let mut cluster = start(Some(&etcd), members, &["--snapshot-count=50"]).await;
    let (all, last, ports) = (Vec::from_iter(0..members), members - 1, cluster.client_ports());
    let recorder = Recorder::start(&cluster, &all, Load::default());
    recorder.progress(100).await;
    for &node in &all {
        cluster.members[node].args.push("--snapshot-catchup-entries=10".to_owned());
        let flag = if node == 0 { HOLD } else { END };
        cluster.members[node].args.extend((members > 1).then(|| flag.to_owned()));
        exchange(&mut cluster, &recorder, node, None).await;
    }
    cluster.let_lead(last).await;
    let before = newest_raft_snapshot(&cluster, 0);
    if members > 1 {
        // A wiped member is repaired into a directory that etcd reads.
        cluster.kill(0);
        std::fs::remove_dir_all(&cluster.members[0].data).unwrap();
        cluster.run(0);
        cluster.wait_serving(0).await;
        // The holder falls behind, and needs a snapshot.
        cluster.kill(0);
        recorder.progress(400).await;
        cluster.run(0);
        cluster.wait_serving(0).await;
    }
    recorder.progress(200).await;
    // The recorder judges by the whole history, so the compaction comes after it.
    recorder.verify(&cluster, &all).await;
    let after = newest_raft_snapshot(&cluster, 0);
    assert!(after > before, "{after:?} is not newer than {before:?}");
    let client = cluster.client(last);
    client.compact(client.revision().await.unwrap()).await.unwrap();
    assert_guarded(ports[last]);
    let way_back = &doctor(&ports, "")["wayBack"];
    assert_eq!(
        (&way_back["open"], &way_back["clusterVersion"]),
        (&true.into(), &release[..3].into())
    );

    let (lease, mut revision) = (must(&ports, "lease grant 3600"), 0);
    must(&ports, &format!("put leased 1 --lease {}", lease.split(' ').nth(1).unwrap()));
    let content = |port| (must(&[port], "get ! --from-key"), must(&[port], "lease list"));
    for &node in &all {
        revision = cluster.client(node).put("last", vec![b'0' + node as u8]).await.unwrap();
        let expected = content(ports[node]);
        // After a kill, etcd has to apply the end of Quorate's WAL.
        cluster.kill(node);
        cluster.members[node].args.clear();
        cluster.members[node].binary = Some(etcd.clone());
        cluster.run(node);
        cluster.wait_ready().await;
        assert_eq!(content(ports[node]), expected);
        cluster.equal_hashes(&all, revision).await;
    }
    assert_eq!(cluster.client(0).put("again", "etcd").await.unwrap(), revision + 1);
}

#[test]
fn three_members_go_back_to_etcd_3_5_although_their_leader_has_ended_the_hold() {
    needs::require!(Slow);
    rig::run(there_and_back("3.5.18", 3));
}

#[test]
fn one_member_goes_back_to_etcd_3_4() {
    needs::require!(Slow);
    rig::run(there_and_back("3.4", 1));
}

#[test]
fn one_member_goes_back_to_etcd_3_6() {
    rig::run(there_and_back("3.6.14", 1));
}

async fn swap(cluster: &mut Cluster, node: usize, flags: &[&str]) {
    cluster.terminate(node).await;
    cluster.members[node].binary = None;
    cluster.members[node].args = flags.iter().map(ToString::to_string).collect();
    cluster.run(node);
    cluster.wait_ready().await;
}

#[test]
fn only_the_flag_ends_the_hold_and_a_restore_does_not() {
    let Some(etcd) = etcd("3.6.14") else { return };
    rig::run(async {
        let mut cluster = start(Some(&etcd), 1, &[]).await;
        let (ports, saved) = (cluster.client_ports(), cluster.path().join("held.db"));
        swap(&mut cluster, 0, &["--enable-v2"]).await;
        let mut peer = TcpStream::connect(("127.0.0.1", cluster.members[0].peer_port)).unwrap();
        peer.write_all(b"GET /version HTTP/1.0\r\n\r\n").unwrap();
        let mut reported = String::new();
        peer.read_to_string(&mut reported).unwrap();
        assert!(reported.contains(r#""etcdserver":"3.6.0""#), "{reported}");
        assert!(page(&cluster, 0, "/v2/keys").await.1.contains(HOLD));
        must(&ports, &format!("snapshot save {}", saved.display()));

        swap(&mut cluster, 0, &[END]).await;
        wait_for_version(&cluster, 0, |version| version == "3.7").await;
        assert_eq!(doctor(&ports, "")["wayBack"]["open"], false);
        must(&ports, "downgrade enable 3.6");
        wait_for_version(&cluster, 0, |version| version == "3.6").await;
        assert_eq!(doctor(&ports, "")["wayBack"]["open"], true);

        cluster.kill(0);
        restore(&cluster, 0, &saved);
        cluster.members[0].args.clear();
        cluster.run(0);
        cluster.wait_ready().await;
        wait_for_version(&cluster, 0, |version| version == "3.6").await;
        // The simulator does not restore a holder. This is longer than between two checks.
        tokio::time::sleep(std::time::Duration::from_secs(5)).await;
        let way_back = &doctor(&ports, "")["wayBack"];
        assert_eq!((&way_back["open"], &way_back["clusterVersion"]), (&true.into(), &"3.6".into()));
        cluster.kill(0);
        cluster.members[0].binary = Some(etcd);
        cluster.run(0);
        cluster.wait_ready().await;

        cluster.kill(0);
        restore(&cluster, 0, &saved);
        cluster.members[0].binary = None;
        cluster.members[0].args = vec![END.to_owned()];
        cluster.run(0);
        cluster.wait_ready().await;
        wait_for_version(&cluster, 0, |version| version == "3.7").await;
    });
}

#[test]
fn doctor_explains_a_hold_by_default_and_no_advice_ends_the_way_back() {
    let Some(etcd) = etcd("3.5.18") else { return };
    rig::run(async {
        let mut cluster = start(Some(&etcd), 1, &[]).await;
        swap(&mut cluster, 0, &["--experimental-initial-corrupt-check=true"]).await;
        wait_metric(&cluster, 0, "quorate_cluster_version_held", 1.0).await;
        let way_back = doctor(&cluster.client_ports(), "")["wayBack"].to_string();
        for wanted in ["etcd 3.5 is open", "1,000 leases", END] {
            assert!(way_back.contains(wanted), "{wanted}: {way_back}");
        }
        let log = cluster.members[0].log_text();
        assert!(log.contains("keep this name while"), "{log}");
    });
}

#[test]
fn a_new_cluster_holds_nothing() {
    rig::run(async {
        let cluster = start(None, 1, &[]).await;
        let way_back = doctor(&cluster.client_ports(), "")["wayBack"].to_string();
        assert!(way_back.contains("version is 3.7") && !way_back.contains("hold"), "{way_back}");
    });
}

/// Whether any file of the member's WAL has `text`.
fn is_in_wal(cluster: &Cluster, text: &str) -> bool {
    std::fs::read_dir(cluster.members[0].data.join("member/wal")).unwrap().any(|entry| {
        let bytes = std::fs::read(entry.unwrap().path()).unwrap_or_default();
        String::from_utf8_lossy(&bytes).contains(text)
    })
}

#[test]
fn at_version_3_4_a_password_enters_the_wal_only_on_request() {
    let Some(etcd) = etcd("3.4") else { return };
    rig::run(async {
        let mut cluster = start(Some(&etcd), 1, &[]).await;
        let ports = cluster.client_ports();
        must(&ports, "user add old:secret");
        for flags in [&[][..], &["--under-deployer"]] {
            swap(&mut cluster, 0, flags).await;
            for line in ["user add new:by-default", "user passwd old --interactive=false"] {
                let output = ctl(&ports, line, "by-default\n");
                let said = String::from_utf8_lossy(&output.stderr);
                assert!(said.contains(END) && said.contains("version=true"), "{line}: {output:?}");
            }
        }
        must(&ports, "user add certified --no-password");
        assert!(doctor(&ports, "")["wayBack"].to_string().contains("new passwords are refused"));

        swap(&mut cluster, 0, &[HOLD]).await;
        must(&ports, "user add asked:on-request");

        swap(&mut cluster, 0, &[END]).await;
        wait_for_version(&cluster, 0, |version| version == "3.7").await;
        must(&ports, "user add new:after-the-hold");
        cluster.terminate(0).await;
        let found =
            ["by-default", "on-request", "after-the-hold"].map(|it| is_in_wal(&cluster, it));
        assert_eq!(found, [false, true, false]);
    });
}

#[test]
fn the_hold_of_a_deployers_peer_lets_no_password_into_the_wal() {
    needs::require!(Slow);
    let Some(etcd) = etcd("3.4") else { return };
    rig::run(async {
        let mut cluster = start(Some(&etcd), 3, &[]).await;
        for (node, flag) in [(0, "--under-deployer"), (1, "--under-deployer"), (2, END)] {
            swap(&mut cluster, node, &[flag]).await;
        }
        let output = ctl(&cluster.client_ports()[2..], "user add new:secret", "");
        assert!(String::from_utf8_lossy(&output.stderr).contains(END), "{output:?}");
    });
}

#[test]
fn v2_keys_keep_etcd_3_7_from_taking_the_data_back() {
    let Some(etcd) = etcd("3.5.18") else { return };
    rig::run(async {
        let mut cluster = start(Some(&etcd), 1, &["--enable-v2"]).await;
        super::rehearse::set_v2_key(cluster.client_ports()[0]);
        swap(&mut cluster, 0, &[END]).await;
        launcher::wait_for("the v2 keys", || {
            let text = doctor(&cluster.client_ports(), "")["wayBack"].to_string();
            if text.contains("keys of the v2 API") { Ok(()) } else { Err(text) }
        });
    });
}

#[test]
fn a_hold_at_the_newest_version_guards_all_members() {
    needs::require!(Slow);
    rig::run(async {
        let mut cluster = start(None, 2, &[]).await;
        swap(&mut cluster, 0, &[HOLD]).await;
        launcher::wait_for("the stream of the holder", || {
            let output =
                ctl(&cluster.client_ports()[1..], "txn", "\ndel a --from-key\nput b 1\n\n\n");
            if output.status.success() { Err(format!("{output:?}")) } else { Ok(()) }
        });
        cluster.client_ports().into_iter().for_each(assert_guarded);
    });
}

#[test]
fn etcd_3_4_gets_passwords_and_survives_an_auth_status() {
    needs::require!(Slow);
    let Some(etcd) = etcd("3.4") else { return };
    rig::run(async {
        let mut cluster = start(Some(&etcd), 2, &[]).await;
        swap(&mut cluster, 0, &[]).await;
        let ports = cluster.client_ports();
        let (quorate, etcd) = ports.split_at(1);
        enable_auth(quorate);
        assert!(must(quorate, &format!("{ROOT} auth status")).contains("true"));
        must(etcd, &format!("{ROOT} put k v"));
        let changed =
            ctl(quorate, &format!("{ROOT} user passwd root --interactive=false"), "new\n");
        assert!(changed.status.success(), "{changed:?}");
        must(etcd, "--user=root:new put k v");
    });
}
