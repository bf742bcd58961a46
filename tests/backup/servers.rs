//! Real S3 servers, behind a proxy that fails every third request.

use super::{OFTEN, Store, destroy, keys, start, write};
use crate::rig::cluster::Options;
use crate::rig::random::Random;
use crate::rig::{env_number, wait_for};
use crate::s3::{self, Fault, S3Proxy, S3Server};
use crate::scenario::{fill, with_own_cluster};

const FAULTS: [Fault; 6] = [
    Fault::InternalError,
    Fault::SlowDown,
    Fault::CutRequest,
    Fault::LostReply,
    Fault::CutReply,
    Fault::ErrorAfterwards,
];

async fn survives_faults(server: S3Server) {
    let seed = env_number("BACKUP_SEED", Random::fresh_seed());
    println!("BACKUP_SEED={seed}");
    let proxy = S3Proxy::before(&server, seed);
    let prefix = "prod/etcd%20main";
    let [store, direct] = [proxy.address, server.address].map(|at| Store::at(s3::url(at, prefix)));
    proxy.set(&[&FAULTS[..], &[Fault::None; 12]].concat());
    let mut cluster = store.prepare(1, Options::brisk().with(&[OFTEN]));
    start(&mut cluster).await;
    let client = cluster.client(0);
    fill(&client, 100, 10_000).await;
    direct.wait_for(1).await;
    let last = wait_for("each fault to meet a put", || async {
        let revision = write(&client, 1).await;
        let unmet = FAULTS.iter().find(|fault| proxy.count("PUT", **fault) == 0);
        unmet.map_or(Ok(revision), |fault| Err(format!("{fault:?}")))
    })
    .await;
    direct.assert_has_all(&client).await;
    assert_eq!(direct.histories().len(), 1);

    let state = keys(&client, 0).await;
    destroy(&mut cluster);
    assert_eq!(store.restore(&cluster, &[]), last);
    proxy.set(&[Fault::None]);
    cluster.options = Options::brisk().with(&[OFTEN, "--backup-retention=1s"]);
    start(&mut cluster).await;
    assert_eq!(keys(&cluster.client(0), 0).await, state);
    // Retention deletes the history before the restore.
    wait_for("the first history to expire", || async {
        let histories = direct.histories();
        let is_alone = histories.len() == 1 && histories[0]["cause"] == "restore";
        tokio::time::sleep(std::time::Duration::from_millis(200)).await;
        is_alone.then_some(()).ok_or(format!("{histories:?}"))
    })
    .await;
    direct.assert_has_all(&cluster.client(0)).await;
}

#[test]
fn minio_with_errors_throttling_and_cut_replies_loses_and_doubles_nothing() {
    needs::require!(S3Servers);
    with_own_cluster(survives_faults(S3Server::minio()));
}

#[test]
fn seaweedfs_with_errors_throttling_and_cut_replies_loses_and_doubles_nothing() {
    needs::require!(S3Servers);
    with_own_cluster(survives_faults(S3Server::seaweedfs()));
}
