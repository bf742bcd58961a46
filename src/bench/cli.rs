//! The command line.

use std::path::PathBuf;

use clap::{Args, Parser, Subcommand};

use super::engines::EnginesArgs;
use super::options::Command;

/// Benchmarks an etcd v3 API server, compares two servers, or compares storage engines.
///
/// By default, each client waits for a response before it sends its next request (closed loop).
/// With --rate, requests are scheduled at even intervals instead. Latency is then measured from the
/// scheduled time, so a server stall shows in every request that it delayed.
#[derive(Parser, Debug)]
#[command(name = "quorate bench", bin_name = "quorate bench", disable_version_flag = true)]
pub struct Cli {
    #[command(subcommand)]
    pub program: Program,
}

/// The subject of a run: a workload on a running server, or the storage engines.
#[derive(Subcommand, Debug, Clone)]
pub enum Program {
    #[command(flatten)]
    One(Command),
    /// Compare real members with each storage engine on this disk, and recommend one
    Engines(EnginesArgs),
    /// Combine and show JSON reports from 'bench engines'
    Report(ReportArgs),
}

/// Which reports, and how they are shown.
#[derive(Args, Debug, Clone)]
pub struct ReportArgs {
    /// Reports written by 'bench engines' with --json
    #[arg(required = true)]
    pub files: Vec<PathBuf>,
    /// Write all reports as a single HTML page
    #[arg(long, value_name = "FILE")]
    pub html: Option<PathBuf>,
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn the_command_line_is_consistent() {
        Cli::command().debug_assert();
    }
}
