//! Fills small file systems in random ways, and then does only what `doctor` says. Writes have to
//! come back, and no member may exit.
//!
//! The test tries `WAY_OUT_SEEDS` seeds, starting at `WAY_OUT_SEED`.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::request_op::Request as Op;
use seeded::Random;
use serde_json::Value;
use tonic::{Code, Status};

use super::take_space;
use crate::features::migration::doctor::doctor;
use crate::features::migration::must;
use crate::kit::deadlines::LONG_TTL;
use crate::kit::process::may_run_as;
use crate::kit::rig::client::Client;
use crate::kit::rig::cluster::{Cluster, Options};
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

#[derive(Clone, Copy, PartialEq, Debug)]
enum Filling {
    SmallKeys,
    LargeKeys,
    LargeValues,
    History,
    Leases,
    OtherProgram,
}

#[derive(Debug)]
struct Case {
    filling: Filling,
    members: usize,
    engine: &'static str,
    is_ext4: bool,
    is_root: bool,
    key_bytes: usize,
    value_bytes: usize,
    /// Keys are written to these in turn. With several, a delete leaves pages partly empty.
    folders: u64,
}

impl Case {
    fn draw(seed: u64) -> Case {
        use Filling::*;
        let mut random = Random::new(seed);
        // Each 24 seeds have every filling with every engine.
        let fillings = [SmallKeys, LargeKeys, LargeValues, History, Leases, OtherProgram];
        let filling = fillings[seed as usize % 6];
        let engine = ["redb", "bbolt", "lmdb", "fjall"][(seed + seed / 12) as usize % 4];
        let (key_bytes, value_bytes) = match filling {
            SmallKeys => (random.within(40, 120), random.within(300, 900)),
            LargeKeys | Leases => (random.within(500, 3000), random.within(0, 600)),
            LargeValues | History | OtherProgram => (20, random.within(3000, 50_000)),
        };
        Case {
            filling,
            members: random.pick(&[1, 1, 3]),
            engine,
            is_ext4: random.one_in(2),
            is_root: random.one_in(2),
            key_bytes: key_bytes as usize,
            value_bytes: value_bytes as usize,
            folders: if seed % 5 < 3 { 8 } else { 1 },
        }
    }

    /// Keys sort by their folders, and then by their numbers.
    fn key(&self, folder: u64, number: u64) -> bytes::Bytes {
        // The padding differs between keys, because an engine may compress.
        let mut key = format!("/{folder}/{number:08}").into_bytes();
        key.extend(Random::new(number * 9 + folder).bytes(self.key_bytes - key.len()));
        key.into()
    }
}

fn is_refusal(status: &Status) -> bool {
    status.code() == Code::ResourceExhausted && status.message().contains("database space exceeded")
}

/// Writes until the cluster refuses, or `bytes_max` are written. Returns the number of keys.
async fn fill(case: &Case, client: &Client, leases: &[i64], bytes_max: u64) -> u64 {
    let row_bytes = case.key_bytes + case.value_bytes;
    let per_txn = (200_000 / row_bytes).clamp(1, 128) as u64;
    let mut random = Random::new(0);
    for first in (0..bytes_max / row_bytes as u64).step_by(per_txn as usize) {
        let put = |number: u64| {
            let number = if case.filling == Filling::History { number % 128 } else { number };
            let lease = if leases.is_empty() { 0 } else { random.pick(leases) };
            let value = random.bytes(case.value_bytes).into();
            let key = case.key(number % case.folders, number / case.folders);
            let put = pb::PutRequest { key, value, lease, ..Default::default() };
            pb::RequestOp { request: Some(Op::RequestPut(put)) }
        };
        let success = (first..first + per_txn).map(put).collect();
        if let Err(status) = client.txn(pb::TxnRequest { success, ..Default::default() }).await {
            assert!(is_refusal(&status), "{status}");
            return first;
        }
    }
    bytes_max / row_bytes as u64
}

/// The operator, who gives up keys from the front.
struct Operator<'a> {
    case: &'a Case,
    cluster: &'a Cluster,
    deleted: u64,
    keys: u64,
}

impl Operator<'_> {
    /// Deletes half of the keys, or as many as the refusal says.
    async fn delete(&mut self) {
        let mut count = (self.keys - self.deleted).div_ceil(2);
        while count > 0 {
            let per_folder = self.keys / self.case.folders;
            let key_at = |at| self.case.key(at / per_folder, at % per_folder);
            let [key, range_end] = [self.deleted, self.deleted + count].map(key_at);
            let request = pb::DeleteRangeRequest { key, range_end, prev_kv: false };
            let Err(status) = self.cluster.client(0).delete_range(request).await else {
                self.deleted += count;
                return;
            };
            let text = status.message();
            let fit = text.split_once("room to delete ").and_then(|(_, it)| it.split(' ').next());
            let fit: u64 = fit.unwrap_or_else(|| panic!("{status}")).parse().unwrap();
            assert!(is_refusal(&status) && fit < count, "{status}");
            count = fit;
        }
    }

    /// Follows one report. Returns its advice.
    async fn follow(&mut self) -> String {
        let ports = self.cluster.client_ports();
        let report = doctor(&ports, "");
        let is_about_space = |problem: &&Value| {
            let title = problem["title"].as_str().unwrap();
            title.contains("no space") || title.contains("waits for space")
        };
        let problems =
            Vec::from_iter(report["problems"].as_array().unwrap().iter().filter(is_about_space));
        let text = |value: &Value| value.as_str().unwrap().to_owned();
        for command in
            problems.iter().flat_map(|it| it["commands"].as_array().into_iter().flatten())
        {
            let words = match command {
                Value::Array(words) => Vec::from_iter(words.iter().map(text)),
                line => text(line).split(' ').skip(2).map(str::to_owned).collect(),
            };
            // `must` gives the endpoints and the timeouts.
            let is_own =
                |word: &&String| !word.contains("-timeout") && !word.contains("--endpoints");
            must(&ports, &Vec::from_iter(words.iter().filter(is_own).cloned()).join(" "));
        }
        let advice = BTreeSet::from_iter(problems.iter().map(|problem| text(&problem["advice"])));
        let advice = Vec::from_iter(advice).join("\n");
        if advice.contains("Remove other files") {
            for member in &self.cluster.members {
                std::fs::remove_file(member.data.with_file_name(OTHER_FILE)).ok();
            }
        } else if advice.contains("Delete") {
            self.delete().await;
        }
        advice
    }
}

async fn finds_the_way_out(seed: u64) {
    let (case, mut random) = (Case::draw(seed), Random::new(!seed));
    println!("WAY_OUT_SEED={seed}: {case:?}");
    if !case.is_root && !may_run_as(NOBODY) {
        return;
    }
    let options = Options::default().with(&[&format!("--engine={}", case.engine)]);
    let mut cluster = Cluster::prepare(Program::Quorate, case.members, options);
    let (root, mut disks) = (cluster.path().to_owned(), Vec::new());
    for member in &mut cluster.members {
        let disk = member.dir.join("disk");
        let mounted = match case.is_ext4 {
            true => Tmpfs::mount_ext(&disk, DISK_MIB + 30, "ext4", &["-m5"]),
            false => Tmpfs::mount(&disk, DISK_MIB),
        };
        let Some(mounted) = mounted else { return };
        disks.push(mounted);
        member.data = disk.join("data");
        member.user = (!case.is_root).then_some(NOBODY);
        for dir in [&root, &member.dir, &disk] {
            std::os::unix::fs::chown(dir, member.user, member.user).unwrap();
        }
    }
    cluster.heal();
    cluster.wait_ready().await;

    let client = cluster.client(0);
    let leases = if case.filling == Filling::Leases { random.within(1, 20) } else { 0 };
    let leases = Vec::from_iter(1..=leases);
    for &id in &leases {
        let request = pb::LeaseGrantRequest { id, ttl: LONG_TTL };
        client.lease.clone().lease_grant(request).await.unwrap();
    }
    let is_other = case.filling == Filling::OtherProgram;
    let bytes_max = if is_other { random.below(120) * MIB } else { 2 * DISK_MIB * MIB };
    let keys = fill(&case, &client, &leases, bytes_max).await;
    if is_other {
        for member in &cluster.members {
            take_space(&member.data.with_file_name(OTHER_FILE), random.below(30) * MIB);
        }
        wait_for("the alarm", async || {
            let errors = client.status().await.unwrap().errors.join(", ");
            if errors.contains("NOSPACE") { Ok(()) } else { Err(errors) }
        })
        .await;
    }
    // A revoke has the effect of an expiry, and needs no clock.
    let ended = &leases[..random.index(leases.len() + 1)];
    let revoke = async |&id| client.lease.clone().lease_revoke(pb::LeaseRevokeRequest { id }).await;
    join_all(ended.iter().map(revoke)).await.into_iter().for_each(|it| drop(it.unwrap()));

    let keys = if case.filling == Filling::History { keys.min(128) } else { keys };
    let keys = keys.next_multiple_of(case.folders);
    let mut operator = Operator { case: &case, cluster: &cluster, deleted: 0, keys };
    let (mut advice, mut rounds) = (String::new(), 0);
    while let Err(status) = client.put("/after", vec![7; 100_000]).await {
        assert!(is_refusal(&status), "{status}");
        assert!(rounds < ROUNDS_MAX, "no way out after {rounds} rounds: {advice}");
        (advice, rounds) = (operator.follow().await, rounds + 1);
        // Members look at their sizes once a second.
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    println!("out after {rounds} rounds, without {} of {keys} keys", operator.deleted);
    for node in 0..case.members {
        assert!(!cluster.has_ended(node), "member {node} has exited");
    }
    drop(cluster);
}

#[test]
fn doctor_leads_out_of_every_full_disk() {
    needs::require!(Slow);
    let first = seeded::seed("WAY_OUT_SEED") % (1 << 32);
    for seed in first..first + seeded::env_number("WAY_OUT_SEEDS", 5) {
        rig::run(finds_the_way_out(seed));
    }
}
