//! `quorate init` writes the folder of a secure cluster, and `quorate cert` adds to it and renews
//! its certificates.
//!
//! ```text
//! ca/             the two CAs, and the record of the members (`cluster`)
//! members/NAME/   a member's configuration file and certificates
//! clients/NAME/   a user's certificate, and the variables for `ctl`
//! prometheus/     a scrape configuration, the alerts and a certificate
//! ```
//!
//! `texts` has the files' contents, `folder` writes them, and `authority` signs.

#![forbid(unsafe_code)]

mod authority;
mod cluster;
mod folder;
mod steps;
mod texts;

use std::io::Write;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Args, Command, CommandFactory, FromArgMatches, Parser, Subcommand};
use quorate_flags::command::{parse, with_rules};

use cluster::{Cluster, Member, user_name};
use folder::Folder;

pub use texts::example;

#[derive(thiserror::Error, Debug)]
enum Error {
    #[error("{0}")]
    Refused(String),
    #[error("{}: {source}", path.display())]
    File { path: PathBuf, source: std::io::Error },
    #[error("cannot make a certificate: {0}")]
    Certificate(#[from] rcgen::Error),
}

#[derive(Args)]
struct Validity {
    /// Days for which the certificates are valid
    #[arg(long, value_name = "DAYS", default_value_t = 365, global = true)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=3650))]
    days: u32,
}

/// Writes the files and certificates of a secure cluster
///
/// Each member gets a folder with its configuration file and its certificates. The administrator
/// gets a certificate and the variables for ctl, and Prometheus a configuration with the alerts.
/// The command overwrites nothing, and prints the remaining steps.
///
/// A member's file expects its folder in /etc/quorate. A member on a loopback address runs in the
/// folder where it is written.
#[derive(Parser)]
#[command(name = "quorate init")]
struct Init {
    /// The members, as NAME=HOST with commas. HOST is a host name or an IP address, IPv6 in
    /// brackets. HOST:PORT sets the client port, and takes the next two for peers and metrics.
    /// HOST:CLIENT:PEER:METRICS sets all three
    #[arg(long, value_name = "LIST", required = true, value_delimiter = ',')]
    members: Vec<Member>,
    /// Further names or addresses under which clients reach the members, such as a load balancer's
    #[arg(long, value_name = "LIST", value_delimiter = ',', value_parser = cluster::host)]
    client_hosts: Vec<String>,
    #[command(flatten)]
    validity: Validity,
    /// A new or empty folder
    #[arg(value_name = "DIR")]
    dir: PathBuf,
}

/// Issues and renews certificates in the folder that quorate init has written
#[derive(Parser)]
#[command(name = "quorate cert")]
struct Cert {
    /// The folder that quorate init has written
    #[arg(long, value_name = "DIR", default_value = ".", global = true)]
    dir: PathBuf,
    #[command(flatten)]
    validity: Validity,
    #[command(subcommand)]
    action: Action,
}

#[derive(Subcommand)]
enum Action {
    /// Writes clients/NAME, with a certificate for the user NAME and the variables for ctl
    Client {
        /// The name of the user
        #[arg(value_name = "NAME", value_parser = user_name)]
        name: String,
    },
    /// Writes members/NAME, for a member that joins the cluster
    Member {
        /// The member, as in --members of quorate init
        #[arg(value_name = "NAME=HOST")]
        member: Member,
    },
    /// Replaces certificates by new ones for the same keys and names
    Renew {
        /// Members, users, or prometheus. Without names, all are renewed
        #[arg(value_name = "NAME")]
        names: Vec<String>,
    },
}

/// The command line of `quorate init`.
pub fn init_command() -> Command {
    with_rules(Init::command())
}

/// The command line of `quorate cert`.
pub fn cert_command() -> Command {
    with_rules(Cert::command())
}

/// Runs `quorate init` with the arguments that follow its name.
pub fn run_init(args: &[String]) -> ExitCode {
    run(init_command(), args, |Init { members, client_hosts, validity, dir }| {
        let cluster = Cluster::new(members, client_hosts)?;
        Ok(steps::after_init(&Folder::create(&dir, cluster, validity.days)?))
    })
}

/// Runs `quorate cert` with the arguments that follow its name.
pub fn run_cert(args: &[String]) -> ExitCode {
    run(cert_command(), args, |Cert { dir, validity, action }| {
        let mut folder = Folder::open(&dir, validity.days)?;
        match action {
            Action::Client { name } => {
                folder.add_client(&name).map(|()| steps::after_client(&folder, &name))
            }
            Action::Member { member } => Ok(match folder.add_member(&member)? {
                None => steps::after_member(&folder, &member),
                Some(earlier) => steps::after_reissue(&folder, &member, &earlier),
            }),
            Action::Renew { names } => {
                let text = steps::after_renewal(&folder, &folder.renew(&names)?);
                let absent = Vec::from_iter(folder.absent().map(|it| &*it.name)).join(", ");
                if absent.is_empty() || !names.is_empty() {
                    return Ok(text);
                }
                print!("{text}");
                Err(Error::Refused(format!(
                    "not renewed, because their folders are gone: {absent}. Issue each again with \
                     `quorate cert member`, or delete it in ca/cluster.json if it has left the cluster"
                )))
            }
        }
    })
}

fn run<T: FromArgMatches>(
    command: Command,
    args: &[String],
    work: impl FnOnce(T) -> Result<String, Error>,
) -> ExitCode {
    match parse(command, args).map(work) {
        Ok(Ok(text)) => {
            ExitCode::from(u8::from(std::io::stdout().write_all(text.as_bytes()).is_err()))
        }
        Ok(Err(error)) => {
            eprintln!("error: {error}");
            ExitCode::FAILURE
        }
        Err(usage) => {
            usage.print().ok();
            ExitCode::from(usage.exit_code() as u8)
        }
    }
}
