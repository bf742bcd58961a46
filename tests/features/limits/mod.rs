//! Tests limits by prefix, user and address (docs/limits.md), and watches whose permission has been
//! revoked.

mod blocks;
mod bystanders;
mod file;
mod kubernetes;
mod measured;
mod rates;
mod reach;
mod rights;
mod storage;
mod watches;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use quorate_proto::etcdserverpb as pb;
use serde_json::Value;
use tempfile::TempDir;
use tonic::Code;

use crate::kit::deadlines::ctl_timeouts;
use crate::kit::page::{fetch, parse};
use crate::kit::process::binary;
use crate::kit::rig::wait_for;
use crate::kit::server::{GrpcError, Kind, Member};

/// A limits file.
pub struct Rules(TempDir);

impl Rules {
    pub fn new(text: &str) -> Rules {
        let rules = Rules(tempfile::tempdir().unwrap());
        rules.write(text);
        rules
    }

    pub fn path(&self) -> PathBuf {
        self.0.path().join("limits.yml")
    }

    pub fn write(&self, text: &str) {
        fs::write(self.path(), text).unwrap();
    }

    pub fn flag(&self) -> String {
        format!("--limits-file={}", self.path().display())
    }

    async fn member(&self, flags: &[&str]) -> Member {
        Member::with_flags(Kind::Redb, &[&[&*self.flag()], flags].concat()).await
    }
}

fn example(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("config/limits").join(name)
}

/// `quorate ctl` with its global flags.
#[derive(Clone)]
pub struct Ctl(pub Vec<String>);

impl Ctl {
    pub fn at(port: u16) -> Ctl {
        Ctl([&[format!("--endpoints=127.0.0.1:{port}")], &ctl_timeouts()[..]].concat())
    }

    pub fn with(&self, flag: &str) -> Ctl {
        Ctl([&self.0[..], &[flag.to_owned()]].concat())
    }

    /// The exit code, the output and the errors. The test's tasks go on meanwhile.
    pub async fn run(&self, line: &str) -> (i32, String, String) {
        let mut command = Command::new(binary());
        command.env_clear().arg("ctl").args(&self.0).args(line.split(' '));
        let output = tokio::task::spawn_blocking(move || command.output()).await.unwrap().unwrap();
        let [out, errors] = [output.stdout, output.stderr].map(|it| String::from_utf8(it).unwrap());
        (output.status.code().unwrap(), out, errors)
    }

    pub async fn ok(&self, line: &str) -> String {
        let (code, out, errors) = self.run(line).await;
        assert_eq!(code, 0, "{line}: {out}{errors}");
        out
    }

    async fn fails(&self, line: &str, wanted: &str) {
        let (code, out, errors) = self.run(line).await;
        assert!(
            code != 0 && format!("{out}{errors}").contains(wanted),
            "{line}: {code} {out}{errors}"
        );
    }

    async fn json(&self, line: &str) -> Value {
        let (_, out, errors) = self.run(&format!("{line} -w json")).await;
        serde_json::from_str(&out).unwrap_or_else(|_| panic!("{line}: {out}{errors}"))
    }

    /// A rule of `limit list`, or null.
    async fn rule(&self, name: &str) -> Value {
        let list = self.json("limit list").await;
        let mut rules = list["rules"].as_array().unwrap().iter();
        rules.find(|rule| rule["name"] == name).cloned().unwrap_or_default()
    }
}

#[track_caller]
fn assert_refused<T: std::fmt::Debug>(result: Result<T, GrpcError>, rule: &str) {
    let (code, text) = result.unwrap_err();
    let names_rule = text.starts_with(&format!("refused by limit {rule}: "));
    assert!(code == Code::ResourceExhausted && names_rule, "{code:?} {text}");
}

fn watch_of(prefix: &str) -> pb::WatchCreateRequest {
    let (key, range_end) = (prefix.to_owned().into(), format!("{prefix}~").into());
    pb::WatchCreateRequest { key, range_end, ..Default::default() }
}

/// The sum of the series of a metric that have `label` in their labels.
async fn metric(port: u16, name: &'static str, label: &str) -> f64 {
    let read = move || fetch(([127, 0, 0, 1], port).into(), "/metrics");
    let page = parse(&tokio::task::spawn_blocking(read).await.unwrap().unwrap());
    let samples = page.get(name).into_iter().flat_map(|family| &family.samples);
    samples.filter(|(series, _)| series.contains(label)).map(|(_, value)| value).sum()
}

pub async fn wait_metric(port: u16, name: &'static str, label: &str, holds: impl Fn(f64) -> bool) {
    wait_for(name, || async {
        let value = metric(port, name, label).await;
        if holds(value) { Ok(()) } else { Err(format!("it is {value}")) }
    })
    .await;
}
