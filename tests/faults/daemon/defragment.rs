//! Tests defragmentation under concurrent reads and writes.

use std::time::{Duration, Instant};

use quorate_proto::etcdserverpb as pb;
use tonic::Status;

use crate::kit::deadlines::LONG_TTL;
use crate::kit::process::{Client, Daemon, Setup, TIMEOUT, runtime};

/// The engine copies so slowly that a defragmentation lasts for [`LASTS`]: longer than a busy
/// machine takes for the calls that come meanwhile.
const SLOW: &str = "--engine-options=reclaim-mib-per-second=1";
const ROWS: usize = 160;
const ROW_BYTES: usize = 100_000;
const LASTS: Duration = Duration::from_secs(12);

async fn filled(daemon: &Daemon, rows: usize) -> Client {
    let client = daemon.client();
    for n in 0..rows {
        client.put(&format!("filled{n:03}"), vec![n as u8; ROW_BYTES]).await.unwrap();
    }
    client
}

/// Begins one; waits until it is under way.
async fn begin(daemon: &Daemon, client: &Client) -> tokio::task::JoinHandle<Result<(), Status>> {
    let mut maintenance = client.maintenance.clone();
    let call =
        tokio::spawn(
            async move { maintenance.defragment(pb::DefragmentRequest {}).await.map(|_| ()) },
        );
    let deadline = Instant::now() + TIMEOUT;
    while !under_way(daemon) {
        assert!(Instant::now() < deadline && !call.is_finished(), "no defragmentation");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    call
}

fn under_way(daemon: &Daemon) -> bool {
    crate::kit::page::parse(&daemon.http("/metrics").body)["etcd_disk_defrag_inflight"].samples[""]
        == 1.0
}

fn finished(daemon: &Daemon) -> f64 {
    let page = crate::kit::page::parse(&daemon.http("/metrics").body);
    page["etcd_disk_backend_defrag_duration_seconds"].samples[""]
}

#[test]
fn all_calls_are_answered_meanwhile() {
    needs::require!(Slow);
    let setup = Setup::new(&[SLOW]);
    let daemon = setup.start();
    runtime().block_on(async {
        let client = filled(&daemon, ROWS).await;
        let (_sender, mut watched) = client.watch_all(0).await.unwrap();
        let started = Instant::now();
        let first = begin(&daemon, &client).await;
        let others: Vec<_> = (0..2)
            .map(|_| {
                let mut maintenance = client.maintenance.clone();
                tokio::spawn(async move { maintenance.defragment(pb::DefragmentRequest {}).await })
            })
            .collect();

        let last = client.put("during", "1").await.unwrap();
        assert_eq!(client.get("during").await.unwrap().unwrap().value, "1");
        assert_eq!(watched.message().await.unwrap().unwrap().events.len(), 1);
        let lease = client.grant(LONG_TTL).await.unwrap();
        client.put_with("leased", "v", lease).await.unwrap();
        client.lease.clone().lease_revoke(pb::LeaseRevokeRequest { id: lease }).await.unwrap();
        for n in 0..10 {
            client.delete(&format!("filled{n:03}")).await.unwrap();
        }
        client.compact(last, true).await.unwrap();
        let mut snapshot =
            client.maintenance.clone().snapshot(pb::SnapshotRequest {}).await.unwrap().into_inner();
        let mut bytes = 0;
        while let Some(part) = snapshot.message().await.unwrap() {
            bytes += part.blob.len();
        }
        assert!(bytes > (ROWS - 10) * ROW_BYTES, "{bytes}");
        let hash = client.hash_kv(0).await.unwrap().hash;
        let took = started.elapsed();
        assert!(under_way(&daemon), "it has ended before the calls, after {took:?}");

        first.await.unwrap().unwrap();
        assert!(started.elapsed() >= LASTS, "{:?}", started.elapsed());
        for other in others {
            other.await.unwrap().unwrap();
        }
        // Calls that came meanwhile have shared this run.
        assert_eq!(finished(&daemon), 1.0);
        assert!(!under_way(&daemon));
        assert_eq!(client.hash_kv(0).await.unwrap().hash, hash);
        assert_eq!(client.count().await.unwrap(), ROWS as i64 - 10 + 1);
    });
    daemon.kill();
    let daemon = setup.start();
    runtime().block_on(async {
        let client = daemon.client();
        assert_eq!(client.count().await.unwrap(), ROWS as i64 - 10 + 1);
        assert_eq!(client.get("during").await.unwrap().unwrap().value, "1");
    });
    daemon.stop();
}

/// etcdctl waits for five seconds.
#[test]
fn it_goes_on_when_its_client_gives_up() {
    needs::require!(Slow);
    let setup = Setup::new(&[SLOW]);
    let mut daemon = setup.start();
    runtime().block_on(async {
        // No call has to be answered meanwhile, so half the time is long enough.
        let client = filled(&daemon, ROWS / 2).await;
        let call = begin(&daemon, &client).await;
        call.abort();
        assert!(call.await.unwrap_err().is_cancelled());
    });
    let line = daemon.wait_logged(
        "a client has given up waiting for the defragmentation, which goes on; to wait for its end, \
         defragment again with a longer time limit (etcdctl --command-timeout)",
    );
    assert_eq!(line["level"], "info");
    // Another call waits for the same run.
    runtime().block_on(async {
        let client = daemon.client();
        client.maintenance.clone().defragment(pb::DefragmentRequest {}).await.unwrap();
    });
    assert_eq!(finished(&daemon), 1.0);
    daemon.stop();
}

#[test]
fn a_member_that_stops_does_not_wait_for_it() {
    let setup = Setup::new(&[SLOW]);
    let mut daemon = setup.start();
    runtime().block_on(async {
        let client = filled(&daemon, ROWS).await;
        let call = begin(&daemon, &client).await;
        daemon.signal(nix::sys::signal::Signal::SIGTERM);
        let error = call.await.unwrap().expect_err(&daemon.log_text());
        assert!(!error.message().is_empty(), "{error:?}");
    });
    let cancelled = daemon.wait_logged("failed to defragment");
    assert_eq!(cancelled["error"], "giving space back was cancelled");
    daemon.wait();
    let daemon = setup.start();
    runtime().block_on(async {
        assert_eq!(daemon.client().count().await.unwrap(), ROWS as i64);
    });
    assert!(!setup.engine_dir().join("data.redb.new").exists());
    daemon.stop();
}
