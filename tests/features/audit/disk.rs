//! Tests the audit log file: its settings, rotation, the final lines at shutdown, and a hung or
//! full disk.

use std::fs;
use std::io::{BufRead, BufReader};

use futures_util::{StreamExt, stream};
use quorate_proto::etcdserverpb as pb;
use quorate_proto::health::HealthCheckRequest;
use serde_json::{Value, json};
use tonic::Code;

use super::http::send;
use super::{Log, api, lines_of, make_fifo, metric};
use crate::kit::process::wait_for;
use crate::kit::process::{Daemon, Setup};
use crate::kit::server::{Api, get, op, put_of};
use crate::kit::tmpfs::Tmpfs;

/// Makes this many lines of some 48 KiB.
async fn write_long_lines(api: &mut Api, lines: usize) {
    let deletes = vec![op::delete(&"\0".repeat(1000), "", false); 8];
    for _ in 0..lines {
        api.txn(vec![], deletes.clone(), vec![]).await.unwrap();
    }
}

/// Makes such lines until a strict member withholds its acknowledgement. Returns their number.
async fn write_until_unacknowledged(api: &mut Api) -> usize {
    let deletes = vec![op::delete(&"\0".repeat(1000), "", false); 8];
    for lines in 1..100 {
        if let Err((code, message)) = api.txn(vec![], deletes.clone(), vec![]).await {
            assert_eq!(code, Code::Unknown);
            assert!(message.contains("the request has taken effect"), "{message}");
            return lines;
        }
    }
    panic!("all were acknowledged");
}

/// Puts until the member refuses. Returns the number of puts before.
async fn put_until_refused(api: &mut Api) -> usize {
    let started = std::time::Instant::now();
    for puts in 0.. {
        let status = api.kv.put(put_of("counted")).await.expect_err("its line is not written");
        if status.code() != Code::Unknown {
            assert_eq!(status.code(), Code::Unavailable);
            assert!(status.message().contains("cannot write its audit log"), "{status}");
            return puts;
        }
        assert!(started.elapsed() < launcher::TIMEOUT, "nothing is refused");
        tokio::time::sleep(std::time::Duration::from_millis(20)).await;
    }
    unreachable!("the loop ends by its time")
}

fn wait_until_written(daemon: &Daemon) {
    wait_for("the audit log", || {
        match metric(daemon, "quorate_audit_pending_since_timestamp_seconds") {
            0.0 => Ok(()),
            since => Err(format!("a write is pending since {since}")),
        }
    });
}

#[test]
fn settings_that_would_leave_no_log_are_refused() {
    for (flags, text) in [
        (&["--audit-log-strict"][..], "it needs --audit-log"),
        (&["--audit-log-reads"], "it needs --audit-log"),
        (&["--audit-log=true"], "want the path of a file"),
        (&["--audit-log=q.log", "--log-outputs=q.log"], "--log-outputs writes there too"),
        (&["--audit-log=q.log", "--proxy=on"], "a proxy has no audit log"),
        (&["--audit-log=."], "cannot open audit log .: Is a directory"),
    ] {
        let setup = Setup::new(flags);
        let mut daemon = setup.spawn();
        assert!(!daemon.wait().success());
        assert!(daemon.log_text().contains(text), "{flags:?}: {}", daemon.log_text());
    }
}

#[tokio::test]
async fn a_stop_writes_the_last_lines_and_a_start_ends_a_torn_one() {
    use std::os::unix::fs::PermissionsExt;

    let log = Log::new();
    let setup = log.setup(&[]);
    for _ in 0..2 {
        let daemon = setup.start();
        for key in ["a", "b"] {
            assert_eq!(
                send(&setup, "POST /v3/kv/put", "", &json!({"key": key.repeat(4)}).to_string())
                    .await,
                200
            );
        }
        daemon.stop();
        fs::write(&log.path, log.text() + "{\"torn").unwrap();
    }
    let is_whole = |line| serde_json::from_str::<Value>(line).is_ok();
    let whole: Vec<bool> = log.text().lines().map(is_whole).collect();
    assert_eq!(whole, [true, true, true, true, false].repeat(2));
    assert_eq!(fs::metadata(&log.path).unwrap().permissions().mode() & 0o777, 0o600);
}

#[tokio::test]
async fn the_log_may_be_standard_output() {
    let setup = Setup::new(&["--audit-log=stdout"]);
    let mut daemon = setup.start();
    assert_eq!(send(&setup, "POST /v3/kv/put", "", r#"{"key":"YQ=="}"#).await, 200);
    daemon.signal(nix::sys::signal::Signal::SIGTERM);
    daemon.wait();
    let lines = lines_of(&daemon.stdout());
    let lines: Value = lines.iter().map(|line| json!([line["op"], line["revision"]])).collect();
    assert_eq!(lines, json!([["audit.Start", 1], ["KV.Put", 2], ["audit.Stop", 2]]));
}

#[tokio::test]
async fn rotation_loses_and_tears_no_line() {
    let log = Log::new();
    let setup = log.setup(&["--audit-log-maxsize=1"]);
    let daemon = setup.start();
    let mut api = api(&setup);
    write_long_lines(&mut api, 80).await;
    api.put("last", "").await;
    log.expect(json!({"op": "KV.Put"}));
    let files = fs::read_dir(log.path.parent().unwrap()).unwrap();
    let texts: Vec<_> =
        files.map(|file| fs::read_to_string(file.unwrap().path()).unwrap()).collect();
    assert!(texts.len() >= 4 && texts.iter().all(|text| text.len() <= 1 << 20));
    assert_eq!(texts.iter().map(|text| lines_of(text).len()).sum::<usize>(), 82);
    wait_until_written(&daemon);
    assert_eq!(metric(&daemon, "quorate_audit_lines_written_total"), 82.0);

    // As logrotate does.
    fs::rename(&log.path, log.path.with_extension("1")).unwrap();
    api.delete("last").await;
    log.expect(json!({"op": "KV.DeleteRange"}));
}

#[tokio::test]
async fn old_files_go_with_a_log_line_unless_rotation_is_off() {
    let log = Log::new();
    let old = log.path.with_file_name("audit-2020-01-01T00-00-00.000.log");
    fs::create_dir_all(old.parent().unwrap()).unwrap();
    fs::write(&old, "").unwrap();
    let mut setup = log.setup(&["--audit-log-maxsize=1", "--audit-log-maxage=1"]);
    setup.args.push("--audit-log-rotate=false".into());
    let daemon = setup.start();
    write_long_lines(&mut api(&setup), 30).await;
    api(&setup).put("last", "").await;
    log.expect(json!({"op": "KV.Put"}));
    daemon.kill();
    assert!(old.exists() && log.count(json!({"op": "KV.Txn"})) == 30);

    setup.args.pop();
    let deleted = setup.start().wait_logged("deleted an old log file");
    assert_eq!(deleted["path"], old.to_str().unwrap());
}

#[tokio::test]
async fn a_disk_that_hangs_costs_lines_and_no_request() {
    needs::require!(Slow);
    let log = Log::new();
    make_fifo(&log.path);
    let setup = log.setup(&[]);
    let daemon = setup.start();
    write_long_lines(&mut api(&setup), 400).await;
    let dropped = metric(&daemon, "quorate_audit_lines_dropped_total") as usize;
    assert!(dropped > 0);
    assert!(metric(&daemon, "quorate_audit_pending_since_timestamp_seconds") > 0.0);

    let lines = BufReader::new(fs::File::open(&log.path).unwrap()).lines().map(Result::unwrap);
    let (kept, gap) = lines.enumerate().find(|(_, line)| line.contains("audit.Gap")).unwrap();
    let gap: Value = serde_json::from_str(&gap).unwrap();
    assert_eq!((kept + dropped, &gap["dropped"]), (1 + 400, &json!(dropped)));
}

#[tokio::test]
async fn a_strict_member_refuses_writes_while_its_disk_hangs_and_keeps_leases() {
    needs::require!(Slow);
    let log = Log::new();
    make_fifo(&log.path);
    let setup = log.setup(&["--audit-log-strict", "--enable-v2"]);
    let daemon = setup.start();
    let mut api = api(&setup);
    let id = api.grant(600, 0).await.unwrap().id;
    let long = write_until_unacknowledged(&mut api).await;
    let puts = put_until_refused(&mut api).await;
    assert_eq!(send(&setup, "PUT /v2/keys/a", "", "value=b").await, 503);
    assert_eq!(send(&setup, "POST /v3/kv/put", "", r#"{"key":"YQ=="}"#).await, 503);
    assert_eq!(metric(&daemon, "quorate_audit_requests_refused_total"), 3.0);

    let found = api.range(get("counted")).await.unwrap();
    assert_eq!(found.header.unwrap().revision, 1 + puts as i64, "a refused put has no effect");
    let renewals = stream::iter([pb::LeaseKeepAliveRequest { id }]);
    let mut renewed = api.lease.lease_keep_alive(renewals).await.unwrap().into_inner();
    assert_eq!(renewed.next().await.unwrap().unwrap().ttl, 600);
    api.health.check(HealthCheckRequest::default()).await.unwrap();
    for page in ["/health", "/livez", "/readyz"] {
        assert_eq!(daemon.http(page).status, 200, "{page}");
    }

    let lines = BufReader::new(fs::File::open(&log.path).unwrap()).lines().map(Result::unwrap);
    let (kept, gap) = lines.enumerate().find(|(_, line)| line.contains("audit.Gap")).unwrap();
    assert_eq!(kept, 2 + long + puts);
    assert!(gap.ends_with(r#""dropped":0,"refused":3}"#), "{gap}");
    wait_until_written(&daemon);
    api.put("again", "").await;
}

#[tokio::test]
async fn a_strict_member_that_is_killed_has_the_line_of_each_acknowledged_change() {
    let log = Log::new();
    let setup = log.setup(&["--audit-log-strict", "--enable-v2"]);
    let daemon = setup.start();
    api(&setup).put("k", "").await;
    api(&setup).delete("k").await;
    daemon.kill();
    assert_eq!(log.count(json!({"op": "KV.DeleteRange"})), 1);

    let daemon = setup.start();
    assert_eq!(send(&setup, "PUT /v2/keys/a", "", "value=b").await, 201);
    daemon.kill();
    assert_eq!(log.count(json!({"op": "v2.PUT"})), 1);
}

#[tokio::test]
async fn a_strict_member_goes_on_when_its_full_disk_has_room_again() {
    needs::require!(Slow);
    let log = Log::new();
    let Some(disk) = Tmpfs::mount(log.path.parent().unwrap(), 1) else { return };
    let setup = log.setup(&["--audit-log-strict"]);
    let daemon = setup.start();
    log.expect(json!({"op": "audit.Start"}));
    // The disk ends within a line.
    fs::write(log.path.with_file_name("other"), vec![0; (1 << 20) - 8192]).unwrap();
    let mut api = api(&setup);
    assert_eq!(write_until_unacknowledged(&mut api).await, 1);
    let puts = put_until_refused(&mut api).await;
    wait_for("the audit log", || {
        daemon.logged("cannot write the audit log").ok_or_else(|| daemon.log_text())
    });
    disk.resize(4);
    log.expect(json!({"op": "audit.Gap", "dropped": 0, "refused": 1}));
    assert_eq!(log.count(json!({"result": "ok"})), 1 + puts);
}
