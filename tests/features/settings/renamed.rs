//! Tests settings under the names that they had in etcd 3.4 to 3.6.

use quorate_config::{Config, Gate, Notice};

use crate::features::settings::loader::{Answer, file, flags, load, served};

/// The settings, and the warnings about names.
fn outcome(answer: Answer) -> (Config, Vec<String>) {
    let (config, mut notices) = served(answer);
    notices.retain(|notice| {
        matches!(
            notice,
            Notice::Deprecated { .. } | Notice::KeyUnknown { .. } | Notice::VariableUnknown { .. }
        )
    });
    (config, notices.iter().map(ToString::to_string).collect())
}

/// `old` and `new` are `name=value`.
fn assert_renamed(old: &str, new: &str) {
    let expected = flags(&[&format!("--{new}")]);
    assert_ne!(expected, Config::default(), "{new}");
    let ((old, value), (new, _)) = (old.split_once('=').unwrap(), new.split_once('=').unwrap());
    let new = quorate_config::flags::find(new).unwrap();
    let flag = format!("--{old}={value}");
    let variable = format!("ETCD_{}", old.to_uppercase().replace('-', "_"));
    let in_file = value.replace("7s", "7000000000").replace("stdout", "[stdout]");
    for (answer, old, new) in [
        (load(&[&flag, &flag], &[]), format!("--{old}"), format!("--{}", new.name)),
        (load(&[], &[(&variable, value)]), variable.clone(), new.env()),
        (file(&format!("{old}: {in_file}")), old.to_owned(), new.key().unwrap().to_owned()),
    ] {
        let (config, warnings) = outcome(answer);
        assert_eq!(config, expected, "{old}");
        let start = format!("{old} is deprecated; use {new}");
        assert!(matches!(&warnings[..], [only] if only.starts_with(&start)), "{warnings:?}");
    }
}

#[test]
fn under_the_hold_no_warning_advises_a_name_that_the_old_etcd_refuses() {
    let hold = "--hold-cluster-version";
    for (answer, new) in [
        (load(&[hold, "--experimental-corrupt-check-time=1h"], &[]), "--corrupt-check-time"),
        (load(&[hold, "--experimental-initial-corrupt-check"], &[]), "feature-gates"),
        (load(&[hold], &[("ETCD_EXPERIMENTAL_MAX_LEARNERS", "x")]), "ETCD_MAX_LEARNERS"),
        (load(&[hold, "--experimental-max-learners=2", "--max-learners=2"], &[]), "remove it"),
    ] {
        let (_, warnings) = outcome(answer);
        let is_safe = |text: &str| !text.contains(new) && !text.contains(" use ");
        assert!(matches!(&warnings[..], [only] if is_safe(only)), "{warnings:?}");
    }
}

#[test]
fn old_names_take_effect_with_one_warning() {
    for setting in [
        "backend-bbolt-freelist-type=array",
        "bootstrap-defrag-threshold-megabytes=7",
        "compact-hash-check-time=7s",
        "compaction-batch-limit=7",
        "compaction-sleep-interval=7s",
        "corrupt-check-time=7s",
        "distributed-tracing-address=a:7",
        "distributed-tracing-instance-id=a",
        "distributed-tracing-sampling-rate=7",
        "distributed-tracing-service-name=a",
        "downgrade-check-time=7s",
        "enable-distributed-tracing=true",
        "max-learners=7",
        "memory-mlock=true",
        "peer-skip-client-san-verification=true",
        "snapshot-catchup-entries=7",
        "warning-apply-duration=7s",
        "warning-unary-request-duration=7s",
        "watch-progress-notify-interval=7s",
    ] {
        assert_renamed(&format!("experimental-{setting}"), setting);
    }
    for (old, gate) in [
        ("compact-hash-check-enabled=true", "CompactHashCheck=true"),
        ("enable-lease-checkpoint=true", "LeaseCheckpoint=true"),
        ("initial-corrupt-check=true", "InitialCorruptCheck=true"),
        ("stop-grpc-service-on-defrag=true", "StopGRPCServiceOnDefrag=true"),
        ("txn-mode-write-with-shared-buffer=false", "TxnModeWriteWithSharedBuffer=false"),
    ] {
        assert_renamed(&format!("experimental-{old}"), &format!("feature-gates={gate}"));
    }
    assert_renamed("experimental-snapshot-catch-up-entries=7", "snapshot-catchup-entries=7");
    assert_renamed("debug=true", "log-level=debug");
    assert_renamed("log-output=stdout", "log-outputs=stdout");
    let persist =
        ["--experimental-enable-lease-checkpoint-persist", "--feature-gates=LeaseCheckpoint=true"];
    assert!(flags(&persist).gates.enabled(Gate::LeaseCheckpointPersist));
}

#[test]
fn the_new_name_wins() {
    let (old, new) = ("--experimental-compaction-batch-limit=1", "--compaction-batch-limit=2");
    for answer in [
        load(&[old, new], &[]),
        load(&[new, old], &[]),
        load(&[old], &[("ETCD_COMPACTION_BATCH_LIMIT", "2")]),
        load(&[new], &[("ETCD_EXPERIMENTAL_COMPACTION_BATCH_LIMIT", "1")]),
        file("compaction-batch-limit: 2\nexperimental-compaction-batch-limit: 1"),
    ] {
        let (config, warnings) = outcome(answer);
        assert_eq!(config.compaction.batch_limit, 2);
        assert!(matches!(&warnings[..], [only] if only.contains("ignored")), "{warnings:?}");
    }
    let gate =
        ["--feature-gates=InitialCorruptCheck=false", "--experimental-initial-corrupt-check"];
    assert!(!flags(&gate).gates.enabled(Gate::InitialCorruptCheck));
    let (config, _) =
        served(file("compaction-batch-limit:\nexperimental-compaction-batch-limit: 1"));
    assert_eq!(config.compaction.batch_limit, 1, "a key without a value sets nothing");
}

#[test]
fn old_defaults_and_invalid_old_keys_change_nothing() {
    for (text, warning) in [
        ("debug: false", "debug is deprecated; use log-level"),
        ("log-output: default", "log-output is deprecated; use log-outputs"),
        (
            "log-package-levels: a=DEBUG",
            "log-package-levels is deprecated and has no effect; use log-level",
        ),
        (
            "experimental-compact-hash-check-time: 0",
            "experimental-compact-hash-check-time is deprecated and ignored, because 0 is invalid; use compact-hash-check-time",
        ),
        ("debug: 7", "debug is deprecated and ignored, because 7 is invalid; use log-level: debug"),
    ] {
        let warning =
            format!("{warning}, but keep this name while you may go back to an older etcd");
        assert_eq!(outcome(file(text)), (Config::default(), vec![warning]));
    }
    let env = [
        ("ETCD_DISCOVERY_FALLBACK", "proxy"),
        ("ETCD_LOGGER", "capnslog"),
        ("ETCD_V2_DEPRECATION", "not-yet"),
    ];
    let (config, _) = served(load(&[], &env));
    assert_eq!(Config { given: Config::default().given, ..config }, Config::default());
}
