//! Tests watches under the smallest memory budget.

use quorate_proto::etcdserverpb as pb;

use crate::kit::server::{Kind, Member, kv, op, revision};

#[tokio::test]
async fn a_revision_above_the_share_for_watches_arrives_whole_or_in_fragments() {
    needs::require!(Slow);
    const KEYS: usize = 16;
    let member = Member::with_flags(Kind::Redb, &["--memory-budget-bytes=67108864"]).await;
    let mut api = member.api();
    let value = |n: usize| format!("{n:02}").repeat(500_000);
    for n in 0..KEYS {
        api.put(&format!("k{n:02}"), &value(n)).await;
    }
    let mut watching = api.watching();
    for fragment in [false, true] {
        let (key, range_end) = ("k".into(), "l".into());
        let create = pb::WatchCreateRequest {
            key,
            range_end,
            prev_kv: true,
            fragment,
            ..Default::default()
        };
        watching.created(create).await;
    }
    let delete =
        pb::TxnRequest { success: vec![op::delete("k", "l", false)], ..Default::default() };
    let deleted = revision(api.kv.txn(delete).await.unwrap().into_inner().header);

    // A fragment has less than 2 MiB.
    for (watch_id, events) in [(0, KEYS), (1, 2)] {
        for first in (0..KEYS).step_by(events) {
            let response = watching.next().await;
            assert_eq!((response.watch_id, revision(response.header)), (watch_id, deleted));
            assert_eq!((response.events.len(), response.fragment), (events, first + events < KEYS));
            for (n, event) in (first..).zip(&response.events) {
                assert!(kv(event.prev_kv.as_ref().unwrap()).value == value(n), "key {n}");
            }
        }
    }
    let later = api.put("k", "v").await;
    assert_eq!(revision(watching.next().await.header), later);
}

#[tokio::test]
async fn a_compaction_right_after_a_mass_delete_cancels_no_watcher() {
    needs::require!(Slow);
    const TXNS: usize = 40;
    const PUTS: usize = 100;
    let member = Member::with_flags(Kind::Redb, &["--memory-budget-bytes=67108864"]).await;
    let mut api = member.api();
    let txn = |success| pb::TxnRequest { success, ..Default::default() };
    for nth in 0..TXNS {
        let puts = (0..PUTS).map(|n| op::put(&format!("k{nth}/{n:01000}"), "v"));
        api.kv.txn(txn(puts.collect())).await.unwrap();
    }
    let mut watching = api.watching();
    let (key, range_end) = ("k".into(), "l".into());
    watching
        .created(pb::WatchCreateRequest { key, range_end, prev_kv: true, ..Default::default() })
        .await;
    api.kv.txn(txn(vec![op::delete("k", "l", false)])).await.unwrap();
    let revision = api.put("other", "v").await;
    api.kv.compact(pb::CompactionRequest { revision, physical: false }).await.unwrap();
    let deleted = watching.next().await.events;
    assert_eq!(deleted.iter().filter(|event| event.prev_kv.is_some()).count(), TXNS * PUTS);
}
