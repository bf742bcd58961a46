//! The checks of a start that need neither the member's directory nor its ports.

use std::path::Path;

use quorate_config::Config;
use quorate_server::tls;
use quorate_telemetry::logging::with_causes;
use quorate_telemetry::metrics::Metrics;

use super::error::StartError;
use super::{available_memory, ports, start};

pub(crate) const DRY_RUN: quorate_rehearse::Daemon = quorate_rehearse::Daemon {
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
