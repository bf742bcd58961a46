//! Runs a matrix of test cases on each engine, and prints the results. Faults are injected into
//! member B.
//!
//! By default only a sample runs. `REPAIR_MATRIX=all` runs all cases. Any other value selects the
//! cases whose `ENGINE: ROW` contains it, with `|` between alternatives.

use std::fmt::Display;
use std::panic::AssertUnwindSafe;
use std::time::{Duration, Instant};

use futures_util::FutureExt;
use quorate_proto::etcdserverpb as pb;
use tonic::Code;

use super::faults::{self, LEASE, TTL};
use super::{B, DAMAGED, KEYS, REPAIRED, all_agree, ctl, read_keys};
use crate::kit::deadlines::ATTEMPT;
use crate::kit::rig::cluster::{Cluster, Initial, Member};
use crate::kit::rig::{self, TIMEOUT, wait_for};
use crate::kit::server::{op, span};

pub const ENGINES: [&str; 4] = ["redb", "lmdb", "fjall", "bbolt"];
const READY: &str = "ready to serve client requests";

pub trait Row: Display + Sync {
    /// A filled cluster of three.
    async fn cluster(engine: &str) -> Cluster;
    fn applies_to(&self, engine: &str) -> bool;
    fn is_sampled(&self, engine: &str) -> bool;
    /// Returns the text of the cell, and leaves all members running.
    async fn run(&self, subject: &mut Subject) -> String;
}

/// A cluster that serves cell after cell.
pub struct Subject {
    pub cluster: Cluster,
    pub engine: &'static str,
    id: u64,
    /// The number of acknowledged [`Subject::put_more`].
    pub puts: usize,
    /// The length of B's log before the fault.
    log_from: usize,
}

pub fn put_key(n: usize) -> String {
    format!("put-{n:06}")
}

impl Subject {
    async fn new(cluster: Cluster, engine: &'static str) -> Self {
        let grant = pb::LeaseGrantRequest { id: LEASE, ttl: TTL };
        cluster
            .by_any("a lease", |mut client| async move {
                match client.lease.lease_grant(grant).await {
                    Err(status) if status.code() != Code::FailedPrecondition => Err(status),
                    _ => Ok(()),
                }
            })
            .await;
        Subject { id: cluster.id(B).await, cluster, engine, puts: 0, log_from: 0 }
    }

    pub fn victim(&self) -> &Member {
        &self.cluster.members[B]
    }

    /// Forgets B's log and its repairs, of which only a few may come in a row.
    pub fn forget(&mut self) {
        self.log_from = self.victim().log_text().len();
        std::fs::remove_file(self.victim().data.join("member/repairs")).ok();
    }

    pub fn log(&self) -> String {
        self.victim().log_text().split_off(self.log_from)
    }

    /// Puts 40 keys, in ten entries that span four blocks of the WAL.
    pub async fn put_more(&mut self) {
        for _ in 0..10 {
            let keys = (self.puts..self.puts + 4).map(put_key);
            self.put_all(keys.map(|key| op::put(&key, &key.to_uppercase().repeat(40))).collect())
                .await;
            self.puts += 4;
        }
    }

    pub async fn put_all(&self, success: Vec<pb::RequestOp>) {
        let txn = &pb::TxnRequest { success, ..Default::default() };
        self.cluster.by_any("puts", |client| async move { client.txn(txn.clone()).await }).await;
    }

    /// Brings all that is acknowledged into the files of B's engine.
    pub async fn flush(&mut self) {
        self.cluster.wait_serving(B).await;
        self.cluster.client(B).maintenance.hash(pb::HashRequest {}).await.unwrap();
    }

    pub fn defragment(&self) -> Result<String, String> {
        ctl(self.victim(), &["defrag"])
    }

    /// Reads from B until `is_done`. No answer may be wrong. Returns false if the process ends.
    pub async fn read_until(&mut self, is_done: impl Fn(&Self) -> bool) -> bool {
        let (client, began) = (self.cluster.client_within(B, ATTEMPT), Instant::now());
        while !is_done(self) {
            if self.cluster.has_ended(B) {
                return false;
            }
            assert!(began.elapsed() < TIMEOUT, "the member does not come back");
            match read_keys(&client).await {
                Ok(count) => assert_eq!(count, KEYS),
                Err(status) => {
                    let about_data = [
                        Code::InvalidArgument,
                        Code::OutOfRange,
                        Code::NotFound,
                        Code::PermissionDenied,
                    ];
                    assert!(!about_data.contains(&status.code()), "wrong answer: {status}");
                }
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        true
    }

    /// The seconds from the detection until B served again, once it does.
    pub fn repaired_in(&self) -> Option<f64> {
        let log = self.log();
        let is_detection =
            |line: &&str| line.contains(DAMAGED) || line.contains(r#""level":"error""#);
        let ready = log.split_once(REPAIRED)?.1.lines().find(|line| line.contains(READY))?;
        let time_of_day = |line: &str| {
            let time = &line.split_once(r#""ts":""#).expect("a time").1[11..23];
            time.split(':').fold(0.0, |sum, part| sum * 60.0 + part.parse::<f64>().unwrap())
        };
        Some(
            (time_of_day(ready) - time_of_day(log.lines().find(is_detection)?))
                .rem_euclid(86_400.0),
        )
    }

    /// B repairs itself in its process.
    pub async fn wait_repaired(&mut self) -> String {
        assert!(self.read_until(|it| it.repaired_in().is_some()).await, "the member has ended");
        format!("repaired in {:.1} s", self.repaired_in().unwrap())
    }

    /// What has to hold after each cell.
    async fn judge(&mut self) {
        self.cluster.wait_ready().await;
        all_agree(&self.cluster).await;
        assert_eq!(self.cluster.id(B).await, self.id);
        let client = self.cluster.client(B);
        let puts = client
            .range(pb::RangeRequest { serializable: true, ..span("put-", "put.") })
            .await
            .unwrap()
            .kvs;
        assert_eq!(puts.len(), self.puts, "acknowledged puts are lost");
        for (n, pair) in puts.iter().enumerate() {
            assert_eq!(pair.parse().unwrap().value, put_key(n).to_uppercase().repeat(40));
        }
        let lease = wait_for("the lease", || async {
            let request = pb::LeaseTimeToLiveRequest { id: LEASE, keys: false };
            client
                .lease
                .clone()
                .lease_time_to_live(request)
                .await
                .map_err(|error| error.to_string())
        });
        assert_eq!(lease.await.into_inner().granted_ttl, TTL);
        let log = self.log();
        assert!(log.matches(REPAIRED).count() <= 1, "one fault took several repairs");
        assert!(!log.contains("panicked") || log.contains(REPAIRED), "a panic without a repair");
        for sound in crate::kit::scenario::others(B) {
            assert!(
                !self.cluster.members[sound].log_text().contains(DAMAGED),
                "member {sound} is sound"
            );
        }
        faults::end_read_errors(self.victim());
        self.cluster.members[B].initial = Initial::New;
    }
}

const FAILED: &str = "FAILED";

async fn column<R: Row>(engine: &'static str, rows: &[R]) -> Vec<String> {
    let (mut cells, mut sound) = (Vec::new(), None);
    for row in rows {
        let name = format!("{engine}: {row}");
        let is_chosen = match std::env::var("REPAIR_MATRIX") {
            Ok(choice) => choice == "all" || choice.split('|').any(|part| name.contains(part)),
            Err(_) => row.is_sampled(engine),
        };
        if !(is_chosen && row.applies_to(engine)) {
            cells.push(String::new());
            continue;
        }
        let mut subject = match sound.take() {
            Some(subject) => subject,
            None => Subject::new(R::cluster(engine).await, engine).await,
        };
        let cell = AssertUnwindSafe(async {
            subject.forget();
            let cell = row.run(&mut subject).await;
            subject.judge().await;
            cell
        });
        if let Ok(cell) = cell.catch_unwind().await {
            println!("{name}: {cell}");
            cells.push(cell);
            sound = Some(subject);
        } else {
            println!("{name}: {FAILED}\n{}", subject.log());
            cells.push(FAILED.to_owned());
        }
    }
    cells
}

/// Runs the engines side by side. A cell that fails does not keep the others from running.
pub fn run<R: Row>(rows: &[R]) {
    let columns = rig::run(async {
        std::thread::scope(|scope| {
            let start = |engine: &'static str| {
                let thread = std::thread::Builder::new().name(engine.to_owned());
                thread.spawn_scoped(scope, move || rig::run(column(engine, rows))).unwrap()
            };
            ENGINES.map(start).map(|thread| thread.join().unwrap())
        })
    });
    let mut table = format!("| case | {} |\n|---|---|---|---|---|\n", ENGINES.join(" | "));
    for (n, row) in rows.iter().enumerate() {
        let cells = columns.each_ref().map(|column| column[n].as_str());
        if cells != [""; 4] {
            table += &format!("| {row} | {} |\n", cells.join(" | "));
        }
    }
    let failed: Vec<_> = table.lines().filter(|row| row.contains(FAILED)).collect();
    println!("{table}");
    assert!(failed.is_empty(), "{}", failed.join("\n"));
}
