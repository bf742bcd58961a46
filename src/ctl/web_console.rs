//! `quorate console`: serves the web console on loopback, for the cluster that the flags of `ctl`
//! name.

use std::ffi::OsString;
use std::net::{Ipv4Addr, SocketAddr};
use std::process::ExitCode;

use clap::Parser;
use quorate_backup::read::MomentArgs;
use quorate_client::{CallError, methods};
use quorate_console::standalone::Listener;
use quorate_console::{Backup, Replay};
use quorate_proto::etcdserverpb::StatusRequest;

use crate::backup::{self, BackupFlags};
use crate::failure::{Exit, Failure};
use crate::globals::Globals;
use crate::output::{self, tell};
use crate::survey::{self, MetricsUrls};
use crate::{program, signal};

const PROGRAM: &str = "quorate console";

/// Flags of `ctl` that have no effect here. They are accepted so that environment variables and
/// shell aliases for `ctl` still work.
const IDLE: [&str; 5] = ["debug", "hex", "max_recv_bytes", "max_request_bytes", "write_out"];

/// Serve a web console for any Quorate or etcd cluster on a loopback address
///
/// Prints the URL to open, and runs until interrupted. The URL contains a secret: anyone who has it
/// can act with the credentials given to this command.
#[derive(Parser, Debug)]
#[command(name = "console")]
struct Cli {
    #[command(flatten)]
    globals: Globals,
    /// Loopback address or port to listen on; port 0 picks a free port
    #[arg(long, value_name = "string", value_parser = loopback, default_value = "127.0.0.1:0")]
    listen: SocketAddr,
    #[command(flatten)]
    metrics: MetricsUrls,
    #[command(flatten)]
    backup: BackupFlags,
}

fn loopback(text: &str) -> Result<SocketAddr, &'static str> {
    let text = text.trim();
    let text = text.strip_prefix("http://").unwrap_or(text).trim_end_matches('/');
    let port = text.strip_prefix("localhost:").or(text.strip_prefix(':')).unwrap_or(text);
    let address = match port.parse() {
        Ok(port) => SocketAddr::from((Ipv4Addr::LOCALHOST, port)),
        Err(_) => text.parse().map_err(|_| "want a port, or an address such as 127.0.0.1:8080")?,
    };
    match address.ip().is_loopback() {
        true => Ok(address),
        false => Err("the console listens only on loopback; from another machine, use ssh -L"),
    }
}

/// The flags of `quorate console`.
pub fn command() -> clap::Command {
    program::command::<Cli>(&IDLE)
}

pub fn run(args: &[OsString]) -> ExitCode {
    program::run(PROGRAM, &command(), args, |cli, _| serve(cli))
}

/// The backup that the flags name, if any.
fn backup_of(given: &BackupFlags) -> Result<Option<Backup>, Failure> {
    let Some(args) = given.backup()? else { return Ok(None) };
    let location = args.location().to_string();
    let mut flags = vec![format!("--from={location}")];
    for key in &given.private_key {
        let key = std::path::absolute(key).unwrap_or_else(|_| key.clone());
        flags.push(format!("--private-key={}", key.display()));
    }
    flags.extend(given.history.iter().map(|history| format!("--history={history}")));
    let replay: Replay = Box::new(move |moment, keys| {
        let args = args.clone();
        Box::pin(async move {
            let moment = MomentArgs {
                at: Some(MomentArgs::past_time_or_now(&moment)?),
                ..Default::default()
            };
            let replayed = backup::read(args, moment, &keys, std::future::pending()).await;
            replayed.map_err(|failure| failure.message)
        })
    });
    Ok(Some(Backup::new(location, flags, replay)))
}

async fn serve(Cli { globals, listen, metrics, backup }: Cli) -> Result<(), Failure> {
    let backup = backup_of(&backup)?;
    let globals = globals.discovered().await?;
    let target = survey::target(&globals, metrics, globals.command_timeout)?;
    let listener = Listener::bind(listen).await.map_err(|error| {
        Failure::new(Exit::Error, format!("cannot listen on {listen}: {error}"))
            .hint("choose another port with --listen")
    })?;
    // A wrong password is fatal. A cluster that is down is not, because the page shows when it
    // comes back.
    match target.client().call(methods::STATUS, &StatusRequest {}).await {
        Err(failed) if failed.error.is_of_endpoint() && target.is_leaderless().await => {
            tell("the cluster has no leader, and a login needs a quorum; the console keeps trying");
        }
        Err(failed) if matches!(&failed.error, CallError::Connect(it) if it.login.is_some()) => {
            return Err(failed.into());
        }
        Err(failed) if failed.error.is_of_endpoint() => {
            tell(format_args!("{failed}; the console keeps trying"));
        }
        _ => {}
    }
    let url = listener.url();
    let serve = async {
        output::line(format_args!("{url}"))?;
        tell("Open this address in a browser. It holds a secret. Ctrl-C ends the console.");
        match listener.serve(target, backup).await {}
    };
    // `biased` installs the signal handlers before the URL is printed.
    tokio::select! {
        biased;
        signal = signal::interrupted() => signal.map(drop),
        failed = serve => failed,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_is_taken_as_people_write_it_but_only_on_loopback() {
        for text in ["80", ":80", "localhost:80", "127.0.0.1:80", " http://localhost:80/"] {
            assert_eq!(loopback(text).unwrap().to_string(), "127.0.0.1:80", "{text}");
        }
        assert!(loopback("[::1]:80").unwrap().is_ipv6());
        for text in ["0.0.0.0:80", "[::]:80", "192.0.2.1:80", "localhost", "70000"] {
            assert!(loopback(text).is_err(), "{text}");
        }
    }
}
