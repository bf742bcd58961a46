//! Tests the defaults of `--under-deployer`, and of the name `etcd`.

use super::loader::{Answer, beside, file, load, served};
use crate::kit::process::Setup;
use crate::kit::tools;

const IMAGE: (&str, &str) = ("QUORATE_UNDER_DEPLOYER", "true");
const HOLD: &str = "QUORATE_HOLD_CLUSTER_VERSION";

/// Whether the version is held, and whether an empty directory is repaired.
fn outcome(answer: Answer) -> (bool, bool) {
    let (config, _) = served(answer);
    (config.hold_cluster_version, config.auto_repair_empty)
}

#[test]
fn the_defaults_follow_a_flag_a_variable_or_a_key() {
    assert_eq!(outcome(load(&[], &[])), (false, true));
    for answer in [
        load(&["--under-deployer"], &[]),
        load(&[], &[IMAGE]),
        load(&["--under-deployer"], &[IMAGE]),
        file("under-deployer: true"),
        beside("under-deployer: false", &[], &[IMAGE]),
        beside("name: m", &["--under-deployer"], &[]),
        beside("name: m", &[], &[IMAGE]),
        beside("name: m", &[], &[("ETCD_QUORATE_UNDER_DEPLOYER", "true")]),
    ] {
        assert_eq!(outcome(answer), (true, false));
    }
}

#[test]
fn a_flag_overrides_the_variable_of_the_image() {
    for answer in [
        load(&["--under-deployer=false"], &[IMAGE]),
        beside("name: m", &["--under-deployer=false"], &[IMAGE]),
    ] {
        assert_eq!(outcome(answer), (false, true));
    }
}

#[test]
fn one_setting_ends_the_hold_in_whatever_way_the_deployer_passes_it() {
    for answer in [
        load(&["--hold-cluster-version=false"], &[IMAGE]),
        load(&[], &[IMAGE, (HOLD, "false")]),
        load(&[], &[IMAGE, ("ETCD_QUORATE_HOLD_CLUSTER_VERSION", "false")]),
        beside("hold-cluster-version: false", &[], &[IMAGE]),
        beside("name: m", &["--hold-cluster-version=false"], &[IMAGE]),
        beside("name: m", &[], &[IMAGE, (HOLD, "false")]),
    ] {
        assert_eq!(outcome(answer), (false, false));
    }
    assert_eq!(outcome(load(&["--auto-repair-empty"], &[IMAGE])), (true, true));
    assert_eq!(outcome(beside("auto-repair-empty: true", &[], &[IMAGE])), (true, true));
}

#[test]
fn a_setting_without_a_value_changes_no_default() {
    for answer in [
        load(&[], &[IMAGE, (HOLD, ""), ("QUORATE_AUTO_REPAIR_EMPTY", "")]),
        load(&[], &[IMAGE, ("ETCD_QUORATE_UNDER_DEPLOYER", "")]),
        beside(
            "hold-cluster-version:\nauto-repair-empty:\nunder-deployer:",
            &[],
            &[IMAGE, (HOLD, "")],
        ),
    ] {
        assert_eq!(outcome(answer), (true, false));
    }
}

#[test]
fn an_own_variable_may_begin_with_etcd() {
    let env = [("ETCD_QUORATE_ENGINE", "lmdb"), ("QUORATE_ENGINE", "fjall")];
    assert_eq!(served(load(&[], &env)).0.storage.engine.name(), "lmdb");
}

fn engine_after_a_start(setup: &Setup) -> Vec<&'static str> {
    setup.start().stop();
    Vec::from_iter(engine_built_in::present(&setup.data).unwrap().iter().map(|it| it.name()))
}

#[test]
fn under_the_name_etcd_only_a_new_directory_without_a_chosen_engine_is_etcds() {
    let as_etcd = |flags| Setup::of(tools::own("etcd"), flags);
    let new = as_etcd(&[]);
    assert_eq!(engine_after_a_start(&new), ["bbolt"]);
    assert!(new.member_dir().join("snap/db").is_file());
    for flags in [&["--engine=redb"], &["--engine-options=cache-bytes=1048576"]] {
        assert_eq!(engine_after_a_start(&as_etcd(flags)), ["redb"], "{flags:?}");
    }

    let mut existing = Setup::new(&[]);
    assert_eq!(engine_after_a_start(&existing), ["redb"]);
    existing.program = tools::own("etcd");
    assert_eq!(engine_after_a_start(&existing), ["redb"]);
    std::fs::remove_dir_all(existing.member_dir()).unwrap();
    assert_eq!(engine_after_a_start(&existing), ["bbolt"]);
}

#[test]
fn under_a_deployer_the_log_names_quorate_and_only_damage_is_fatal() {
    let setup = Setup::new(&["--under-deployer", "--limits-file=absent.yml"]);
    let mut daemon = setup.spawn();
    assert_eq!(daemon.wait().code(), Some(1));
    assert_eq!(daemon.logged(quorate::daemon::NOT_STARTED).unwrap()["level"], "error");
    let log = daemon.log_text();
    assert!(log.contains(concat!("this is Quorate ", env!("CARGO_PKG_VERSION"))), "{log}");
    assert!(!log.contains("fatal"), "{log}");

    let damaged = Setup::new(&["--under-deployer", "--auto-repair=false"]);
    damaged.start().stop();
    std::fs::write(damaged.member_dir().join("snap/db"), [7; 1 << 16]).unwrap();
    assert!(damaged.refused().contains("cannot repair itself"));
}
