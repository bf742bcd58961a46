//! Tests the contents of a cluster that is restored from a continuous backup.

use std::path::Path;
use std::process::Command;

use engine_built_in::ALL;
use quorate_proto::authpb::permission::Type;
use quorate_proto::etcdserverpb as pb;

use super::{OFTEN, Store, assert_has, destroy, keys, moment, number, start, succeeded, write};
use crate::compatibility::v2::member::Call;
use crate::kit::login::{CHEAP, Session, secure};
use crate::kit::process::files;
use crate::kit::rig::client::Client;
use crate::kit::rig::cluster::{Cluster, Options};
use crate::kit::rig::program::Program;
use crate::kit::rig::{self, wait_for};
use crate::kit::server::{Api, put_of};

/// Checks that a watcher that resumes behind `seen` is told to list again.
async fn assert_must_list_again(client: &Client, seen: i64) {
    let mut watching = client.watch_all(seen + 1).await.unwrap();
    let told = watching.responses.message().await.unwrap().unwrap();
    assert!(told.canceled && told.compact_revision > seen + 1, "{told:?}");
}

pub fn api(cluster: &Cluster) -> Api {
    let url = format!("http://127.0.0.1:{}", cluster.members[0].client_port);
    Api::new(tonic::transport::Endpoint::from_shared(url).unwrap().connect_lazy())
}

#[test]
fn a_revision_or_a_time_is_restored_and_no_revision_repeats() {
    needs::require!(Slow);
    rig::run(async {
        let store = Store::directory();
        let (_cluster, client) = store.member(&[]).await;
        let early = write(&client, 20).await;
        let (time, middle) = (moment().await, write(&client, 20).await);
        let states = [keys(&client, early).await, keys(&client, middle - 1).await];
        let newest = write(&client, 20).await;
        client.compact(newest).await.unwrap();
        store.wait_for(write(&client, 1).await).await;

        let (revision, mut seen) = ((middle - 1).to_string(), newest + 1);
        for (args, state) in [["--at", &time], ["--revision", &revision]].iter().zip(&states) {
            let (_restored, client) = store.restored(args, &[]).await;
            assert_eq!(keys(&client, 0).await, *state, "{args:?}");
            // The backup does not know the restore before this one.
            assert!(client.revision().await.unwrap() > seen, "{args:?}");
            assert_must_list_again(&client, seen).await;
            seen = write(&client, 3).await;
        }

        let unraised = ["--revision", &revision, "--bump-revision=0"];
        let (_restored, client) = store.restored(&unraised, &[]).await;
        assert_eq!(client.revision().await.unwrap(), middle - 1);
        assert_eq!(keys(&client, early).await, states[0]);
    });
}

#[test]
fn each_engine_ships_and_is_restored_into() {
    needs::require!(Slow);
    rig::run(async {
        let store = Store::directory();
        let (mut cluster, client) = store.member(&[OFTEN, "--engine=memory"]).await;
        let mut seen = write(&client, 30).await;
        let mut state = keys(&client, 0).await;
        for engine in ALL.iter().filter(|engine| engine.home(Path::new("")).is_some()) {
            store.wait_for(seen).await;
            destroy(&mut cluster);
            let flag = format!("--engine={}", engine.name());
            assert_eq!(store.restore(&cluster, &[&flag]), seen);
            cluster.options = Options::default().with(&[OFTEN, &flag]);
            start(&mut cluster).await;
            let client = cluster.client(0);
            assert_eq!(keys(&client, 0).await, state, "{flag}");
            assert_must_list_again(&client, seen).await;
            seen = write(&client, 10).await;
            state = keys(&client, 0).await;
        }
        // Without a flag, the engine stays.
        store.wait_for(seen).await;
        destroy(&mut cluster);
        store.restore(&cluster, &[]);
        start(&mut cluster).await;
        store.assert_has_all(&cluster.client(0)).await;
        assert_eq!(keys(&cluster.client(0), 0).await, state);
        for pair in store.histories().windows(2) {
            assert_eq!(
                (&pair[1]["parent"], &pair[1]["cause"]),
                (&pair[0]["id"], &"restore".into())
            );
        }
    });
}

#[test]
fn etcd_starts_on_a_snapshot_file_and_on_a_directory_of_bbolt() {
    needs::require!(Slow);
    let Some(release) = crate::kit::peers::followed() else { return };
    rig::run(async {
        let store = Store::directory();
        let (_cluster, client) = store.member(&[OFTEN]).await;
        let seen = write(&client, 30).await;
        store.wait_for(seen).await;
        let made = store.json("restore", &["--snapshot-file=backup.db"]);
        assert_has(&store.refused("restore", &["--snapshot-file=backup.db"]), &["exists"]);
        let etcdutl = |args: &[&str]| {
            let mut command = Command::new(release.join("etcdutl"));
            command.arg("snapshot").args(args);
            succeeded(&store.run(command))
        };
        let status = etcdutl(&["status", "backup.db", "-w", "json"]);
        assert_has(&status, &[&format!("\"revision\":{}", made["revision"])]);

        for is_file in [true, false] {
            let binary = Some(release.join("etcd"));
            let options = Options { binary, is_direct: true, ..Options::default() };
            let mut etcd = Cluster::prepare(Program::Quorate, 1, options);
            let member = &etcd.members[0];
            if is_file {
                etcdutl(&[
                    "restore",
                    "backup.db",
                    &format!("--name={}", member.name),
                    &format!("--data-dir={}", member.data.display()),
                    &format!("--initial-cluster={}", member.initial_cluster),
                    &format!("--initial-advertise-peer-urls={}", member.peer_url),
                ]);
            } else {
                store.restore(&etcd, &["--engine=bbolt"]);
            }
            start(&mut etcd).await;
            assert_eq!(keys(&etcd.client(0), 0).await, keys(&client, 0).await);
            assert!(write(&etcd.client(0), 1).await > number(&made["revision"]));
            assert_must_list_again(&etcd.client(0), seen).await;
        }
    });
}

#[test]
fn users_and_the_keys_of_the_v2_api_come_back() {
    needs::require!(Slow);
    rig::run(async {
        let (store, flags) = (Store::directory(), [CHEAP[0], CHEAP[1], "--enable-v2"]);
        let mut cluster = store.prepare(1, Options::default().with(&flags));
        let address = ([127, 0, 0, 1], cluster.members[0].client_port).into();
        let v2 = |method, target: &str| Call::new(method, target).reply(address).unwrap();
        // One key is in the snapshot, and the others are in the log.
        let backup_to = std::mem::take(&mut cluster.members[0].args);
        start(&mut cluster).await;
        assert_eq!(v2("PUT", "/v2/keys/app/early?value=1").status, 201);
        cluster.kill(0);
        cluster.members[0].args = backup_to;
        start(&mut cluster).await;
        store.wait_for(1).await;
        assert_eq!(v2("PUT", "/v2/keys/app/late?value=2").status, 201);
        assert_eq!(v2("POST", "/v2/keys/app/queue?value=3").status, 201);
        let tree = v2("GET", "/v2/keys/app?recursive=true&sorted=true");
        secure(api(&cluster), &[("ann", &[(Type::Readwrite, "ann/", "ann0")])]).await;
        let ann = Session::of(api(&cluster), "ann").await;
        ann.put("ann/key", "hers").await.unwrap();
        store.wait_for(2).await;
        assert!(number(&store.json("verify", &[])["histories"][0]["comparisons"]) > 0);
        let warned = store.tool("restore", &["--snapshot-file=backup.db"]);
        assert_has(&super::text(&warned.stderr), &["cannot hold the keys of the v2 API"]);

        destroy(&mut cluster);
        store.restore(&cluster, &[]);
        cluster.run_until(0, "ready to serve client requests").await;
        let again = Session::of(api(&cluster), "ann").await;
        assert_eq!(again.get("ann/key").await, Ok(Some("hers".to_owned())));
        assert_has(&again.put("other", "").await.unwrap_err().1, &["permission denied"]);
        let nobody = Session::nobody(api(&cluster));
        assert_has(&nobody.get("ann/key").await.unwrap_err().1, &["user name is empty"]);
        let old_token = ann.at(api(&cluster)).get("ann/key").await;
        assert_has(&old_token.unwrap_err().1, &["invalid auth token"]);

        let restored = v2("GET", "/v2/keys/app?recursive=true&sorted=true");
        assert_eq!(restored.json(), tree.json());
        assert!(restored.index() > tree.index() + 1_000_000);
        let resumed =
            format!("/v2/keys/app?wait=true&recursive=true&waitIndex={}", tree.index() + 1);
        assert_eq!(v2("GET", &resumed).json()["errorCode"], 401, "the index is cleared");
    });
}

#[test]
fn a_lease_starts_with_its_full_ttl() {
    needs::require!(Slow);
    rig::run(async {
        let store = Store::directory();
        let gates = "--feature-gates=LeaseCheckpoint=true,LeaseCheckpointPersist=true";
        let (cluster, client) = store.member(&[OFTEN, gates]).await;
        let mut api = api(&cluster);
        let (kept, revoked) = (api.grant(1000, 7).await.unwrap().id, 8);
        api.grant(1000, revoked).await.unwrap();
        api.put_leased("kept", "", kept).await;
        api.put_leased("revoked", "", revoked).await;
        api.lease.lease_revoke(pb::LeaseRevokeRequest { id: revoked }).await.unwrap();
        let ttl = async |client: &Client, id| {
            let request = pb::LeaseTimeToLiveRequest { id, keys: true };
            client.lease.clone().lease_time_to_live(request).await.unwrap().into_inner()
        };
        wait_for("the lease to age", || async {
            let left = ttl(&client, kept).await.ttl;
            (left < 997).then_some(()).ok_or(left.to_string())
        })
        .await;
        store.wait_for(write(&client, 1).await).await;

        let began = std::time::Instant::now();
        let (_cluster, restored) = store.restored(&[], &[gates]).await;
        let lease = ttl(&restored, kept).await;
        assert!(lease.ttl >= 999 - began.elapsed().as_secs() as i64, "{lease:?}");
        assert_eq!((lease.granted_ttl, lease.keys.len()), (1000, 1));
        assert_eq!(ttl(&restored, revoked).await.ttl, -1);
        assert_eq!(keys(&restored, 0).await, keys(&client, 0).await);
        restored.put_request(pb::PutRequest { lease: kept, ..put_of("more") }).await.unwrap();
    });
}

#[test]
fn a_dry_run_pins_the_state_and_no_restore_replaces_a_member() {
    needs::require!(Slow);
    rig::run(async {
        let store = Store::directory();
        let (_cluster, client) = store.member(&[OFTEN]).await;
        store.wait_for(write(&client, 5).await).await;
        let (flags, state) = (store.ok("restore", &["--dry-run"]), keys(&client, 0).await);
        assert_eq!(super::names(store.dir.path()), ["mount", "tmp"]);
        store.wait_for(write(&client, 5).await).await;
        let flags: Vec<&str> = flags.split_whitespace().collect();
        let (mut cluster, restored) = store.restored(&flags, &[]).await;
        assert_eq!(keys(&restored, 0).await, state);

        cluster.kill(0);
        let data = &cluster.members[0].data;
        let (before, flag) = (files(data), format!("--data-dir={}", data.display()));
        assert_has(&store.refused("restore", &[&flag]), &[data.to_str().unwrap()]);
        store.ok("restore", &[&flag, "--skip-existing"]);
        assert!(files(data) == before);
    });
}

#[test]
fn a_restored_cluster_gets_new_member_ids_unless_it_is_given_the_old_token() {
    needs::require!(Slow);
    rig::run(async {
        let store = Store::directory();
        let (cluster, _) = store.member(&[OFTEN]).await;
        let old = &cluster.members[0];
        let members = format!("--initial-cluster=a={},b=http://127.0.0.1:1", old.peer_url);
        let url = format!("--initial-advertise-peer-urls={}", old.peer_url);
        let own = ["--name=a", url.as_str()];
        // Returns the printed command, and all other lines.
        let restore = |flags: &[&str]| {
            let output = store.tool("restore", &[&[&*members][..], flags].concat());
            (succeeded(&output), super::text(&output.stderr))
        };
        let ids = |said: &str| {
            let added = said.lines().filter(|line| line.starts_with("added member"));
            added.map(str::to_owned).collect::<Vec<_>>()
        };

        let (command, first) = restore(&own);
        let (_, again) = restore(&[&own[..], &["--data-dir=again"]].concat());
        assert_eq!(ids(&first).len(), 2, "{first}");
        assert!(ids(&again).iter().all(|id| !ids(&first).contains(id)), "{first}{again}");
        assert!(!first.contains("warning"), "{first}");
        // The other member agrees, also if it has only the flags that pin the state.
        let history = super::after(&command, "--new-history ").split(' ').next().unwrap();
        assert_has(&command, &[&format!("--initial-cluster-token {history}\n")]);
        let other = ["--name=b", "--initial-advertise-peer-urls=http://127.0.0.1:1"];
        let (_, second) = restore(&[&other[..], &["--new-history", history]].concat());
        assert_eq!(ids(&second), ids(&first));

        let token = format!("--initial-cluster-token={}", old.token);
        let (_, said) = restore(&[&own[..], &["--data-dir=same", &*token]].concat());
        assert_has(&said, &["warning: the new cluster has member IDs of the old one"]);
    });
}

#[test]
fn the_auth_revision_is_raised_only_together_with_the_revision() {
    needs::require!(Slow);
    rig::run(async {
        let store = Store::directory();
        let (cluster, client) = store.member(&[OFTEN]).await;
        let anyone = Session::nobody(api(&cluster));
        anyone.add_role("role").await.unwrap();
        let before = anyone.auth_revision().await;
        store.wait_for(write(&client, 1).await).await;
        for amount in [0, 1000] {
            let (restored, _) = store.restored(&[&format!("--bump-revision={amount}")], &[]).await;
            assert_eq!(Session::nobody(api(&restored)).auth_revision().await, before + amount);
        }
    });
}
