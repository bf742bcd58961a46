//! Tests that a member measures what it can really write, and notices a disk that hangs.

use std::os::unix::fs::MetadataExt;

use quorate_proto::etcdserverpb as pb;
use tonic::Code;

use super::{available, take_space};
use crate::features::migration::ctl;
use crate::features::migration::doctor::wait_for_problem;
use crate::kit::rig::cluster::{Cluster, Options};
use crate::kit::rig::program::Program;
use crate::kit::rig::{self, wait_for};
use crate::kit::scenario::{metric, wait_metric};
use crate::kit::server::op;
use crate::kit::tmpfs::Tmpfs;

const MIB: u64 = 1 << 20;

fn prepare(members: usize, flags: &[&str]) -> Cluster {
    Cluster::prepare(Program::Quorate, members, Options::default().with(flags))
}

async fn start(cluster: &mut Cluster) {
    cluster.heal();
    cluster.wait_ready().await;
}

async fn put_mib(cluster: &Cluster, node: usize, count: u64) {
    for n in 0..count {
        cluster.client(node).put(&format!("k{n}"), vec![1; MIB as usize]).await.unwrap();
    }
}

#[test]
fn root_writes_on_in_the_blocks_that_ext4_keeps_for_it() {
    needs::require!(Slow);
    rig::run(async {
        let mut cluster = prepare(1, &[]);
        let data = cluster.members[0].data.clone();
        let Some(_disk) = Tmpfs::mount_ext(&data, 600, "ext4", &["-m40"]) else { return };
        take_space(&data.join("other"), 0);
        start(&mut cluster).await;
        put_mib(&cluster, 0, 30).await;
        assert!(available(&data) < MIB);
        assert!(metric(&cluster, 0, "quorate_disk_room_bytes").await > 30e6);
        drop(cluster);
    });
}

#[test]
fn root_has_those_blocks_also_through_an_overlay() {
    needs::require!(Slow);
    rig::run(async {
        let mut cluster = prepare(1, &[]);
        let (data, below) = (cluster.members[0].data.clone(), cluster.path().join("below"));
        let Some(_disk) = Tmpfs::mount_ext(&below, 600, "ext4", &["-m40"]) else { return };
        let Some(_overlay) = Tmpfs::mount_overlay(&data, &below) else { return };
        take_space(&below.join("other"), 0);
        start(&mut cluster).await;
        put_mib(&cluster, 0, 30).await;
        assert!(available(&data) < MIB);
        drop(cluster);
    });
}

#[test]
fn blocks_that_xfs_keeps_behind_a_growing_file_are_room() {
    needs::require!(Slow);
    for engine in ["redb", "lmdb"] {
        rig::run(async {
            let mut cluster = prepare(1, &[&format!("--engine={engine}")]);
            let Some(_disk) = Tmpfs::mount_xfs(&cluster.members[0].data, 680) else { return };
            start(&mut cluster).await;
            let (client, value) = (cluster.client(0), "v".repeat(20_000));
            let success = Vec::from_iter((0..50).map(|n| op::put(&n.to_string(), &value)));
            let txn = pb::TxnRequest { success, ..Default::default() };
            // Writes that outrun the WAL's release fill the disk in earnest, for a moment.
            while client.txn(txn.clone()).await.is_ok() {
                super::cluster::wait_for_release(&cluster.members[0].data, 3).await;
            }
            // The reserve, its file and the WAL take up to 180 of the 600 MiB.
            let size = client.status().await.unwrap().db_size as u64 / MIB;
            assert!(size > 400 && !cluster.has_ended(0), "{engine}: the alarm rose at {size} MiB");
            drop(cluster);
        });
    }
}

#[test]
fn the_reserve_file_takes_space_without_fallocate() {
    needs::require!(Slow);
    rig::run(async {
        let mut cluster = prepare(1, &[]);
        let data = cluster.members[0].data.clone();
        let Some(_disk) = Tmpfs::mount_ext(&data, 320, "ext3", &[]) else { return };
        start(&mut cluster).await;
        wait_for("the reserve", async || {
            let blocks = data.join("member/reserve").metadata().map_or(0, |it| it.blocks());
            if blocks * 512 >= 32 * MIB { Ok(()) } else { Err(format!("{blocks} blocks")) }
        })
        .await;
        drop(cluster);
    });
}

#[test]
fn the_disk_of_the_engine_is_the_one_that_counts() {
    needs::require!(Slow);
    rig::run(async {
        let mut cluster = prepare(1, &["--engine=bbolt"]);
        let (volume, member) =
            (cluster.path().join("volume"), cluster.members[0].data.join("member"));
        let Some(_disk) = Tmpfs::mount(&volume, 80) else { return };
        std::fs::create_dir_all(&member).unwrap();
        std::os::unix::fs::symlink(&volume, member.join("snap")).unwrap();
        start(&mut cluster).await;
        let refusal = loop {
            if let Err(status) = cluster.client(0).put("k", vec![1; 200_000]).await {
                break status;
            }
        };
        assert_eq!(refusal.code(), Code::ResourceExhausted, "{refusal}");
        wait_for_problem(&cluster.client_ports(), "", "Its disk of 80 MiB");
        assert!(!cluster.has_ended(0));
        drop(cluster);
    });
}

#[test]
fn a_lack_of_inodes_is_named_and_stops_writes_before_the_wal() {
    needs::require!(Slow);
    rig::run(async {
        let mut cluster = prepare(1, &[]);
        let data = cluster.members[0].data.clone();
        let Some(_disk) = Tmpfs::mount_ext(&data, 320, "ext4", &["-N200"]) else { return };
        start(&mut cluster).await;
        let (other, mut names) = (data.join("other"), 0..);
        std::fs::create_dir(&other).unwrap();
        while std::fs::write(other.join(names.next().unwrap().to_string()), "").is_ok() {}
        // The member may still free an inode or two, when it purges a WAL segment.
        wait_for_problem(&cluster.client_ports(), "", "NOSPACE. The disk of its data has");
        wait_for_problem(&cluster.client_ports(), "", "free inodes (df --inodes)");
        assert!(metric(&cluster, 0, "quorate_disk_free_inodes").await < 16.0);
        std::fs::remove_dir_all(other).unwrap();
        wait_for("a write", async || {
            cluster.client(0).put("k", "").await.map_err(|it| it.to_string())
        })
        .await;
        drop(cluster);
    });
}

#[test]
fn a_defragmentation_is_refused_at_once_or_disturbs_no_write() {
    needs::require!(Slow);
    rig::run(async {
        // This engine cannot shrink in place.
        let mut cluster = prepare(1, &["--engine=lmdb"]);
        let data = cluster.members[0].data.clone();
        let Some(disk) = Tmpfs::mount(&data, 290) else { return };
        start(&mut cluster).await;
        put_mib(&cluster, 0, 94).await;
        let defragment =
            async || cluster.client(0).maintenance.defragment(pb::DefragmentRequest {}).await;
        let client = cluster.client(0);
        client.compact(client.revision().await.unwrap()).await.unwrap();
        let wait_free = async |mib: u64| {
            wait_for("a measurement", async || {
                // The sum has the disk twice, for the data and for the WAL.
                let free = metric(&cluster, 0, "quorate_disk_free_bytes").await as u64 / 2 / MIB;
                if free.abs_diff(mib) <= 20 { Ok(()) } else { Err(format!("{free} MiB")) }
            })
            .await;
        };
        take_space(&data.join("other"), 90 * MIB);
        wait_free(90).await;
        let refusal = defragment().await.unwrap_err();
        assert!(refusal.message().starts_with("cannot defragment: the copy needs"), "{refusal}");
        assert!(metric(&cluster, 0, "quorate_disk_copy_room_bytes").await < 94e6);

        // The copy now takes the disk below the reserve.
        disk.resize(355);
        wait_free(155).await;
        // The gauge of free space is set before the member has judged it.
        wait_for("room for the copy", async || {
            let room = metric(&cluster, 0, "quorate_disk_copy_room_bytes").await;
            if room > 94e6 { Ok(()) } else { Err(format!("{room} bytes")) }
        })
        .await;
        defragment().await.unwrap();
        client.put("after", "").await.unwrap();
        assert!(!cluster.members[0].log_text().contains("raising alarm"));
        drop(cluster);
    });
}

#[test]
fn a_disk_that_hangs_is_found_without_a_write() {
    needs::require!(Slow);
    rig::run(async {
        let mut cluster = prepare(3, &[]);
        let Some(disk) = Tmpfs::mount_ext(&cluster.members[2].data, 320, "ext4", &[]) else {
            return;
        };
        start(&mut cluster).await;
        cluster.let_lead(0).await;
        let ports = cluster.client_ports();
        let ask = |wait| ctl(&ports, &format!("ok-to-stop m1 --stable-for=1s --wait={wait}"), "");
        let yes = ask("2m");
        assert!(yes.status.success(), "{yes:?}");
        assert!(metric(&cluster, 2, "quorate_disk_probes_total").await > 0.0);

        let frozen = disk.freeze();
        let no = String::from_utf8(ask("0s").stdout).unwrap();
        assert!(no.contains("A disk of m2 does not write"), "{no}");

        cluster.client(0).put("k", "").await.unwrap();
        wait_for("the status to name the stall", async || {
            let errors = cluster.client(2).status().await.unwrap().errors.join(", ");
            if errors.starts_with("the disk is stalled") { Ok(()) } else { Err(errors) }
        })
        .await;
        let refusal = cluster.client(0).member_remove(cluster.id(1).await).await.unwrap_err();
        assert_eq!(refusal.message(), "etcdserver: unhealthy cluster");
        cluster.client(0).member_remove(cluster.id(2).await).await.unwrap();
        drop(frozen);
        drop(cluster);
    });
}

#[test]
fn a_leader_whose_data_disk_hangs_hands_over() {
    needs::require!(Slow);
    rig::run(async {
        // The applier pauses once this many times ten writes wait for the engine.
        let mut cluster = prepare(3, &["--backend-batch-limit=2"]);
        let wal = format!("--wal-dir={}", cluster.members[0].dir.join("wal").display());
        cluster.members[0].args.push(wal);
        let Some(disk) = Tmpfs::mount_ext(&cluster.members[0].data, 320, "ext4", &[]) else {
            return;
        };
        start(&mut cluster).await;
        cluster.let_lead(0).await;
        let (frozen, from) = (disk.freeze(), cluster.members[0].log_text().len());
        put_mib(&cluster, 1, 80).await;
        cluster.wait_logged(0, from, r#""cause":"stalled_apply""#).await;
        assert_ne!(cluster.leader_among(&[1, 2]).await, 0);
        wait_metric(&cluster, 0, "quorate_data_disk_stalled", 1.0).await;
        wait_for_problem(&cluster.client_ports(), "", "The data disk of m0 is stalled");
        drop(frozen);
        wait_metric(&cluster, 0, "quorate_disk_stalled", 0.0).await;
        cluster.wait_serving(0).await;
        drop(cluster);
    });
}
