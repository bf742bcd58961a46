//! Starts the actors that manage the limits per prefix, user and address.

use std::sync::Arc;

use actix::Actor;
use quorate_config::Config;
use quorate_storage::disk::SharedDisk;
use quorate_storage::limits_file::TemporaryLimitsFile;

use super::Checks;
use crate::actors::limits::counter::{self, PrefixCounter};
use crate::actors::limits::{Dependencies, LimitsFile, RuleKeeper};
use crate::member::LimitActors;
use crate::runtime::spawn::{Mailbox, Threads};

/// Reads the `--limits-file`, if one is configured. An error names the offending line and rule.
pub fn limits_file(config: &Config) -> Result<Option<LimitsFile>, String> {
    let path = Some(&config.limits_file).filter(|path| !path.as_os_str().is_empty());
    path.map(|path| LimitsFile::load(path, config.storage.quota().live)).transpose()
}

/// Starts the limit actors. The rules are in force when this returns. The `RuleKeeper` runs on the
/// calling thread.
pub fn start_limits(
    config: &Config,
    file: Option<LimitsFile>,
    disk: SharedDisk,
    Checks { member, shared, actors, .. }: &Checks,
    threads: &mut dyn Threads,
) {
    let mailbox = Mailbox::new(counter::MAILBOX);
    let (counter, counted) = (mailbox.addr(), Arc::clone(shared));
    mailbox.start_in(&*threads.thread("prefixes"), move || PrefixCounter::new(counted));
    let deps = Dependencies {
        shared: shared.clone(),
        hub: actors.watch.clone().recipient(),
        counter: counter.clone(),
        saved: TemporaryLimitsFile::new(disk, &config.member.data_dir),
        metrics: member.metrics(),
    };
    let keeper = RuleKeeper::new(deps, file, config.storage.quota().live).start();
    member.set_limit_actors(LimitActors { keeper, counter });
}
