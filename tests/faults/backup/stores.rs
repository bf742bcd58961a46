//! Tests object stores that behave differently from a plain MinIO. All use static credentials, and
//! listen on loopback.

use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::symlink;
use std::process::{Command, Stdio};
use std::time::Duration;

use super::{OFTEN, Store, assert_has, destroy, id, keys, start, succeeded, text, write};
use crate::kit::azurite::{self, Azurite};
use crate::kit::ports::free_listener;
use crate::kit::process::{Daemon, binary};
use crate::kit::rig::client::Client;
use crate::kit::rig::{self, wait_for};
use crate::kit::s3::{self, Fault, S3Proxy, S3Server};

const BRIEFLY: &str = "--backup-retention=1s";

/// Writes until retention has deleted the oldest snapshot.
async fn assert_deletes(store: &Store, client: &Client) {
    let oldest = || store.histories()[0]["first"].clone();
    let first = oldest();
    wait_for("a snapshot to expire", || async {
        write(client, 1).await;
        tokio::time::sleep(Duration::from_millis(200)).await;
        (oldest() != first).then_some(()).ok_or(first.to_string())
    })
    .await;
}

#[test]
fn azure_takes_a_backup_expires_it_and_restores_it() {
    needs::require!(Slow, Program("node"), Program("azurite-blob"));
    rig::run(async {
        let server = Azurite::start();
        let with =
            |name, value| Store { env: vec![(name, value)], ..Store::at(server.url.clone()) };
        let store = with("AZURE_STORAGE_KEY", azurite::KEY.to_owned());
        // A member ships only after the store has refused a second put of one name.
        let (mut cluster, client) = store.member(&[OFTEN, BRIEFLY]).await;
        assert_deletes(&store, &client).await;
        store.wait_for(write(&client, 5).await).await;
        let state = keys(&client, 0).await;
        destroy(&mut cluster);

        let reader = with("AZURE_STORAGE_SAS_TOKEN", azurite::sas_token("rl"));
        let (_cluster, client) = reader.restored(&[], &[]).await;
        assert_eq!(keys(&client, 0).await, state);
        let said = with("AZURE_STORAGE_SAS_TOKEN", azurite::sas_token("r")).refused("list", &[]);
        assert!(said.contains("403") && !said.contains("sig="), "{said}");
    });
}

#[test]
fn a_bucket_may_demand_a_kms_key_lack_bulk_delete_and_have_odd_names() {
    needs::require!(Slow, S3Servers);
    rig::run(async {
        let server = S3Server::minio();
        let proxy = S3Proxy::before(&server, 0);
        proxy.set_rule(|head| match head.split(' ').next()? {
            "PUT" if !head.contains(&format!("kms-key-id: {}", s3::KMS_KEY)) => {
                Some(Fault::AccessDenied)
            }
            "POST" => Some(Fault::NotImplemented),
            _ => head.contains("list-type").then_some(Fault::OddNames),
        });
        let mut store =
            Store::at(format!("{}&sse-kms-key-id={}", s3::url(proxy.address, "prod"), s3::KMS_KEY));
        let silent = free_listener();
        store.env.push(("HTTP_PROXY", format!("http://{}", silent.local_addr().unwrap())));
        let (mut cluster, client) = store.member(&[OFTEN, BRIEFLY]).await;
        assert_deletes(&store, &client).await;
        store.wait_for(write(&client, 1).await).await;
        let state = keys(&client, 0).await;
        cluster.kill(0);
        assert_eq!(store.show(&[]), state);
        assert_has(&store.ok("list", &[]), &["/log/Icon", "is not Quorate's"]);

        proxy.set_rule(|head| head.contains("/parts/").then_some(Fault::Archived));
        assert_has(&store.refused("restore", &[]), &["/parts/", "is archived"]);

        proxy.set_rule(|head| head.contains("/parts/").then_some(Fault::SlowDown));
        let mut restore = Command::new(binary());
        restore.env_clear().envs(s3::CREDENTIALS).current_dir(&store.dir).stderr(Stdio::piped());
        restore.args(["utl", "backup", "restore", "--from", &store.url]);
        let mut restore = Daemon::of(restore, proxy.address);
        crate::kit::process::wait_for("the restore to say that it waits", || {
            let said = restore.log_text();
            said.contains("SlowDown: injected; trying again").then_some(()).ok_or(said)
        });
        proxy.set_rule(|_| None);
        assert!(restore.wait().success(), "{}", restore.log_text());
    });
}

#[test]
fn tools_do_not_list_merged_segments_and_get_past_histories_that_they_may_not_read() {
    needs::require!(Slow, S3Servers);
    rig::run(async {
        let server = S3Server::minio();
        let proxy = S3Proxy::before(&server, 0);
        let [store, direct] = [proxy.address, server.address].map(|at| Store::at(s3::url(at, "")));
        proxy.set_rule(|head| {
            (head.contains("log%2F") && !head.contains("start-after"))
                .then_some(Fault::AccessDenied)
        });
        let (mut cluster, client) = direct.member(&[OFTEN]).await;
        wait_for("a merge", || async {
            for _ in 0..20 {
                write(&client, 1).await;
                tokio::time::sleep(Duration::from_millis(15)).await;
            }
            let output = store.tool("list", &[]);
            output.status.success().then_some(()).ok_or(text(&output.stderr))
        })
        .await;
        store.assert_has_all(&client).await;

        // The next history has no merged object yet, so the proxy denies its listing.
        let (old, state) = (store.histories().remove(0), keys(&client, 0).await);
        destroy(&mut cluster);
        start(&mut cluster).await;
        let new = direct.wait_for_history("a new one", |it| id(it) != id(&old)).await;
        assert_has(
            &store.refused("show", &[]),
            &[&format!("{} is left out", id(&new)), "2 histories are open"],
        );
        assert_eq!(store.show(&["--history", id(&old)]), state);
    });
}

#[test]
fn odd_names_in_a_directory_stop_neither_members_nor_tools() {
    needs::require!(Slow);
    rig::run(async {
        let store = Store::directory();
        let (mut cluster, client) = store.member(&[OFTEN]).await;
        store.wait_for(write(&client, 1).await).await;
        cluster.terminate(0).await;
        for dir in [store.root(), store.root().join(id(&store.histories()[0])).join("log")] {
            for name in [&b"caf\xe9.txt"[..], b"Icon\r"] {
                fs::write(dir.join(OsStr::from_bytes(name)), "").unwrap();
            }
            for (link, target) in [("here", "."), ("circle", "circle"), ("dangling", "absent")] {
                symlink(target, dir.join(link)).unwrap();
            }
        }
        start(&mut cluster).await;
        write(&cluster.client(0), 1).await;
        store.assert_has_all(&cluster.client(0)).await;
        let listed = store.tool("list", &[]);
        assert_has(&succeeded(&listed), &["/log/caf", "/log/Icon", "/log/circle"]);
        assert_has(&text(&listed.stderr), &["caf", "is not Quorate's"]);
    });
}

#[test]
fn a_restored_cluster_ships_where_a_missing_object_is_forbidden() {
    needs::require!(Slow, S3Servers);
    rig::run(async {
        let server = S3Server::minio();
        let proxy = S3Proxy::before(&server, 0);
        proxy.set(&[Fault::DeniedIfMissing]);
        let store = Store::at(s3::url(proxy.address, "prod"));
        let (mut cluster, _) = store.member(&[OFTEN]).await;
        destroy(&mut cluster);
        store.restore(&cluster, &[]);
        start(&mut cluster).await;
        write(&cluster.client(0), 1).await;
        store.assert_has_all(&cluster.client(0)).await;
    });
}
