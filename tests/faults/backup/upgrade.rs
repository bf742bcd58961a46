//! Tests compatibility with backups and members of release 0.3.0.

use std::path::{Path, PathBuf};

use super::{OFTEN, Store, keys, start, write};
use crate::kit::process::{binary, copy_dir};
use crate::kit::rig;
use crate::kit::rig::cluster::Options;
use crate::kit::scenario::metric;

#[test]
fn a_backup_of_release_0_3_0_restores() {
    needs::require!(Slow);
    rig::run(async {
        let store = Store::directory();
        let written =
            Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/faults/backup/release-0.3.0");
        copy_dir(&written, &store.root());
        store.ok("verify", &[]);
        assert_eq!(store.histories()[0]["flaws"], serde_json::json!([]));
        let (_cluster, client) = store.restored(&[], &[]).await;
        let found = keys(&client, 0).await;
        let found: Vec<_> = found.iter().map(|it| (&it.key[..], &it.value[..])).collect();
        assert_eq!(found, [(&b"a"[..], &b"in the snapshot"[..]), (b"c", b"in the log")]);
    });
}

#[test]
#[ignore = "needs the program of release 0.3.0 or later in UPGRADE_FROM"]
fn a_rolling_upgrade_and_the_way_back_continue_the_history() {
    let old =
        PathBuf::from(std::env::var_os("UPGRADE_FROM").expect("UPGRADE_FROM names a program"));
    rig::run(async {
        let mut store = Store::directory();
        let options = Options { binary: Some(old.clone()), ..Options::default() };
        let mut cluster = store.prepare(3, options.with(&[OFTEN]));
        start(&mut cluster).await;
        store.wait_for(1).await;
        super::shipping::write_until_merged(&store, &cluster.client(0)).await;
        store.assert_has_all(&cluster.client(0)).await;
        for node in 0..3 {
            cluster.terminate(node).await;
            cluster.members[node].binary = Some(binary().into());
            cluster.members[node].args.push("--backup-check-interval=200ms".to_owned());
            start(&mut cluster).await;
            for leader in [node, 2] {
                cluster.let_lead(leader).await;
                store.wait_for(write(&cluster.client(leader), 100).await).await;
            }
        }
        store.wait_for_history("a check", |it| it["check"]["index"] == it["last"]["index"]).await;
        for node in 0..3 {
            assert_eq!(metric(&cluster, node, "quorate_backup_flaws_total").await, 0.0);
        }
        for program in [binary().into(), old] {
            store.program = program;
            store.assert_has_all(&cluster.client(0)).await;
            assert_eq!(store.histories().len(), 1);
        }
        for node in 0..3 {
            cluster.terminate(node).await;
            cluster.members[node].binary = Some(store.program.clone());
            cluster.members[node].args.pop();
            start(&mut cluster).await;
            cluster.let_lead(node).await;
            store.wait_for(write(&cluster.client(node), 10).await).await;
        }
        store.program = binary().into();
        store.assert_has_all(&cluster.client(0)).await;
        assert_eq!(store.histories().len(), 1);
    });
}
