//! The checks of a start that need neither the member's directory nor its ports.

use std::path::Path;

use super::error::StartError;
use super::{available_memory, ports, start};
use crate::config::Config;
use crate::logging::with_causes;
use crate::metrics::Metrics;
use crate::{rehearse, tls};

pub(crate) const DRY_RUN: rehearse::Daemon = rehearse::Daemon {
    check: |config, scratch| check(config, scratch).map_err(|error| with_causes(&error)),
    available_memory: available_memory::bytes,
};

fn check(config: &Config, scratch: &Path) -> Result<(), StartError> {
    let mut config = config.clone();
    // `--auto-tls` writes its certificates into the data directory.
    config.member.data_dir = scratch.to_owned();
    start::tokens(&config)?;
    ports::check_certificates(&config)?;
    tls::client_for_peers(&config, Metrics::global())?;
    Ok(())
}
