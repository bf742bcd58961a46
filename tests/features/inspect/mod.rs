//! Tests the commands in docs/inspect.md and the library behind them, against Quorate and against
//! etcd.

mod commands;
mod file;
mod late_prev_kv;
mod model;
mod objects;
mod pipeline;
mod revert;
mod revision_times;
mod traefik;
mod transactions;
mod undo;
mod users;

use std::process::{Command, Output};

use bytes::Bytes;
use pki::Leaf;
use quorate_client::{Client, Dialer, Security, methods};
use quorate_proto::{KeyValue, etcdserverpb as pb};
use serde_json::Value;

use crate::kit::deadlines::{TIMEOUT, ctl_timeouts};
use crate::kit::deck::{Deck, shows};
use crate::kit::process::binary;
use crate::kit::rig::cluster::{Cluster, Options};
use crate::kit::rig::program::Program;

/// A cluster of one Quorate, and one of the followed release of etcd if it is installed.
async fn both(options: Options) -> Vec<Cluster> {
    let mut clusters = vec![start(Program::Quorate, options.clone()).await];
    if let Some(folder) = crate::kit::peers::followed() {
        let binary = Some(folder.join("etcd"));
        clusters.push(start(Program::Etcd, Options { binary, ..options }).await);
    }
    clusters
}

/// Without a proxy before the member, which would stand still while a command runs.
async fn start(program: Program, options: Options) -> Cluster {
    Cluster::start(program, 1, Options { is_direct: true, ..options }).await
}

/// `quorate ctl` with its global flags, and a client with the same rights.
struct User {
    flags: Vec<String>,
    client: Client,
}

impl User {
    fn new(endpoint: String, security: Security, mut flags: Vec<String>) -> User {
        let dialer = Dialer::new(quorate_client::Options {
            security,
            dial_timeout: TIMEOUT,
            ..Default::default()
        });
        let client = Client::new(dialer.unwrap(), vec![endpoint.parse().unwrap()]);
        flags.push(format!("--endpoints={endpoint}"));
        flags.extend(ctl_timeouts());
        User { flags, client }
    }

    fn at(port: u16) -> User {
        User::new(format!("127.0.0.1:{port}"), Security::default(), Vec::new())
    }

    fn of(cluster: &Cluster) -> User {
        User::at(cluster.members[0].client_port)
    }

    fn with_certificate(cluster: &Cluster, deck: &Deck, name: &str) -> User {
        let files = deck.write(&deck.signer.issue(&Leaf::client(name)), name);
        let [cert, key] = ["crt", "key"].map(|end| deck.path().join(format!("{name}.{end}")));
        let security = Security { cacert: deck.ca.clone(), cert, key, ..Default::default() };
        let endpoint = format!("https://127.0.0.1:{}", cluster.members[0].client_port);
        User::new(endpoint, security, shows(&deck.ca, &files))
    }

    fn command(&self, line: &str) -> Command {
        let mut command = Command::new(binary());
        command.env_clear().arg("ctl").args(&self.flags).args(line.split(' '));
        command
    }

    /// Standard output and standard error of a command that ends with `code`.
    #[track_caller]
    fn run(&self, line: &str, input: &str, code: i32) -> (String, String) {
        let Output { status, stdout, stderr } = crate::kit::ctl::run(self.command(line), input);
        let [out, errors] = [stdout, stderr].map(|bytes| String::from_utf8(bytes).unwrap());
        assert_eq!(status.code(), Some(code), "{line}: {out}{errors}");
        (out, errors)
    }

    #[track_caller]
    fn ok(&self, line: &str) -> String {
        self.run(line, "", 0).0
    }

    #[track_caller]
    fn json(&self, line: &str) -> Value {
        serde_json::from_str(&self.ok(&format!("{line} -w json"))).unwrap()
    }

    #[track_caller]
    fn fails(&self, line: &str, code: i32, words: &str) {
        let (_, errors) = self.run(line, "", code);
        assert!(errors.contains(words), "{line}: {errors}");
    }

    /// Puts keys, `per_txn` in each revision. Returns the last revision.
    async fn put_all(&self, pairs: &[(Bytes, Bytes)], per_txn: usize) -> i64 {
        let mut revision = 0;
        for pairs in pairs.chunks(per_txn) {
            let put = |(key, value): &(Bytes, Bytes)| {
                let put =
                    pb::PutRequest { key: key.clone(), value: value.clone(), ..Default::default() };
                pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put)) }
            };
            let txn =
                pb::TxnRequest { success: pairs.iter().map(put).collect(), ..Default::default() };
            revision = self.client.call(methods::TXN, &txn).await.unwrap().header.unwrap().revision;
        }
        revision
    }

    async fn put(&self, key: &[u8], value: &[u8]) -> i64 {
        self.put_all(&[(key.to_vec().into(), value.to_vec().into())], 1).await
    }

    /// All keys at a revision, by a plain range.
    async fn state(&self, revision: i64) -> Vec<KeyValue> {
        let (key, range_end) = ("\0".into(), "\0".into());
        let all = pb::RangeRequest { key, range_end, revision, ..Default::default() };
        let reply = self.client.call(methods::RANGE, &all).await.unwrap();
        reply.kvs.iter().map(|pair| pair.parse().unwrap()).collect()
    }

    /// Puts a key with a new lease, and returns the lease.
    fn put_leased(&self, key: &str) -> String {
        let lease = self.ok("lease grant 600").split(' ').nth(1).unwrap().to_owned();
        self.ok(&format!("put {key} leased --lease {lease}"));
        lease
    }

    /// Returns all keys as `a=1 b=2`.
    async fn dump(&self) -> String {
        let shown = |(key, value): (Bytes, Bytes)| {
            format!("{}={}", key.escape_ascii(), value.escape_ascii())
        };
        Vec::from_iter(self.pairs().await.into_iter().map(shown)).join(" ")
    }

    async fn pairs(&self) -> Vec<(Bytes, Bytes)> {
        self.state(0).await.into_iter().map(|pair| (pair.key, pair.value)).collect()
    }
}

/// `count` keys in order, with values of at least `value_bytes`.
fn numbered(prefix: &str, count: usize, value_bytes: usize) -> Vec<(Bytes, Bytes)> {
    let pair = |n: usize| {
        let mut value = n.to_string().into_bytes();
        value.resize(value_bytes.max(value.len()), b'-');
        (format!("{prefix}{n:05}").into(), value.into())
    };
    (0..count).map(pair).collect()
}
