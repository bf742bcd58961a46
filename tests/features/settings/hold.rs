//! Tests variant spellings of `--hold-cluster-version`.

use super::loader::{Answer, file, load, served};

/// Whether the version is held, and whether a warning names a misspelling.
fn outcome(answer: Answer) -> (bool, bool) {
    let (config, _) = served(answer);
    let extra = config.extra();
    (extra.hold_cluster_version, extra.warnings.iter().any(|it| it.contains("is misspelled")))
}

#[test]
fn a_setting_that_resembles_the_hold_counts_with_a_warning() {
    for name in [
        "ETCD_HOLD_CLUSTER_VERSION",
        "ETCD_EXPERIMENTAL_HOLD_CLUSTER_VERSION",
        "QUORATE_HOLD_CLUSTERVERSION",
        "quorate_hold_cluster_version",
        "HOLD_CLUSTER_VERSION",
        "QUORATE_HOLD_VERSION",
        "ETCD_HOLD_VERSION",
        "QUORATE_CLUSTER_VERSION_HOLD",
        "QUORATE_HOLD_CLUSTER_VERISON",
        "QUORATE_HOLD_CLUSTER_VERSIONS",
        "QUORATE_HOLD_CLUSER_VERSION",
        "QUORATE_HOLT_CLUSTER_VERSION",
    ] {
        assert_eq!(outcome(load(&[], &[(name, "true")])), (true, true), "{name}");
        assert_eq!(outcome(load(&[], &[(name, "false")])), (false, true), "{name}");
    }
    for flag in ["--hold_cluster_version", "--experimental-hold-cluster-version=true"] {
        assert_eq!(outcome(load(&[flag], &[])), (true, true), "{flag}");
    }
    for text in
        ["hold_cluster_version: true", "hold-version: true", "quorate: {holdClusterVersion: true}"]
    {
        assert_eq!(outcome(file(text)), (true, true), "{text}");
    }
}

#[test]
fn the_right_spelling_has_no_warning_and_another_word_does_not_count() {
    assert_eq!(outcome(load(&[], &[("QUORATE_HOLD_CLUSTER_VERSION", "true")])), (true, false));
    for name in ["NO_HOLD_CLUSTER_VERSION", "HOLD_VERSION", "HOLD", "ETCD_HOLDER_SERVICE_HOST"] {
        assert_eq!(outcome(load(&[], &[(name, "true")])), (false, false), "{name}");
    }
}
