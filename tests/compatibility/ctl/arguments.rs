//! Tests that no command of `ctl` or `utl` drops or changes an argument.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::CommandExt;
use std::process::{Command, Output};

use super::terminal::side;
use crate::kit::ctl::run;
use crate::kit::process::binary;

/// Each command with as many arguments as it takes. `...` marks those that take any number.
const CTL: &str = "compaction: 1; del: a b --range; get: a b; lease grant: 1; lease keep-alive: 1;
    lease list; lease revoke: ...; lease timetolive: 1; put: k hello; txn; watch: a b; watch: -i;
    watch: a b --prefix; diff: a --rev=1; du: a; export: a; history: a; import: - --yes; ls: a;
    revert: a --rev=1; undo: 1 a; alarm disarm; alarm list; defrag; doctor; downgrade cancel;
    downgrade enable: 3.6; downgrade validate: 3.6; endpoint hashkv; endpoint health;
    endpoint status; limit add: --prefix=a --max-keys=1 --for=1h; limit list; limit remove: a;
    member add: a --peer-urls=http://127.0.0.1:1; member list; member promote: 1; member remove: 1;
    member replace: a b --peer-urls=http://127.0.0.1:1; member roll: ...;
    member update: 1 --peer-urls=http://127.0.0.1:1; move-leader: 1; ok-to-stop: ...;
    snapshot save: a; snapshot restore: a; snapshot status: a; top; elect: a b; elect: a -l;
    lock: ...; auth disable; auth enable; auth status; role add: r; role delete: r; role get: r;
    role grant-permission: r read a b; role list; role revoke-permission: r a b; user add: u:p;
    user delete: u; user get: u; user grant-role: u r; user list; user passwd: u;
    user revoke-role: u r; check datascale; check perf; completion: bash; help: get;
    make-mirror: 127.0.0.1:1; options; version";
const V2: &str = "backup; cluster-health; mk: k v; mkdir: k; rm: k; rmdir: k; get: k; ls: k;
    set: k hello; setdir: k; update: k v; updatedir: k; watch: k; exec-watch: ...; member list;
    member add: a b; member remove: 1; member update: 1 b; user add: u:p; user get: u; user list;
    user remove: u; user grant: u --roles=r; user revoke: u --roles=r; user passwd: u; role add: r;
    role get: r; role list; role remove: r; role grant: r --path=/ --read;
    role revoke: r --path=/ --read; auth enable; auth disable";
const UTL: &str = "snapshot restore: a; snapshot status: a; backup list: --from=file:///none;
    backup verify: --from=file:///none; backup restore: --from=file:///none;
    backup show: --from=file:///none a; backup diff: --from=file:///none --since-revision=1 a;
    backup close: --from=file:///none --history=20261224-170000-1a2b3c4d;
    backup keygen: none/a; hashkv: a; defrag: --data-dir=a; check: a; accept-rollback: a;
    migrate: --data-dir=a --target-version=3.6; audit: ...; dump-logs: a; dump-db list-bucket: a;
    dump-db iterate-bucket: a b; dump-db scan-keys: a 1; dump-db hash: a;
    engine convert: --from-dir=a --to-dir=b --engine=redb; completion: bash; version";

/// Runs a tool without a server. An invalid endpoint ends `ctl` once it has read its arguments.
fn tool(name: &str, words: &[impl AsRef<OsStr>]) -> Output {
    let (dir, mut command) = (tempfile::tempdir().unwrap(), Command::new(binary()));
    command.env_clear().current_dir(dir.path());
    match name {
        "utl" => command.arg("utl"),
        "v2" => command.env("ETCDCTL_API", "2").args(["ctl", "--endpoints=none://"]),
        _ => command.arg0("etcdctl").arg("--endpoints=none://"),
    };
    command.args(words);
    run(command, "")
}

fn leaves(command: &clap::Command) -> Vec<String> {
    let below = command.get_subcommands().flat_map(|below| match below.has_subcommands() {
        true => Vec::from_iter(leaves(below).iter().map(|it| format!("{} {it}", below.get_name()))),
        false => vec![below.get_name().to_owned()],
    });
    below.collect()
}

/// Returns the commands that the help of a v2 command lists, or else the command itself.
fn v2_leaves(path: &str) -> Vec<String> {
    let help = tool("v2", &Vec::from_iter(["help"].into_iter().chain(path.split_whitespace())));
    let help = String::from_utf8(help.stdout).unwrap();
    let Some((_, list)) = help.split_once("COMMANDS:\n") else { return vec![path.trim().into()] };
    let names = list.lines().map_while(|line| line.split_whitespace().next());
    names
        .filter(|name| *name != "help,")
        .flat_map(|it| v2_leaves(&format!("{path} {it}")))
        .collect()
}

#[test]
fn every_command_refuses_a_surplus_argument() {
    needs::require!(Slow);
    let mut dropped = Vec::new();
    for (name, table, all) in [
        ("ctl", CTL, leaves(&quorate_ctl::command())),
        ("v2", V2, v2_leaves("")),
        ("utl", UTL, leaves(&quorate_utl::command())),
    ] {
        let rows =
            table.split(';').map(|row| row.trim().split_once(": ").unwrap_or((row.trim(), "")));
        let listed = BTreeSet::from_iter(rows.clone().map(|(command, _)| command.to_owned()));
        assert_eq!(listed, BTreeSet::from_iter(all), "{name}");
        for (command, arguments) in rows.filter(|(_, arguments)| *arguments != "...") {
            let mut words = Vec::from_iter(command.split(' ').chain(arguments.split_whitespace()));
            let plain = tool(name, &words);
            words.push("world");
            let surplus = tool(name, &words);
            if surplus.status.success() || surplus.stderr == plain.stderr {
                dropped.push(format!("{name} {words:?}: {}", surplus.stderr.escape_ascii()));
            }
        }
    }
    assert!(dropped.is_empty(), "{dropped:#?}");
}

#[test]
fn what_holds_only_text_refuses_other_bytes() {
    let words = |line: &'static [u8]| line.split(|byte| *byte == b' ').map(OsStr::from_bytes);
    let dir = tempfile::tempdir().unwrap();
    let mut member = Command::new(binary());
    member.env_clear().current_dir(dir.path()).args(words(b"--data-dir a\xff --version"));
    for output in [
        tool("v2", &Vec::from_iter(words(b"set k a\xff"))),
        tool("v2", &Vec::from_iter(words(b"rm k --with-value a\xff"))),
        run(member, ""),
    ] {
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success() && errors.contains("is not UTF-8"), "{output:?}");
    }
}

#[tokio::test]
async fn a_range_of_permissions_may_begin_with_the_empty_key() {
    let side = side().await;
    let ctl = |line: &str| {
        let output = side.run(&Vec::from_iter(line.split(' ')), "");
        (output.status.code().unwrap(), String::from_utf8(output.stdout).unwrap())
    };
    ctl("role add r");
    assert_eq!(ctl("role grant-permission r read  z --prefix").0, 128);
    assert_eq!(ctl("role grant-permission r read  z").0, 0);
    assert_eq!(ctl("role get r").1, "Role r\nKV Read:\n\t[\0, z)\nKV Write:\n");
    assert_eq!(ctl("role revoke-permission r  z").0, 0);
    assert_eq!(ctl("role get r").1, "Role r\nKV Read:\nKV Write:\n");
}

#[tokio::test]
async fn a_line_of_input_drops_no_word_and_an_empty_word_is_none() {
    let side = side().await;
    assert!(side.run(&["put", "k", "v", ""], "").status.success());
    assert_eq!(side.run(&["txn"], "\nput k hello world\n\n\n").status.code(), Some(128));
    let two = "val(\"k\") = \"v\" && val(\"k\") = \"w\"\n\ndel k\n\n\n";
    assert_eq!(side.run(&["txn"], two).status.code(), Some(3));
    let added = side.run(&["user", "add", "u", "--interactive=false"], "two words\n");
    assert_eq!(added.status.code(), Some(128));
    assert_eq!(side.run(&["get", "k"], "").stdout, b"k\nv\n");
}

#[test]
fn peer_urls_are_checked_before_a_server_sees_them() {
    for command in ["add a", "update 1", "replace a b"] {
        let line = format!("member {command} --peer-urls=http://127.0.0.1:1,127.0.0.1:2380");
        let output = tool("ctl", &Vec::from_iter(line.split(' ')));
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(errors.contains("URLs are invalid") && errors.contains(":2380"), "{errors}");
        assert_eq!(output.status.code(), Some(1));
    }
}
