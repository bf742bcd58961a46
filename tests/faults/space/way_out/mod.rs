//! Fills small file systems in random ways, and then does only what the manual and `doctor` say.
//! Writes have to come back, and no member may exit.
//!
//! An engine that shrinks in place goes through three alarms, and gets only a third of its live
//! data deleted each time. Then it has to send snapshots under writes.
//!
//! The test tries `WAY_OUT_SEEDS` seeds, starting at `WAY_OUT_SEED`. With `WAY_OUT_ENGINES=2`, all
//! of them use `redb` or `bbolt`.

mod case;
mod operator;

use std::time::Duration;

use futures_util::future::join_all;
use quorate_proto::etcdserverpb as pb;
use seeded::{Random, env_number};

use self::case::{Case, FOLDERS, FileSystem, Filler, Filling, is_refusal};
use self::operator::Operator;
use super::shrink::assert_has_returned_space;
use super::take_space;
use crate::features::migration::{ctl, must};
use crate::kit::deadlines::LONG_TTL;
use crate::kit::process::may_run_as;
use crate::kit::rig::client::Client;
use crate::kit::rig::cluster::{Cluster, Options};
use crate::kit::rig::net::Rule;
use crate::kit::rig::program::Program;
use crate::kit::rig::{self, wait_for};
use crate::kit::tmpfs::Tmpfs;

const MIB: u64 = 1 << 20;
/// The smallest disk that gets the whole default reserve.
const DISK_MIB: u64 = 280;
const NOBODY: u32 = 65534;
/// A round takes as long as its compaction and defragmentation, so time bounds nothing.
const ROUNDS_MAX: u32 = 15;
const OTHER_FILE: &str = "other";
const ENGINES: [&str; 4] = ["redb", "bbolt", "lmdb", "fjall"];

/// Starts the members, each on a disk of its own.
async fn start(case: &Case) -> Option<(Vec<Tmpfs>, Cluster)> {
    let options = Options::default().with(&[&format!("--engine={}", case.engine)]);
    let mut cluster = Cluster::prepare(Program::Quorate, case.members, options);
    let (root, mut disks) = (cluster.path().to_owned(), Vec::new());
    for member in &mut cluster.members {
        let disk = member.dir.join("disk");
        // Each file system takes some of its image for itself.
        disks.push(match case.file_system {
            FileSystem::Tmpfs => Tmpfs::mount(&disk, DISK_MIB),
            FileSystem::Ext4 => Tmpfs::mount_ext(&disk, DISK_MIB + 30, "ext4", &["-m5"]),
            FileSystem::Xfs => Tmpfs::mount_xfs(&disk, DISK_MIB + 90),
            FileSystem::Btrfs => Tmpfs::mount_btrfs(&disk, DISK_MIB + 90),
        }?);
        member.data = disk.join("data");
        member.user = (!case.is_root).then_some(NOBODY);
        for dir in [&root, &member.dir, &disk] {
            std::os::unix::fs::chown(dir, member.user, member.user).unwrap();
        }
    }
    cluster.heal();
    cluster.wait_ready().await;
    Some((disks, cluster))
}

/// Fills the disks until the cluster refuses writes.
async fn raise_alarm(case: &Case, alarm: usize, operator: &mut Operator) {
    let (shape, client) = (case.alarms[alarm], operator.cluster.client(0));
    let leases = if shape.filling == Filling::Leases { operator.random.within(1, 20) } else { 0 };
    let leases = &Vec::from_iter(1..=leases);
    for &id in leases {
        let request = pb::LeaseGrantRequest { id, ttl: LONG_TTL };
        client.lease.clone().lease_grant(request).await.unwrap();
    }
    operator.live.push([0; FOLDERS as usize]);
    let mut filler = Filler { shape, alarm, leases, next: 0 };
    if shape.filling == Filling::OtherProgram {
        filler.fill(&client, operator.random.below(120) * MIB, &mut operator.live[alarm]).await;
        for member in &operator.cluster.members {
            take_space(&member.data.with_file_name(OTHER_FILE), operator.random.below(30) * MIB);
        }
        return wait_for("the alarm", async || {
            let errors = client.status().await.unwrap().errors.join(", ");
            if errors.contains("NOSPACE") { Ok(()) } else { Err(errors) }
        })
        .await;
    }
    while filler.fill(&client, 30_000_000, &mut operator.live[alarm]).await {
        if shape.filling == Filling::MixedLifetimes {
            for folder in (0..FOLDERS).step_by(2) {
                operator.delete(alarm, folder).await;
            }
            operator.compact().await;
        }
    }
    // A revoke has the effect of an expiry, and needs no clock.
    let ended = &leases[..operator.random.index(leases.len() + 1)];
    let revoke = async |&id| client.lease.clone().lease_revoke(pb::LeaseRevokeRequest { id }).await;
    join_all(ended.iter().map(revoke)).await.into_iter().for_each(|it| drop(it.unwrap()));
}

async fn write(client: &Client) -> Result<(), String> {
    let Err(status) = client.put("/after", vec![7; 100_000]).await else { return Ok(()) };
    assert!(is_refusal(&status), "{status}");
    Err(status.to_string())
}

async fn end_alarm(case: &Case, alarm: usize, operator: &mut Operator) {
    let needs_a_third =
        case.shrinks_in_place() && case.alarms[alarm].filling != Filling::OtherProgram;
    if needs_a_third {
        operator.give_up(3).await;
        // `redb` cannot return the pages of small values while it runs.
        let returns_all =
            case.engine == "bbolt" || case.alarms[..=alarm].iter().all(|it| it.has_large_values());
        if case.is_patient && returns_all {
            let client = operator.cluster.client(0);
            wait_for("the automatic defragmentation", async || write(&client).await).await;
        }
    }
    let (mut advice, mut rounds) = (String::new(), 0);
    while write(&operator.cluster.client(0)).await.is_err() {
        assert!(rounds < ROUNDS_MAX, "no way out after {rounds} rounds: {advice}");
        (advice, rounds) = (operator.follow().await, rounds + 1);
        if !needs_a_third && advice.contains("Delete") {
            operator.give_up(2).await;
        }
        // Members look at their sizes once a second.
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    let size = operator.cluster.client(0).status().await.unwrap().db_size as u64 / MIB;
    println!("out of alarm {alarm} after {rounds} rounds, with files of {size} MiB");
}

/// Runs `work` while a client writes 50 times a second.
async fn under_writes(client: Client, work: impl Future<Output = ()>) {
    let (mut written, mut refusal) = (0, None);
    let write = async {
        loop {
            match client.put("/busy", vec![7; 1000]).await {
                Ok(_) => written += 1,
                Err(status) => refusal = Some(status),
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::select! {
        () = work => assert!(written > 0, "no write was accepted meanwhile: {refusal:?}"),
        () = write => {}
    }
}

async fn send_snapshots(cluster: &mut Cluster) {
    let (port, file) = (cluster.client_ports()[0], cluster.path().join("saved.db"));
    let save = move || drop(must(&[port], &format!("snapshot save {}", file.display())));
    let saved = async { tokio::task::spawn_blocking(save).await.unwrap() };
    under_writes(cluster.client(0), saved).await;
    if cluster.members.len() > 1 {
        // The alarm ends once a quorum has room, and the last member may not have had its turn.
        assert_has_returned_space(&ctl(&cluster.client_ports(), "defrag --cluster", ""));
        cluster.terminate(2).await;
        std::fs::remove_dir_all(&cluster.members[2].data).unwrap();
        for donor in [0, 1] {
            cluster.net.set(donor, 2, Rule { bytes_per_second: 4_000_000, ..Rule::default() });
        }
        cluster.run(2);
        under_writes(cluster.client(0), cluster.wait_serving(2)).await;
        cluster.equal_hashes(&[0, 1, 2], cluster.client(0).revision().await.unwrap()).await;
    }
}

async fn finds_the_way_out(seed: u64) {
    let case = Case::draw(seed, &ENGINES[..env_number("WAY_OUT_ENGINES", 4) as usize]);
    println!("WAY_OUT_SEED={seed}: {case:?}");
    if !case.is_root && !may_run_as(NOBODY) {
        return;
    }
    let Some((_disks, cluster)) = start(&case).await else { return };
    let mut operator = Operator { cluster, live: Vec::new(), random: Random::new(!seed) };
    for alarm in 0..case.alarms.len() {
        raise_alarm(&case, alarm, &mut operator).await;
        end_alarm(&case, alarm, &mut operator).await;
        operator.remove_other_files();
    }
    if case.shrinks_in_place() {
        send_snapshots(&mut operator.cluster).await;
    }
    for node in 0..case.members {
        assert!(!operator.cluster.has_ended(node), "member {node} has exited");
    }
}

#[test]
fn doctor_leads_out_of_every_full_disk() {
    needs::require!(Slow);
    let first = seeded::seed("WAY_OUT_SEED") % (1 << 32);
    for seed in first..first + env_number("WAY_OUT_SEEDS", 4) {
        rig::run(finds_the_way_out(seed));
    }
}
