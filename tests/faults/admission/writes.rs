//! Tests that a burst of more writes than raft accepts at once is delayed, not rejected.

use futures_util::future::join_all;

use crate::kit::process::{Setup, runtime};

#[test]
fn a_burst_above_etcds_limit_on_unapplied_entries_is_served_whole() {
    needs::require!(Slow);
    const PUTS: i64 = 7000;
    let setup = Setup::new(&["--memory-budget-bytes=67108864"]).patient();
    let daemon = setup.start();
    runtime().block_on(async {
        let client = &daemon.client();
        let puts = (0..PUTS).map(|key| async move { client.put(&key.to_string(), "v").await });
        let refused = join_all(puts).await.into_iter().find_map(Result::err);
        assert!(refused.is_none(), "{refused:?}");
        assert_eq!(client.count().await.unwrap(), PUTS);
    });
    let page = daemon.http("/metrics").body;
    assert!(page.contains("quorate_memory_budget_bytes{share=\"proposals\"} 4.194304e+06\n"));
    assert!(page.contains("quorate_memory_used_bytes{share=\"proposals\"} 0\n"));
}
