//! Tests starting a member from its saved key index.

use quorate_core::mvcc::save_schedule::CHANGES_MIN;
use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::request_op::Request as Op;

use crate::kit::process::{Client, Daemon, Setup, runtime};

const PUTS_A_TXN: u64 = 125;

/// Puts the keys with these numbers.
async fn put_keys(client: &Client, numbers: std::ops::Range<u64>) {
    for first in numbers.step_by(PUTS_A_TXN as usize) {
        let put = |n| {
            let (key, value) = (format!("key{n:06}").into(), vec![b'v'; 100].into());
            let put = pb::PutRequest { key, value, ..Default::default() };
            pb::RequestOp { request: Some(Op::RequestPut(put)) }
        };
        let success = (first..first + PUTS_A_TXN).map(put).collect();
        client.kv.clone().txn(pb::TxnRequest { success, ..Default::default() }).await.unwrap();
    }
}

#[test]
fn a_start_reads_the_changes_after_the_saved_index_and_then_the_engine_ahead() {
    needs::require!(Slow);
    const LATER: u64 = 4 * PUTS_A_TXN;
    let setup = Setup::new(&["--log-level=debug"]);
    let daemon = setup.start();
    runtime().block_on(async { put_keys(&daemon.client(), 0..CHANGES_MIN).await });
    daemon.stop();

    // Only a start that has used the saved index reads ahead.
    let mut daemon = setup.start();
    let ahead = |daemon: &mut Daemon| daemon.wait_logged("read the engine ahead")["bytes"].as_u64();
    assert!(ahead(&mut daemon) > Some(CHANGES_MIN * 100));
    let log = daemon.log();
    let messages = log.iter().filter_map(|line| line["msg"].as_str());
    let mut early = messages.take_while(|message| *message != "starting etcd server");
    assert!(early.any(|message| message.contains("the engine ahead")), "the start has not waited");
    let before = runtime().block_on(async {
        let client = daemon.client();
        put_keys(&client, CHANGES_MIN - LATER..CHANGES_MIN + LATER).await;
        client.delete("key000007").await.unwrap();
        // This makes the engine durable. Otherwise the changes would come back from the WAL.
        client.maintenance.clone().hash(pb::HashRequest {}).await.unwrap();
        client.hash_kv(0).await.unwrap()
    });
    daemon.kill();

    let mut daemon = setup.start();
    let found = daemon.logged("restarting local member").unwrap();
    assert_eq!(found["revision"], before.hash_revision, "the engine has all changes");
    assert!(ahead(&mut daemon) > Some((CHANGES_MIN + 2 * LATER) * 100));
    runtime().block_on(async {
        let client = daemon.client();
        assert_eq!(client.count().await.unwrap() as u64, CHANGES_MIN + LATER - 1);
        let after = client.hash_kv(0).await.unwrap();
        assert_eq!((after.hash, after.hash_revision), (before.hash, before.hash_revision));
        let last = client.get(&format!("key{:06}", CHANGES_MIN - 1)).await.unwrap().unwrap();
        assert_eq!(last.version, 2);
    });
    daemon.stop();
}
