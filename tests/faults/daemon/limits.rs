//! Tests the limits that a running member enforces: the space quota, lease TTLs and history
//! retention.

use std::os::unix::fs::{MetadataExt, chown};
use std::time::{Duration, Instant};

use quorate_proto::etcdserverpb as pb;
use quorate_proto::mvccpb::event::EventType;
use tonic::Code;

use crate::kit::deadlines::LONG_TTL;
use crate::kit::process::{Client, Setup, TIMEOUT, revision, runtime};
use crate::kit::rig;
use crate::kit::server::{kv, op, put_of};

const NO_SPACE: &str = "etcdserver: mvcc: database space exceeded";

#[test]
fn a_cpu_is_left_to_the_actors_unless_the_threads_are_set() {
    let cpus = std::thread::available_parallelism().unwrap().get();
    for (flags, expected) in
        [(&[][..], (cpus - 1).clamp(1, 8)), (&["--transport-threads=11"][..], 11)]
    {
        let setup = Setup::new(flags);
        let daemon = setup.start();
        // A thread takes its name a moment after its start.
        crate::kit::process::wait_for("the transport threads", || {
            let threads = std::fs::read_dir(format!("/proc/{}/task", daemon.pid())).unwrap();
            let names = threads.map(|thread| std::fs::read(thread.unwrap().path().join("comm")));
            let count = names.flatten().filter(|name| name == b"transport\n").count();
            if count == expected { Ok(()) } else { Err(format!("there are {count}")) }
        });
        daemon.stop();
    }
}

#[test]
fn memory_is_locked_if_that_is_asked_for_and_permitted() {
    let locked = |daemon: &crate::kit::process::Daemon| {
        let status = std::fs::read_to_string(format!("/proc/{}/status", daemon.pid())).unwrap();
        let line = status.lines().find_map(|line| line.strip_prefix("VmLck:")).unwrap();
        line.trim().trim_end_matches(" kB").parse::<u64>().unwrap()
    };
    let mut setup = Setup::new(&[]);
    let daemon = setup.start();
    assert_eq!(locked(&daemon), 0);
    daemon.stop();
    setup.args = vec!["--memory-mlock".to_string()];
    let mut daemon = setup.spawn();
    let told = crate::kit::process::wait_for("an end of the start", || {
        let told = ["ready to serve client requests", quorate::daemon::NOT_STARTED];
        told.into_iter().find_map(|message| daemon.logged(message)).ok_or_else(|| daemon.log_text())
    });
    if told["level"] == "info" {
        assert!(locked(&daemon) > 0);
        daemon.stop();
    } else {
        needs::forbidden("this process may not lock memory");
        daemon.wait();
    }

    // A limit is not relied on, as the process would end when it reaches it.
    if std::fs::metadata(&setup.data).unwrap().uid() == 0 {
        const NOBODY: u32 = 65534;
        if !crate::kit::process::may_run_as(NOBODY) {
            return;
        }
        setup = Setup::new(&["--memory-mlock"]);
        setup.data = setup.temp.path().to_path_buf();
        chown(&setup.data, Some(NOBODY), None).unwrap();
        setup.user = Some(NOBODY);
    }
    setup.locked_bytes_max = Some(1 << 16);
    let said = setup.refused();
    assert!(
        said.starts_with("--memory-mlock: mlock error: ") && said.contains("IPC_LOCK"),
        "{said}"
    );
}

#[test]
fn at_the_quota_writes_stop_until_space_is_made_and_the_alarm_disarmed() {
    let flags = ["--quota-backend-bytes=16777216", "--auto-disarm-nospace=false"];
    let setup = Setup::new(&flags);
    let daemon = setup.start();
    let filled = runtime().block_on(async {
        let client = daemon.client();
        let member = client.status().await.unwrap().header.unwrap().member_id;
        assert_eq!(client.status().await.unwrap().db_size_quota, 16_777_216);
        let mut filled = 0;
        let error = loop {
            match client.put(&format!("k{filled:03}"), vec![b'v'; 200_000]).await {
                Ok(_) => filled += 1,
                Err(error) => break error,
            }
            assert!(filled < 200, "40 MB fit into 16");
        };
        assert!(filled > 20, "{filled}");
        assert_eq!((error.code(), error.message()), (Code::ResourceExhausted, NO_SPACE));
        let alarms = client.alarms().await.unwrap();
        assert_eq!(alarms.len(), 1);
        assert_eq!((alarms[0].member_id, alarms[0].alarm()), (member, pb::AlarmType::Nospace));
        assert!(client.status().await.unwrap().errors.iter().any(|e| e.contains("NOSPACE")));
        refuses_what_grows(&client).await;
        filled
    });
    assert_eq!(daemon.http("/health").status, 503);
    daemon.kill();

    // A restart makes no space and forgets no alarm.
    let daemon = setup.start();
    assert_eq!(daemon.http("/health").status, 503);
    runtime().block_on(async {
        let client = daemon.client();
        assert_eq!(client.alarms().await.unwrap().len(), 1);
        refuses_what_grows(&client).await;
        // Reads and deletes go on.
        assert_eq!(client.get("k001").await.unwrap().unwrap().value.len(), 200_000);
        for n in 1..filled {
            assert_eq!(client.delete(&format!("k{n:03}")).await.unwrap().deleted, 1);
        }
        let deletion = pb::TxnRequest {
            success: vec![pb::RequestOp {
                request: Some(pb::request_op::Request::RequestDeleteRange(
                    pb::DeleteRangeRequest { key: "none".into(), ..Default::default() },
                )),
            }],
            ..Default::default()
        };
        assert!(client.kv.clone().txn(deletion).await.unwrap().into_inner().succeeded);
        let revision = client.revision().await.unwrap();
        client.compact(revision, true).await.unwrap();
        let before = client.status().await.unwrap();
        client.maintenance.clone().defragment(pb::DefragmentRequest {}).await.unwrap();
        let after = client.status().await.unwrap();
        assert!(after.db_size < 4 << 20, "{} of {}", after.db_size, before.db_size);
        // Free space is not enough: an operator has to disarm the alarm.
        refuses_what_grows(&client).await;
        let request = pb::AlarmRequest {
            action: pb::alarm_request::AlarmAction::Deactivate as i32,
            member_id: client.alarms().await.unwrap()[0].member_id,
            alarm: pb::AlarmType::Nospace as i32,
        };
        client.maintenance.clone().alarm(request).await.unwrap();
        assert_eq!(client.alarms().await.unwrap(), []);
        client.put("again", "yes").await.unwrap();
        client.grant(LONG_TTL).await.unwrap();
    });
    assert_eq!(daemon.http("/health").status, 200);
    daemon.stop();
    let daemon = setup.start();
    runtime().block_on(async {
        assert_eq!(daemon.client().alarms().await.unwrap(), []);
        daemon.client().put("again", "and again").await.unwrap();
    });
    daemon.stop();
}

async fn refuses_what_grows(client: &Client) {
    let put = client.put("more", "x").await.unwrap_err();
    assert_eq!((put.code(), put.message()), (Code::ResourceExhausted, NO_SPACE));
    let grant = client.grant(LONG_TTL).await.unwrap_err();
    assert_eq!((grant.code(), grant.message()), (Code::ResourceExhausted, NO_SPACE));
    let txn = pb::TxnRequest {
        success: vec![pb::RequestOp {
            request: Some(pb::request_op::Request::RequestPut(pb::PutRequest {
                key: "more".into(),
                ..Default::default()
            })),
        }],
        ..Default::default()
    };
    let txn = client.kv.clone().txn(txn).await.unwrap_err();
    assert_eq!((txn.code(), txn.message()), (Code::ResourceExhausted, NO_SPACE));
}

#[test]
fn a_request_or_a_message_that_is_too_large_is_refused() {
    let setup = Setup::new(&["--max-request-bytes=10000"]);
    let daemon = setup.start();
    runtime().block_on(async {
        let client = daemon.client();
        client.put("fits", vec![b'v'; 9_000]).await.unwrap();
        let error = client.put("large", vec![b'v'; 11_000]).await.unwrap_err();
        assert_eq!(
            (error.code(), error.message()),
            (Code::InvalidArgument, "etcdserver: request is too large")
        );
        let error = client.put("huge", vec![b'v'; 600_000]).await.unwrap_err();
        assert_eq!(error.code(), Code::ResourceExhausted);
        assert!(error.message().starts_with("grpc: received message larger than max"), "{error}");
        assert_eq!(client.count().await.unwrap(), 1);
    });
    daemon.stop();
}

/// Only lower bounds are checked here. The simulator checks that a lease lives on in time.
#[test]
fn a_lease_expires_in_time_and_keepalives_prevent_it() {
    needs::require!(Slow);
    const TTL: i64 = 4;
    let ttl = Duration::from_secs(TTL.unsigned_abs());
    let setup = Setup::new(&[]);
    let daemon = setup.start();
    runtime().block_on(async {
        let client = daemon.client();
        // On a busy machine, a lease may run out before it has its keys.
        let leased = async |prefix: &str| {
            rig::wait_for("a lease with keys", || async {
                let granted = Instant::now();
                let lease = client.grant(TTL).await.unwrap();
                let put = |name| {
                    let put = pb::PutRequest { lease, ..put_of(&format!("{prefix}-{name}")) };
                    op::any(pb::request_op::Request::RequestPut(put))
                };
                let txn =
                    pb::TxnRequest { success: vec![put("a"), put("b")], ..Default::default() };
                let reply = client.kv.clone().txn(txn).await.map_err(|error| error.to_string())?;
                Ok((lease, granted, revision(&reply.into_inner().header)))
            })
            .await
        };
        // Returns the time at which the keys were seen to be deleted, both in the same revision.
        let expired = async |prefix: &str, lease: i64, put_at: i64| {
            let (_sender, mut responses) = client.watch_all(put_at + 1).await.unwrap();
            let deleted = loop {
                let next = tokio::time::timeout(TIMEOUT, responses.message()).await;
                let events = next.expect("the lease expires").unwrap().unwrap().events;
                let deletes = events.iter().filter(|event| event.r#type() == EventType::Delete);
                let deleted = deletes.map(|event| kv(event.kv.as_ref().unwrap()));
                let own =
                    Vec::from_iter(deleted.filter(|kv| kv.key.starts_with(prefix.as_bytes())));
                if !own.is_empty() {
                    break own;
                }
            };
            let seen = Instant::now();
            let [a, b] = &deleted[..] else { panic!("{deleted:?}") };
            assert_eq!(a.mod_revision, b.mod_revision);
            assert!(client.get(&format!("{prefix}-a")).await.unwrap().is_none());
            assert_eq!(client.time_to_live(lease).await.unwrap().ttl, -1);
            seen
        };
        let (left, left_granted, left_at) = leased("left").await;
        let (kept, kept_granted, kept_at) = leased("kept").await;
        // Returns a time before the last renewal.
        let renewing = async {
            let (beats, receiver) = tokio::sync::mpsc::channel(4);
            let requests = tokio_stream::wrappers::ReceiverStream::new(receiver);
            let mut answers =
                client.lease.clone().lease_keep_alive(requests).await.unwrap().into_inner();
            let mut renewed = kept_granted;
            while renewed < kept_granted + ttl {
                let sent = Instant::now();
                beats.send(pb::LeaseKeepAliveRequest { id: kept }).await.unwrap();
                let answer = answers.message().await.unwrap().unwrap();
                if answer.ttl == 0 {
                    assert!(renewed.elapsed() >= ttl, "{:?}", renewed.elapsed());
                    break;
                }
                assert_eq!((answer.id, answer.ttl), (kept, TTL));
                renewed = sent;
                tokio::time::sleep(Duration::from_millis(300)).await;
            }
            renewed
        };
        let (left_end, kept_end, renewed) =
            tokio::join!(expired("left", left, left_at), expired("kept", kept, kept_at), renewing);
        assert!(left_end >= left_granted + ttl, "{:?}", left_end - left_granted);
        assert!(kept_end >= renewed + ttl, "{:?}", kept_end - renewed);
    });
    daemon.stop();
}

/// The simulator checks that their time begins anew, in `tests/faults/sim/tests/seeds/idle.rs`.
#[test]
fn leases_outlive_the_process() {
    let setup = Setup::new(&[]);
    let daemon = setup.start();
    let runtime = runtime();
    let lease = runtime.block_on(async {
        let client = daemon.client();
        let lease = client.grant(1000).await.unwrap();
        client.put_with("leased", "v", lease).await.unwrap();
        client.put("none", "v").await.unwrap();
        lease
    });
    daemon.kill();
    let daemon = setup.start();
    runtime.block_on(async {
        let client = daemon.client();
        let found = client.time_to_live(lease).await.unwrap();
        assert_eq!((found.granted_ttl, &found.keys[..]), (1000, &["leased".into()][..]));
        let least = 1000 - TIMEOUT.as_secs().cast_signed();
        assert!((least..=1001).contains(&found.ttl), "{found:?}");
        assert_eq!(client.count().await.unwrap(), 2);
        assert_eq!(client.get("leased").await.unwrap().unwrap().lease, lease);
    });
    // The stop waits for connections that this would leave open.
    drop(runtime);
    daemon.stop();
}

#[test]
fn history_is_compacted_by_itself() {
    let setup = Setup::new(&["--auto-compaction-retention=1s"]);
    let mut daemon = setup.start();
    runtime().block_on(async {
        let client = daemon.client();
        let mut last = 0;
        for n in 0..10 {
            last = client.put("k", format!("{n}")).await.unwrap();
        }
        let deadline = Instant::now() + TIMEOUT;
        while client.hash_kv(0).await.unwrap().compact_revision < last {
            assert!(Instant::now() < deadline, "nothing is compacted");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        let error = client.get_at("k", last - 1).await.unwrap_err();
        assert_eq!(
            (error.code(), error.message()),
            (Code::OutOfRange, "etcdserver: mvcc: required revision has been compacted")
        );
        assert_eq!(client.get("k").await.unwrap().unwrap().value, "9");
    });
    daemon.wait_logged("completed auto compaction");
    daemon.wait_logged("finished scheduled compaction");
    daemon.stop();
}

#[test]
fn slow_calls_are_logged_and_counted_without_their_values() {
    let flags = ["--warning-apply-duration=1ns", "--warning-unary-request-duration=1ns"];
    let setup = Setup::new(&flags);
    let daemon = setup.start();
    runtime().block_on(async {
        let client = daemon.client();
        client.put("slow", "a secret").await.unwrap();
        assert_eq!(client.get("slow").await.unwrap().unwrap().value, "a secret");
        let error = client.get_at("slow", 1000).await.unwrap_err();
        assert_eq!(error.code(), Code::OutOfRange);
    });
    let put = r#"key:"slow" value_size:8"#;
    let (applied, read, calls) = crate::kit::process::wait_for("the lines of all calls", || {
        let log = daemon.log();
        let slow = |request: String| {
            let is_it = |line: &&serde_json::Value| line["request"] == *request;
            log.iter().filter(is_it).cloned().collect::<Vec<_>>()
        };
        let (applied, read) = (slow(format!("put:<{put}>")), slow(r#"key:"slow""#.to_string()));
        let of_kv = |line: &&serde_json::Value| {
            let method = line["response type"].as_str().unwrap_or_default();
            line["msg"] == "request stats" && method.starts_with("/etcdserverpb.KV/")
        };
        let calls: Vec<_> = log.iter().filter(of_kv).cloned().collect();
        match (applied.first(), read.first(), calls.len()) {
            (Some(applied), Some(read), 3) => Ok((applied.clone(), read.clone(), calls)),
            _ => Err(daemon.log_text()),
        }
    });
    for line in [&applied, &read] {
        assert_eq!(
            (&line["msg"], &line["level"]),
            (&"apply request took too long".into(), &"warn".into())
        );
        assert_eq!(line["expected-duration"], "1ns");
        assert!(line["took"].as_str().unwrap().ends_with('s'), "{line}");
    }
    assert_eq!((&applied["prefix"], &read["prefix"]), (&"".into(), &"read-only range ".into()));
    assert!(read["response"].as_str().unwrap().starts_with("range_response_count:1 size:"));
    let expected = [
        ("/etcdserverpb.KV/Put", "Ok", 1, 0, put),
        ("/etcdserverpb.KV/Range", "Ok", 0, 1, r#"key:"slow""#),
        ("/etcdserverpb.KV/Range", "OutOfRange", 0, 0, r#"key:"slow" revision:1000"#),
    ];
    for (line, (method, code, asked, answered, content)) in calls.iter().zip(expected) {
        assert_eq!(
            (&line["response type"], &line["response code"]),
            (&method.into(), &code.into())
        );
        assert_eq!(
            (&line["request count"], &line["response count"]),
            (&asked.into(), &answered.into())
        );
        assert_eq!(line["request content"], content);
        assert!(line["request size"].as_u64().unwrap() > 5, "{line}");
        assert_eq!(line["response size"].as_u64().unwrap() > 0, code == "Ok", "{line}");
        assert!(line["remote"].as_str().unwrap().starts_with("127.0.0.1:"), "{line}");
        assert!(line["start time"].as_str().unwrap().ends_with('Z'), "{line}");
        assert!(line["time spent"].as_str().unwrap().ends_with('s'), "{line}");
    }
    assert!(!daemon.log_text().contains("secret"));
    let page = crate::kit::page::parse(&daemon.http("/metrics").body);
    assert!(page["etcd_server_slow_apply_total"].samples[""] >= 2.0);
    let durations = &page["etcd_server_request_duration_seconds"].samples;
    assert!(durations.iter().any(|(labels, _)| labels.contains("Put")), "{durations:?}");
    daemon.stop();
}
