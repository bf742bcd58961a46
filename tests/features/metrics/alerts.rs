//! Tests every alert with a real Prometheus and real members: the alerts in `deploy/` and those
//! that etcd publishes.
//!
//! Each fault gets its own members, while a healthy cluster runs alongside. In the rules, time runs
//! [`FASTER`]: an alert that waits for ten minutes fires after ten seconds.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use pki::{Authority, Leaf};
use quorate_proto::etcdserverpb as pb;
use tonic::Status;

use super::deploy::{deploy, read};
use crate::faults::cluster::corrupt;
use crate::kit::deadlines::{ATTEMPT, TIMEOUT};
use crate::kit::deck::Deck;
use crate::kit::page::{Prometheus, fetch};
use crate::kit::peers;
use crate::kit::ports::free_address;
use crate::kit::process::Setup;
use crate::kit::rig::client::Client;
use crate::kit::rig::cluster::{Cluster, Options};
use crate::kit::rig::net::Node;
use crate::kit::rig::program::Program;
use crate::kit::rig::{self, wait_for};

/// How many times faster time runs in the rules.
const FASTER: u64 = 60;
/// The job of the members that have no fault.
const HEALTHY: &str = "etcd-healthy";
/// The jobs of the members with faults, and the alerts that have to fire there.
const FAULTS: &[(&str, &[&str])] = &[
    ("etcd-memory", &["QuorateEngineNotDurable", "QuorateMemberRestarts"]),
    ("etcd-stuck", &["QuorateEngineStuck", "QuorateBatchesWait", "QuorateApplyBehind"]),
    ("etcd-compaction", &["QuorateCompactionBehind"]),
    ("etcd-quota", &["QuorateLiveBytesNearQuota", "QuorateNoSpace", "QuorateCorrupt"]),
    ("etcd-files", &["QuoratePhysicalBytesNearBound", "etcdDatabaseQuotaLowSpace"]),
    (
        "etcd-disk",
        &[
            "QuorateLogDiskStalls",
            "QuorateAnswersSlowly",
            "QuorateRequestsWait",
            "etcdHighFsyncDurations",
            "etcdHighCommitDurations",
            "etcdGRPCRequestsSlow",
        ],
    ),
    ("etcd-damage", &["QuorateMembersDiffer", "QuorateMemberRepaired", "QuorateMemberDamaged"]),
    ("etcd-hangs", &["QuorateLogDiskHangs"]),
    ("etcd-late", &["QuorateLogDiskSlow"]),
    ("etcd-clients", &["QuorateWatchBacklog", "QuorateConnectionsClosed"]),
    ("etcd-audit", &["QuorateAuditLogFails"]),
    (
        "etcd-limits",
        &[
            "QuorateLimitNearlyReached",
            "QuorateLimitRefuses",
            "QuorateLimitsFileUnusable",
            "QuorateLimitsDiffer",
        ],
    ),
    ("etcd-no-store", &["QuorateBackupBehind", "QuorateBackupFails", "QuorateBackupUnchecked"]),
    ("etcd-gap", &["QuorateBackupGap", "QuorateBackupAmbiguous", "QuorateBackupFlawed"]),
    ("etcd-tls", &["QuorateCertificateExpires", "QuorateTlsFilesNotRead"]),
    (
        "etcd-pki",
        &[
            "QuorateCaExpires",
            "QuorateClientCertificateExpires",
            "QuorateCertificateInvalid",
            "QuoratePeerCannotReconnect",
        ],
    ),
    (
        "etcd-down",
        &[
            "etcdHighNumberOfLeaderChanges",
            "etcdMembersDown",
            "etcdInsufficientMembers",
            "etcdNoLeader",
            "etcdHighNumberOfFailedGRPCRequests",
            "etcdHighNumberOfFailedProposals",
        ],
    ),
];
/// The alerts after the first, the second and the third of three members has died.
const DEATHS: [&[&str]; 3] = [
    &["QuorateMemberDown", "QuorateQuorumAtRisk"],
    &["QuorateMemberDown", "QuorateNoLeader"],
    &["QuorateClusterDown"],
];
/// Alerts whose faults take longer than a test: hours of growth, 100 MB of free pages, a slow
/// network for minutes. A disk that fills needs a mount: `faults::cluster::disk` makes one, and
/// `doctor` there has the alert's rule.
const NOT_MADE: [&str; 4] = [
    "QuorateDiskNearlyFull",
    "etcdExcessiveDatabaseGrowth",
    "etcdDatabaseHighFragmentationRatio",
    "etcdMemberCommunicationSlow",
];
/// Alerts that a healthy member may fire on a machine that is busy with other tests.
const OF_A_SLOW_MACHINE: [&str; 6] = [
    "QuorateAnswersSlowly",
    "QuorateLogDiskStalls",
    "etcdGRPCRequestsSlow",
    "etcdHighCommitDurations",
    "etcdHighFsyncDurations",
    "etcdMemberCommunicationSlow",
];

/// `rules` with every duration divided by [`FASTER`].
fn hasten(rules: &str) -> String {
    let mut hastened = String::new();
    let mut rest = rules;
    while let Some(at) = rest.find(|c: char| c.is_ascii_digit()) {
        let (before, number) = rest.split_at(at);
        let end = number.find(|c: char| !c.is_ascii_alphanumeric()).unwrap_or(number.len());
        let (word, behind) = number.split_at(end);
        let milliseconds = match word.split_at(word.len() - 1) {
            // A digit inside of a name, such as `le_5m`, begins no duration.
            _ if before.ends_with(|c: char| c.is_ascii_alphanumeric() || c == '_') => None,
            (count, "s") => count.parse().ok().map(|count: u64| count * 1000),
            (count, "m") => count.parse().ok().map(|count: u64| count * 60_000),
            (count, "h") => count.parse().ok().map(|count: u64| count * 3_600_000),
            _ => None,
        };
        hastened.push_str(before);
        match milliseconds {
            Some(milliseconds) => hastened.push_str(&format!("{}ms", milliseconds / FASTER)),
            None => hastened.push_str(word),
        }
        rest = behind;
    }
    hastened + rest
}

#[test]
fn only_durations_are_hastened() {
    needs::require!(Slow);
    assert_eq!(
        hasten("for: 10m\nexpr: 'rate(x1m_count[5m] offset 1h) > 4*60*60 or y[120s:1m] == 100'"),
        "for: 10000ms\nexpr: 'rate(x1m_count[5000ms] offset 60000ms) > 4*60*60 or \
         y[2000ms:1000ms] == 100'"
    );
}

/// The rules of Quorate, and those of etcd if they have been rendered: as text, by their file
/// names.
fn rules() -> BTreeMap<&'static str, String> {
    let own = read(&deploy().join("prometheus/quorate.rules.yml"));
    let own = own.replace("> 10 * 60", "> 10");
    // An hour is a minute, and so is the longest wait of the others.
    let mut rules = BTreeMap::from([("quorate.yml", own.replace("for: 1h", "for: 10m"))]);
    if let Some(mixin) = peers::mixin() {
        // Its forecast looks four hours ahead.
        rules.insert("etcd.json", read(&mixin).replace("4*60*60", "4*60"));
    }
    rules
}

fn names(rules: &str) -> BTreeSet<&str> {
    let lines = rules.lines().map(str::trim);
    let alerts = lines.filter_map(|line| {
        let own = line.strip_prefix("- alert: ");
        own.or_else(|| line.strip_prefix("\"alert\": \"")?.strip_suffix("\","))
    });
    alerts.collect()
}

/// A Prometheus that scrapes these addresses of each job, and decides about `rules`.
fn prometheus(jobs: &BTreeMap<&str, Vec<u16>>, dir: &Path) -> Prometheus {
    let mut config = String::from(
        "global: {scrape_interval: 500ms, scrape_timeout: 500ms, evaluation_interval: 500ms}\n\
         rule_files:\n",
    );
    for (name, text) in rules() {
        let path = dir.join(name);
        fs::write(&path, hasten(&text)).unwrap();
        config += &format!("- {}\n", path.display());
    }
    config += "scrape_configs:\n";
    for (job, ports) in jobs {
        let targets: Vec<String> = ports.iter().map(|port| format!("'127.0.0.1:{port}'")).collect();
        config += &format!(
            "- job_name: {job}\n  static_configs:\n  - targets: [{}]\n",
            targets.join(", ")
        );
    }
    Prometheus::with(&config)
}

/// Waits until an alert has fired for a job. Some end soon, because they look back for a quarter of
/// an hour, which is 15 seconds here.
async fn fires(prometheus: &Prometheus, job: &str, alert: &str) {
    let alerts = format!("ALERTS{{job=\"{job}\",alertname=\"{alert}\",alertstate=\"firing\"}}");
    let query = format!("count_over_time({alerts}[1h])");
    wait_for(&format!("{alert} of {job}"), || async {
        match prometheus.ask(&query).await?.is_empty() {
            true => Err("it has not fired".to_string()),
            false => Ok(()),
        }
    })
    .await;
}

/// A cluster of a single member.
async fn member(args: &[&str]) -> Cluster {
    Cluster::start(Program::Quorate, 1, Options::brisk().with(args)).await
}

/// Writes for ever, and ignores errors, which are part of the faults. The rate is low, because
/// thirty members share the CPUs, and each has to answer a scrape within half a second.
async fn write(client: Client) {
    loop {
        let _ = client.put("key", "value").await;
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// Keeps several times as many bytes of writes under way as the smallest budget admits for a
/// connection.
fn flood(client: &Client) {
    for _ in 0..40 {
        let client = client.clone();
        tokio::task::spawn_local(async move {
            loop {
                let _ = client.put("large", vec![b'l'; 100_000]).await;
            }
        });
    }
}

/// Writes until the member refuses.
async fn fill(client: Client) {
    for n in 0..400 {
        if client.put(&format!("{n}"), vec![b'f'; 100_000]).await.is_err() {
            return;
        }
    }
    panic!("40 MB were taken");
}

async fn restart(cluster: &mut Cluster, prometheus: &Prometheus, job: &str) {
    for restarts in 1..=3 {
        cluster.kill(0);
        cluster.run(0);
        cluster.wait_serving(0).await;
        let query = format!("changes(process_start_time_seconds{{job=\"{job}\"}}[1m])");
        wait_for("a scrape after the restart", || async {
            let seen = prometheus
                .ask(&query)
                .await?
                .iter()
                .any(|(_, changes)| *changes >= f64::from(restarts));
            if seen { Ok(()) } else { Err("the member looks as before".to_string()) }
        })
        .await;
    }
}

/// More writes than a member takes whose engine commits nothing.
async fn outrun_engine(cluster: &Cluster) {
    cluster.fail(0, "beforeCommit", "sleep(600000)").await;
    let client = cluster.client_within(0, ATTEMPT);
    let mut writes = tokio::task::JoinSet::new();
    for batch in 0..900 {
        let put = |n: i32| pb::RequestOp {
            request: Some(pb::request_op::Request::RequestPut(pb::PutRequest {
                key: format!("{batch}/{n}").into_bytes().into(),
                ..Default::default()
            })),
        };
        let txn = pb::TxnRequest { success: (0..128).map(put).collect(), ..Default::default() };
        let client = client.clone();
        writes.spawn(async move { client.txn(txn).await.map(|_| ()) });
        if writes.len() >= 32 {
            let _: Result<Result<(), Status>, _> = writes.join_next().await.unwrap();
        }
    }
    // Now the member applies nothing more.
    for _ in 0..1500 {
        let client = client.clone();
        writes.spawn(async move { client.put("late", "").await.map(|_| ()) });
    }
    while writes.join_next().await.is_some() {}
}

async fn begin_compaction(client: Client) {
    let mut revision = 0;
    for _ in 0..5 {
        revision = client.put("key", "value").await.unwrap();
    }
    client.compact(revision).await.unwrap();
}

async fn raise_corrupt(client: &Client) {
    let member_id = client.status().await.unwrap().header.unwrap().member_id;
    let request = pb::AlarmRequest {
        action: pb::alarm_request::AlarmAction::Activate as i32,
        member_id,
        alarm: pb::AlarmType::Corrupt as i32,
    };
    client.maintenance.clone().alarm(request).await.unwrap();
}

/// A watcher that reads nothing while much changes, and more connections than the member has
/// descriptors for.
async fn misbehave(cluster: &Cluster) -> (crate::kit::rig::client::Watching, Vec<TcpStream>) {
    let client = cluster.client_within(0, TIMEOUT);
    let watching = client.watch_all(0).await.unwrap();
    for n in 0..60 {
        client.put(&format!("{}", n % 4), vec![b'w'; 1_000_000]).await.unwrap();
    }
    let address = ("127.0.0.1", cluster.members[0].client_port);
    let silent = (0..100).map(|_| TcpStream::connect(address).unwrap()).collect();
    (watching, silent)
}

/// Writes a certificate that cannot be read. The member notices it when a client connects.
async fn spoil(certificate: &Path, client: SocketAddr, metrics: SocketAddr) {
    pki::replace(certificate, b"no certificate");
    let url = format!("https://{client}/health");
    wait_for("a look at the certificate", || async {
        let curl = Command::new("curl").args(["-sk", "--max-time", "2", &url]).output();
        curl.map_err(|error| format!("curl: {error}"))?;
        let page = fetch(metrics, "/metrics").map_err(|error| error.to_string())?;
        let failed = "quorate_tls_files_unusable{file=\"certificate\",side=\"client\"} 1\n";
        if page.contains(failed) { Ok(()) } else { Err("the old one is in use".to_string()) }
    })
    .await;
}

/// Two members whose certificate loses its names, and a port with their metrics. All of `deck`
/// expires in a day.
async fn without_names(deck: &Deck) -> (Cluster, u16) {
    let metrics = free_address();
    let own_args = vec![vec![format!("--listen-metrics-urls=http://{metrics}")]];
    let cluster = Cluster::start(Program::Quorate, 2, Options { own_args, ..deck.options() }).await;
    deck.write(&deck.signer.issue(&Leaf::named("member").with_names(&[], &[])), "member");
    (cluster, metrics.port())
}

/// A member with other data, then its repair, then a repair without peers.
async fn damage(cluster: &mut Cluster, prometheus: &Prometheus, job: &str) {
    corrupt::restart_with(cluster, 1, corrupt::WRONG).await;
    fires(prometheus, job, "QuorateMembersDiffer").await;
    let mark = cluster.members[1].data.join("member/damaged.diverged");
    cluster.kill(1);
    fs::write(&mark, "").unwrap();
    cluster.run(1);
    fires(prometheus, job, "QuorateMemberRepaired").await;
    (0..3).for_each(|node| cluster.kill(node));
    fs::write(&mark, "").unwrap();
    cluster.run(1);
}

/// Elections until their alert fires, then a single member of three.
async fn lose_majority(cluster: &mut Cluster, prometheus: &Prometheus, job: &str) -> Node {
    let elections = async {
        for node in (0..3).cycle() {
            cluster.let_lead(node).await;
        }
    };
    let alert = async {
        // The alert is etcd's, and only there if etcd's rules are.
        if peers::mixin().is_some() {
            fires(prometheus, job, "etcdHighNumberOfLeaderChanges").await;
        }
    };
    tokio::select! {
        () = elections => {}
        () = alert => {}
    }
    cluster.kill(1);
    cluster.kill(2);
    0
}

/// Writes for ever to a member without a leader, which refuses each write after six seconds. The
/// alerts look back for five seconds and want failures all the time, so the writers begin one after
/// the other.
fn fail_steadily(cluster: &Cluster, node: Node) {
    for n in 0..100 {
        let client = cluster.client(node);
        tokio::task::spawn_local(async move {
            tokio::time::sleep(Duration::from_millis(60 * n)).await;
            write(client).await;
        });
    }
}

#[test]
fn each_fault_fires_its_alerts_and_a_healthy_day_none() {
    needs::require!(Slow, Program("prometheus"), Curl);
    crate::kit::process::use_debug_build();
    rig::run(async {
        let dir = tempfile::tempdir().unwrap();
        let few_files = dir.path().join("few-files");
        write_program(&few_files, "ulimit -n 200");

        let mut clients = Cluster::prepare(Program::Quorate, 1, Options::brisk());
        clients.members[0].binary = Some(few_files);
        clients.run(0);
        let full = ["--quota-backend-bytes=4000000"];
        let bounded = ["--quota-physical-bytes=8000000", "--auto-defrag=false"];
        let quick = Options { heartbeat_ms: 20, election_ms: 200, ..Options::default() };
        let quick = quick.with(&["--metrics=extensive", "--memory-budget-bytes=67108864"]);
        let (healthy, mut memory, stuck, quota, files, disk, hangs, mut down, ()) = tokio::join!(
            Cluster::start(Program::Quorate, 3, Options::default()),
            member(&["--engine=memory"]),
            member(&[]),
            member(&full),
            member(&bounded),
            Cluster::start(Program::Quorate, 1, quick),
            member(&[]),
            Cluster::start(Program::Quorate, 3, Options::brisk()),
            clients.wait_ready(),
        );
        let late = Cluster::start(Program::Quorate, 3, Options::default()).await;
        let mut damaged = corrupt::filled(3, &["--compare-interval=1s"]).await;
        let authority = Authority::new("alerts");
        let certificate = authority.issue(&Leaf::default()).write(dir.path(), "server");
        let metrics = free_address();
        let mut tls = Setup::new(&[
            &format!("--cert-file={}", certificate.cert.display()),
            &format!("--key-file={}", certificate.key.display()),
            &format!("--listen-metrics-urls=http://{metrics}"),
        ]);
        tls.listen = Some(format!("https://{}", tls.client));
        let _tls = tls.start();
        let deck = Deck::new();
        let (_pki, pki_metrics) = without_names(&deck).await;
        let unread = dir.path().join("audit.fifo");
        crate::features::audit::make_fifo(&unread);
        let audit = member(&[&format!("--audit-log={}", unread.display())]).await;
        // More than a pipe holds.
        for _ in 0..20 {
            audit.client(0).put(&"\0".repeat(1000), "").await.unwrap();
        }
        let compaction =
            member(&["--compaction-batch-limit=1", "--compaction-sleep-interval=1h"]).await;
        for cluster in [&compaction, &healthy] {
            begin_compaction(cluster.client(0)).await;
        }
        let to = |path: &str| format!("--backup-to=file://{}", dir.path().join(path).display());
        let no_store = member(&[&to("unmounted/backup")]).await;
        let gap =
            member(&[&to("backup"), "--backup-interval=10ms", "--backup-check-interval=1s"]).await;

        let limits =
            crate::features::limits::Rules::new("- {name: one, prefix: \"\", max-keys: 1}");
        let limited = member(&[&limits.flag()]).await;
        limited.client(0).put("the only key", "").await.unwrap();
        limits.write("- name: broken");
        tokio::task::spawn_local(write(limited.client(0)));

        let jobs = BTreeMap::from([
            (HEALTHY, healthy.client_ports()),
            ("etcd-memory", memory.client_ports()),
            ("etcd-stuck", stuck.client_ports()),
            ("etcd-compaction", compaction.client_ports()),
            ("etcd-quota", quota.client_ports()),
            ("etcd-files", files.client_ports()),
            ("etcd-disk", disk.client_ports()),
            ("etcd-damage", damaged.client_ports()),
            ("etcd-hangs", hangs.client_ports()),
            ("etcd-late", late.client_ports()),
            ("etcd-clients", clients.client_ports()),
            ("etcd-audit", audit.client_ports()),
            ("etcd-limits", [limited.client_ports(), audit.client_ports()].concat()),
            ("etcd-no-store", no_store.client_ports()),
            ("etcd-gap", gap.client_ports()),
            ("etcd-tls", vec![metrics.port()]),
            ("etcd-pki", vec![pki_metrics]),
            ("etcd-down", down.client_ports()),
        ]);
        let prometheus = prometheus(&jobs, dir.path());
        for node in 0..3 {
            tokio::task::spawn_local(write(healthy.client(node)));
        }

        // The alert wants four elections in 15 seconds. They come first, because the faults below
        // keep this thread busy for seconds at a time on a slow machine.
        let left = lose_majority(&mut down, &prometheus, "etcd-down").await;
        fail_steadily(&down, left);

        tokio::task::spawn_local(lose_backup(gap.client(0), dir.path().join("backup")));
        spoil(&certificate.cert, tls.client, metrics).await;
        disk.fail(0, "walBeforeSync", "sleep(700)").await;
        disk.fail(0, "afterCommit", "sleep(700)").await;
        hangs.fail(0, "walBeforeSync", "sleep(600000)").await;
        late.fail(2, "walBeforeSync", "sleep(300)").await;
        for cluster in [&disk, &hangs, &late] {
            tokio::task::spawn_local(write(cluster.client(0)));
        }
        flood(&disk.client(0));
        let (_held, ..) = tokio::join!(
            misbehave(&clients),
            restart(&mut memory, &prometheus, "etcd-memory"),
            damage(&mut damaged, &prometheus, "etcd-damage"),
            outrun_engine(&stuck),
            fill(files.client(0)),
            async {
                let client = quota.client(0);
                fill(client.clone()).await;
                raise_corrupt(&client).await;
            },
        );

        let rules = rules();
        let all: BTreeSet<&str> = rules.values().flat_map(|text| names(text)).collect();
        for (job, alerts) in FAULTS {
            for alert in alerts.iter().filter(|alert| all.contains(*alert)) {
                fires(&prometheus, job, alert).await;
            }
        }
        let made = FAULTS.iter().flat_map(|(_, alerts)| alerts.iter().copied());
        let known: BTreeSet<&str> = made.chain(DEATHS.concat()).chain(NOT_MADE).collect();
        let unknown: Vec<_> = all.difference(&known).collect();
        assert!(unknown.is_empty(), "no fault is made for {unknown:?}");

        let slow = OF_A_SLOW_MACHINE.join("|");
        let query = format!(
            "count_over_time(ALERTS{{job=\"{HEALTHY}\",alertstate=\"firing\",alertname!~\"{slow}\"}}[1h])"
        );
        let fired = prometheus.ask(&query).await.unwrap();
        assert!(fired.is_empty(), "healthy members have alerts: {fired:?}");
    });
}

/// Waits until the `expected` alerts have fired, and no other of Quorate's is even pending.
async fn only_fire(prometheus: &Prometheus, job: &str, expected: &[&str]) {
    for alert in expected {
        fires(prometheus, job, alert).await;
    }
    let excused = [expected, &OF_A_SLOW_MACHINE].concat().join("|");
    let others =
        format!("ALERTS{{job=\"{job}\",alertname=~\"Quorate.*\",alertname!~\"{excused}\"}}");
    wait_for(&format!("no other alert of {job}"), || async {
        let others = prometheus.ask(&others).await?;
        if others.is_empty() { Ok(()) } else { Err(format!("{others:?}")) }
    })
    .await;
}

#[test]
fn dead_members_fire_their_own_alerts_and_no_others() {
    needs::require!(Slow, Program("prometheus"));
    rig::run(async {
        let dir = tempfile::tempdir().unwrap();
        let mut cluster = Cluster::start(Program::Quorate, 3, Options::default()).await;
        let prometheus = prometheus(&[("store", cluster.client_ports())].into(), dir.path());
        wait_for("a scrape of each member", || async {
            let scraped = prometheus.ask("quorate_voters_reachable == 3").await?.len();
            if scraped == 3 { Ok(()) } else { Err(format!("{scraped} of 3")) }
        })
        .await;
        only_fire(&prometheus, "store", &[]).await;
        for (node, expected) in DEATHS.into_iter().enumerate() {
            cluster.kill(node);
            only_fire(&prometheus, "store", expected).await;
        }
    });
}

/// Deletes the backup of a member that is written to, again and again. Another cluster's
/// history takes its place.
async fn lose_backup(client: Client, store: PathBuf) {
    loop {
        // The member may be adding an object.
        fs::remove_dir_all(&store).ok();
        fs::create_dir_all(store.join("20261224-170000-1a2b3c4d")).ok();
        tokio::time::sleep(Duration::from_secs(3)).await;
        for _ in 0..5 {
            client.put("written", "").await.ok();
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    }
}

/// A program that runs `first`, and then the binary under test in its place.
fn write_program(path: &PathBuf, first: &str) {
    use std::os::unix::fs::PermissionsExt;
    let program = Program::Quorate.path();
    fs::write(path, format!("#!/bin/sh\n{first}\nexec '{program}' \"$@\"\n")).unwrap();
    fs::set_permissions(path, fs::Permissions::from_mode(0o755)).unwrap();
}
