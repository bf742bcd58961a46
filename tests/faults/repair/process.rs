//! Tests what clients, health probes and supervisors see of a member's process during a repair.

use std::fs;
use std::net::SocketAddr;
use std::os::unix::net::UnixDatagram;
use std::os::unix::process::ExitStatusExt;
use std::sync::mpsc::{self, RecvTimeoutError};

use tonic::Code;

use super::*;
use crate::kit::deadlines::{TIMEOUT, expiring};
use crate::kit::page::fetch;
use crate::kit::rig::run;
use crate::kit::scenario::page;

const READY: &str = "ready to serve client requests";

fn address(member: &Member) -> SocketAddr {
    ([127, 0, 0, 1], member.client_port).into()
}

/// Brings all keys into the engine's files, and reads them from there.
async fn hash(client: &Client) -> Result<(), Status> {
    client.maintenance.clone().hash(pb::HashRequest {}).await.map(drop)
}

/// The PID, name, arguments and niceness of a running member.
fn identity(member: &Member) -> [String; 4] {
    let pid = fs::read_to_string(member.data.join("member/lock")).unwrap();
    let read = |name| fs::read_to_string(format!("/proc/{pid}/{name}")).unwrap();
    let nice = read("stat").split(' ').nth(18).unwrap().to_owned();
    [pid.clone(), read("comm"), read("cmdline"), nice]
}

/// A link to the binary, as an operator has it.
fn link_as_etcd(member: &mut Member) -> PathBuf {
    let link = member.dir.join("etcd");
    std::os::unix::fs::symlink(binary(), &link).unwrap();
    member.binary.insert(link).clone()
}

/// The leader B meets `fault` in its mapped file, on a thread of low priority. Returns its log from
/// then on.
async fn leader_restarts_in_place(fault: fn(&Member)) -> String {
    let options = Options { args: options("lmdb").args, ..Options::default() };
    let mut cluster = filled(3, options).await;
    cluster.terminate(B).await;
    let link = link_as_etcd(&mut cluster.members[B]);
    cluster.run_until(B, READY).await;
    fs::remove_file(link).unwrap();
    cluster.let_lead(B).await;
    let (client, member) = (cluster.client(B), &cluster.members[B]);
    hash(&client).await.unwrap();
    let (before, from, address) = (identity(member), member.log_text().len(), address(member));

    let (probing, ended) = mpsc::channel::<()>();
    let prober = std::thread::spawn(move || {
        while ended.recv_timeout(expiring(Duration::from_millis(10)))
            == Err(RecvTimeoutError::Timeout)
        {
            fetch(address, "/livez").expect("the member is always alive");
        }
    });
    fault(member);
    client.hash_kv(0).await.unwrap_err();
    cluster.wait_logged(B, from, READY).await;
    is_repaired(&mut cluster, B, 1).await;
    drop(probing);
    prober.join().unwrap();

    assert_eq!(identity(&cluster.members[B]), before);
    let log = cluster.members[B].log_text().split_off(from);
    assert!(log.contains("leadership transfer finished"), "{log}");
    assert_eq!(cluster.terminate(B).await.signal(), Some(libc::SIGTERM));
    log
}

#[test]
fn a_damaged_leader_hands_over_and_stays_the_same_live_process() {
    needs::require!(Slow);
    run(leader_restarts_in_place(faults::flip_value));
}

#[test]
fn so_does_a_leader_whose_engine_crashes() {
    needs::require!(Slow);
    let log = run(leader_restarts_in_place(|member| {
        let files = faults::named(&member.data.join("member/engine-lmdb"), "mdb");
        faults::cut(&files[0], 2 * faults::BLOCK);
    }));
    assert!(log.contains("engine-lmdb has crashed") && log.contains("SIGBUS"), "{log}");
}

/// Makes a call that reads the value which [`faults::flip_value`] damages.
async fn read_by(call: &str, client: &Client, revision: i64) -> Result<(), Status> {
    let mut maintenance = client.maintenance.clone();
    match call {
        "range" => read_keys(client).await.map(drop),
        "put" => {
            let put = pb::PutRequest { key: key(150).into(), prev_kv: true, ..Default::default() };
            client.put_request(put).await.map(drop)
        }
        "watch" => {
            let mut watching = client.watch_all(1).await?;
            while watching.responses.message().await?.is_some() {}
            Ok(())
        }
        "compact" => client
            .kv
            .clone()
            .compact(pb::CompactionRequest { revision, physical: true })
            .await
            .map(drop),
        "hash" => hash(client).await,
        "hashkv" => client.hash_kv(0).await.map(drop),
        "backup" => maintenance
            .snapshot(pb::SnapshotRequest {})
            .await?
            .into_inner()
            .message()
            .await
            .map(drop),
        "defragment" => maintenance.defragment(pb::DefragmentRequest {}).await.map(drop),
        _ => unreachable!("{call}"),
    }
}

#[test]
fn the_call_that_meets_damage_is_unavailable_and_a_member_without_repair_ends() {
    needs::require!(Slow);
    for call in ["range", "put", "watch", "compact", "hash", "hashkv", "backup", "defragment"] {
        run(async {
            let mut cluster = filled(1, options("lmdb").with(&["--auto-repair=false"])).await;
            // Empties the cache of values.
            cluster.terminate(A).await;
            cluster.run_until(A, READY).await;
            let client = cluster.client(A);
            let revision = client.revision().await.unwrap();
            hash(&client).await.unwrap();
            faults::flip_value(&cluster.members[A]);
            let answer = tokio::time::timeout(TIMEOUT, read_by(call, &client, revision)).await;
            let status = answer.expect(call).expect_err(call);
            assert_eq!(status.code(), Code::Unavailable, "{call}: {status}");
            assert!(status.message().starts_with("etcdserver: "), "{call}: {status}");
            assert_eq!(cluster.wait_end(A).await.code(), Some(1), "{call}");
            let log = cluster.members[A].log_text();
            assert!(log.lines().last().unwrap().contains("--auto-repair"), "{call}: {log}");
        });
    }
}

#[test]
fn a_member_that_waits_for_help_answers_its_ports_and_systemd() {
    needs::require!(Slow);
    run(async {
        let mut cluster = filled(3, options("redb")).await;
        [A, B, C].into_iter().for_each(|node| cluster.kill(node));
        let member = &mut cluster.members[B];
        fs::write(member.data.join("member/damaged.engine"), "").unwrap();
        let socket = member.dir.join("notify");
        let systemd = UnixDatagram::bind(&socket).unwrap();
        systemd.set_read_timeout(Some(TIMEOUT)).unwrap();
        member.env.push(("NOTIFY_SOCKET", socket));
        let address = address(member);
        cluster.run_until(B, WAITING).await;

        let mut messages = [[0; 64]; 2];
        for message in &mut messages {
            systemd.recv(message).unwrap();
        }
        messages.sort_unstable();
        assert!(messages[0].starts_with(b"EXTEND_TIMEOUT_USEC="));
        assert!(messages[1].starts_with(b"STATUS=waiting to repair this member: "));
        for path in ["/livez", "/health?serializable=true", "/version", "/metrics"] {
            fetch(address, path).expect(path);
        }
        for path in ["/readyz", "/health"] {
            let head = fetch(address, path).expect_err(path).to_string();
            assert!(head.contains(" 503 "), "{path}: {head}");
        }
        // These are held for the request timeout first.
        let (v2, json) =
            tokio::join!(page(&cluster, B, "/v2/keys/a"), page(&cluster, B, "/v3/kv/range"));
        assert_eq!([v2.0, json.0], [503; 2]);
        let second = cluster.command(B).env_remove("GOFAIL_HTTP").output().unwrap();
        let said = String::from_utf8_lossy(&second.stderr);
        assert!(said.contains("is in use by process") && !said.contains(DAMAGED), "{said}");
        assert_eq!(cluster.terminate(B).await.signal(), Some(libc::SIGTERM));

        cluster.run_until(B, WAITING).await;
        let client = cluster.client(B);
        let (read, write) =
            (client.get("a").await.unwrap_err(), client.put("a", "").await.unwrap_err());
        assert_eq!((read.code(), write.code()), (Code::Unavailable, Code::Unavailable));
        assert!(read.message().contains("under repair"), "{read}");
        assert_eq!(write.message(), "there is no connection available");

        let from = cluster.members[B].log_text().len();
        [A, C].into_iter().for_each(|node| cluster.run(node));
        cluster.wait_logged(B, from, READY).await;
        is_repaired(&mut cluster, B, 1).await;
        // The same client reaches the member now, which has forced no new cluster.
        assert_eq!(client.members().await.unwrap().len(), 3);
    });
}

#[test]
fn a_finding_outlasts_a_disk_that_refuses_its_mark() {
    needs::require!(Slow);
    run(async {
        let mut cluster = filled(1, options("lmdb")).await;
        let (client, member) = (cluster.client(A), &cluster.members[A]);
        std::os::unix::fs::symlink("nowhere/mark", member.data.join("member/damaged.engine"))
            .unwrap();
        hash(&client).await.unwrap();
        faults::flip_value(member);
        hash(&client).await.unwrap_err();
        assert_eq!(cluster.wait_end(A).await.code(), Some(1));
        let log = cluster.members[A].log_text();
        let (_, after) = log.split_once("cannot record the damage on disk").expect(&log);
        // The new program has not opened the directory to find the damage again.
        assert!(
            after.contains(DAMAGED) && !after.contains("goes on from its data directory"),
            "{log}"
        );
    });
}
