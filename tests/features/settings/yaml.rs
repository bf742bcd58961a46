//! Tests that Quorate and etcd read the same YAML configuration files.

use std::process::{Command, Stdio};

use crate::features::settings::loader::{file, served};
use crate::kit::peers;
use crate::kit::process::{Daemon, Setup, wait_for};

/// Files, and the name that they give the member.
const AS_ETCD: &[(&str, &str)] = &[
    ("log-outputs: [\n  \"stderr\"\n]\nname: a", "a"),
    ("x: {\n\"y\": &n 'a'\n}\nname: *n", "a"),
    ("name: \"a\\\nb\"", "ab"),
    ("name: 'a\nb'", "a b"),
    ("name: !!python/unicode 'no'", "no"),
    ("name: !!binary bTE=", "m1"),
    ("name: !!binary |\n  bT\n  E=\n", "m1"),
    ("name: !unsafe 010", "010"),
    ("name: ! 010", "010"),
    ("max-wals: !<tag:yaml.org,2002:int> '010'\nname: a", "a"),
    (r#"name: "it\'s""#, "it's"),
    (r#"name: &n !!str "ö\"\\'\\\'\'""#, r#"ö"\'\''"#),
    ("\"ö\\'\": [\"a\n  \\'\"]\nname: a\\'b", r"a\'b"),
    ("name: yEs", "yEs"),
    ("name: first\nname: last\ngrpc-keepalive-interval: 30\nmax_wals: 1\n---\nname: [", "last"),
    ("name: 1e999", "1e999"),
    ("name: \"größe\"#c\nx: [1]#d", "größe"),
    ("log-outputs: [\n\t\"stderr\",\n\t]\nname: a", "a"),
    ("x:\n  y: [\n\tb,\n\t&n a\n  ]\nname: *n", "a"),
    ("name: >\n  a", "a"),
    ("d: &d {name: shared}\n<<: *d\nname: own", "own"),
];

/// Files with Quorate's result and etcd's. `None`: refused.
const OTHERS: &[(&str, Option<&str>, Option<&str>)] = &[
    ("d: &d {name: shared}\nname: own\n<<: *d", Some("own"), Some("shared")),
    ("d: &d\n<<: *d\nname: a", Some("a"), None),
    (r#""name": "\ud83d\ude00""#, Some("\u{1f600}"), None),
    ("name: 010", None, None),
    ("name: 10", Some("10"), None),
    ("pre-vote: TRue\nname: a", None, None),
    ("# it\u{92}s\nname: a # \u{1b}", None, None),
    (r#"name: "\q\'""#, None, None),
    ("name: !!binary m1", None, None),
    ("x:\n\ty: 1", None, None),
];

fn files() -> impl Iterator<Item = (&'static str, Option<&'static str>, Option<&'static str>)> {
    AS_ETCD.iter().map(|&(text, name)| (text, Some(name), Some(name))).chain(OTHERS.iter().copied())
}

#[test]
fn quorate_reads_the_files() {
    for (text, name, _) in files() {
        let loaded = file(text);
        assert_eq!(loaded.0.is_ok(), name.is_some(), "{text:?}: {:?}", loaded.0);
        if let Some(name) = name {
            assert_eq!(served(loaded).0.member.name, name, "{text:?}");
        }
    }
}

#[test]
fn etcd_reads_the_files() {
    let Some(release) = peers::release(peers::FOLLOWED) else { return };
    for (text, _, name) in files() {
        let Setup { temp, client, peer, .. } = Setup::new(&[]);
        let whole = format!(
            "data-dir: d\nlisten-client-urls: http://{client}\nadvertise-client-urls: http://{client}\n\
             listen-peer-urls: http://{peer}\ninitial-advertise-peer-urls: http://{peer}\n{text}"
        );
        std::fs::write(temp.path().join("f.yml"), whole).unwrap();
        let mut command = Command::new(release.join("etcd"));
        command
            .env_clear()
            .current_dir(temp.path())
            .arg("--config-file=f.yml")
            .stderr(Stdio::piped());
        let etcd = Daemon::of(command, client);
        let line = wait_for("etcd's verdict", || {
            let line = etcd.logged("starting an etcd server");
            line.or_else(|| etcd.logged("failed to verify flags")).ok_or_else(|| etcd.log_text())
        });
        assert_eq!(line["name"].as_str(), name, "{text:?}: {line}");
    }
}
