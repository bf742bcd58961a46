//! Tests what the clients of a real cluster see when a disk hangs.

use std::cell::Cell;
use std::time::{Duration, Instant};

use quorate_proto::etcdserverpb as pb;
use tokio::task::JoinHandle;
use tonic::Code;

use crate::kit::deadlines::LONG_TTL;
use crate::kit::process::use_debug_build;
use crate::kit::rig;
use crate::kit::rig::client::Client;
use crate::kit::rig::cluster::{Cluster, Options};
use crate::kit::rig::program::Program;
use crate::kit::rig::wait_for;
use crate::kit::scenario::{metric, page, under_load, wait_metric, with_patient_peers};

/// A lease that is kept alive over one member until the end.
struct Kept {
    id: i64,
    keeper: JoinHandle<()>,
}

impl Kept {
    async fn new(client: Client, id: i64) -> Kept {
        let request = pb::LeaseGrantRequest { ttl: LONG_TTL, id };
        client.lease.clone().lease_grant(request).await.expect("a lease");
        let key = format!("!lease/{id}");
        let put = pb::PutRequest { key: key.into(), lease: id, ..Default::default() };
        client.put_request(put).await.expect("a key on it");
        let keeper = tokio::task::spawn_local(async move {
            loop {
                // Opens a broken stream again, as clients do.
                let requests = tokio_stream::iter([pb::LeaseKeepAliveRequest { id }]);
                if let Ok(answers) = client.lease.clone().lease_keep_alive(requests).await
                    && let Ok(Some(answer)) = answers.into_inner().message().await
                {
                    assert_eq!(answer.ttl, LONG_TTL, "lease {id} is lost");
                }
                tokio::time::sleep(Duration::from_millis(300)).await;
            }
        });
        Kept { id, keeper }
    }

    /// Checks that the lease has lived all the time, and its key too.
    async fn check(self, client: &Client) {
        assert!(!self.keeper.is_finished(), "lease {} was lost", self.id);
        self.keeper.abort();
        let key = client.get(&format!("!lease/{}", self.id)).await.expect("a read");
        assert!(key.is_some_and(|key| key.version == 1), "the key of lease {}", self.id);
    }
}

/// Reads from a member again and again. Only a change of leader may fail a read.
async fn read_on(client: Client) {
    loop {
        if let Err(status) = client.revision().await {
            assert_eq!(status.code(), Code::Unavailable, "{status}");
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// The simulator has the bounds, and leases of the shortest TTL, in
/// `outages::a_leader_whose_disk_hangs_is_replaced_and_no_call_waits_long_for_that`. It has a disk
/// that is only slow in `disks::a_leader_leaves_a_slow_disk_only_if_it_has_to_wait_for_it`.
#[test]
fn a_leader_whose_disk_hangs_is_replaced_and_comes_back() {
    needs::require!(Slow);
    use_debug_build();
    let options = with_patient_peers(Options { is_direct: true, ..Options::default() });
    under_load(options, async |cluster, recorder| {
        let (old, other) = (0, cluster.client(1));
        let leases =
            [Kept::new(other.clone(), 1001).await, Kept::new(cluster.client(old), 1002).await];
        let reader = tokio::task::spawn_local(read_on(cluster.client(2)));
        cluster.let_lead(old).await;
        let before = cluster.client(old).status().await.expect("a status");
        let from = cluster.members[old].log_text().len();
        cluster.fail(old, "walBeforeSync", "pause").await;
        cluster.wait_logged(old, from, r#""cause":"stalled_disk""#).await;
        wait_for("another leader in a later term", || async {
            let status = other.status().await.map_err(|error| error.to_string())?;
            let found = ![0, before.leader].contains(&status.leader);
            let found = found && status.raft_term > before.raft_term;
            if found { Ok(()) } else { Err(format!("{status:?}")) }
        })
        .await;
        recorder.progress(60).await;

        // The old leader refuses a client that moves on, except for reads of possibly old data.
        let client = cluster.client(old).moving_on();
        wait_for("the member to know", || async {
            match client.put("!fenced", "").await {
                Err(status) if status.message() == "there is no connection available" => Ok(()),
                other => Err(format!("{other:?}")),
            }
        })
        .await;
        let read = client.get("!fenced").await.expect_err("what it has not applied it cannot tell");
        assert_eq!(read.code(), Code::Unavailable, "{read}");
        client.local_revision().await.expect("an old read");
        assert_eq!(page(cluster, old, "/livez").await.0, 200);
        assert_eq!(metric(cluster, old, "quorate_disk_stalled").await, 1.0);
        // As on etcd, this waits for the request timeout.
        assert_eq!(page(cluster, old, "/health").await.0, 503);

        cluster.fail_no_more(old, "walBeforeSync").await;
        cluster.wait_serving(old).await;
        recorder.progress(60).await;
        cluster.wait_logged(old, from, "answers again").await;
        wait_metric(cluster, old, "quorate_disk_stalled", 0.0).await;
        // A stall of the machine can look like one of the disk, so there may be more than one.
        wait_for("each stall to be logged and counted once", async || {
            let counted = metric(cluster, old, "quorate_disk_stalls_total").await;
            let logged = cluster.members[old].log_text().matches("answers again").count() as f64;
            if counted == logged { Ok(()) } else { Err(format!("{counted} for {logged}")) }
        })
        .await;
        assert!(cluster.members[old].log_text().contains("does not answer"));
        assert!(!reader.is_finished(), "a read has failed");
        reader.abort();
        for lease in leases {
            lease.check(&other).await;
        }
    });
}

/// The member still answers reads. So etcd's check, which is a read, would call it ready.
#[test]
fn a_member_alone_whose_disk_hangs_is_alive_and_not_ready() {
    use_debug_build();
    rig::run(async {
        let cluster = Cluster::start(Program::Quorate, 1, Options::brisk()).await;
        let client = cluster.client(0);
        let is = async |path: &str, status: u16| {
            let (found, body) = page(&cluster, 0, path).await;
            if found == status { Ok(()) } else { Err(format!("{path}: {found} {body}")) }
        };
        for (point, value) in [("walBeforeSync", "1"), ("raftBeforeSave", "2")] {
            wait_for("the member to be ready", || is("/readyz", 200)).await;
            cluster.fail(0, point, "pause").await;
            let writer = client.clone();
            // The call may time out meanwhile. `a_member_alone_waits_for_its_disk` checks its
            // answer.
            tokio::task::spawn_local(async move { writer.put("a", value).await });
            for (path, reason) in [
                ("/readyz", "[-]linearizable_read failed: the disk under the WAL"),
                ("/health", "\"reason\":\"DISK STALLED:the disk under the WAL"),
            ] {
                wait_for("the member to notice its disk", || is(path, 503)).await;
                let (_, body) = page(&cluster, 0, path).await;
                assert!(body.contains(reason), "{point}: {body}");
            }
            // A restart would not help, and it serves reads meanwhile.
            for path in ["/livez", "/health?serializable=true", "/readyz/serializable_read"] {
                assert_eq!(is(path, 200).await, Ok(()), "{point}");
            }
            client.revision().await.expect("a linearizable read");
            cluster.fail_no_more(0, point).await;
            wait_for("the write", || async {
                let found = client.get("a").await.map_err(|status| status.to_string())?;
                found.filter(|kv| kv.value == value).ok_or("it is not applied".to_owned())
            })
            .await;
        }
        wait_for("the member to be ready", || is("/readyz", 200)).await;
        wait_for("the member to be well", || is("/health", 200)).await;
    });
}

#[test]
fn a_member_alone_waits_for_its_disk() {
    use_debug_build();
    rig::run(async {
        let cluster = Cluster::start(Program::Quorate, 1, Options::brisk()).await;
        let client = cluster.client(0);
        let before = client.put("a", "1").await.expect("a write");
        let hangs = Duration::from_millis(1500);
        let begun = Instant::now();
        cluster.fail(0, "walBeforeSync", &format!("1*sleep({})", hangs.as_millis())).await;
        // The write succeeds three election timeouts later, and no request is refused meanwhile.
        let is_written = Cell::new(false);
        let write = async {
            let written = client.put("a", "2").await.expect("a write");
            is_written.set(true);
            (written, begun.elapsed())
        };
        let read = async {
            while !is_written.get() {
                let value = client.get("a").await.expect("a read").expect("the key").value;
                // No read sees a write that is not on the disk.
                let may_be_written = begun.elapsed() >= hangs;
                assert!(value == "1" || may_be_written && value == "2", "{value:?}");
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        };
        let ((written, took), ()) = tokio::join!(write, read);
        assert_eq!(written, before + 1);
        assert!(took >= hangs, "the disk did not hang: {took:?}");
    });
}
