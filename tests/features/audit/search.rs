//! Tests searching with `quorate utl audit`, and the log lines that the search relies on.

use std::io::Write;
use std::path::PathBuf;
use std::process::Command;

use flate2::write::GzEncoder;
use quorate_proto::authpb::permission::Type;
use quorate_proto::etcdserverpb as pb;
use serde_json::{Value, json};

use super::{Log, api, lines_of};
use crate::kit::deck::Deck;
use crate::kit::login::{CHEAP, secure};
use crate::kit::process::binary;
use crate::kit::rig::cluster::Cluster;
use crate::kit::rig::program::Program;
use crate::kit::rig::run;
use crate::kit::server::{Api, op, put_of};

#[derive(Debug)]
struct Searched {
    code: i32,
    out: String,
    notes: String,
}

fn search(files: &[impl AsRef<[u8]>], flags: &str) -> Searched {
    let dir = tempfile::tempdir().unwrap();
    let paths: Vec<PathBuf> = (0..files.len()).map(|n| dir.path().join(format!("{n}"))).collect();
    paths.iter().zip(files).for_each(|(path, bytes)| std::fs::write(path, bytes).unwrap());
    let mut command = Command::new(binary());
    command.env("TZ", "UTC").args(["utl", "audit"]).args(paths).args(flags.split_whitespace());
    let output = command.output().unwrap();
    let [out, notes] = [output.stdout, output.stderr].map(|it| String::from_utf8(it).unwrap());
    Searched { code: output.status.code().unwrap(), out, notes }
}

/// The field `name` of each match.
fn found(files: &[impl AsRef<[u8]>], flags: &str, name: &str) -> Value {
    let searched = search(files, &format!("{flags} -w json"));
    assert_eq!(searched.code, 0, "{searched:?}");
    lines_of(&searched.out).iter().map(|line| line[name].clone()).collect()
}

/// A line in second `n` after 1970, by default of a transaction at revision `n`.
fn line(n: u32, fields: Value) -> String {
    let mut all = json!({"n": n, "member": "m1", "op": "KV.Txn", "result": "ok", "revision": n});
    all.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
    format!("{{\"time\":\"1970-01-01T00:00:{n:02}Z\",{}\n", &all.to_string()[1..])
}

fn delete(key: &str, range_end: &str, deleted: u32) -> Value {
    json!([{"op": "delete", "key": key, "range_end": range_end, "deleted": deleted}])
}

fn gzip(text: &str) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), Default::default());
    encoder.write_all(text.as_bytes()).unwrap();
    encoder.finish().unwrap()
}

#[test]
fn a_search_finds_ranges_and_leaves_out_what_changed_nothing() {
    let bare = |key| json!([{"op": "delete", "key": key}]);
    let files = [
        line(1, json!({"keys": [{"op": "put", "key": "/w/a/1"}], "certificate": "alice"})),
        line(2, json!({"keys": delete("/w", "/x", 1), "user": "alice"})),
        line(3, json!({"keys": delete("/w/a/none", "", 0), "revision": 2})),
        line(4, json!({"keys": bare("/w/a/1"), "result": "denied", "user": "e\u{1b}ve"})),
        line(5, json!({"keys": [{"op": "get", "key": "/w/a/1"}], "revision": 2})),
        line(6, json!({"keys": delete("z", "\0", 3)})),
        line(7, json!({"keys": [{"op": "put", "key_base64": "/wo="}]})),
        line(8, json!({"keys": bare("/dir"), "op": "v2.DELETE", "recursive": true})),
        line(9, json!({"keys": bare("/w/a/1"), "op": "Lock.Unlock", "revision": 2})),
    ];
    for (flags, expected) in [
        ("--prefix /w/a/ --op delete", json!([2])),
        ("--prefix /w/a/ --all", json!([1, 2, 3, 4, 5, 9])),
        ("--key /w/a/1", json!([1, 2])),
        ("--key /x", json!([])),
        (r"--key \xff\x0a --escaped", json!([6, 7])),
        ("--key /dir/a", json!([8])),
        ("--key /dirt", json!([])),
        ("--rev 2", json!([2])),
        ("--rev 2 --to-rev 6", json!([2, 6])),
        ("--user alice", json!([1, 2])),
        ("--since @3 --until @4", json!([3, 4])),
        ("--limit 2", json!([8, 9])),
    ] {
        assert_eq!(found(&files, flags, "n"), expected, "{flags}");
    }
    let Searched { out, notes, .. } = search(&files, "--rev 2");
    let head = "1970-01-01 00:00:02.000 +00:00  KV.Txn  revision=2  user=alice  member=m1";
    assert_eq!(out, format!("{head}\n    delete prefix \"/w\" (1 key)\n"));
    assert!(notes.contains("Left out 3 lines without a change"), "{notes}");
    assert!(search(&files, "").out.contains(r#"user="e\x1bve""#));
    for flags in ["--rev 5 --to-rev 2", "--key=", "--since @2 --until @1", r"--key \q --escaped"] {
        assert_eq!(search(&files, flags).code, 1, "{flags}");
    }
}

#[test]
fn a_line_that_cannot_prove_a_match_is_shown_as_uncertain() {
    let keys = json!([{"op": "delete", "key": "key"}]);
    for fields in [
        json!({"keys": keys, "result": "unknown", "revision": null, "revision_before": 4}),
        json!({"keys": [{"op": "put", "key": "other"}], "keys_omitted": 1}),
        json!({"keys": [{"op": "delete", "key": "ke", "key_length": 3}]}),
        json!({"op": "Lease.LeaseRevoke"}),
    ] {
        let files = [line(5, fields)];
        let searched = search(&files, "--key key --op delete --rev 5");
        assert!(searched.out.contains("uncertain: "), "{files:?}: {searched:?}");
        assert_eq!(search(&files, "--rev 4").out, "");
        let proof = line(6, json!({"keys": delete("key", "", 1), "revision": 5}));
        assert_eq!(found(&[&files[0], &proof], "--key key --rev 5", "n"), json!([6]));
    }
}

#[test]
fn uncertain_lines_do_not_crowd_out_the_answer() {
    let files = [
        line(1, json!({"keys": delete("k", "", 1)})),
        line(2, json!({"keys": [{"op": "put", "key": "k"}], "result": "unknown"})),
        line(3, json!({"op": "Lease.LeaseRevoke"})),
        line(4, json!({"op": "Lease.Expire", "keys": delete("m", "", 1), "keys_omitted": 9})),
    ];
    for (flags, expected) in [
        ("--key k --limit 1", json!([1])),
        ("--key k", json!([1, 2])),
        ("--key k --all", json!([1, 2, 3])),
        ("--key z --all", json!([3, 4])),
    ] {
        assert_eq!(found(&files, flags, "n"), expected, "{flags}");
    }
    assert!(search(&files, "--key k").notes.contains("1 line with unlisted keys"));
}

#[test]
fn v2_requests_are_found_by_the_keys_of_the_store() {
    let post = json!([{"op": "put", "key": "/q"}]);
    let files = [
        line(1, json!({"op": "v2.DELETE", "keys": [{"op": "delete", "key": "//e/"}]})),
        line(2, json!({"op": "v2.POST", "keys": post, "index": 5})),
        line(3, json!({"op": "v2.POST", "keys": post, "index": 6})),
        line(4, json!({"op": "v2.POST", "keys": post, "result": "unknown"})),
    ];
    assert_eq!(found(&files, "--key /e", "n"), json!([1]));
    assert_eq!(found(&files, "--key /q/00000000000000000005", "n"), json!([2, 4]));
}

#[test]
fn files_are_merged_in_any_form_or_the_cause_is_named() {
    let [a, b, c, d, e] = [1, 2, 3, 4, 5].map(|n| line(n, json!({})));
    let files = [
        format!("\u{feff}{e}\n\0\0{a}").replace('\n', "\r\n").into_bytes(),
        [gzip(&a), gzip(&c)].concat(),
        format!("{torn}\n{b}{torn}{}", d.trim_end(), torn = &a[..40]).into_bytes(),
        a[..40].into(),
        Vec::new(),
    ];
    assert_eq!(found(&files, "", "n"), json!([1, 2, 3, 4, 5]));
    let notes = search(&files, "").notes;
    assert!(notes.contains("/2: skipped 2 torn or foreign lines, first at line 1"), "{notes}");
    assert_eq!(notes.matches("warning").count(), 2, "{notes}");
    for (bad, cause) in [
        (&gzip(&b)[..30], "cannot read all of"),
        (b"\xff\xfe{\0", "UTF-16"),
        (b"\xfd7zXZ\0", "xzcat"),
        (br#"{"level":"info"}"#, "no audit line"),
    ] {
        let Searched { code, out, notes } = search(&[bad, a.as_bytes()], "-w json");
        assert!(code == 1 && out == a && notes.contains(cause), "{cause}: {out}{notes}");
    }
}

#[test]
fn a_crash_a_run_without_the_log_and_dropped_lines_show_as_holes() {
    let log = Log::new();
    let mut setup = log.setup(&[]);
    let put = |daemon: &crate::kit::process::Daemon| {
        crate::kit::process::runtime()
            .block_on(async { daemon.client().put("k", "").await.unwrap() })
    };
    let warnings = |flags| search(&[log.text()], flags).notes.matches("warning").count();
    (0..2).for_each(|_| setup.start().stop());
    assert_eq!(warnings(""), 1);
    assert!(search(&[log.text()], "").notes.contains("no start since its stop"));

    setup.args.push("--audit-log=".into());
    let daemon = setup.start();
    put(&daemon);
    daemon.stop();
    setup.args.pop();
    let daemon = setup.start();
    log.expect(json!({"op": "audit.Start", "revision": 2}));
    put(&daemon);
    daemon.kill();
    setup.start().stop();

    let gap = line(9, json!({"op": "audit.Gap", "since": "1970-01-01T00:00:01Z", "dropped": 7}));
    let notes = search(&[log.text(), gap], "--key k").notes;
    for hole in ["rose from 1 to 2", "up to revision 3 may be lost", "m1 dropped 7 lines"] {
        assert!(notes.contains(hole), "{notes}");
    }
    assert_eq!(["--rev 2", "--rev 3", "--rev 4", "--until @5"].map(warnings), [1, 1, 1, 0]);
}

#[tokio::test]
async fn keys_that_go_with_a_lease_or_in_a_long_transaction_are_found() {
    needs::require!(Slow);
    let log = Log::new();
    let setup = log.setup(&[]);
    let _daemon = setup.start();
    let mut api = api(&setup);
    for id in [7, 8] {
        api.grant(600, id).await.unwrap();
    }
    api.put_leased("revoked", "", 7).await;
    api.kv.put(pb::PutRequest { ignore_lease: true, ..put_of("revoked") }).await.unwrap();
    for id in [7, 8] {
        api.lease.lease_revoke(pb::LeaseRevokeRequest { id }).await.unwrap();
    }
    api.put("last", "").await;
    let puts = (0..127).map(|n| op::put(&format!("{n:0400}"), ""));
    api.txn(vec![], puts.chain([op::delete("last", "", false)]).collect(), vec![]).await.unwrap();
    // On a busy machine a lease may expire before its put.
    for lease in 9..20 {
        api.grant(1, lease).await.unwrap();
        if api.kv.put(pb::PutRequest { lease, ..put_of("expired") }).await.is_ok() {
            break;
        }
    }

    let keys = json!([{"op": "delete", "key": "expired", "deleted": 1}]);
    log.expect(json!({"op": "Lease.Expire", "result": "ok", "deleted": 1, "keys": keys}));
    let keys = json!([{"op": "put", "key": "revoked", "lease": "0000000000000007"}]);
    log.expect(json!({"op": "KV.Put", "revision": 3, "keys": keys}));
    for (key, revision) in [("revoked", 4), ("last", 6), ("expired", 8)] {
        let flags = format!("--key {key} --op delete");
        assert_eq!(found(&[log.text()], &flags, "revision"), json!([revision]), "{key}");
    }
    assert_eq!(found(&[log.text()], "--rev 4", "lease"), json!(["0000000000000007"]));
}

#[test]
fn a_verified_certificate_is_logged_though_it_names_no_user() {
    run(async {
        let (deck, log) = (Deck::new(), Log::new());
        let mut options = deck.options().with(&CHEAP).with(&[&log.flag()]);
        options.args.retain(|flag| flag != "--client-cert-auth");
        let cluster = Cluster::start(Program::Quorate, 1, options).await;
        let url = format!("http://127.0.0.1:{}", cluster.client_ports()[0]);
        let endpoint = tonic::transport::Endpoint::from_shared(url).unwrap();
        let mut api = Api::new(endpoint.connect_with_connector_lazy(deck.connector()));
        secure(api.clone(), &[("user", &[(Type::Readwrite, "a", "z")])]).await;
        api.kv.put(put_of("k")).await.unwrap_err();
        log.expect(json!({"result": "denied", "certificate": "user", "user": null}));
    });
}
