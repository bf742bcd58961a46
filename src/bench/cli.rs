//! The command line.

use std::path::PathBuf;

use clap::{Args, Parser, Subcommand};

use super::engines::{EnginesArgs, worker};
use super::options::Command;
use super::servers::ServerArgs;

/// Measures a server of etcd's v3 API, or two servers side by side; or storage engines.
///
/// Each client sends its next request when it has the reply to the last request (closed loop). With
/// --rate, requests are due at even intervals instead. Latency then counts from the time at which a
/// request was due, so a stall of the server shows in all requests that it delayed.
#[derive(Parser, Debug)]
#[command(name = "quorate bench", bin_name = "quorate bench", disable_version_flag = true)]
pub struct Cli {
    #[command(subcommand)]
    pub program: Program,
}

/// The subject of a run: a workload on a running server, or several workloads over several engines
/// or servers.
#[derive(Subcommand, Debug, Clone)]
pub enum Program {
    #[command(flatten)]
    One(Command),
    /// Compare the storage engines on this machine
    Engines(EnginesArgs),
    /// Compare this program with each engine, and other servers
    Server(ServerArgs),
    /// Show reports of engines and server, written as JSON, together
    Report(ReportArgs),
    /// The process that has one engine, for `engines`
    #[command(name = worker::WORD, hide = true)]
    Worker,
}

/// Which reports, and how they are shown.
#[derive(Args, Debug, Clone)]
pub struct ReportArgs {
    /// Files that `engines` or `server` has written with --json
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
