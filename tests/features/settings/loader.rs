//! Tests flags, environment variables and configuration files with the real loader. Tests that need
//! a process start the binary.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::time::Duration;

use crate::kit::process::binary;
use quorate_config::flags::{FILE_ONLY, FLAGS, Flag, Group};
use quorate_config::slot::Slot;
use quorate_config::{
    Asked, AuthToken, Config, ConfigError, Gate, Loaded, LogFormat, LogLevel, LogOutput,
    MetricsDetail, Notice, Origins, ProxyMode, Retention, Rotation, Surroundings, Telling, url,
};

pub type Answer = (Result<Asked, ConfigError>, Vec<Notice>);

pub fn load(args: &[&str], env: &[(&str, &str)]) -> Answer {
    let args: Vec<String> = args.iter().map(ToString::to_string).collect();
    let env: BTreeMap<String, String> =
        env.iter().map(|(name, value)| (name.to_string(), value.to_string())).collect();
    let surroundings = Surroundings { env, default_host: &|| Ok("192.0.2.7".to_owned()) };
    let mut notices = Vec::new();
    let asked = quorate_config::load(&args, &surroundings, &mut notices);
    (asked, notices)
}

/// Loads a file with the flags and variables beside it, and returns all errors.
pub fn examine(path: &Path, flags: &[&str], env: &[(&str, &str)]) -> (Loaded, Vec<ConfigError>) {
    let file = format!("--config-file={}", path.display());
    let args = Vec::from_iter(flags.iter().map(ToString::to_string).chain([file]));
    let env = env.iter().map(|(name, value)| (name.to_string(), value.to_string())).collect();
    quorate_config::examine(&args, &Surroundings { env, default_host: &|| Ok("192.0.2.7".into()) })
}

#[track_caller]
pub fn served((asked, notices): Answer) -> (Config, Vec<Notice>) {
    match asked {
        Ok(Asked::Serve(config)) => (*config, notices),
        other => panic!("not a member to be served: {other:?}"),
    }
}

#[track_caller]
pub fn flags(args: &[&str]) -> Config {
    served(load(args, &[])).0
}

#[track_caller]
fn refused(args: &[&str]) -> ConfigError {
    load(args, &[]).0.expect_err("the flags must be refused")
}

/// The initial cluster as one text.
fn cluster_text(config: &Config) -> String {
    quorate_config::validate::initial_text(&config.cluster.initial)
}

/// A file in a directory that goes when it is dropped.
pub struct Written {
    pub path: PathBuf,
    _directory: tempfile::TempDir,
}

impl Written {
    pub fn new(text: &str) -> Self {
        let directory = tempfile::tempdir().expect("a directory for the test");
        let path = directory.path().join("q.yml");
        fs::write(&path, text).expect("a file for the test");
        Written { path, _directory: directory }
    }

    fn load(&self) -> Answer {
        load(&["--config-file", self.path.to_str().expect("it is UTF-8")], &[])
    }
}

pub fn file(text: &str) -> Answer {
    Written::new(text).load()
}

/// Loads flags and variables beside a file with `text`.
pub fn beside(text: &str, flags: &[&str], env: &[(&str, &str)]) -> Answer {
    let written = Written::new(text);
    load(&[&["--config-file", written.path.to_str().unwrap()], flags].concat(), env)
}

#[track_caller]
fn file_refused(text: &str) -> String {
    let written = Written::new(text);
    let error = written.load().0.expect_err("the file must be refused").to_string();
    error.replace(&written.path.display().to_string(), "F")
}

#[test]
fn without_flags_everything_is_at_its_default() {
    let (config, notices) = served(load(&[], &[]));
    assert_eq!(config, Config::default());
    assert!(notices.iter().any(|n| matches!(n, Notice::DefaultDataDir { .. })));
    assert!(notices.iter().any(|n| matches!(n, Notice::DefaultName { .. })));
    assert!(notices.iter().any(|n| matches!(n, Notice::OnePort)));
    assert_eq!(notices.len(), 3);
}

#[test]
fn flags_have_the_syntax_of_go() {
    let config = flags(&["-name", "a", "--data-dir=/d", "-pre-vote=false", "--unsafe-no-fsync"]);
    assert_eq!(config.member.name, "a");
    assert_eq!(config.member.data_dir, Path::new("/d"));
    assert!(!config.raft.pre_vote);
    assert!(config.storage.unsafe_no_fsync);
    assert_eq!(flags(&["--initial-cluster-token=a=b"]).cluster.token, "a=b");
    assert_eq!(flags(&["--name", "--x"]).member.name, "--x");
    assert_eq!(flags(&["--name=a", "--name=b"]).member.name, "b");
    assert_eq!(flags(&["--max-wals", "0x10", "--"]).raft.max_wals, 16);
    // Long-forgotten flags are taken, their values only behind =.
    assert_eq!(flags(&["--v", "--snapshot=9", "-config", "--force"]), Config::default());

    for (args, text) in [
        (&["--nope"][..], "flag provided but not defined: -nope"),
        (&["--nope=1"], "flag provided but not defined: -nope"),
        (
            &["--debug=x"],
            r#"invalid boolean value "x" for -debug: parse error: want true or false"#,
        ),
        (&["--name"], "flag needs an argument: -name"),
        (&["---name=a"], "bad flag syntax: ---name=a"),
        (&["--=a"], "bad flag syntax: --=a"),
        (
            &["--pre-vote=maybe"],
            r#"invalid boolean value "maybe" for -pre-vote: parse error: want true or false"#,
        ),
        (
            &["--max-wals", "x"],
            r#"invalid value "x" for flag -max-wals: parse error: want a whole number"#,
        ),
        (
            &["--quota-backend-bytes=4GB"],
            r#"invalid value "4GB" for flag -quota-backend-bytes: parse error: want a whole number of bytes"#,
        ),
        (
            &["--heartbeat-interval=100ms"],
            r#"invalid value "100ms" for flag -heartbeat-interval: parse error: want a whole number of milliseconds"#,
        ),
        (
            &["--max-concurrent-streams=4294967296"],
            r#"invalid value "4294967296" for flag -max-concurrent-streams: value out of range"#,
        ),
        (
            &["--backend-batch-interval=10"],
            r#"invalid value "10" for flag -backend-batch-interval: parse error: want a duration like 10s or 1h30m"#,
        ),
        (
            &["--initial-cluster-state=old"],
            r#"invalid value "old" for flag -initial-cluster-state: invalid value: want new or existing"#,
        ),
        (
            &["--v2-deprecation=never"],
            r#"invalid value "never" for flag -v2-deprecation: invalid value "never""#,
        ),
        (
            &["--listen-client-urls=localhost"],
            r#"invalid value "localhost" for flag -listen-client-urls: URL scheme must be http, https, unix, or unixs: localhost"#,
        ),
        (
            &["--cors="],
            r#"invalid value "" for flag -cors: URL scheme must be http, https, unix, or unixs: "#,
        ),
        (
            &["--feature-gates=Nope=true"],
            r#"invalid value "Nope=true" for flag -feature-gates: unrecognized feature gate: Nope"#,
        ),
        (
            &["--engine-options=x"],
            r#"invalid value "x" for flag -engine-options: option "x" has not the form name=value"#,
        ),
    ] {
        let error = refused(args);
        assert_eq!(error.to_string(), text);
        assert_eq!((error.exit_code(), error.telling()), (2, Telling::Usage), "{text}");
    }
    for args in [
        &["x"][..],
        &["--name", "a", "x", "--nope"],
        &["--pre-vote", "x"],
        &["--", "x"],
        &["--v", "x"],
    ] {
        let error = refused(args);
        assert_eq!(error.to_string(), r#""x" is not a valid flag"#);
        assert_eq!(error.exit_code(), 1);
    }
}

#[test]
fn the_memory_budget_has_a_minimum() {
    assert_eq!(flags(&["--memory-budget-bytes=67108864"]).memory_plan().total, 64 << 20);
    for flag in ["--apply-ahead-bytes=64", "--disk-reserve-bytes=64"] {
        assert!(refused(&[flag]).to_string().contains("at least 1048576 bytes"), "{flag}");
    }
    let error = refused(&["--memory-budget-bytes=256"]);
    assert!(error.to_string().contains("want at least 67108864 bytes"), "{error}");
    assert_eq!(error.exit_code(), 2, "as for any invalid value of a flag");
}

#[test]
fn help_and_version_are_asked_for_in_order() {
    for args in
        [&["-h"][..], &["--help"], &["--name", "a", "-help", "--nope"], &["--version", "-h"]]
    {
        assert_eq!(load(args, &[]).0.unwrap(), Asked::Help);
    }
    assert_eq!(load(&["--version"], &[("ETCD_NAME", "")]).0.unwrap(), Asked::Version);
    assert!(load(&["--nope", "--help"], &[]).0.is_err());
}

#[test]
fn lists_are_sorted_and_hold_each_once() {
    let config = flags(&[
        "--listen-peer-urls=http://10.0.0.2:1,http://10.0.0.1:1,http://10.0.0.2:1",
        "--listen-metrics-urls=",
        "--listen-peer-urls=",
        "--log-outputs=stdout,stderr,stdout",
        "--host-whitelist=b,a,b",
        "--cors=http://b:1,http://a:1",
    ]);
    assert_eq!(url::join(&config.listen.peer_urls), "http://10.0.0.1:1,http://10.0.0.2:1");
    assert_eq!(config.listen.metrics_urls, []);
    assert_eq!(config.log.outputs, [LogOutput::Stderr, LogOutput::Stdout]);
    assert_eq!(config.listen.host_whitelist.into_iter().collect::<Vec<_>>(), ["a", "b"]);
    assert!(config.listen.cors.allows("http://b:1") && !config.listen.cors.allows("http://c:1"));
    assert_eq!(flags(&["--cors=*"]).listen.cors, Origins::Any);
}

#[test]
fn variables_stand_behind_flags() {
    let (config, notices) = served(load(
        &["--name=a"],
        &[
            ("ETCD_DATA_DIR", "/d"),
            ("ETCD_WAL_DIR", ""),
            ("ETCD_PRE_VOTE", "f"),
            ("ETCD_NOPE", "1"),
            ("QUORATE_ENGINE", "memory"),
            ("QUORATE_SERVICE_HOST", "10.0.0.1"),
            ("ETCDCTL_API", "3"),
            ("ETCD_VERSION", "3"),
            ("HOME", "/"),
        ],
    ));
    assert_eq!(config.member.data_dir, Path::new("/d"));
    assert_eq!(config.member.wal_dir, None);
    assert!(!config.raft.pre_vote);
    assert_eq!(config.storage.engine.name(), "memory");
    let used = |name: &str| {
        notices.iter().any(|n| matches!(n, Notice::VariableUsed { name: used, .. } if used == name))
    };
    assert!(used("ETCD_DATA_DIR") && used("ETCD_PRE_VOTE") && used("QUORATE_ENGINE"));
    let unknown: Vec<_> = notices
        .iter()
        .filter_map(|notice| match notice {
            Notice::VariableUnknown { .. } => Some(notice.to_string()),
            _ => None,
        })
        .collect();
    assert_eq!(unknown, ["unrecognized environment variable", "unrecognized environment variable"]);
    let empty = Notice::VariableEmpty { name: "ETCD_WAL_DIR".to_owned() };
    assert_eq!(empty.to_string(), "environment variable is empty and counts as not set");
    assert!(notices.contains(&empty));
    assert!(notices.contains(&Notice::VersionVariable { value: "3".to_owned() }));

    for value in ["b", ""] {
        let error = load(&["--name=a"], &[("ETCD_NAME", value)]).0.unwrap_err();
        assert!(matches!(&error, ConfigError::Shadowed(name) if name == "ETCD_NAME"), "{error}");
        assert_eq!((error.exit_code(), error.telling()), (1, Telling::Fatal));
    }
    let error = load(&[], &[("ETCD_MAX_WALS", "x")]).0.unwrap_err();
    assert_eq!(
        error.to_string(),
        r#"invalid value "x" for ETCD_MAX_WALS: parse error: want a whole number"#
    );
    assert_eq!((error.exit_code(), error.telling()), (1, Telling::Verify));
    let error = load(&[], &[("ETCD_CLIENT_CERT_AUTH", "yes")]).0.unwrap_err();
    assert_eq!(
        error.to_string(),
        r#"invalid value "yes" for ETCD_CLIENT_CERT_AUTH: parse error: want true or false"#
    );
    // A conflict is told of before a value.
    let env = [("ETCD_MAX_WALS", "x"), ("ETCD_NAME", "b")];
    assert!(matches!(load(&["--name=a"], &env).0, Err(ConfigError::Shadowed(_))));
}

#[test]
fn the_variable_of_older_releases_switches_the_v2_api_on() {
    let is_on = |args: &[&str], env: &[(&str, &str)]| served(load(args, env)).0.listen.v2;
    assert!(is_on(&[], &[("ETCD_ENABLE_V2", "true")]));
    assert!(is_on(&[], &[("QUORATE_ENABLE_V2", "true"), ("ETCD_ENABLE_V2", "false")]));
    assert!(is_on(&["--enable-v2"], &[("ETCD_ENABLE_V2", "false")]));
    assert!(!is_on(&[], &[("ETCD_ENABLE_V2", "false")]));
    assert!(!is_on(&[], &[("ETCD_ENABLE_V2", "")]));
}

#[test]
fn direct_io_is_switched_off_by_flag_variable_or_key() {
    assert!(flags(&[]).wal_direct_io());
    assert!(!flags(&["--wal-direct-io=false"]).wal_direct_io());
    assert!(!served(load(&[], &[("QUORATE_WAL_DIRECT_IO", "false")])).0.wal_direct_io());
    assert!(!served(file("quorate: {wal-direct-io: false}")).0.wal_direct_io());
    assert!(!flags(&["--wal-direct-io", "--unsafe-no-fsync"]).wal_direct_io());
}

#[test]
fn a_bump_amount_of_0_differs_from_none() {
    assert_eq!(flags(&[]).bump_amount(), None);
    assert_eq!(served(file("force-new-cluster-bump-amount:")).0.bump_amount(), None);
    for amount in [0, 7] {
        for config in [
            flags(&[&format!("--force-new-cluster-bump-amount={amount}")]),
            served(load(&[], &[("ETCD_FORCE_NEW_CLUSTER_BUMP_AMOUNT", &amount.to_string())])).0,
            served(file(&format!("force-new-cluster-bump-amount: {amount}"))).0,
        ] {
            assert_eq!(config.bump_amount(), Some(amount));
        }
    }
}

#[test]
fn the_member_list_is_opened_by_flag_variable_or_key() {
    assert!(!flags(&[]).member_list_without_login);
    for config in [
        flags(&["--member-list-without-login"]),
        served(load(&[], &[("QUORATE_MEMBER_LIST_WITHOUT_LOGIN", "true")])).0,
        served(file("quorate: {member-list-without-login: true}")).0,
    ] {
        assert!(config.member_list_without_login);
    }
}

#[test]
fn the_console_takes_certificates_by_flag_variable_or_key() {
    assert!(!flags(&[]).console_allow_cert_common_name);
    for config in [
        flags(&["--console-allow-cert-common-name"]),
        served(load(&[], &[("QUORATE_CONSOLE_ALLOW_CERT_COMMON_NAME", "true")])).0,
        served(file("quorate: {console-allow-cert-common-name: true}")).0,
    ] {
        assert!(config.console_allow_cert_common_name);
    }
}

#[test]
fn limits_and_the_check_of_watches_are_set_by_flag_variable_or_key() {
    let of = |config: Config| (config.limits_file.clone(), config.recheck_watches);
    assert_eq!(of(flags(&[])), ("".into(), true));
    let variables = [("QUORATE_LIMITS_FILE", "/l.yml"), ("QUORATE_RECHECK_WATCHES", "false")];
    for config in [
        flags(&["--limits-file=/l.yml", "--recheck-watches=false"]),
        served(load(&[], &variables)).0,
        served(file("quorate: {limits-file: /l.yml, recheck-watches: false}")).0,
    ] {
        assert_eq!(of(config), ("/l.yml".into(), false));
    }
}

#[test]
fn a_retention_that_may_mean_months_expires_nothing() {
    for (text, minutes) in
        [("6M", None), ("1y6m", None), ("6m", Some(6)), ("4w", Some(40_320)), ("1y", Some(525_600))]
    {
        let config = flags(&["--backup-to=file:///b", "--backup-retention", text]);
        assert_eq!(
            config.backup().unwrap().retention.map(|it| it.as_secs() / 60),
            minutes,
            "{text}"
        );
        assert_eq!(config.warnings.is_empty(), minutes.is_some(), "{text}");
    }
}

#[test]
fn a_flag_outranks_a_variable_which_outranks_the_file() {
    const VARIABLE: &str = "QUORATE_BACKUP_PUBLIC_KEY";
    let key = |text: &str, flags: &[&str], env: &[(&str, &str)]| {
        let (config, _) = served(beside(&format!("backup-to: file:///b\n{text}"), flags, env));
        config.backup().expect("the file's other keys count").public_key.clone()
    };
    let (in_file, flag, unset) =
        ("backup-public-key: file", "--backup-public-key=flag", "--backup-public-key=");
    assert_eq!(key("", &[flag], &[]), "flag");
    assert_eq!(key("", &[], &[(VARIABLE, "variable")]), "variable");
    assert_eq!(key(in_file, &[flag], &[(VARIABLE, "variable")]), "flag");
    assert_eq!(key(in_file, &[], &[(VARIABLE, "variable")]), "variable");
    assert_eq!(key(in_file, &[], &[("ETCD_QUORATE_BACKUP_PUBLIC_KEY", "long")]), "long");
    // An unset shell variable hides nothing.
    assert_eq!(key(in_file, &[unset], &[(VARIABLE, "")]), "file");
    assert_eq!(key(in_file, &[flag, unset], &[(VARIABLE, "variable")]), "variable");
    for (given, expected) in [(flag, "flag"), (unset, "variable")] {
        let (config, _) = served(load(&[given], &[(VARIABLE, "variable")]));
        assert_eq!(config.backup.public_key, expected, "without a file");
    }
}

#[test]
fn every_own_setting_has_the_same_effect_beside_a_file() {
    let outcome = |(asked, _): Answer| asked.map_err(|error| error.to_string());
    for flag in FLAGS.iter().filter(|flag| flag.group == Group::Own) {
        let value = match (flag.slot)(&mut Config::default()) {
            Slot::Bool(default) => (!*default).to_string(),
            Slot::Uint(_) | Slot::Int(_) => "70000000".to_owned(),
            Slot::Options(_) => "cache-bytes=7".to_owned(),
            _ => "7s".to_owned(),
        };
        let arg = format!("--{}={value}", flag.name);
        let alone = outcome(load(&[&arg], &[]));
        assert_ne!(alone, outcome(file("")), "{arg} has no effect");
        assert_eq!(outcome(beside("", &[&arg], &[])), alone, "{arg}");
        assert_eq!(outcome(beside("", &[], &[(&flag.env(), &value)])), alone, "{}", flag.env());
    }
}

#[test]
fn beside_a_file_only_own_variables_are_checked() {
    let env = [("ETCD_MAX_WALS", "x"), ("ETCD_ENABLE_V2", "true"), ("QUORATE_BACKUP_KEY", "k")];
    let (config, notices) = served(beside("name: m", &["--name=other"], &env));
    assert_eq!(config, served(file("name: m")).0);
    let unknown = |notice: &&Notice| matches!(notice, Notice::VariableUnknown { .. });
    let unknown = Vec::from_iter(notices.iter().filter(unknown));
    assert_eq!(unknown, [&Notice::VariableUnknown { name: "QUORATE_BACKUP_KEY".to_owned() }]);
    let refused = beside("name: m", &[], &[("QUORATE_AUTO_REPAIR", "x")]).0;
    assert!(matches!(refused, Err(ConfigError::VariableValue { .. })), "{refused:?}");
}

#[test]
fn no_shipped_file_pins_a_default_that_depends_on_the_cluster() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut paths = vec![root.join("config"), root.join("deploy")];
    while let Some(path) = paths.pop() {
        if path.is_dir() {
            paths.extend(fs::read_dir(path).unwrap().map(|entry| entry.unwrap().path()));
        } else if path.extension().is_none_or(|extension| extension != "md") {
            let text = String::from_utf8_lossy(&fs::read(&path).unwrap()).to_lowercase();
            for line in text.replace('_', "-").lines().filter(|it| !it.trim().starts_with('#')) {
                let sets = |key| line.contains(key);
                assert!(!sets("hold-cluster-version") && !sets("bump-amount"), "{path:?}: {line}");
            }
        }
    }
}

/// etcd 3.7.5 starts with each of these values, and etcd 3.8 has the gate.
#[test]
fn values_that_etcd_takes_are_taken() {
    const JWT: &str = "--auth-token=jwt,sign-method=HS256";
    for (given, meant) in [
        ("--log-level=warning", "--log-level=warn"),
        ("--log-level=WARNING", "--log-level=warn"),
        ("--log-outputs=file:///var/q.log", "--log-outputs=/var/q.log"),
        ("--feature-gates=NonBlockingDefrag=true", "--feature-gates="),
        ("--feature-gates=NonBlockingDefrag=false,AllAlpha=true", "--feature-gates=AllAlpha=true"),
        ("--backend-batch-limit=-1", "--backend-batch-limit=0"),
        ("--compaction-batch-limit=-1", "--compaction-batch-limit=0"),
        ("--auto-compaction-retention=-5m", "--auto-compaction-retention=0"),
        ("--downgrade-check-time=-1s", "--downgrade-check-time=5s"),
        (&*format!("{JWT},ttl="), &*format!("{JWT},ttl=5m")),
    ] {
        let (mut given, meant) = (flags(&[given]), flags(&[meant]));
        given.given = meant.given.clone();
        assert_eq!(given, meant);
    }
    for name in [
        "backend-batch-interval",
        "compaction-sleep-interval",
        "discovery-dial-timeout",
        "grpc-keepalive-interval",
        "grpc-keepalive-min-time",
        "grpc-keepalive-timeout",
        "raft-read-timeout",
        "warning-apply-duration",
        "watch-progress-notify-interval",
    ] {
        let (flag, zero) =
            (quorate_config::flags::find(name).unwrap(), flags(&[&format!("--{name}=0")]));
        assert_eq!(flags(&[&format!("--{name}=-1s")]), zero, "{name}");
        assert_eq!(served(load(&[], &[(&flag.env(), "-1s")])).0, zero, "{name}");
        if flag.key() == Some(name) {
            assert_eq!(served(file(&format!("{name}: -1"))).0, zero, "{name}");
        }
    }
    let json = r#"{"maxage": 1, "maxage": 2, "MaxSize": 7, "maxbackups": -1, "compress": null}"#;
    let json = format!("--log-rotation-config-json={json}");
    let rotation = flags(&["--enable-log-rotation", "--log-outputs=q.log", &json]).log.rotation;
    assert_eq!(rotation, Some(Rotation { maxsize: 7, maxage: 2, ..Rotation::default() }));
}

#[test]
fn secrets_are_not_told() {
    let (_, notices) = load(&[], &[("ETCD_DISCOVERY_PASSWORD", "hunter2")]);
    assert!(!notices.is_empty());
    assert!(!format!("{notices:?}").contains("hunter2"));
}

#[test]
fn a_file_is_all_that_counts() {
    let written = Written::new("name: f\nmax-wals: 7\n");
    let path = written.path.to_str().unwrap();
    let (config, notices) = served(load(
        &["--name=a", "--data-dir=/d", "--config-file", path],
        &[("ETCD_NAME", "b"), ("ETCD_MAX_WALS", "x"), ("ETCD_NOPE", "1")],
    ));
    assert_eq!((config.member.name.as_str(), config.raft.max_wals), ("f", 7));
    assert_eq!(config.member.data_dir, Path::new("f.etcd"));
    assert_eq!(cluster_text(&config), "f=http://localhost:2380");
    assert!(notices.contains(&Notice::FileUsed { path: written.path.clone() }));
    assert!(!notices.iter().any(|n| matches!(n, Notice::VariableUnknown { .. })));

    let (config, _) = served(load(&["--name=a"], &[("ETCD_CONFIG_FILE", path)]));
    assert_eq!(config.member.name, "f");
    // A wrong flag is wrong even so.
    assert_eq!(refused(&["--config-file", path, "--max-wals=x"]).exit_code(), 2);
    let error = refused(&["--config-file", "/nonexistent/q.yml"]);
    assert!(error.to_string().starts_with("cannot read configuration file /nonexistent/q.yml: "));
    assert_eq!(error.exit_code(), 1);
}

#[test]
fn a_file_is_read_loosely() {
    let text = "
Name: 12
name: exact
MAX-WALS: 3
snapshot-count: null
backend-batch-interval: 5000000
pre-vote: no
listen-client-urls: http://10.0.0.1:1, http://10.0.0.1:2
log-outputs: [stdout, /tmp/x]
feature-gates: LeaseCheckpoint=true
socket-options: {reuse-port: true}
enable-v2: true
nope: {deep: 1}
empty:
Quorate:
  engine: redb
  engine-options: {cache-bytes: 1048576}
";
    let (config, notices) = served(file(text));
    assert_eq!(config.member.name, "exact");
    assert_eq!((config.raft.max_wals, config.raft.snapshot_count), (3, 10_000));
    assert_eq!(config.storage.batch_interval, Duration::from_millis(5));
    assert!(!config.raft.pre_vote && config.listen.reuse_port);
    assert_eq!(url::join(&config.listen.client_urls), "http://10.0.0.1:1,http://10.0.0.1:2");
    // A file keeps the default that the command line would drop.
    assert_eq!(url::join(&config.cluster.advertise_client_urls), "http://localhost:2379");
    assert_eq!(config.log.outputs, [LogOutput::Stdout, LogOutput::File("/tmp/x".into())]);
    assert!(config.gates.enabled(Gate::LeaseCheckpoint));
    assert_eq!(config.storage.engine.name(), "redb");
    let options: Vec<_> = config.storage.engine_options.into_iter().collect();
    assert_eq!(options, [("cache-bytes".into(), "1048576".into())]);
    let unknown: BTreeSet<_> = notices
        .iter()
        .filter_map(|notice| match notice {
            Notice::KeyUnknown { place, .. } => Some(place.key.as_str()),
            _ => None,
        })
        .collect();
    assert_eq!(unknown, BTreeSet::from(["empty", "nope"]));
    assert!(config.listen.v2);

    let (config, _) = served(file("name: 5"));
    assert_eq!(config.member.name, "5");
    assert_eq!(served(file("")).0, Config::default());
    assert_eq!(served(file("{\"name\": \"json\", \"name\": \"last\"}")).0.member.name, "last");
    assert_eq!(served(file("engine: memory")).0.storage.engine.name(), "memory");
}

#[test]
fn a_flag_in_the_place_of_a_key_is_told_its_key() {
    let text = "
cert-file: /c
peer-transport-security: {peer-trusted-ca-file: /p, name: m}
client-crl-file: /r
nope: 1
";
    let (_, notices) = served(file(text));
    let told: BTreeSet<String> = notices
        .iter()
        .filter(|notice| matches!(notice, Notice::KeyUnknown { .. }))
        .map(ToString::to_string)
        .collect();
    let unknown = "unknown key in the configuration file is without effect";
    let ends = [
        "",
        "; the key is client-transport-security.cert-file",
        "; the key is name",
        "; the key is peer-transport-security.trusted-ca-file",
    ];
    assert_eq!(told, BTreeSet::from(ends.map(|end| format!("{unknown}{end}"))));
}

/// What `etcd.conf.yml.sample` of etcd 3.7.1 sets, which people copy and change. Half of its keys
/// are of releases long gone.
const ETCDS_SAMPLE: &str = "
name: 'default'
data-dir:
wal-dir:
snapshot-count: 10000
heartbeat-interval: 100
election-timeout: 1000
quota-backend-bytes: 0
listen-peer-urls: http://localhost:2380
listen-client-urls: http://localhost:2379
max-snapshots: 5
max-wals: 5
cors:
initial-advertise-peer-urls: http://localhost:2380
advertise-client-urls: http://localhost:2379
discovery:
discovery-fallback: 'proxy'
discovery-proxy:
discovery-srv:
initial-cluster:
initial-cluster-token: 'etcd-cluster'
initial-cluster-state: 'new'
strict-reconfig-check: false
enable-pprof: true
proxy: 'off'
proxy-failure-wait: 5000
proxy-refresh-interval: 30000
proxy-dial-timeout: 1000
proxy-write-timeout: 5000
proxy-read-timeout: 0
client-transport-security:
  cert-file:
  key-file:
  client-cert-auth: false
  trusted-ca-file:
  auto-tls: false
peer-transport-security:
  cert-file:
  key-file:
  client-cert-auth: false
  trusted-ca-file:
  auto-tls: false
  allowed-cn:
  allowed-hostname:
self-signed-cert-validity: 1
log-level: debug
logger: zap
log-outputs: [stderr]
force-new-cluster: false
auto-compaction-mode: periodic
auto-compaction-retention: \"1\"
cipher-suites: [
  TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256,
  TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384
]
tls-min-version: 'TLS1.2'
tls-max-version: 'TLS1.3'
";

#[test]
fn the_sample_of_etcd_is_served() {
    let (config, _) = served(file(ETCDS_SAMPLE));
    assert!(config.observe.pprof);
    assert_eq!(config.log.level, LogLevel::Debug);
    assert_eq!(config.compaction.auto, Retention::Period(Duration::from_secs(3600)));
    assert_eq!(cluster_text(&config), "default=http://localhost:2380");
    config.check_bootstrap(&|host| panic!("{host} is looked up")).unwrap();
}

/// Releases without proxies ignore this key.
#[test]
fn a_file_may_switch_the_proxy_off_without_quotes() {
    for text in ["proxy: off", "proxy: false", "proxy: ''", "proxy:"] {
        assert_eq!(served(file(text)).0.proxy.mode, ProxyMode::Off, "{text}");
    }
    assert_eq!(served(file("proxy: 'on'")).0.proxy.mode, ProxyMode::On);
}

#[test]
fn a_file_with_wrong_values_is_refused_by_line_and_key() {
    for (text, error) in [
        ("[1]", "configuration file F: want keys and values, found [1]"),
        ("max-wals: '5'", r#"F:1: max-wals: want a whole number, 0 or more, found "5""#),
        ("\nmax-wals: 1.5", "F:2: max-wals: want a whole number, 0 or more, found 1.5"),
        ("pre-vote: 1", "F:1: pre-vote: want true or false, found 1"),
        ("log-outputs: stderr", r#"F:1: log-outputs: want an array of texts, found "stderr""#),
        ("name: [a]", r#"F:1: name: want a text, found ["a"]"#),
        ("feature-gates: X=true", "F:1: feature-gates: unrecognized feature gate: X"),
        ("socket-options: 1", "F:1: socket-options: want keys and values below it"),
        (
            "advertise-client-urls: x",
            "F:1: advertise-client-urls: unexpected error setting up advertise-peer-urls: URL scheme must be http, https, unix, or unixs: x",
        ),
        (
            "initial-cluster-state: old",
            r#"F:1: initial-cluster-state: unexpected clusterState "old""#,
        ),
        (
            "quorate:\n  backup-interval: 500",
            r#"F:2: quorate.backup-interval: invalid value "500": want 10ms to 1h, with its unit"#,
        ),
    ] {
        assert_eq!(file_refused(text), error, "{text}");
    }
    let error = file("a: [").0.unwrap_err();
    assert!(error.to_string().contains("is not YAML"), "{error}");
    assert_eq!(error.exit_code(), 1);
    assert_eq!(file("backup-interval: 500").0.unwrap_err().telling(), Telling::Verify);
}

#[test]
fn rules_are_told_in_the_words_of_etcd() {
    let file = "/tmp/never-opened.log";
    for (args, text) in [
        (&["--logger=x", "--log-outputs=default,stdout"][..], r#"unknown logger option "x""#),
        (
            &["--log-outputs=default,stdout"],
            r#"multi logoutput for "default" is not supported yet"#,
        ),
        (
            &["--log-outputs=systemd/journal,stderr"],
            r#"running with systemd/journal but other '--log-outputs' values (["stderr" "systemd/journal"]) are configured with 'default'; override 'default' value with something else"#,
        ),
        (
            &["--enable-log-rotation"],
            "--log-outputs requires a single file path when --log-rotate-config-json is defined",
        ),
        (
            &["--enable-log-rotation", "--log-outputs=/tmp/a,/tmp/b"],
            "--log-outputs requires a single file path when --log-rotate-config-json is defined",
        ),
        (
            &["--log-format=xml", "--log-level=loud"],
            "unknown log format: xml, supported values json, console",
        ),
        (
            &[
                "--listen-peer-urls=http://example.com:1",
                "--listen-client-urls=http://example.com:2",
            ],
            "expected IP in URL for binding (http://example.com:1)",
        ),
        (&["--listen-client-urls=http://:1"], "expected IP in URL for binding (http://:1)"),
        (&["--listen-client-http-urls=http://h:1"], "expected IP in URL for binding (http://h:1)"),
        (&["--listen-metrics-urls=http://h:1"], "expected IP in URL for binding (http://h:1)"),
        (
            &["--initial-advertise-peer-urls=http://:1"],
            r#"--initial-advertise-peer-urls "http://:1" must be "host:port" (unexpected empty host (http://:1))"#,
        ),
        (
            &["--advertise-client-urls=http://:1"],
            r#"--advertise-client-urls "http://:1" must be in the format "host:port", "unix:/path/to/socket" or "unixs:/path/to/socket" (unexpected empty host (http://:1))"#,
        ),
        (
            &["--initial-cluster=a=http://a:1", "--discovery-srv=d"],
            r#"multiple discovery or bootstrap flags are set. Choose one of "initial-cluster", "discovery-endpoints" or "discovery-srv""#,
        ),
        (
            &["--initial-cluster=a=http://a:1", "--discovery=http://d/t"],
            r#"multiple discovery or bootstrap flags are set. Choose one of "initial-cluster", "discovery" or "discovery-srv""#,
        ),
        (&["--discovery-token=t"], "both --discovery-token and --discovery-endpoints must be set"),
        (
            &["--discovery-token=", "--discovery-endpoints="],
            "both --discovery-token and --discovery-endpoints must be set",
        ),
        (
            &["--heartbeat-interval=0", "--election-timeout=0"],
            "--heartbeat-interval must be >0 (set to 0ms)",
        ),
        (
            &["--transport-threads=257"],
            "--transport-threads 257 is too large: want at most 256, or 0 to let the member choose",
        ),
        (&["--election-timeout=0"], "--election-timeout must be >0 (set to 0ms)"),
        (
            &["--election-timeout=499"],
            "--election-timeout[499ms] should be at least as 5 times as --heartbeat-interval[100ms]",
        ),
        (
            &["--election-timeout=50001"],
            "--election-timeout[50001ms] is too long, and should be set less than 50000ms",
        ),
        (
            &["--listen-client-urls=http://127.0.0.1:1"],
            "--advertise-client-urls is required when --listen-client-urls is set explicitly",
        ),
        (&["--auto-compaction-mode="], "undefined auto-compaction-mode"),
        (&["--auto-compaction-mode=x"], r#"unknown auto-compaction-mode "x""#),
        (
            &["--enable-distributed-tracing", "--distributed-tracing-sampling-rate=-1"],
            "distributed tracing configurition is not valid: (tracing sampling rate must be positive)",
        ),
        (
            &["--enable-distributed-tracing", "--distributed-tracing-sampling-rate=1000001"],
            "distributed tracing configurition is not valid: (tracing sampling rate must be less than 1000000)",
        ),
        (
            &["--feature-gates=LeaseCheckpointPersist=true", "--compact-hash-check-time=0s"],
            "enabling feature gate LeaseCheckpointPersist requires enabling feature gate LeaseCheckpoint",
        ),
        (&["--compact-hash-check-time=0s"], "--compact-hash-check-time must be >0 (set to 0s)"),
        (
            &["--compact-hash-check-time=-90s"],
            "--compact-hash-check-time must be >0 (set to -1m30s)",
        ),
        (&["--scrub-interval=-1s"], "--scrub-interval must not be negative (set to -1s)"),
        (
            &["--tls-min-version=TLS1.1"],
            r#"unexpected TLS version "TLS1.1" (must be one of: TLS1.2, TLS1.3)"#,
        ),
        (
            &["--tls-min-version=TLS1.3", "--tls-max-version=TLS1.2"],
            "min version (TLS1.3) is greater than max version (TLS1.2)",
        ),
        (
            &["--tls-min-version=TLS1.3", "--cipher-suites=a"],
            "cipher suites cannot be configured when only TLS1.3 is enabled",
        ),
        (
            &["--auto-compaction-retention=x"],
            r#"error parsing CompactionRetention: time: invalid duration "x""#,
        ),
        (
            &["--initial-cluster=default"],
            "error setting up initial cluster: URL scheme must be http, https, unix, or unixs: ",
        ),
        (
            &["--listen-client-http-urls=http://localhost:2379"],
            "cannot bind both --listen-client-urls and --listen-client-http-urls on the same url http://localhost:2379",
        ),
        (&["--auth-token=jwt"], "auth: invalid auth options: --auth-token: jwt needs sign-method"),
        (
            &["--auth-token=jwt,sign-method=none"],
            r#"auth: invalid auth options: --auth-token: unknown sign-method "none""#,
        ),
    ] {
        let error = refused(args);
        assert_eq!(error.to_string(), text);
        assert_eq!((error.exit_code(), error.telling() != Telling::Usage), (1, true), "{text}");
    }
    let error = refused(&["--engine=sled"]).to_string();
    let known = engine_built_in::names();
    assert_eq!(error, format!(r#"unknown engine "sled" (supported are {known})"#));
    let error = refused(&["--log-level=loud", "--listen-peer-urls=http://h:1"]);
    assert_eq!(error.to_string(), r#"unrecognized level: "loud""#);
    assert_eq!((error.exit_code(), error.telling()), (2, Telling::Panic));
    assert_eq!(flags(&["--log-level=WARN"]).log.level, LogLevel::Warn);
    for (json, prefix) in [
        ("{", "improperly formatted log rotation config: "),
        ("{x}", "improperly formatted log rotation config: "),
        (r#"{"maxsize": "a"}"#, "invalid log rotation config: "),
    ] {
        let json = format!("--log-rotation-config-json={json}");
        let outputs = format!("--log-outputs={file}");
        let error = refused(&["--enable-log-rotation", &outputs, &json]);
        assert!(error.to_string().starts_with(prefix), "{error}");
        assert!(!json.ends_with("{x}") || error.to_string().ends_with("not the path of a file"));
    }
    assert!(!Path::new(file).exists());
    // Explicit defaults are no demand.
    flags(&["--downgrade-check-time=5s", "--discovery-srv="]);
    let (checked, _) =
        served(load(&["--corrupt-check-time=1h", "--compact-hash-check-time=2m"], &[]));
    assert_eq!(checked.checks.corrupt_check_time, Duration::from_secs(3600));
    assert_eq!(checked.checks.compact_hash_check_time, Duration::from_secs(120));
    // The limits themselves pass.
    flags(&["--election-timeout=50000", "--heartbeat-interval=10000"]);
}

#[test]
fn a_machine_becomes_a_proxy_only_with_a_discovery_url() {
    let becomes = |args: &[&str]| flags(args).discovery.becomes_proxy;
    let url = "--discovery=http://d/t";
    assert!(becomes(&[url]) && becomes(&[url, "--discovery-fallback=proxy"]));
    assert!(!becomes(&[url, "--discovery-fallback=exit"]) && !becomes(&[]));
    // A proxy has no addresses to tell.
    flags(&[url, "--listen-client-urls=http://127.0.0.1:1"]);
    let exit = "--discovery-fallback=exit";
    let error = refused(&[url, exit, "--listen-client-urls=http://127.0.0.1:1"]);
    assert!(matches!(error, ConfigError::NoAdvertise), "{error}");
    let (config, _) = served(file("discovery: http://d/t"));
    assert!(config.discovery.becomes_proxy && config.cluster.initial.is_empty());
    let (asked, _) = file("discovery-fallback: wait");
    assert!(
        asked
            .unwrap_err()
            .to_string()
            .ends_with(r#""wait" for discovery-fallback: want exit or proxy"#)
    );
}

#[test]
fn an_option_of_signed_tokens_that_is_unknown_is_told() {
    let token = "--auth-token=jwt,sign-method=HS256,priv-key=k,kid=1,aud=x";
    let (_, notices) = served(load(&[token], &[]));
    let names = "kid, aud".to_owned();
    assert!(notices.contains(&Notice::TokenOptionsUnknown { names }), "{notices:?}");
}

#[test]
fn values_that_stand_for_defaults_are_replaced() {
    let (config, notices) = served(load(
        &[
            "--snapshot-count=0",
            "--snapshot-catchup-entries=0",
            "--backend-batch-interval=0s",
            "--backend-batch-limit=0",
            "--compaction-batch-limit=0",
            "--compaction-sleep-interval=0s",
            "--watch-progress-notify-interval=0s",
            "--warning-unary-request-duration=0s",
            "--auth-token-ttl=0",
            "--bcrypt-cost=3",
            "--quota-backend-bytes=0",
            "--raft-read-timeout=1s",
            "--backend-bbolt-freelist-type=x",
            "--auto-compaction-retention=",
            "--log-level=",
        ],
        &[],
    ));
    let default = Config::default();
    assert_eq!(config.log, default.log);
    assert_eq!(config.raft, default.raft);
    assert_eq!(config.storage, default.storage);
    assert_eq!(config.compaction, default.compaction);
    assert_eq!(config.watch, default.watch);
    assert_eq!(config.observe, default.observe);
    assert_eq!(config.auth, default.auth);
    assert!(notices.contains(&Notice::BcryptCost { given: 3, used: 10 }));
    assert!(notices.contains(&Notice::RaftTimeoutRaised { flag: "raft-read-timeout" }));

    let (config, notices) = served(load(
        &[
            "--quota-backend-bytes=-1",
            "--watch-progress-notify-interval=1ms",
            "--max-request-bytes=20000000",
            "--metrics=extensive",
            "--auth-token=",
            "--auto-compaction-mode=revision",
            "--auto-compaction-retention=1000",
            "--max-snapshots=1",
            "--v2-deprecation=gone",
        ],
        &[],
    ));
    assert_eq!(config.storage.quota_bytes, None);
    assert_eq!(config.watch.progress_notify_interval, Duration::from_millis(100));
    assert_eq!(config.observe.metrics, MetricsDetail::Extensive);
    assert_eq!(config.auth.token, AuthToken::None);
    assert_eq!(config.compaction.auto, Retention::Revisions(1000));
    let deprecated: Vec<_> = notices
        .iter()
        .filter_map(|notice| match notice {
            Notice::Deprecated { flag, .. } => Some(*flag),
            _ => None,
        })
        .collect();
    assert_eq!(deprecated, ["max-snapshots", "v2-deprecation"]);
    assert!(notices.iter().any(|n| matches!(n, Notice::LargeRequests { bytes: 20_000_000, .. })));
    assert!(notices.contains(&Notice::WatchIntervalRaised));
}

#[test]
fn the_log_says_whether_a_stage_of_the_v2_api_has_an_effect() {
    let said = |stage: &str| {
        let (_, notices) = served(load(&["--v2-deprecation", stage], &[]));
        let found = notices.iter().find(|notice| matches!(notice, Notice::Deprecated { .. }));
        found.expect("a line for the log").to_string()
    };
    assert!(said("gone").ends_with("The default value is enforced, ignoring user input."));
    let drops = said("write-only-drop-data");
    assert!(drops.contains("with one exception") && drops.contains("starts without these keys"));
}

#[test]
fn names_and_hosts_fill_in_each_other() {
    let (config, notices) = served(load(
        &[
            "--name=m",
            "--listen-peer-urls=http://0.0.0.0:12380",
            "--listen-client-urls=http://0.0.0.0:12379",
            "--advertise-client-urls=http://localhost:2379",
        ],
        &[],
    ));
    assert_eq!(url::join(&config.cluster.advertise_peer_urls), "http://192.0.2.7:12380");
    assert_eq!(url::join(&config.cluster.advertise_client_urls), "http://192.0.2.7:12379");
    assert_eq!(cluster_text(&config), "m=http://192.0.2.7:12380");
    assert!(notices.contains(&Notice::DefaultHost { host: "192.0.2.7".to_owned() }));
    assert_eq!(config.member.data_dir, Path::new("m.etcd"));
    assert_eq!(config.member.wal_dir(), Path::new("m.etcd/member/wal"));

    // What is set is left alone.
    let config = flags(&[
        "--name=m",
        "--listen-peer-urls=http://0.0.0.0:1",
        "--initial-advertise-peer-urls=http://h:1",
        "--initial-cluster=m=http://h:1,,m=http://h:2",
    ]);
    assert_eq!(cluster_text(&config), "m=http://h:1,m=http://h:2");
    assert_eq!(url::join(&config.cluster.advertise_peer_urls), "http://h:1");

    let args = ["--listen-peer-urls=http://0.0.0.0:1".to_owned()];
    let surroundings =
        Surroundings { env: BTreeMap::new(), default_host: &|| Err("no route".to_owned()) };
    let mut notices = Vec::new();
    let asked = quorate_config::load(&args, &surroundings, &mut notices).unwrap();
    let (config, notices) = served((Ok(asked), notices));
    assert_eq!(url::join(&config.cluster.advertise_peer_urls), "http://localhost:2380");
    assert!(notices.contains(&Notice::NoDefaultHost { error: "no route".to_owned() }));
}

#[test]
fn members_are_dialled_from_an_address_that_others_can_reach() {
    let from = |urls: &str| {
        let config = flags(&[&format!("--initial-advertise-peer-urls={urls}")]);
        config.cluster.local_address().map(|address| address.to_string())
    };
    assert_eq!(
        from("http://127.0.0.1:1,http://a.example:1,http://10.0.0.2:1"),
        Some("10.0.0.2".into())
    );
    assert_eq!(from("http://[::1]:1,http://[2001:db8::2]:1"), Some("2001:db8::2".into()));
    assert_eq!(from("http://localhost:2380"), None);
}

#[test]
fn the_first_start_checks_the_own_entry() {
    let lookup = |host: &str| match host {
        "h" => Ok("10.0.0.1".parse().unwrap()),
        _ => Err(std::io::Error::other("no such host")),
    };
    let check = |advertised: &str, cluster: &str| {
        let advertised = format!("--initial-advertise-peer-urls={advertised}");
        let cluster = format!("--initial-cluster={cluster}");
        let config = flags(&["--name=m", &advertised, &cluster]);
        config.check_bootstrap(&lookup).map_err(|error| error.to_string())
    };
    assert_eq!(check("http://x:1", "m=http://x:1"), Ok(()));
    assert_eq!(check("http://10.0.0.1:1", "m=http://h:1"), Ok(()));
    for (advertised, cluster, error) in [
        (
            "http://h:1",
            "a=http://h:1",
            r#"couldn't find local name "m" in the initial cluster configuration, which has "a""#,
        ),
        ("http://h:1", "", "initial cluster unset and no discovery endpoints found"),
        (
            "http://h:1",
            "m=http://h:1,m=http://h:2",
            "--initial-cluster has m=http://h:2 but missing from --initial-advertise-peer-urls=http://h:1",
        ),
        (
            "http://h:1,http://h:2",
            "m=http://h:1",
            "--initial-advertise-peer-urls has http://h:2 but missing from --initial-cluster=m=http://h:1",
        ),
        (
            "http://h:1",
            "m=http://localhost:1",
            "--initial-cluster has m=http://localhost:1 but missing from --initial-advertise-peer-urls=http://h:1",
        ),
        (
            "http://x:1",
            "m=http://h:1",
            "failed to resolve http://x:1 to match --initial-cluster=m=http://h:1 (no such host)",
        ),
    ] {
        assert_eq!(check(advertised, cluster), Err(error.to_owned()));
    }
}

#[test]
fn every_flag_takes_its_default_back() {
    for flag in FLAGS.iter().filter(|flag| !matches!(flag.name, "config-file" | "version")) {
        let default = flag.default_text();
        if default.is_empty() {
            continue; // an empty list is not a list with nothing in it
        }
        let arg = format!("--{}={default}", flag.name);
        let given = if flag.name == "listen-client-urls" {
            flags(&[&arg, "--advertise-client-urls=http://localhost:2379"])
        } else {
            flags(&[&arg])
        };
        assert_eq!(given, Config::default(), "{arg}");
    }
    let help = quorate_config::help::help();
    for flag in FLAGS {
        assert!(help.contains(&format!("\n  --{} '", flag.name)), "{}", flag.name);
    }
    assert!(help.lines().all(|line| line.len() <= 160), "help fits a screen");
}

/// The samples are the manual: what they say of keys and defaults is so.
#[test]
fn the_samples_hold() {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("config");
    let mut names = Vec::new();
    for entry in fs::read_dir(&directory).unwrap() {
        let path = entry.unwrap().path();
        // These are limits files, which tests/features/limits reads.
        if path.ends_with("limits") {
            continue;
        }
        let (config, notices) = served(load(&["--config-file", path.to_str().unwrap()], &[]));
        assert!(!config.listen.cors.allows("https://site.example"), "{}", path.display());
        let is_open = |url: &quorate_config::Url| !url.scheme().is_tls();
        let bypasses = config.listen.client_urls.iter().any(is_open);
        assert!(!(config.client_tls.client_cert_auth && bypasses), "{}", path.display());
        let is_slip =
            |it: &&Notice| matches!(it, Notice::KeyUnknown { .. } | Notice::KeyDoubtful { .. });
        let unknown = notices.iter().find(is_slip);
        assert_eq!(unknown, None, "{}", path.display());
        names.push(path.file_name().unwrap().to_str().unwrap().to_owned());
    }
    names.sort();
    assert_eq!(
        names,
        [
            "member-1.yml",
            "member-2.yml",
            "member-3.yml",
            "memory-engine.yml",
            "metrics.yml",
            "minimal.yml",
            "proxy.yml",
            "secure.yml",
            "single.yml"
        ]
    );

    let path = directory.join("metrics.yml");
    let (config, _) = served(load(&["--config-file", path.to_str().unwrap()], &[]));
    let rotation = Rotation { maxsize: 50, maxage: 14, compress: true, ..Rotation::default() };
    assert_eq!(config.log.rotation, Some(rotation));
    assert_eq!((config.log.level, config.log.format), (LogLevel::Info, LogFormat::Json));
}

/// A sample's settings and the keys that it lists.
fn sample(name: &str) -> (Config, BTreeSet<String>) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("config").join(name);
    let (loaded, errors) = examine(&path, &[], &[]);
    assert!(errors.is_empty(), "{errors:?}");
    let keys = loaded.origins.keys().filter_map(|flag| Some(loaded.place(&[flag])?.key.clone()));
    let keys = keys.collect();
    (loaded.config, keys)
}

#[test]
fn the_members_samples_make_one_cluster() {
    let mut members = Vec::new();
    for n in 1..=3 {
        let (config, _) = sample(&format!("member-{n}.yml"));
        config.check_bootstrap(&|host| panic!("{host} is looked up")).unwrap();
        assert_eq!(config.member.name, format!("member-{n}"));
        assert_eq!(config.listen.peer_urls, config.cluster.advertise_peer_urls);
        assert_eq!(config.listen.client_urls, config.cluster.advertise_client_urls);
        members.push(config);
    }
    let ports = |urls: fn(&Config) -> &Vec<quorate_config::Url>| -> Vec<u16> {
        members.iter().map(|config| urls(config)[0].port()).collect()
    };
    assert_eq!(ports(|config| &config.listen.client_urls), [2379, 22379, 32379]);
    assert_eq!(ports(|config| &config.listen.peer_urls), [2380, 22380, 32380]);
    for config in &members {
        assert_eq!(config.cluster.initial, members[0].cluster.initial);
        assert_eq!(config.cluster.token, members[0].cluster.token);
        // All else is as in a cluster of one.
        let single = Config::default();
        let mut rest = config.clone();
        rest.listen.peer_urls = single.listen.peer_urls.clone();
        rest.listen.client_urls = single.listen.client_urls.clone();
        for (have, want) in [
            (&rest.raft as &dyn std::fmt::Debug, &single.raft as &dyn std::fmt::Debug),
            (&rest.listen, &single.listen),
            (&rest.limits, &single.limits),
            (&rest.storage, &single.storage),
            (&rest.auth, &single.auth),
            (&rest.compaction, &single.compaction),
            (&rest.watch, &single.watch),
            (&rest.checks, &single.checks),
            (&rest.observe, &single.observe),
            (&rest.log, &single.log),
        ] {
            assert_eq!(format!("{have:?}"), format!("{want:?}"));
        }
    }
}

#[test]
fn single_lists_every_supported_key_with_its_default() {
    let (mut config, listed) = sample("single.yml");
    config.given.data_dir.clear();
    assert_eq!(config, Config::default());
    // Without effect on a member that this release can serve; the engine, which a sample must not
    // force upon a directory that holds another one; and what has another default with a certain
    // kind of discovery, other listen URLs, another number of voters, or another cluster version.
    let idle = |flag: &Flag| {
        matches!(flag.name, "v2-deprecation" | "engine" | "discovery-fallback" | "enable-console")
            || matches!(flag.name, "force-new-cluster-bump-amount" | "hold-cluster-version")
            || flag.name == "max-snapshots"
    };
    let in_files_alone = FILE_ONLY.iter().map(|only| only.key);
    let supported: BTreeSet<String> = FLAGS
        .iter()
        .filter(|flag| !idle(flag))
        .filter_map(|flag| match (flag.group, flag.key()?) {
            (Group::Own, key) => Some(format!("quorate.{key}")),
            (_, key) => Some(key.to_owned()),
        })
        .chain(in_files_alone.map(str::to_owned))
        .collect();
    assert_eq!(listed, supported);
}

fn run(args: &[&str], env: &[(&str, &str)]) -> Output {
    Command::new(binary())
        .args(args)
        .env_clear()
        .envs(env.iter().copied())
        .output()
        .expect("the binary starts")
}

#[test]
fn the_process_ends_as_etcd_does() {
    let answer = |args: &[&str], env: &[(&str, &str)]| {
        let output = run(args, env);
        let text = |bytes| String::from_utf8(bytes).expect("output is UTF-8");
        (output.status.code(), text(output.stdout), text(output.stderr))
    };
    let (code, out, err) = answer(&["--version"], &[]);
    assert_eq!((code, out.lines().count(), err.as_str()), (Some(0), 6, ""));
    let (code, out, err) = answer(&["--help"], &[]);
    assert_eq!((code, err.as_str()), (Some(0), quorate_config::help::USAGE));
    assert_eq!(out, quorate_config::help::help());
    let (code, out, err) = answer(&["--nope"], &[]);
    assert_eq!((code, out.as_str()), (Some(2), ""));
    assert_eq!(
        err,
        format!("flag provided but not defined: -nope\n{}", quorate_config::help::USAGE)
    );
    let (code, out, err) = answer(&["ctl", "get"], &[]);
    assert_eq!((code, out.as_str()), (Some(128), ""));
    assert!(err.starts_with("Error: get command needs one argument as key"), "{err}");

    let lines = |err: &str| -> Vec<serde_json::Value> {
        err.lines().map(|line| serde_json::from_str(line).expect("a line is JSON")).collect()
    };
    let (code, _, err) = answer(&["serve", "x"], &[]);
    assert_eq!(code, Some(1));
    let last = lines(&err).pop().expect("there is a line");
    assert_eq!(last["msg"], "failed to verify flags");
    assert_eq!(last["level"], "warn");
    assert_eq!(last["error"], "\"x\" is not a valid flag");
    let (code, _, err) = answer(&["--name=a"], &[("ETCD_NAME", "b")]);
    assert_eq!(code, Some(1));
    let last = lines(&err).pop().expect("there is a line");
    assert_eq!(last["level"], "fatal");
    assert_eq!(last["environment-variable"], "ETCD_NAME");
    let (code, _, err) = answer(&["--log-level=loud"], &[("ETCD_PRE_VOTE", "true")]);
    assert_eq!(code, Some(2));
    let told = lines(&err);
    assert_eq!(told[0]["msg"], "recognized and used environment variable");
    assert_eq!(told[0]["variable-name"], "ETCD_PRE_VOTE");
    assert_eq!(told.last().expect("there is a line")["level"], "panic");
    let written = Written::new("listen-peer-urls: x");
    let (code, _, err) = answer(&["--config-file", written.path.to_str().unwrap()], &[]);
    assert_eq!(code, Some(1));
    assert!(err.contains(": unexpected error setting up listen-peer-urls: "), "{err}");
    let (code, _, err) = answer(&["--log-outputs=/nonexistent/q.log"], &[]);
    assert_eq!(code, Some(1));
    assert!(err.starts_with("cannot open log file /nonexistent/q.log: "), "{err}");
}

/// The space that docs/operations/setup.md, "Sizing" asks for.
#[test]
fn a_volume_of_the_chart_has_room_for_the_default_quota() {
    let chart = Path::new(env!("CARGO_MANIFEST_DIR")).join("deploy/helm/quorate");
    let templates = fs::read_to_string(chart.join("templates/_helpers.tpl")).unwrap();
    let (_, size) = templates.split_once("$size := \"").expect("a default size");
    let (size, _) = size.split_once("Gi\"").expect("a size in GiB");
    let quota = Config::default().storage.quota();
    let needed = quota.physical.unwrap() + 2 * quota.live.unwrap() + (1 << 30);
    assert!(size.parse::<u64>().unwrap() << 30 >= needed, "{size} GiB are too few");
}
