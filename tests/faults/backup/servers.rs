//! Tests backups against real S3 servers, behind a proxy that injects errors, throttling and
//! truncated responses.

use std::io::{Read, Write};
use std::net::TcpStream;

use super::{OFTEN, Store, destroy, keys, number, start, write};
use crate::kit::rig::cluster::Options;
use crate::kit::rig::{self, wait_for};
use crate::kit::s3::{self, Fault, S3Proxy, S3Server};
use crate::kit::scenario::fill;

const FAULTS: [Fault; 7] = [
    Fault::NotFound,
    Fault::InternalError,
    Fault::SlowDown,
    Fault::CutRequest,
    Fault::LostReply,
    Fault::CutReply,
    Fault::ErrorAfterwards,
];

async fn survives_faults(server: S3Server) {
    let seed = seeded::seed("BACKUP_SEED");
    let proxy = S3Proxy::before(&server, seed);
    let prefix = "prod/etcd%20main";
    let [store, direct] = [proxy.address, server.address].map(|at| Store::at(s3::url(at, prefix)));
    // A member begins a round anew after each failure, so it gets fewer than the tools.
    proxy.set_thinning(&[&FAULTS[..], &[Fault::None; 54]].concat());
    proxy.set_for_puts(&[Fault::LostReply]);
    let mut cluster = store.prepare(1, Options::default().with(&[OFTEN]));
    start(&mut cluster).await;
    let client = cluster.client(0);
    fill(&client, 100, 10_000).await;
    direct.wait_for(1).await;
    proxy.set_for_puts(FAULTS.map(|fault| [fault, Fault::None]).as_flattened());
    let last = wait_for("each fault to meet a put", || async {
        let (revision, left) = (write(&client, 1).await, proxy.faults_left());
        (left == 0).then_some(revision).ok_or(format!("{left} are left"))
    })
    .await;
    direct.assert_has_all(&client).await;
    assert_eq!(direct.histories().len(), 1, "{}", direct.ok("list", &[]));

    let state = keys(&client, 0).await;
    destroy(&mut cluster);
    proxy.set(&[&FAULTS[..], &[Fault::None; 12]].concat());
    assert_eq!(store.restore(&cluster, &[]), last);
    proxy.set(&[Fault::None]);
    let oldest = direct.histories()[0]["first"].take();
    cluster.options = Options::default().with(&[OFTEN, "--backup-retention=1s"]);
    start(&mut cluster).await;
    assert_eq!(keys(&cluster.client(0), 0).await, state);
    // Retention shortens the new history, and leaves the one before the restore alone.
    let revision = write(&cluster.client(0), 1).await;
    let first = number(&direct.wait_for(revision).await["first"]["revision"]);
    let before = direct.histories().remove(0);
    assert_eq!(before["first"], oldest);
    wait_for("the first snapshot to expire", || async {
        let history = direct.wait_for(write(&cluster.client(0), 1).await).await;
        tokio::time::sleep(std::time::Duration::from_millis(200)).await;
        (number(&history["first"]["revision"]) > first).then_some(()).ok_or(history.to_string())
    })
    .await;
    // Retention must not run beside the checks.
    cluster.kill(0);
    cluster.options = Options::default().with(&[OFTEN]);
    start(&mut cluster).await;
    assert_eq!(direct.histories()[0], before);
    direct.assert_has_all(&cluster.client(0)).await;
}

#[test]
fn minio_with_errors_throttling_and_cut_replies_loses_and_doubles_nothing() {
    needs::require!(Slow, S3Servers);
    rig::run(survives_faults(S3Server::minio()));
}

#[test]
fn seaweedfs_with_errors_throttling_and_cut_replies_loses_and_doubles_nothing() {
    needs::require!(Slow, S3Servers);
    rig::run(survives_faults(S3Server::seaweedfs()));
}

#[test]
fn the_proxy_passes_on_a_refusal_that_comes_before_the_body_is_read() {
    needs::require!(Slow, S3Servers);
    let server = S3Server::seaweedfs();
    let proxy = S3Proxy::before(&server, 0);
    // The smaller body fits into the socket's buffer, and the larger one does not.
    for size in [12_000, 16_000_000] {
        let mut connection = TcpStream::connect(proxy.address).unwrap();
        let head = format!("PUT /backups/unsigned HTTP/1.1\r\nHost: x\r\nContent-Length: {size}");
        connection.write_all(format!("{head}\r\n\r\n{}", "x".repeat(size)).as_bytes()).unwrap();
        let mut reply = String::new();
        connection.read_to_string(&mut reply).unwrap();
        assert!(reply.starts_with("HTTP/1.1 403"), "{size} bytes: {reply:?}");
    }
}
