//! Tests that an outage of the backup store affects only the backup, never the cluster, and shows
//! in the metrics.

use super::{OFTEN, Store, assert_has, id, keys, number, start, write};
use crate::kit::rig::cluster::{Cluster, Options};
use crate::kit::rig::{self, wait_for};
use crate::kit::s3::{self, Fault, S3Proxy, S3Server};
use crate::kit::scenario::{fill, metric, page};

/// Waits until the metric `quorate_backup_NAME` is `wanted`, and returns it.
pub async fn wait_until(cluster: &Cluster, name: &str, wanted: impl Fn(f64) -> bool) -> f64 {
    let name = &format!("quorate_backup_{name}");
    wait_for(name, || async {
        let value = metric(cluster, 0, name).await;
        wanted(value).then_some(value).ok_or(format!("it is {value}"))
    })
    .await
}

/// Checks that the member serves as usual while its writes wait for the store.
async fn assert_serves(cluster: &Cluster) {
    write(&cluster.client(0), 10).await;
    wait_until(cluster, "unshipped_age_seconds", |age| age > 0.0).await;
    write(&cluster.client(0), 10).await;
    for path in ["/readyz", "/livez", "/health"] {
        assert_eq!(page(cluster, 0, path).await.0, 200, "{path}");
    }
}

#[test]
fn an_absent_directory_is_bridged_up_to_the_bound_and_then_leaves_a_gap() {
    needs::require!(Slow);
    const BOUND: f64 = 200_000.0;
    rig::run(async {
        let store = Store::directory();
        let (mount, away) = (store.path("mount"), store.path("away"));
        let unmount = || std::fs::rename(&mount, &away).unwrap();
        let remount = || std::fs::rename(&away, &mount).unwrap();
        let bound = format!("--backup-backlog-bytes={BOUND}");
        let mut cluster = store.prepare(1, Options::default().with(&[OFTEN, &bound]));
        unmount();
        start(&mut cluster).await;
        let client = cluster.client(0);
        assert_serves(&cluster).await;
        wait_until(&cluster, "enabled", |on| on == 1.0).await;
        wait_until(&cluster, "shipping", |on| on == 1.0).await;
        wait_until(&cluster, "failures_total", |count| count > 0.0).await;
        wait_until(&cluster, "uploaded_bytes_total", |bytes| bytes == 0.0).await;
        wait_until(&cluster, "last_snapshot_timestamp_seconds", |time| time == 0.0).await;
        cluster.wait_logged(0, 0, "cannot ship to the backup").await;
        remount();
        store.assert_has_all(&client).await;
        wait_until(&cluster, "uploaded_bytes_total", |bytes| bytes > 0.0).await;
        let taken = wait_until(&cluster, "last_snapshot_timestamp_seconds", |at| at > 1e9).await;
        wait_until(&cluster, "unshipped_age_seconds", |age| age == 0.0).await;
        // An upload that is under way would create the directory again.
        store.wait_for_history("the first check", |it| !it["check"].is_null()).await;

        unmount();
        assert_serves(&cluster).await;
        wait_until(&cluster, "backlog_bytes", |bytes| bytes > 0.0).await;
        remount();
        store.assert_has_all(&client).await;
        wait_until(&cluster, "backlog_bytes", |bytes| bytes == 0.0).await;
        wait_until(&cluster, "gaps_total", |gaps| gaps == 0.0).await;
        let [before] = &store.histories()[..] else { panic!("{}", store.ok("list", &[])) };
        let end = number(&before["last"]["revision"]);

        unmount();
        fill(&client, 100, 10_000).await;
        wait_until(&cluster, "backlog_bytes", |bytes| bytes > BOUND / 2.0).await;
        assert!(metric(&cluster, 0, "quorate_backup_backlog_bytes").await <= BOUND);
        assert_serves(&cluster).await;
        remount();
        store.assert_has_all(&client).await;
        wait_until(&cluster, "gaps_total", |gaps| gaps == 1.0).await;
        wait_until(&cluster, "last_snapshot_timestamp_seconds", |at| at > taken).await;
        wait_until(&cluster, "unshipped_age_seconds", |age| age == 0.0).await;

        let gap = &store.json("list", &[])["gaps"][0];
        assert_eq!(number(&gap["from"]["revision"]), end, "{gap}");
        assert_eq!(number(&gap["to"]["revision"]), client.revision().await.unwrap(), "{gap}");
        assert_has(&store.ok("list", &[]), &["gap: nothing can be restored between"]);
        let within = store.refused("restore", &["--revision", &(end + 50).to_string()]);
        assert_has(&within, &["does not have revision", id(before)]);
        assert_eq!(store.show(&["--revision", &end.to_string()]), keys(&client, end).await);
    });
}

#[test]
fn a_store_that_hangs_or_refuses_holds_up_no_start_write_or_stop() {
    needs::require!(Slow, S3Servers);
    let server = S3Server::minio();
    let proxy = S3Proxy::before(&server, 0);
    let store = Store::at(s3::url(proxy.address, "outage"));
    rig::run(async {
        let flags = [OFTEN, "--backup-check-interval=200ms"];
        let mut cluster = store.prepare(1, Options::default().with(&flags));
        proxy.set(&[Fault::Hang]);
        start(&mut cluster).await;
        for fault in
            [Fault::Hang, Fault::NotFound, Fault::AccessDenied, Fault::CutRequest, Fault::Hang]
        {
            proxy.set(&[fault]);
            assert_serves(&cluster).await;
            proxy.set(&[Fault::None]);
            store.wait_for(cluster.client(0).revision().await.unwrap()).await;
            wait_until(&cluster, "unshipped_age_seconds", |age| age == 0.0).await;
        }
        assert_eq!(metric(&cluster, 0, "quorate_backup_flaws_total").await, 0.0);
        proxy.set(&[Fault::Hang]);
        write(&cluster.client(0), 5).await;
        cluster.terminate(0).await;
        assert_has(&cluster.members[0].log_text(), &["has not taken the last writes in time"]);
        proxy.set(&[Fault::None]);
        start(&mut cluster).await;
        store.assert_has_all(&cluster.client(0)).await;
        assert_eq!(store.histories().len(), 1);
    });
}

#[test]
fn a_store_without_conditional_puts_is_refused_unless_the_url_accepts_it() {
    needs::require!(Slow, S3Servers);
    let server = S3Server::minio();
    let proxy = S3Proxy::before(&server, 0);
    proxy.set(&[Fault::IgnoredCondition]);
    let store = Store::at(s3::url(proxy.address, "unconditional"));
    rig::run(async {
        let mut cluster = store.prepare(1, Options::default().with(&[OFTEN]));
        start(&mut cluster).await;
        cluster.wait_logged(0, 0, "the store ignores conditional puts").await;
        assert_serves(&cluster).await;
        assert_has(&store.refused("list", &[]), &["has no backup"]);

        cluster.kill(0);
        cluster.members[0].args = vec![format!("--backup-to={}&unsafe-overwrite=true", store.url)];
        start(&mut cluster).await;
        store.assert_has_all(&cluster.client(0)).await;
    });
}
