//! Tests that a mistake in the backup settings deletes nothing, exposes nothing, and is logged.

use super::outage::wait_until;
use super::{OFTEN, Store, assert_has, keys, start, write};
use crate::kit::process::Setup;
use crate::kit::rig;
use crate::kit::rig::cluster::Options;

#[test]
fn the_members_with_the_key_ship_for_a_leader_without_it() {
    needs::require!(Slow);
    rig::run(async {
        let store = Store::directory();
        let public = store.keygen("key");
        let mut cluster = store.prepare(3, Options::default().with(&[OFTEN]));
        for member in &mut cluster.members {
            member.args.push(format!("--backup-public-key={public}"));
        }
        start(&mut cluster).await;
        store.wait_for(1).await;
        cluster.terminate(0).await;
        cluster.members[0].args.pop();
        start(&mut cluster).await;
        cluster.let_lead(0).await;
        store.wait_for(write(&cluster.client(0), 3).await).await;
        cluster.wait_logged(0, 0, "has no --backup-public-key").await;
        wait_until(&cluster, "failures_total", |count| count > 0.0).await;
        wait_until(&cluster, "unshipped_age_seconds", |age| age == 0.0).await;
        wait_until(&cluster, "uploaded_bytes_total", |bytes| bytes == 0.0).await;
        assert_eq!(store.show(&["--private-key=key"]), keys(&cluster.client(0), 0).await);

        cluster.terminate(0).await;
        cluster.members[0].args.push("--backup-allow-unencrypted".to_owned());
        start(&mut cluster).await;
        cluster.let_lead(0).await;
        store.wait_for_history("a clear snapshot", |it| !it["keys"][1].is_null()).await;
        assert_has(
            &store.ok("list", &[]),
            &[&format!("is encrypted to {public}"), "NOT encrypted"],
        );
    });
}

#[test]
fn a_start_logs_its_retention_and_a_doubtful_store() {
    needs::require!(Slow);
    let store = Store::directory();
    let first = Setup::new(&[]);
    first.start().stop();
    for (given, logged, warning) in [
        ("6m", "6 minutes", "the store has no backup of this cluster"),
        ("4w", "28 days", "on the member's own file system"),
        ("6M", "unlimited", "may mean minutes or months"),
    ] {
        let flags = ["--backup-to", &store.url, "--backup-retention", given];
        let setup = Setup::on(first.data.clone(), &flags);
        let member = setup.start();
        assert_eq!(member.logged("continuous backup is on").unwrap()["retention"], logged);
        crate::kit::process::wait_for(warning, || {
            member.log_text().contains(warning).then_some(()).ok_or(member.log_text())
        });
        member.stop();
    }
}

#[test]
fn a_restart_right_after_a_raft_snapshot_leaves_no_gap() {
    needs::require!(Slow);
    rig::run(async {
        let store = Store::directory();
        let (mut cluster, _) = store.member(&[OFTEN, "--snapshot-count=1"]).await;
        for writes in 1..=4 {
            store.wait_for(write(&cluster.client(0), writes).await).await;
            cluster.terminate(0).await;
            start(&mut cluster).await;
        }
        store.wait_for(write(&cluster.client(0), 1).await).await;
        assert_eq!(store.histories().len(), 1);
    });
}
