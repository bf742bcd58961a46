//! Tests the manual's restores and its drill with members that run from configuration files.

use std::fs;
use std::process::{Command, Stdio};

use super::manual::{Machine, assert_restored, disaster, machines, paste, read, start};
use super::{Store, assert_has, succeeded, text};
use crate::kit::manual::command;
use crate::kit::process::{Daemon, binary};
use crate::kit::rig;

const ENGINES: [&str; 3] =
    ["", "engine: redb\nengine-options: {compression: zstd}", "engine: lmdb"];

/// Writes each member's file, which lies on another disk than its data.
fn write_files(store: &Store, machines: &[Machine; 3]) {
    let all = machines.each_ref().map(|it| format!("{}=http://{}", it.name, it.peer)).join(",");
    for (Machine { name, client, peer, .. }, engine) in machines.iter().zip(ENGINES) {
        let file = format!(
            "name: {name}\ndata-dir: data-of-{name}\nwal-dir: wal\ninitial-cluster: {all}\ninitial-cluster-token: old\n\
             listen-peer-urls: http://{peer}\ninitial-advertise-peer-urls: http://{peer}\n\
             listen-client-urls: http://{client}\nadvertise-client-urls: http://{client}\n\
             backup-to: \"{}\"\nbackup-interval: 10ms\n{engine}\n",
            store.url
        );
        fs::write(store.path(&format!("{name}.yml")), file).unwrap();
    }
}

fn member(machine: &Machine) -> Command {
    let mut command = Command::new(binary());
    command.env_clear().arg(format!("--config-file=../{}.yml", machine.name));
    command
}

fn assert_engines(machines: &[Machine; 3]) {
    let marks = [("redb", false), ("redb", true), ("lmdb", false)];
    for (machine, (engine, compresses)) in machines.iter().zip(marks) {
        let dir = machine.dir.join(format!("data-of-{}/member", machine.name));
        assert!(dir.join(format!("engine-{engine}")).is_dir(), "{dir:?}");
        assert_eq!(dir.join(format!("engine-{engine}.compressed")).exists(), compresses, "{dir:?}");
    }
}

#[test]
fn three_members_serve_again_after_one_restore_and_one_start_each() {
    needs::require!(Slow);
    rig::run(async {
        let store = Store::directory();
        let machines = machines(&store, ["m1", "m2", "m3"]);
        write_files(&store, &machines);
        // Otherwise the first member would get the engine of whichever member took the snapshot.
        let file = fs::read_to_string(store.path("m1.yml")).unwrap();
        fs::write(store.path("m1.yml"), file + "engine: redb\nengine-options: {compression: none}")
            .unwrap();
        let (at, old) = disaster(&store, &machines, start(&machines, member)).await;

        let changes = [("2026-12-24 18:00", &*at), ("/etc/quorate/quorate.yml", "../m1.yml")];
        let first = command("Restoring a cluster", "utl backup restore --config-file", &changes);
        for (mistake, why) in [
            (format!("QUORATE_BACKUP_TO=file:///other {first}"), "names another store"),
            (first.replace("../m1.yml", "/dev/null"), "has neither `name` nor `data-dir`"),
        ] {
            let mistake = mistake.replace("quorate utl", "\"$0\" utl");
            assert_has(&paste(&store, &machines[0].dir, &format!("! {mistake} 2>&1")), &[why]);
        }
        let printed = paste(&store, &machines[0].dir, &first);
        let [second, third] = Vec::from_iter(printed.lines())[..] else { panic!("{printed}") };
        let wrong = paste(
            &store,
            &machines[1].dir,
            &format!("! {} 2>&1", third.replace("m3.yml", "m2.yml")),
        );
        assert_has(&wrong, &["is the file of member m2, and not of m3"]);
        paste(&store, &machines[1].dir, second);
        paste(&store, &machines[2].dir, third);
        assert_restored(&start(&machines, member), old).await;
        assert_engines(&machines);
    });
}

#[test]
fn a_snapshot_is_restored_with_the_file_of_each_member() {
    needs::require!(Slow);
    rig::run(async {
        let store = Store::directory();
        let machines = machines(&store, ["m1", "m2", "m3"]);
        write_files(&store, &machines);
        let (at, old) = disaster(&store, &machines, start(&machines, member)).await;
        store.ok("restore", &["--at", &at, "--snapshot-file=backup.db"]);
        for Machine { name, dir, .. } in &machines {
            let changes = [
                ("backup.db", "../backup.db"),
                ("/etc/quorate/quorate.yml", &*format!("../{name}.yml")),
            ];
            let restore = command("Restoring a snapshot", "--config-file", &changes);
            let said = paste(&store, dir, &format!("{restore} 2>&1"));
            assert_eq!(
                said.contains("does not say both engine and compression"),
                name != "m2",
                "{said}"
            );
        }
        assert_restored(&start(&machines, member), old).await;
        assert_engines(&machines);
    });
}

#[test]
fn a_restore_keeps_the_compression_of_the_backed_up_member_and_says_so() {
    needs::require!(Slow);
    rig::run(async {
        let store = Store::directory();
        let (_cluster, _) =
            store.member(&["--engine=lmdb", "--engine-options=compression=zstd"]).await;
        let output = store.tool("restore", &[]);
        succeeded(&output);
        assert_has(&text(&output.stderr), &["the engine lmdb with compression", "for a drill"]);
    });
}

#[test]
fn the_drill_of_the_manual_leaves_the_backup_alone() {
    needs::require!(Slow);
    rig::run(async {
        let store = Store::directory();
        let (mut cluster, client) = store.member(&[]).await;
        client.put("k", "good").await.unwrap();
        cluster.terminate(0).await;
        let before = store.objects("");
        store.paste(&command("A drill", "utl backup restore", &[]));
        let [Machine { client, peer, .. }, ..] = machines(&store, ["a", "b", "c"]);
        let changes =
            [("127.0.0.1:12379", &*client.to_string()), ("127.0.0.1:12380", &*peer.to_string())];
        let line = command("A drill", "--listen-client-urls", &changes);
        let mut drill = Command::new("/bin/sh");
        drill
            .env_clear()
            .env("QUORATE_BACKUP_TO", &store.url)
            .current_dir(store.dir.path())
            .stderr(Stdio::piped());
        drill.args(["-c", &line.replacen("quorate", "exec \"$0\"", 1), binary()]);
        let mut drill = Daemon::of(drill, client);
        drill.wait_ready();
        assert_eq!(read(&drill).await.0, ["good"]);
        drill.client().put("k", "drill").await.unwrap();
        drill.stop();
        assert_eq!(store.objects(""), before);
        assert!(store.path("drill.backup/records").is_dir());
    });
}
