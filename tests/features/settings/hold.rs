//! Tests what the settings say about the hold of the cluster version.

use quorate_config::{ConfigError, Hold, Notice};

use super::loader::{Answer, beside, file, load, served};

const VARIABLE: &str = "QUORATE_HOLD_CLUSTER_VERSION";

fn hold(answer: Answer) -> Hold {
    served(answer).0.hold()
}

#[test]
fn only_a_given_false_ends_the_hold() {
    for answer in [load(&[], &[]), load(&[], &[(VARIABLE, "")]), file("hold-cluster-version:")] {
        assert_eq!(hold(answer), Hold::Default);
    }
    assert_eq!(hold(load(&["--under-deployer"], &[])), Hold::Deployer);
    for (value, expected) in [("true", Hold::Asked), ("false", Hold::Ended)] {
        let flag = format!("--hold-cluster-version={value}");
        for answer in [
            load(&[&flag], &[]),
            load(&[&flag, "--under-deployer"], &[]),
            load(&[], &[(VARIABLE, value)]),
            file(&format!("hold-cluster-version: {value}")),
            beside("name: m", &[&flag], &[]),
            beside("name: m", &[], &[(VARIABLE, value)]),
        ] {
            assert_eq!(hold(answer), expected);
        }
    }
}

#[test]
fn a_misspelled_hold_is_an_unknown_setting() {
    let name = "ETCD_HOLD_CLUSTER_VERSION".to_owned();
    let (config, notices) = served(load(&[], &[(&name, "false")]));
    assert_eq!(config.hold(), Hold::Default);
    assert!(notices.contains(&Notice::VariableUnknown { name }), "{notices:?}");
    let refused = file("hold_cluster_version: false").0;
    assert!(matches!(refused, Err(ConfigError::Key { .. })), "{refused:?}");
    let refused = load(&["--hold_cluster_version"], &[]).0;
    assert!(matches!(refused, Err(ConfigError::UnknownFlag(_))), "{refused:?}");
}
