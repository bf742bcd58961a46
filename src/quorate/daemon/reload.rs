//! Reads the configuration file again on SIGHUP.
//!
//! The log level and the limits apply at once. All other settings are fixed for the life of the
//! process, so their changes are only reported.

use std::cell::OnceCell;
use std::rc::Rc;
use std::sync::Arc;

use actix::Addr;
use quorate_config::{Config, Reload, Surroundings};
use quorate_server::actors::limits::{RuleKeeper, UseFile};
use quorate_server::assembly;
use quorate_server::runtime::spawn::{blocking, task};
use quorate_storage::disk::OsDisk;
use quorate_storage::wal;
use quorate_telemetry::logging::{Logging, list};
use quorate_telemetry::metrics::Metrics;
use tokio::signal::unix::{SignalKind, signal};

use super::preflight;

/// The member's rule keeper once it runs, and the settings that it runs with. Until then, and in a
/// proxy, another limits file waits for a restart.
pub(super) type Running = Rc<OnceCell<(Addr<RuleKeeper>, Config)>>;

struct Reloader {
    started: Arc<Reload>,
    logging: Logging,
    running: Running,
    /// The keys that wait for a restart.
    pending: Vec<&'static str>,
}

/// Handles SIGHUP from now on.
pub(super) fn follow(config: &Config, logging: Logging) -> Running {
    let running = Running::default();
    let mut reloader = config.reload.clone().map(|started| Reloader {
        started,
        logging,
        running: running.clone(),
        pending: Vec::new(),
    });
    match signal(SignalKind::hangup()) {
        Ok(mut hangups) => drop(task(async move {
            while hangups.recv().await.is_some() {
                match &mut reloader {
                    Some(reloader) => reloader.reload().await,
                    None => {
                        tracing::info!("received SIGHUP; there is no configuration file to reload")
                    }
                }
            }
        })),
        Err(error) => tracing::warn!(%error, "cannot handle SIGHUP, so it ends this process"),
    }
    running
}

/// Refuses a file with which the next start would not find the member's data. An empty file is one.
fn keeps_its_data(running: &Config, next: &Config) -> Result<(), String> {
    let (now, then) = (running.member.wal_dir(), next.member.wal_dir());
    if now == then || wal::has_log(&OsDisk, &then).unwrap_or(false) {
        return Ok(());
    }
    Err(format!(
        "the member's WAL is in {}, but a start would look in {}: correct data-dir or wal-dir, or stop \
         the member and move its data",
        now.display(),
        then.display()
    ))
}

impl Reloader {
    async fn reload(&mut self) {
        let errors = self.apply().await.err().unwrap_or_default();
        Metrics::global().config_file_unusable.set(f64::from(!errors.is_empty()));
        for error in errors {
            tracing::error!(error, "cannot reload the configuration file; nothing has changed");
        }
    }

    async fn apply(&mut self) -> Result<(), Vec<String>> {
        let (started, running) = (self.started.clone(), self.running.get().cloned());
        let (keeper, config) = running.unzip();
        // The disk may hang.
        let read = blocking(move || {
            let (loaded, faults) = preflight::examine(&started.args, &Surroundings::of_process());
            let (errors, warnings): (Vec<_>, Vec<_>) = faults.iter().partition(|it| it.is_error);
            let [errors, warnings] =
                [errors, warnings].map(|it| Vec::from_iter(it.iter().map(ToString::to_string)));
            if !errors.is_empty() {
                return Err(errors);
            }
            if let Some(config) = &config {
                keeps_its_data(config, &loaded.config).map_err(|error| vec![error])?;
            }
            // Percentages refer to the quota that is in force.
            let config =
                config.map(|it| Config { limits_file: loaded.config.limits_file.clone(), ..it });
            let limits = config.as_ref().map(assembly::limits_file).transpose();
            Ok((loaded, warnings, limits.map_err(|error| vec![error])?))
        });
        let (loaded, warnings, limits) = read.await.map_err(|error| vec![error.to_string()])??;

        self.logging.set_level(loaded.config.log.level);
        let mut pending = self.started.loaded.differences(&loaded);
        pending.retain(|key| *key != "log-level");
        if let Some((keeper, file)) = keeper.zip(limits) {
            // This fails only if the member is stopping.
            keeper.send(UseFile(file)).await.ok();
            pending.retain(|key| *key != "limits-file");
        }
        let gauge = &Metrics::global().config_restart_pending;
        self.pending
            .iter()
            .filter(|key| !pending.contains(key))
            .for_each(|key| gauge.remove(&[key]));
        pending.iter().for_each(|key| gauge.with(&[key]).set(1.0));
        for warning in warnings {
            tracing::warn!(warning, "the configuration file has a flaw");
        }
        if !pending.is_empty() {
            let keys = list(pending.iter().copied());
            tracing::warn!(keys = keys.value(), "changed settings wait for a restart");
        }
        tracing::info!("log-level" = %loaded.config.log.level, "reloaded the configuration file");
        self.pending = pending;
        Ok(())
    }
}
