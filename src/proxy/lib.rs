//! The proxies that run between clients and members.
//!
//! - [`gateway`]: `quorate gateway start` forwards TCP connections.
//! - [`grpc`]: `quorate grpc-proxy start` serves the v3 API, and shares watches.
//! - [`forward`]: `quorate --proxy on` forwards HTTP and gRPC, and tracks its cluster's membership.

#![forbid(unsafe_code)]

mod connection_limit;
mod discovery;
mod flags;
pub mod forward;
pub mod gateway;
pub mod grpc;
mod sockets;
mod threads;
mod web;

use std::convert::Infallible;
use std::ffi::{OsStr, OsString};
use std::fmt::Display;
use std::io::Write;
use std::process::ExitCode;

use clap::{CommandFactory, Parser, Subcommand};

pub use flags::UsageError;

/// A program that the command line asks for.
#[derive(Subcommand, Debug)]
pub enum Program {
    /// Forward TCP connections to members
    #[command(subcommand)]
    Gateway(GatewayCommand),
    /// Proxy the v3 gRPC API to members
    #[command(subcommand)]
    GrpcProxy(GrpcProxyCommand),
}

#[derive(Subcommand, Debug)]
pub enum GatewayCommand {
    /// Start the gateway
    Start(gateway::Options),
}

#[derive(Subcommand, Debug)]
pub enum GrpcProxyCommand {
    /// Start the proxy
    Start(Box<grpc::Options>),
}

#[derive(Parser, Debug)]
#[command(name = "quorate", bin_name = "quorate", disable_version_flag = true)]
struct Cli {
    #[command(subcommand)]
    program: Program,
}

/// Returns the definition of the commands and their flags.
pub fn command() -> clap::Command {
    quorate_flags::command::with_rules(Cli::command())
}

impl Program {
    /// Parses a command line, which starts with the binary's name.
    ///
    /// # Errors
    /// If an argument is invalid, or help was requested.
    pub fn parse(args: &[impl AsRef<OsStr>]) -> Result<Program, UsageError> {
        flags::read::<Cli>(&start_first(args)).map(|cli| cli.program)
    }

    /// Returns whether `--debug` is set.
    pub fn is_verbose(&self) -> bool {
        matches!(self, Program::GrpcProxy(GrpcProxyCommand::Start(options)) if options.debug)
    }

    /// Returns the address that the program listens on.
    pub fn address(&self) -> &str {
        match self {
            Program::Gateway(GatewayCommand::Start(options)) => &options.listen_addr,
            Program::GrpcProxy(GrpcProxyCommand::Start(options)) => &options.listen_addr,
        }
    }

    /// Runs the program until its process ends. Calls `ready` when it accepts connections.
    pub fn run(self, ready: fn()) -> ExitCode {
        match self {
            Program::Gateway(GatewayCommand::Start(options)) => block_on(options.run(ready)),
            Program::GrpcProxy(GrpcProxyCommand::Start(options)) => block_on(options.run(ready)),
        }
    }
}

/// Moves `start` in front of the flags, because etcd also accepts it after them:
/// `etcd gateway --endpoints=a:2379 start`.
fn start_first(args: &[impl AsRef<OsStr>]) -> Vec<OsString> {
    let mut args = Vec::from_iter(args.iter().map(OsString::from));
    if args.get(2).is_some_and(|arg| arg.as_encoded_bytes().starts_with(b"-"))
        && let Some(at) = args.iter().skip(2).position(|arg| arg == "start")
    {
        args[2..=2 + at].rotate_right(1);
    }
    args
}

/// Runs a program, and prints the error with which it ends.
fn block_on<E: Display>(program: impl Future<Output = Result<Infallible, E>>) -> ExitCode {
    let reason = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => {
            let ended = runtime.block_on(program);
            // Dropping the runtime would wait for DNS lookups in flight.
            runtime.shutdown_background();
            match ended {
                Ok(never) => match never {},
                Err(reason) => reason.to_string(),
            }
        }
        Err(error) => format!("cannot start: {error}"),
    };
    // Ignore the error if standard error is closed.
    let _ = writeln!(std::io::stderr(), "{reason}");
    ExitCode::FAILURE
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_may_stand_behind_its_flags() {
        let parsed = |line: &str| {
            let args: Vec<String> = line.split(' ').map(str::to_owned).collect();
            format!("{:?}", Program::parse(&args).ok())
        };
        let usual = parsed("quorate gateway start --endpoints=a:1 --retry-delay 2s");
        assert!(usual.contains("a:1"), "{usual}");
        assert_eq!(parsed("quorate gateway --endpoints=a:1 start --retry-delay 2s"), usual);
        assert_eq!(parsed("quorate gateway --endpoints a:1 --retry-delay 2s start"), usual);
    }

    #[test]
    fn the_command_line_is_consistent() {
        Cli::command().debug_assert();
        for program in ["gateway", "grpc-proxy"] {
            let words = ["quorate", program, "start"].map(str::to_owned);
            Program::parse(&words).unwrap();
        }
    }
}
