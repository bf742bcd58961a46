//! Runs the startup checks that need neither the member's data directory nor its ports.

use std::path::Path;

use quorate_config::{Config, Url};
use quorate_rehearse::{Daemon, Handshake};
use quorate_server::bootstrap::Plan;
use quorate_server::peer::client;
use quorate_server::{assembly, tls};
use quorate_telemetry::logging::with_causes;
use quorate_telemetry::metrics::Metrics;

use super::error::StartError;
use super::{available_memory, ports, start};

pub(crate) const DRY_RUN: Daemon = Daemon {
    check: |config, scratch| check(&within(config, scratch)).map_err(|error| with_causes(&error)),
    dial: |config, scratch, url| Box::pin(dial(within(config, scratch), url)),
    available_memory: available_memory::bytes,
};

/// Returns `config` with `scratch` as its data directory, because `--auto-tls` writes certificates
/// there.
pub(super) fn within(config: &Config, scratch: &Path) -> Config {
    let mut config = config.clone();
    config.member.data_dir = scratch.to_owned();
    config
}

fn check(config: &Config) -> Result<Vec<String>, StartError> {
    start::tokens(config)?;
    assembly::limits_file(config).map_err(StartError::Refused)?;
    ports::check_certificates(config, Metrics::global())?;
    tls::client_for_peers(config, Metrics::global())?;
    Ok(tls::faults(config, Metrics::global())?)
}

async fn dial(config: Config, url: Url) -> Handshake {
    let dialer = match start::dialer(&config, Plan::Restart) {
        Ok(dialer) => dialer,
        Err(error) => return Handshake::Refused(with_causes(&error)),
    };
    match client::probe(&dialer, &url).await {
        Ok(()) => Handshake::Served,
        Err(error) if error.is_refusal() => Handshake::Refused(with_causes(&error)),
        Err(error) => Handshake::Unreachable(with_causes(&error)),
    }
}
