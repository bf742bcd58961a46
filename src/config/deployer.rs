//! The settings of a member that a deployer for etcd manages, such as kubeadm or an operator.

use std::collections::BTreeMap;

use super::Config;
use super::flags::{ETCD_PREFIX, FLAGS, Group};
use super::load::Sources;

pub(super) const REPAIR_EMPTY: &str = "auto-repair-empty";

/// Applies the defaults of `--under-deployer` to the settings that were not given.
pub(super) fn apply_defaults(config: &mut Config, sources: &Sources) {
    if config.under_deployer {
        config.hold_cluster_version |= !config.is_hold_given;
        config.auto_repair_empty &= sources.set.contains(REPAIR_EMPTY);
    }
}

/// Renames each `ETCD_QUORATE_X` to `QUORATE_X`. etcd-manager passes on only `ETCD_` variables.
pub(super) fn with_own_names(env: &BTreeMap<String, String>) -> BTreeMap<String, String> {
    let mut env = env.clone();
    for flag in FLAGS.iter().filter(|flag| flag.group == Group::Own) {
        let value = env.remove(&format!("{ETCD_PREFIX}{}", flag.env()));
        env.extend(value.filter(|value| !value.is_empty()).map(|value| (flag.env(), value)));
    }
    env
}
