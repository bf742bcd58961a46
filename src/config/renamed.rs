//! Supports the old names that settings had in etcd 3.4 to 3.6.
//!
//! Old names are collected while flags, variables and file keys are parsed, and applied afterwards,
//! so that the new name wins regardless of order.

use std::collections::{BTreeMap, BTreeSet};

use quorate_flags::value::list;
use serde_json::Value;

use super::flags::{self, ETCD_PREFIX, Flag};
use super::gates::Gate;
use super::hold::Hold;
use super::notice::Notice;
use super::slot::{Refusal, Slot};
use super::{Config, validate};

/// The advice about an old name while the cluster version is held.
const KEEP: &str =
    "keep this name while the cluster version is held, because your etcd may refuse the new one";
/// Follows the advice of a new name if the cluster version may be held.
const UNLESS: &str = ", but keep this name while you may go back to an older etcd";

/// A name that etcd 3.7 no longer has.
#[derive(Clone, Copy)]
pub(super) struct Old {
    pub name: &'static str,
    now: Now,
}

/// What replaces an old setting.
#[derive(Clone, Copy)]
enum Now {
    /// The flag without `experimental-`.
    Stable,
    Flag(&'static str),
    Gate(Gate),
    /// The value `true` maps to `--log-level=debug`.
    Debug,
    /// Has no effect, because the log has one level for all packages.
    PackageLevels,
}

const OLD: &[(&str, Now)] = &[
    ("debug", Now::Debug),
    ("log-output", Now::Flag("log-outputs")),
    ("log-package-levels", Now::PackageLevels),
    ("experimental-backend-bbolt-freelist-type", Now::Stable),
    ("experimental-bootstrap-defrag-threshold-megabytes", Now::Stable),
    ("experimental-compact-hash-check-enabled", Now::Gate(Gate::CompactHashCheck)),
    ("experimental-compact-hash-check-time", Now::Stable),
    ("experimental-compaction-batch-limit", Now::Stable),
    ("experimental-compaction-sleep-interval", Now::Stable),
    ("experimental-corrupt-check-time", Now::Stable),
    ("experimental-distributed-tracing-address", Now::Stable),
    ("experimental-distributed-tracing-instance-id", Now::Stable),
    ("experimental-distributed-tracing-sampling-rate", Now::Stable),
    ("experimental-distributed-tracing-service-name", Now::Stable),
    ("experimental-downgrade-check-time", Now::Stable),
    ("experimental-enable-distributed-tracing", Now::Stable),
    ("experimental-enable-lease-checkpoint", Now::Gate(Gate::LeaseCheckpoint)),
    ("experimental-enable-lease-checkpoint-persist", Now::Gate(Gate::LeaseCheckpointPersist)),
    ("experimental-initial-corrupt-check", Now::Gate(Gate::InitialCorruptCheck)),
    ("experimental-max-learners", Now::Stable),
    ("experimental-memory-mlock", Now::Stable),
    ("experimental-peer-skip-client-san-verification", Now::Stable),
    // etcd spelled the key and the flag differently.
    ("experimental-snapshot-catch-up-entries", Now::Flag("snapshot-catchup-entries")),
    ("experimental-snapshot-catchup-entries", Now::Stable),
    ("experimental-stop-grpc-service-on-defrag", Now::Gate(Gate::StopGRPCServiceOnDefrag)),
    (
        "experimental-txn-mode-write-with-shared-buffer",
        Now::Gate(Gate::TxnModeWriteWithSharedBuffer),
    ),
    ("experimental-warning-apply-duration", Now::Stable),
    ("experimental-warning-unary-request-duration", Now::Stable),
    ("experimental-watch-progress-notify-interval", Now::Stable),
];

pub(super) fn all() -> impl Iterator<Item = Old> {
    OLD.iter().map(|&(name, now)| Old { name, now })
}

pub(super) fn find(name: &str) -> Option<Old> {
    all().find(|old| old.name == name)
}

/// How a setting was given.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Form {
    Flag,
    Variable,
    Key,
}

impl Old {
    /// Returns the flag that replaces this setting.
    pub fn flag(self) -> &'static Flag {
        let name = match self.now {
            Now::Stable => self.name.trim_start_matches("experimental-"),
            Now::Flag(name) => name,
            Now::Gate(_) => "feature-gates",
            Now::Debug | Now::PackageLevels => "log-level",
        };
        flags::find(name).expect("the table names only current flags")
    }

    /// Returns the slot for this setting's value. That is `switch` if the old setting is a boolean
    /// and the new one is not.
    pub fn slot<'a>(self, config: &'a mut Config, switch: &'a mut bool) -> Slot<'a> {
        match self.now {
            Now::Gate(_) | Now::Debug => Slot::Bool(switch),
            _ => (self.flag().slot)(config),
        }
    }

    pub fn written(self, form: Form) -> String {
        match form {
            Form::Flag => format!("--{}", self.name),
            Form::Variable => {
                format!("{ETCD_PREFIX}{}", self.name.to_ascii_uppercase().replace('-', "_"))
            }
            Form::Key => self.name.to_owned(),
        }
    }

    /// Returns the text to use instead of the old name. `switch` is the value of a boolean setting.
    pub fn replacement(self, form: Form, switch: bool) -> String {
        let flag = self.flag();
        let (name, separator) = match form {
            Form::Flag => (format!("--{}", flag.name), "="),
            Form::Variable => (flag.env(), "="),
            Form::Key => (flag.key().unwrap_or(flag.name).to_owned(), ": "),
        };
        match self.now {
            Now::Gate(gate) => format!("{name}{separator}{}={switch}", gate.name()),
            Now::Debug if switch => format!("{name}{separator}debug"),
            _ => name,
        }
    }

    /// Applies `value` to the replacement setting. Returns the value of a boolean setting.
    fn set(self, config: &mut Config, value: &Value) -> Result<bool, Refusal> {
        let mut switch = false;
        let mut slot = self.slot(config, &mut switch);
        match value {
            Value::String(text) => slot.set_text(text)?,
            value => slot.set_value(value)?,
        }
        match self.now {
            Now::Gate(gate) => config.gates.set(gate, switch),
            Now::Debug if switch => config.given.log_level = "debug".to_owned(),
            _ => {}
        }
        Ok(switch)
    }
}

/// The old names that a configuration uses, and the new names that override them.
#[derive(Default)]
pub(super) struct Renamed {
    old: BTreeMap<&'static str, (Old, Form, Value)>,
    /// Names of flags and of feature gates.
    new: BTreeSet<String>,
}

fn is_valid(config: &Config) -> bool {
    validate::features(config).iter().all(Result::is_ok)
}

fn is_empty(value: &Value) -> bool {
    value.is_null() || value == ""
}

impl Renamed {
    /// Records a setting under its old name. The last flag wins, and a flag wins over a variable.
    pub fn record_old(&mut self, old: Old, form: Form, value: Value) {
        if form != Form::Variable || !self.old.contains_key(old.name) {
            self.old.insert(old.name, (old, form, value));
        }
    }

    /// Records a setting under its current name.
    pub fn record_new(&mut self, flag: &str, value: &Value) {
        if flag == "feature-gates" {
            let gates = list(value.as_str().unwrap_or_default());
            let gates = gates.filter_map(|gate| gate.split_once('='));
            self.new.extend(gates.map(|(name, _)| name.trim().to_owned()));
        } else if !is_empty(value) {
            self.new.insert(flag.to_owned());
        }
    }

    /// Applies the old settings, with one warning for each.
    pub fn apply(&self, config: &mut Config, notices: &mut Vec<Notice>) {
        for &(old, form, ref value) in self.old.values() {
            let new = match old.now {
                Now::Gate(gate) => gate.name(),
                _ => old.flag().name,
            };
            // During a hold, a rollback is possible, and the old etcd may refuse the new name. So
            // that name is given only after the hold.
            let (hold, holds) = (config.hold(), config.hold_cluster_version);
            let instead = |switch| match hold {
                Hold::Deployer | Hold::Asked => KEEP.to_owned(),
                // Only the data tells whether this member holds a version.
                Hold::Default => format!("use {}{UNLESS}", old.replacement(form, switch)),
                Hold::Ended => format!("use {}", old.replacement(form, switch)),
            };
            let advice = if is_empty(value) || matches!(old.now, Now::PackageLevels) {
                format!(" and has no effect; {}", instead(false))
            } else if self.new.contains(new) && holds {
                format!(
                    " and ignored, because {new} is set too; keep only the name that your etcd knows"
                )
            } else if self.new.contains(new) {
                format!(" and ignored, because {new} is set too; remove it")
            } else {
                let mut changed = config.clone();
                match old.set(&mut changed, value) {
                    Ok(switch) if form == Form::Flag || is_valid(&changed) => {
                        *config = changed;
                        format!("; {}", instead(switch))
                    }
                    // This is not an error, because etcd 3.7 starts whatever the value of such a
                    // variable or key.
                    _ => {
                        let cure = if holds { "correct it".to_owned() } else { instead(true) };
                        format!(" and ignored, because {value} is invalid; {cure}")
                    }
                }
            };
            let text = format!("{} is deprecated{advice}", old.written(form));
            notices.push(Notice::Deprecated { flag: old.name, text });
        }
    }
}
