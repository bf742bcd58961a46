//! The operator, who knows only docs/operations/space.md and what `doctor` says.

use std::collections::BTreeSet;

use quorate_proto::etcdserverpb as pb;
use seeded::Random;
use serde_json::Value;

use super::OTHER_FILE;
use super::case::{FOLDERS, is_refusal, prefix};
use crate::faults::space::shrink::{assert_has_returned_space, defragment_offline};
use crate::features::migration::doctor::doctor;
use crate::features::migration::{ctl, must};
use crate::kit::rig::cluster::Cluster;

pub struct Operator {
    pub cluster: Cluster,
    /// For each alarm, the live bytes under each of its prefixes.
    pub live: Vec<[u64; FOLDERS as usize]>,
    pub random: Random,
}

impl Operator {
    /// Deletes random prefixes with one `part` in so many of the live bytes, and compacts.
    pub async fn give_up(&mut self, part: u64) {
        let mut wanted = self.live.as_flattened().iter().sum::<u64>().div_ceil(part);
        while wanted > 0 {
            let (alarm, folder) = (self.random.index(self.live.len()), self.random.below(FOLDERS));
            wanted = wanted.saturating_sub(self.live[alarm][folder as usize]);
            self.delete(alarm, folder).await;
        }
        self.compact().await;
    }

    /// Deletes a prefix, in as many parts as the refusals ask for.
    pub async fn delete(&mut self, alarm: usize, folder: u64) {
        if std::mem::take(&mut self.live[alarm][folder as usize]) == 0 {
            return;
        }
        let client = self.cluster.client(0);
        let [key, end] = [folder, folder + 1].map(|it| bytes::Bytes::from(prefix(alarm, it)));
        let mut range_end = end.clone();
        loop {
            let (key, is_last) = (key.clone(), range_end == end);
            let request = pb::DeleteRangeRequest { key: key.clone(), range_end, prev_kv: false };
            range_end = end.clone();
            match client.delete_range(request).await {
                Ok(_) if is_last => return,
                Ok(_) => self.compact().await,
                Err(status) => {
                    assert!(is_refusal(&status), "{status}");
                    let fit = status.message().split_once("room to delete ").map(|(_, it)| it);
                    let fit = fit.and_then(|it| it.split(' ').next()?.parse().ok());
                    // With room for no key, the message asks for a compaction.
                    let Some(fit @ 1_i64..) = fit else {
                        assert!(self.compact().await, "{status}");
                        continue;
                    };
                    let (limit, keys_only) = (fit + 1, true);
                    let list = pb::RangeRequest {
                        key,
                        range_end: end.clone(),
                        limit,
                        keys_only,
                        ..<_>::default()
                    };
                    range_end =
                        client.range(list).await.unwrap().kvs.pop().unwrap().parse().unwrap().key;
                    true
                }
            };
        }
    }

    /// Returns false if there was nothing to compact.
    pub async fn compact(&self) -> bool {
        let revision = self.cluster.client(0).revision().await.unwrap();
        let line = format!("compaction --physical {revision}");
        let output = ctl(&self.cluster.client_ports(), &line, "");
        let is_repeated = String::from_utf8_lossy(&output.stderr).contains("has been compacted");
        assert!(output.status.success() || is_repeated, "{output:?}");
        !is_repeated
    }

    pub fn remove_other_files(&self) {
        for member in &self.cluster.members {
            std::fs::remove_file(member.data.with_file_name(OTHER_FILE)).ok();
        }
    }

    /// Follows one report, but for its deletes. Returns its advice.
    pub async fn follow(&mut self) -> String {
        let ports = self.cluster.client_ports();
        let report = doctor(&ports, "");
        let is_about_space = |problem: &&Value| {
            let title = problem["title"].as_str().unwrap();
            title.contains("no space") || title.contains("waits for space")
        };
        let problems =
            Vec::from_iter(report["problems"].as_array().unwrap().iter().filter(is_about_space));
        let text = |value: &Value| value.as_str().unwrap().to_owned();
        let mut lines = Vec::new();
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
            let line = Vec::from_iter(words.iter().filter(is_own).cloned()).join(" ");
            // Each member's alarm has the same commands.
            if !lines.contains(&line) {
                if line.starts_with("defrag") {
                    assert_has_returned_space(&ctl(&ports, &line, ""));
                } else {
                    must(&ports, &line);
                }
                lines.push(line);
            }
        }
        let advice = BTreeSet::from_iter(problems.iter().map(|problem| text(&problem["advice"])));
        let advice = Vec::from_iter(advice).join("\n");
        println!("doctor: {advice} {lines:?}");
        if advice.contains("Remove other files") {
            self.remove_other_files();
        } else if advice.contains("utl defrag") {
            for node in 0..self.cluster.members.len() {
                defragment_offline(&mut self.cluster, node).await;
            }
        }
        advice
    }
}
