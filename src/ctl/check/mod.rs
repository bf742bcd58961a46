//! `check`: measures how a cluster performs under a predefined load.

mod datascale;
mod load;
mod perf;

use std::ffi::OsString;
use std::time::Duration;

use clap::{Args, Subcommand};
use quorate_client::methods;
use quorate_proto::etcdserverpb as pb;

use crate::failure::{Exit, Failure};
use crate::globals::{Access, Globals, Server};
use crate::kv::prefix_range;
use crate::output::{self, quoted};
use crate::session::{Session, Wait};
use crate::signal::interrupted;
use crate::values::bytes;

/// The timeout of each request, including those of the cleanup.
const AFTERWARDS: Duration = Duration::from_secs(30);

#[derive(Subcommand, Debug)]
pub enum CheckCommand {
    /// Write many keys, and measure the memory usage of the first endpoint
    #[command(override_usage = "datascale [flags]")]
    Datascale(DatascaleArgs),
    /// Write for one minute, and check throughput and latency
    #[command(override_usage = "perf [flags]")]
    Perf(PerfArgs),
}

#[derive(Args, Debug)]
pub struct PerfArgs {
    /// Workload size: s, m, l or xl (150, 1000, 8000 or 15000 writes per second)
    #[arg(long, value_name = "string", default_value = "s")]
    load: String,
    /// Prefix for the test keys, which are deleted afterwards
    #[arg(long, value_name = "string", default_value = "/etcdctl-check-perf/")]
    prefix: OsString,
    #[command(flatten)]
    cleaning: CleanupArgs,
}

#[derive(Args, Debug)]
pub struct DatascaleArgs {
    /// Workload size: s, m, l or xl (10000, 100000, 1000000 or 3000000 keys of 1 KiB)
    #[arg(long, value_name = "string", default_value = "s")]
    load: String,
    /// Prefix for the test keys, which are deleted afterwards
    #[arg(long, value_name = "string", default_value = "/etcdctl-check-datascale/")]
    prefix: OsString,
    #[command(flatten)]
    cleaning: CleanupArgs,
}

#[derive(Args, Clone, Copy, Debug)]
struct CleanupArgs {
    /// Compact the history afterwards
    #[arg(long)]
    auto_compact: bool,
    /// Defragment the servers afterwards
    #[arg(long)]
    auto_defrag: bool,
}

/// The short and long name of each load size, smallest first.
const LOADS: [[&str; 2]; 4] = [["s", "small"], ["m", "medium"], ["l", "large"], ["xl", "xLarge"]];

fn load_index(name: &str) -> Result<usize, Failure> {
    LOADS.iter().position(|names| names.contains(&name)).ok_or_else(|| {
        let failure = Failure::new(Exit::Unsupported, format!("unknown load option {name}"));
        failure.hint("the loads are s, m, l and xl")
    })
}

/// The cluster and the key prefix that a check runs against.
struct CheckContext {
    access: Access,
    servers: Vec<Server>,
    session: Session,
    prefix: OsString,
    cleaning: CleanupArgs,
}

impl CheckContext {
    /// # Errors
    /// If the prefix already has keys, because the cleanup would delete them.
    async fn open(
        globals: &Globals,
        prefix: OsString,
        cleaning: CleanupArgs,
    ) -> Result<Self, Failure> {
        globals.printer()?;
        let access = globals.access()?;
        let servers = globals.endpoints()?;
        let session = access.session(&servers, Wait::Answer(AFTERWARDS))?;
        let (key, range_end) = prefix_range(bytes(&prefix));
        let request = pb::RangeRequest { key, range_end, limit: 1, ..Default::default() };
        if !session.call(methods::RANGE, &request).await?.kvs.is_empty() {
            let shown = quorate_flags::shell::word(&prefix.to_string_lossy());
            let message = format!(
                "prefix {} has keys. Delete with 'etcdctl del --prefix {shown}' first",
                quoted(&bytes(&prefix))
            );
            return Err(Failure::new(Exit::Input, message));
        }
        Ok(CheckContext { access, servers, session, prefix, cleaning })
    }

    /// Runs `work` and then deletes all keys under the prefix, even if `work` is interrupted.
    /// Returns the result of `work` and the revision of the deletion.
    async fn cleaned<T>(
        &self,
        work: impl Future<Output = Result<T, Failure>>,
    ) -> Result<(T, Result<i64, Failure>), Failure> {
        let done = tokio::select! {
            done = work => done,
            signal = interrupted() => Err(signal?.failure()),
        };
        let (key, range_end) = prefix_range(bytes(&self.prefix));
        let request = pb::DeleteRangeRequest { key, range_end, prev_kv: false };
        let deleted = self.session.call(methods::DELETE_RANGE, &request).await;
        let revision = deleted.map(|deleted| deleted.header.map_or(0, |header| header.revision));
        Ok((done?, revision))
    }

    /// Compacts up to `revision`, if given, with `--auto-compact`, and defragments with
    /// `--auto-defrag`.
    async fn reclaim(&self, revision: Option<i64>) -> Result<(), Failure> {
        if let Some(revision) = revision.filter(|_| self.cleaning.auto_compact) {
            output::line(format_args!("Compacting with revision {revision}"))?;
            let request = pb::CompactionRequest { revision, physical: true };
            self.session.call(methods::COMPACT, &request).await?;
            output::line(format_args!("Compacted with revision {revision}"))?;
        }
        if self.cleaning.auto_defrag {
            for server in &self.servers {
                let endpoint = quoted(server.text.as_bytes());
                output::line(format_args!("Defragmenting {endpoint}"))?;
                let wait = Wait::Answer(AFTERWARDS);
                let session = self.access.session(std::slice::from_ref(server), wait)?;
                session.call(methods::DEFRAGMENT, &pb::DefragmentRequest {}).await?;
                output::line(format_args!("Defragmented {endpoint}"))?;
            }
        }
        Ok(())
    }
}

/// Prints the errors that occurred during the load. Returns `true` if there were none.
fn report_errors(load: &load::Tally) -> Result<bool, Failure> {
    if load.errors.is_empty() {
        return Ok(true);
    }
    output::line("FAIL: too many errors")?;
    for (error, count) in &load.errors {
        output::line(format_args!("FAIL: ERROR({error}) -> {count}"))?;
    }
    Ok(false)
}

pub async fn run(command: CheckCommand, globals: &Globals) -> Result<(), Failure> {
    match command {
        CheckCommand::Perf(args) => {
            let index = load_index(&args.load)?;
            let site = CheckContext::open(globals, args.prefix, args.cleaning).await?;
            perf::run(&site, index).await
        }
        CheckCommand::Datascale(args) => {
            let index = load_index(&args.load)?;
            let site = CheckContext::open(globals, args.prefix, args.cleaning).await?;
            datascale::run(&site, index).await
        }
    }
}
