//! Repeatedly destroys the disks of three members under load at a random moment, and restores the
//! cluster from its backup.
//!
//! `BACKUP_ROUNDS`, `BACKUP_RATE` (writes per second) and `BACKUP_SEED` configure the run. With
//! `--nocapture`, the test prints the window of lost writes, for information only.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::{Duration, Instant};

use quorate_proto::{KeyValue, etcdserverpb as pb};
use seeded::{Random, env_number};
use tokio::task::JoinSet;

use super::{Store, destroy, keys, start, text};
use crate::kit::rig;
use crate::kit::rig::client::Client;
use crate::kit::rig::cluster::{Cluster, Options};
use crate::kit::s3::{self, S3Server};
use crate::kit::server::op;

const SHARED_KEYS: u64 = 5000;
const VALUE_BYTES: usize = 256;
const UNDER_WAY_MAX: usize = 1000;

type State = BTreeMap<String, KeyValue>;

/// A transaction that puts a shared key and deletes another. It also puts a key of its own, whose
/// revision tells where it belongs if its reply is lost.
struct Write {
    puts: [(String, String); 2],
    deleted: String,
    /// Its revision, and when the client has learned it.
    acknowledged: Option<(i64, Instant)>,
}

impl Write {
    fn new(number: usize, random: &mut Random) -> Write {
        let put = random.below(SHARED_KEYS);
        let deleted = (put + 1 + random.below(SHARED_KEYS - 1)) % SHARED_KEYS;
        let value = (0..VALUE_BYTES / 16).map(|_| format!("{:016x}", random.draw()));
        let shared = (format!("shared/{put}"), value.collect::<Vec<_>>().concat());
        let puts = [(format!("own/{number}"), String::new()), shared];
        Write { puts, deleted: format!("shared/{deleted}"), acknowledged: None }
    }

    fn request(&self) -> pb::TxnRequest {
        let puts = self.puts.iter().map(|(key, value)| op::put(key, value));
        let success = puts.chain([op::delete(&self.deleted, "", false)]).collect();
        pb::TxnRequest { success, ..Default::default() }
    }

    fn apply(&self, state: &mut State, revision: i64) {
        for (key, value) in &self.puts {
            let kv = state.entry(key.clone()).or_insert_with(|| KeyValue {
                key: key.clone().into(),
                create_revision: revision,
                ..Default::default()
            });
            (kv.value, kv.mod_revision) = (value.clone().into(), revision);
            kv.version += 1;
        }
        state.remove(&self.deleted);
    }
}

/// Writes through all members for `time`, and kills them. Returns the clients' record and the
/// moment of the kill.
async fn load_and_kill(
    cluster: &mut Cluster,
    rate: u64,
    time: Duration,
    random: &mut Random,
) -> (Vec<Write>, Instant) {
    let clients: Vec<Client> = (0..3).map(|node| cluster.client(node)).collect();
    let leader = cluster.leader().await;
    let (record, mut under_way) = (Rc::new(RefCell::new(Vec::<Write>::new())), JoinSet::new());
    let (began, mut sent) = (Instant::now(), 0);
    while began.elapsed() < time {
        while under_way.try_join_next().is_some() {}
        let due = (began.elapsed().as_secs_f64() * rate as f64) as usize;
        while sent < due && under_way.len() < UNDER_WAY_MAX {
            let (write, client) = (Write::new(sent, random), clients[sent % 3].clone());
            let (request, record) = (write.request(), record.clone());
            record.borrow_mut().push(write);
            under_way.spawn_local(async move {
                let revision = client.txn(request).await.map(|done| done.header.unwrap().revision);
                record.borrow_mut()[sent].acknowledged = revision.ok().zip(Some(Instant::now()));
            });
            sent += 1;
        }
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
    // The leader comes first, so that nothing is shipped after this moment.
    let killed = Instant::now();
    cluster.kill(leader);
    destroy(cluster);
    under_way.join_all().await;
    (record.take(), killed)
}

/// Brings `state` from revision `from` to `to` by the clients' record, and compares it with
/// `restored`.
fn check(state: &mut State, from: i64, to: i64, record: &[Write], restored: &State) {
    let placed = record.iter().filter_map(|write| {
        let found = || restored.get(&write.puts[0].0).map(|kv| kv.mod_revision);
        Some((write.acknowledged.map(|(revision, _)| revision).or_else(found)?, write))
    });
    let mut kept: Vec<(i64, &Write)> = placed.filter(|(revision, _)| *revision <= to).collect();
    kept.sort_by_key(|(revision, _)| *revision);
    assert!(kept.iter().map(|it| it.0).eq(from + 1..=to), "each revision has exactly one write");
    kept.iter().for_each(|(revision, write)| write.apply(state, *revision));
    for key in state.keys().chain(restored.keys()) {
        assert_eq!(restored.get(key), state.get(key), "{key} at revision {to}");
    }
}

#[test]
fn each_restore_after_the_loss_of_all_disks_equals_the_cluster_at_some_revision() {
    needs::require!(Slow);
    let (rounds, rate) = (env_number("BACKUP_ROUNDS", 2), env_number("BACKUP_RATE", 100));
    let seed = seeded::seed("BACKUP_SEED");
    let server = needs::Need::S3Servers.is_met().then(S3Server::minio);
    let store = match &server {
        Some(server) => Store::at(s3::url(server.address, "disaster")),
        None => Store::directory(),
    };
    println!("the store is {}", store.url);
    rig::run(async {
        let mut cluster = store.prepare(3, Options::stock());
        let (mut random, mut state, mut losses) = (Random::new(seed), State::new(), Vec::new());
        start(&mut cluster).await;
        for round in 1..=rounds {
            // A put that is repeated would not be in the record, and a second delete changes
            // nothing.
            let own = pb::DeleteRangeRequest {
                key: "own/".into(),
                range_end: "own0".into(),
                prev_kv: false,
            };
            let clear = |client: Client| {
                let own = own.clone();
                async move { client.delete_range(own).await }
            };
            let from = cluster.by_any("a delete", clear).await.header.unwrap().revision;
            state.retain(|key, _| !key.starts_with("own/"));
            store.wait_for(from).await;

            let time = Duration::from_millis(1000 + random.below(3000));
            let (record, killed) = load_and_kill(&mut cluster, rate, time, &mut random).await;
            let to = store.restore(&cluster, &[]);
            start(&mut cluster).await;
            let restored = keys(&cluster.client(0), 0).await;
            let restored = restored.into_iter().map(|kv| (text(&kv.key), kv)).collect();
            check(&mut state, from, to, &record, &restored);

            let acknowledged: Vec<_> = record.iter().filter_map(|it| it.acknowledged).collect();
            let next = cluster.client(0).revision().await.unwrap();
            assert!(acknowledged.iter().all(|(revision, _)| *revision < next));
            for node in 1..3 {
                assert!(keys(&cluster.client(node), 0).await.iter().eq(state.values()));
            }
            let missing = acknowledged.iter().filter(|(revision, _)| *revision > to);
            let oldest = missing.clone().map(|(_, at)| *at).min();
            let lost = oldest.map_or(0, |at| killed.saturating_duration_since(at).as_millis());
            println!(
                "round {round}: killed after {time:?} at {:.0} writes/s; lost {lost} ms, {} of {} writes",
                acknowledged.len() as f64 / time.as_secs_f64(),
                missing.count(),
                acknowledged.len(),
            );
            losses.push(lost);
        }
        losses.sort_unstable();
        let at = |percent: usize| losses[(losses.len() * percent).div_ceil(100).max(1) - 1];
        let [min, median, p90, max] = [0, 50, 90, 100].map(at);
        println!("time lost in ms: min {min}, median {median}, p90 {p90}, max {max}: {losses:?}");
        store.wait_for(cluster.client(0).revision().await.unwrap()).await;
        store.ok("verify", &[]);
    });
}
