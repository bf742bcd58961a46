//! Tests `quorate rehearse` alongside real etcd members.

use std::fs;
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use launcher::{Process, wait_for};
use nix::sys::signal::Signal;
use pki::Leaf;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use super::{ROOT, ctl, enable_auth, endpoints, etcd, must, start};
use crate::kit::apiserver::ApiServer;
use crate::kit::deadlines::ctl_timeouts;
use crate::kit::deck::{Deck, flag, shows};
use crate::kit::process::binary;
use crate::kit::rig;
use crate::kit::rig::cluster::{Cluster, Options};
use crate::kit::rig::program::Program;

struct Rehearsal {
    process: Process,
    scratch: tempfile::TempDir,
}

impl Rehearsal {
    /// It sees the directory of the first member read-only, where namespaces are allowed.
    fn start(cluster: &Cluster, args: &[&str]) -> Self {
        let scratch = tempfile::tempdir().unwrap();
        let mut command = Command::new(binary());
        if needs::Need::Namespaces("-rm").is_met() {
            command = Command::new("unshare");
            command.args(["-rm", "sh", "-c", r#"mount -o bind,ro "$0" "$0" && exec "$@""#]);
            command.arg(&cluster.members[0].data).arg(binary());
        }
        command.args([
            "rehearse",
            "-wjson",
            "--keepalive-time=0",
            &flag("scratch", scratch.path()),
        ]);
        command.args(ctl_timeouts()).args(args);
        // The repository may have a `default.etcd`, which settings without a directory would name.
        command.current_dir(cluster.path());
        // A server that inherited it would not start.
        command
            .env("ETCD_CONFIG_FILE", "/nonexistent")
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        Rehearsal { process: Process::start(&mut command), scratch }
    }

    /// Returns the private directory once etcd has begun to send its snapshot.
    fn wait_for_copy(&self) -> PathBuf {
        wait_for("the copy", || {
            let dir = self.scratch.path().read_dir().unwrap().next().ok_or("no directory")?;
            let dir = dir.unwrap().path();
            let copy = dir.join("data/member.restoring/snap/db").metadata();
            if copy.is_ok_and(|file| file.len() > 0) { Ok(dir) } else { Err("no file".to_owned()) }
        })
    }

    fn output(self) -> Output {
        let output = self.process.output();
        assert_eq!(self.scratch.path().read_dir().unwrap().count(), 0, "the copy is left");
        output
    }

    fn report(self, verdict: &str) -> Value {
        let output = self.output();
        let report = super::json(&output);
        assert_eq!(report["verdict"], verdict, "{report:#}");
        let code = match verdict {
            "passed" => 0,
            "incomplete" => 7,
            _ => 1,
        };
        assert_eq!(output.status.code(), Some(code));
        report
    }
}

#[track_caller]
fn assert_step(report: &Value, step: &str, status: &str, text: &str) {
    let found = &report["steps"][step];
    assert!(
        found["status"] == status && found["text"].as_str().unwrap().contains(text),
        "{report:#}"
    );
}

fn member_flags(cluster: &Cluster) -> Vec<String> {
    cluster.command(0).get_args().map(|arg| arg.to_str().unwrap().to_owned()).collect()
}

fn revision_of(reply: &str) -> i64 {
    serde_json::from_str::<Value>(reply).unwrap()["header"]["revision"].as_i64().unwrap()
}

async fn beside(release: &str) {
    let Some(etcd) = etcd(release) else { return };
    let cluster = start(Some(&etcd), 3, &["--election-timeout=3000"]).await;
    let ports = cluster.client_ports();
    // The first segment is nearly full.
    for _ in 0..62 {
        cluster.client(0).put("large", vec![1; 1_000_000]).await.unwrap();
    }
    cluster.client(0).compact(63).await.unwrap();
    let successor = cluster.id(cluster.follower().await).await;
    enable_auth(&ports[..1]);
    let root = |line: &str| must(&ports[..1], &format!("{ROOT} {line}"));
    let grant = || root("lease grant 600").split(' ').nth(1).unwrap().to_owned();
    let lease = grant();
    root(&format!("put leased 1 --lease {lease}"));

    let (at, etcd, flags) = (endpoints(&ports), flag("etcd", &etcd), member_flags(&cluster));
    let mut args = vec![ROOT, &at, &etcd, "--hash", "--duration=3s", "--"];
    args.extend(flags.iter().map(String::as_str));
    let mut rehearsal = Rehearsal::start(&cluster, &args);
    rehearsal.wait_for_copy();
    // So all of the following falls into the rehearsal, however slow the machine is.
    rehearsal.process.pause();
    root(&format!("lease revoke {lease}"));
    root(&format!("put leased 2 --lease {}", grant()));
    for line in
        ["user add u:p", "role add r", "role grant-permission r write mine", "user grant-role u r"]
    {
        root(line);
    }
    must(&ports[..1], "--user=u:p put mine 1");
    assert!(!ctl(&ports[..1], "--user=u:p put theirs 1", "").status.success());
    root("compaction 64");
    must(&ports, &format!("{ROOT} move-leader {successor:x}"));
    for _ in 0..3 {
        let put = ctl(&ports[..1], &format!("{ROOT} put large"), &"x".repeat(1_000_000));
        assert!(put.status.success(), "{put:?}");
    }
    let last = revision_of(&root("del l --prefix -w json"));
    root("put tick 1");
    let segments = cluster.members[0].data.join("member/wal").read_dir().unwrap().flatten();
    assert_eq!(segments.filter(|it| it.path().extension().unwrap() == "wal").count(), 2);
    rehearsal.process.signal(Signal::SIGCONT);
    wait_for("the end", || rehearsal.process.ended().ok_or_else(|| root("put tick 1")));

    let report = rehearsal.report("passed");
    assert_step(&report, "data", "passed", "keys: 2, leases: 1, users: 1, roles: 1");
    assert_step(&report, "wayBack", "passed", &format!("etcd {release}"));
    let warns = |text| report["clients"].to_string().contains(text);
    assert_eq!(warns("--member-list-without-login"), release < "3.6", "{report:#}");
    assert_eq!(warns("`TimeToLive` with keys"), release == "3.4", "{report:#}");
    assert_eq!(report["clients"][0].is_null(), release == "3.7.5", "{report:#}");
    let replayed = report["steps"]["traffic"]["text"].as_str().unwrap();
    assert!(replayed.split_once("revisions 65 to ").unwrap().1.parse::<i64>().unwrap() >= last);
    assert!((0..3).all(|server| report["cost"][server]["memoryBytes"].as_u64() > Some(1 << 20)));
}

#[test]
fn beside_etcd_3_4() {
    needs::require!(Slow);
    rig::run(beside("3.4"));
}

#[test]
fn beside_etcd_3_5() {
    needs::require!(Slow);
    rig::run(beside("3.5.18"));
}

#[test]
fn beside_etcd_3_6() {
    needs::require!(Slow);
    rig::run(beside("3.6.14"));
}

#[test]
fn beside_etcd_3_7() {
    needs::require!(Slow);
    rig::run(beside("3.7.5"));
}

#[test]
fn beneath_an_api_server_with_mtls_and_a_manifest() {
    needs::require!(KubeApiserver);
    let Some(etcd) = etcd("3.5.18") else { return };
    rig::run(async {
        let deck = Deck::new();
        let options = Options { binary: Some(etcd.clone()), is_direct: true, ..deck.options() };
        let cluster = Cluster::start(Program::Quorate, 1, options).await;
        let api = ApiServer::start(&cluster, &deck, &[]).await;
        let command = [vec!["etcd".to_owned()], member_flags(&cluster)].concat();
        let manifest = cluster.path().join("etcd.yaml");
        let pod = json!({"spec": {"containers": [{"name": "etcd", "command": command}]}});
        fs::write(&manifest, pod.to_string()).unwrap();
        let mut args =
            shows(&deck.ca, &deck.write(&deck.signer.issue(&Leaf::client("root")), "root"));
        args.extend([flag("manifest", &manifest), flag("etcd", &etcd), "--duration=5s".to_owned()]);
        args.push(endpoints(&cluster.client_ports()));
        let rehearsal =
            Rehearsal::start(&cluster, &Vec::from_iter(args.iter().map(String::as_str)));
        rehearsal.wait_for_copy();
        rehearsal.process.pause();
        for n in 0..20 {
            let namespace = json!({"metadata": {"name": format!("n{n}")}});
            api.ok("POST", "/api/v1/namespaces", Some(&namespace)).await;
        }
        rehearsal.process.signal(Signal::SIGCONT);
        assert!(rehearsal.report("passed")["differences"].to_string().contains("RSA"));
    });
}

/// Returns a member of etcd 3.5, and a snapshot in which `colour` is `crimson`.
async fn with_snapshot(etcd: &Path) -> (Cluster, PathBuf) {
    let cluster = start(Some(etcd), 1, &["--enable-v2"]).await;
    let snapshot = cluster.path().join("snapshot.db");
    must(&cluster.client_ports(), "put colour crimson");
    must(&cluster.client_ports(), &format!("snapshot save {}", snapshot.display()));
    (cluster, snapshot)
}

#[test]
fn a_changed_row_fails_the_step_that_meets_it() {
    let Some(etcd) = etcd("3.5.18") else { return };
    rig::run(async {
        let (cluster, file) = with_snapshot(&etcd).await;
        let (ports, snapshot) = (cluster.client_ports(), flag("snapshot", &file));
        let script = cluster.path().join("changing-etcd");
        let change = "sed -i s/crimson/magenta/g data/member/snap/db";
        let text = format!("#!/bin/sh\n{change}\nexec {} \"$@\"\n", etcd.display());
        // Another process writes it, so that no fork of this one holds it open for writing.
        let mut write = Command::new("sh");
        write.args(["-c", r#"cat >"$0" && chmod +x "$0""#]).arg(&script);
        assert!(launcher::run(write, &text).status.success());
        let report =
            Rehearsal::start(&cluster, &[&snapshot, &flag("etcd", &script)]).report("failed");
        assert_step(&report, "wayBack", "failed", "key \"colour\" at revision 2");
        assert!(!report.to_string().contains("crimson"));

        let mut bytes = fs::read(&file).unwrap();
        while let Some(at) = bytes.windows(7).position(|it| it == b"crimson") {
            bytes[at..at + 7].copy_from_slice(b"magenta");
        }
        fs::write(&file, &bytes).unwrap();
        let report = Rehearsal::start(&cluster, &[&snapshot]).report("failed");
        assert_step(&report, "data", "failed", "SHA-256");
        assert_step(&report, "cost", "not_made", "");

        bytes.truncate(bytes.len() - 32);
        fs::write(&file, [&bytes[..], &Sha256::digest(&bytes)[..]].concat()).unwrap();
        let txn = "val(\"colour\") = \"crimson\"\n\nput seen 1\n\n\n";
        assert!(ctl(&ports, "txn", txn).status.success());
        let (at, dir) = (endpoints(&ports), flag("data-dir", &cluster.members[0].data));
        // The missing revision is the last one at first, and then lies in the middle.
        for later in [["alarm list"; 2], ["put later 1"; 2]] {
            later.into_iter().for_each(|line| drop(must(&ports, line)));
            let args = [&snapshot, &at, &dir, "--duration=0s", "--hash"];
            let report = Rehearsal::start(&cluster, &args).report("failed");
            assert_step(&report, "traffic", "failed", "key \"seen\" at revision 3");
            assert_step(&report, "hash", "failed", "at revision 2");
        }
    });
}

#[test]
fn settings_are_judged_but_not_used() {
    let Some(etcd) = etcd("3.5.18") else { return };
    rig::run(async {
        let (cluster, file) = with_snapshot(&etcd).await;
        let (snapshot, settings) = (flag("snapshot", &file), cluster.path().join("settings"));
        let report =
            Rehearsal::start(&cluster, &[&snapshot, "--", "--no-such-flag"]).report("failed");
        assert_step(&report, "settings", "failed", "no-such-flag");
        assert_step(&report, "data", "passed", "");

        fs::write(&settings, "peer-transport-security: {cert-file: /no.crt, key-file: /no.key}")
            .unwrap();
        let report = Rehearsal::start(&cluster, &[&snapshot, &flag("config-file", &settings)])
            .report("failed");
        assert_step(&report, "settings", "failed", "/no.crt");

        let unused = cluster.path().join("unused");
        let text = format!(
            "\u{feff}ETCD_DATA_DIR=\"{}\"\r\nETCD_PEER_AUTO_TLS=true\r\nGOGC=9",
            unused.display()
        );
        fs::write(&settings, text).unwrap();
        let report = Rehearsal::start(&cluster, &[&snapshot, &flag("env-file", &settings)])
            .report("incomplete");
        assert_step(&report, "settings", "passed", "");
        assert!(report["differences"].to_string().contains("Go's runtime") && !unused.exists());

        // Debian's unit sets the name and the directory, so its file lacks them.
        fs::write(&settings, "ETCD_INITIAL_ADVERTISE_PEER_URLS=http://10.0.0.1:2380\nETCD_INITIAL_CLUSTER=default=http://10.0.0.1:2380").unwrap();
        let (file, dir) = (flag("env-file", &settings), flag("data-dir", &cluster.members[0].data));
        let warnings = |args: &[&str]| {
            let output = Rehearsal::start(&cluster, args).output();
            let text = super::json(&output)["warnings"].to_string();
            ["--name is not set", "'data-dir' was empty"].map(|warning| text.contains(warning))
        };
        assert_eq!(warnings(&[&snapshot, &file, &dir, "--duration=0s"]), [false, false]);
        assert_eq!(warnings(&[&snapshot, &file]), [false, true]);
    });
}

pub fn set_v2_key(port: u16) {
    let mut set = Command::new(binary());
    let at = format!("--endpoints=http://127.0.0.1:{port}");
    set.env("ETCDCTL_API", "2").args(["ctl", &at, "set", "k", "v"]);
    assert!(launcher::run(set, "").status.success());
}

/// Rehearses with nothing but the member's own flags, and `more` behind them.
fn with_flags(cluster: &Cluster, args: &[&str], more: &[&str]) -> Rehearsal {
    let flags = member_flags(cluster);
    let flags = Vec::from_iter(flags.iter().map(String::as_str));
    Rehearsal::start(cluster, &[args, &["--"], &flags, more].concat())
}

#[test]
fn a_cluster_with_only_v2_writes_passes_at_the_endpoint_of_its_settings() {
    let Some(etcd) = etcd("3.5.18") else { return };
    rig::run(async {
        let cluster = start(Some(&etcd), 1, &["--enable-v2"]).await;
        let port = cluster.client_ports()[0];
        let binary = flag("etcd", &etcd);
        let mut rehearsal = with_flags(&cluster, &[&binary, "--duration=3s", "--strict"], &[]);
        wait_for("the end", || {
            set_v2_key(port);
            rehearsal.process.ended().ok_or_else(String::new)
        });
        assert_step(&rehearsal.report("passed"), "traffic", "passed", "v2 requests");
    });
}

#[test]
fn wrong_inputs_do_not_pass() {
    let (Some(etcd), Some(newer)) = (etcd("3.5.18"), etcd("3.7.5")) else { return };
    rig::run(async {
        let (cluster, _) = with_snapshot(&etcd).await;
        let at = endpoints(&cluster.client_ports());
        let quick = [&*at, "--duration=0s"];
        let foreign = "not the settings of the running member";
        let runs = [
            (with_flags(&cluster, &quick, &["--name=other"]), foreign),
            (Rehearsal::start(&cluster, &[&at, "--", "--log-level=info"]), foreign),
            (with_flags(&cluster, &quick, &["--log-outputs=/nonexistent/log"]), "/nonexistent"),
        ];
        for (run, why) in runs {
            assert_step(&run.report("failed"), "settings", "failed", why);
        }
        let link = cluster.path().join("etcd");
        std::os::unix::fs::symlink(binary(), &link).unwrap();
        for (binary, why) in [(&newer, "3.7"), (&link, "Quorate")] {
            let run = with_flags(&cluster, &[&at, "--duration=0s", &flag("etcd", binary)], &[]);
            assert_step(&run.report("incomplete"), "wayBack", "not_made", why);
        }

        let wal = cluster.members[0].data.join("member/wal/0000000000000000-0000000000000000.wal");
        (0..3).for_each(|_| drop(must(&cluster.client_ports(), "put later 1")));
        let value = fs::read(&wal).unwrap().windows(7).position(|it| it == b"crimson").unwrap();
        let file = fs::File::options().write(true).open(&wal).unwrap();
        file.write_all_at(b"magenta", value as u64).unwrap();
        assert_step(&with_flags(&cluster, &quick, &[]).report("failed"), "files", "failed", ".wal");

        enable_auth(&cluster.client_ports());
        let output = with_flags(&cluster, &quick, &[]).output();
        assert!(String::from_utf8_lossy(&output.stderr).contains("--user"), "{output:?}");
        // Without settings, the damaged WAL is not read.
        must(&cluster.client_ports(), &format!("{ROOT} user add plain:secret"));
        let run = Rehearsal::start(&cluster, &[&at, "--user=plain:secret", "--hash"]);
        assert_step(&run.report("incomplete"), "data", "not_made", "the role root");
    });
}

#[test]
fn certificates_that_open_connections_have_outlived_fail() {
    let Some(etcd) = etcd("3.5.18") else { return };
    rig::run(async {
        let deck = Deck::new();
        let cluster = crate::features::maintenance::with_peer_tls(&deck, Some(&etcd), 2).await;
        let good = Leaf::named("127.0.0.1");
        let (nameless, expired) = (good.clone().with_names(&[], &[]), good.clone().expired());
        for (name, leaf, why) in [
            ("m0", &nameless, "no name at all"),
            ("m0", &expired, "expired"),
            ("m1", &nameless, "could not connect to m1"),
        ] {
            deck.write(&deck.signer.issue(leaf), name);
            let report = with_flags(&cluster, &["--duration=0s"], &[]).report("failed");
            assert_step(&report, "settings", "failed", why);
            deck.write(&deck.signer.issue(&good), name);
        }
    });
}

#[test]
fn a_step_that_was_not_made_has_not_passed() {
    let Some(etcd) = etcd("3.5.18") else { return };
    rig::run(async {
        let (cluster, _) = with_snapshot(&etcd).await;
        let (port, data) = (cluster.client_ports()[0], &cluster.members[0].data);
        let at = endpoints(&[port]);
        let report = Rehearsal::start(&cluster, &[&at]).report("incomplete");
        for step in ["settings", "v2Keys", "traffic", "wayBack"] {
            assert_step(&report, step, "not_made", "");
        }
        assert_step(&report, "cost", "passed", "");

        let on = |dir| Rehearsal::start(&cluster, &[&at, "--duration=0s", &flag("data-dir", dir)]);
        assert_step(&on(data).report("incomplete"), "traffic", "not_made", "no change");
        set_v2_key(port);
        let report = on(data).report("incomplete");
        assert_step(&report, "v2Keys", "passed", "1 keys and directories are equal");
        let strict = Rehearsal::start(&cluster, &[&at, "--strict"]).output();
        assert_eq!(strict.status.code(), Some(1), "{strict:?}");

        let purged = cluster.path().join("purged");
        let segment = |dir: &Path, n: u64| dir.join(format!("member/wal/{n:016x}-{n:016x}.wal"));
        fs::create_dir_all(purged.join("member/wal")).unwrap();
        fs::hard_link(segment(data, 0), segment(&purged, 1000)).unwrap();
        assert_step(&on(&purged).report("incomplete"), "traffic", "not_made", "purged");
    });
}

#[test]
fn the_copy_is_private_outlasts_ctrl_z_is_removed_after_ctrl_c_and_needs_room() {
    let Some(etcd) = etcd("3.5.18") else { return };
    rig::run(async {
        let (cluster, file) = with_snapshot(&etcd).await;
        let (at, data) = (endpoints(&cluster.client_ports()), &cluster.members[0].data);
        let rehearsal =
            Rehearsal::start(&cluster, &[&at, &flag("data-dir", data), "--duration=1h"]);
        assert_eq!(
            rehearsal.wait_for_copy().metadata().unwrap().permissions().mode() & 0o777,
            0o700
        );
        // A suspended process would not end.
        for signal in [Signal::SIGTSTP, Signal::SIGTTIN, Signal::SIGTTOU, Signal::SIGINT] {
            rehearsal.process.signal(signal);
        }
        let output = rehearsal.output();
        assert!(String::from_utf8_lossy(&output.stderr).contains("cannot be suspended"));
        assert_eq!((output.status.code(), output.stdout.len()), (Some(130), 0), "{output:?}");

        fs::File::create(&file).unwrap().set_len(8 << 40).unwrap();
        for (args, why) in [
            ([&*at, &flag("snapshot", &file)], "the rehearsal needs"),
            ([&flag("data-dir", data), &flag("scratch", data)], "inside etcd's directory"),
        ] {
            let output = Rehearsal::start(&cluster, &args).output();
            assert!(String::from_utf8_lossy(&output.stderr).contains(why), "{output:?}");
            assert_eq!(output.status.code(), Some(1));
        }
    });
}

#[test]
fn the_snapshot_is_given_up_before_etcd_reaches_its_quota() {
    let Some(etcd) = etcd("3.5.18") else { return };
    rig::run(async {
        let cluster =
            start(Some(&etcd), 1, &["--quota-backend-bytes=60000000", "--backend-batch-limit=5"])
                .await;
        let grow_to = async |bytes| {
            while cluster.client(0).status().await.unwrap().db_size < bytes {
                cluster.client(0).put("k", vec![1; 100_000]).await.unwrap();
            }
        };
        grow_to(20_000_000).await;
        let rehearsal =
            Rehearsal::start(&cluster, &[&endpoints(&cluster.client_ports()), "--write-rate=1"]);
        rehearsal.wait_for_copy();
        rehearsal.process.pause();
        grow_to(45_000_000).await;
        rehearsal.process.signal(Signal::SIGCONT);
        assert_step(&rehearsal.report("failed"), "data", "failed", "towards its quota");
    });
}
