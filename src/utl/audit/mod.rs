//! `audit`: searches the audit logs of several members (docs/audit.md).

mod entry;
mod filter;
mod holes;
mod read;
mod text;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args;
use jiff::Timestamp;
use quorate_flags::amount::counted;
use quorate_flags::time::{self, UnixMs};

use self::entry::Entry;
use self::filter::{Filter, Match};
use self::holes::Coverage;
use crate::error::UtlError;
use crate::output::{print, tell};

#[derive(Args, Debug)]
pub struct AuditArgs {
    /// Audit logs, plain or gzipped; - is standard input
    #[arg(value_name = "FILE", required = true)]
    files: Vec<PathBuf>,
    /// Only changes to this key, including range deletes and lease expiry or revocation
    #[arg(long, value_name = "KEY", conflicts_with = "prefix")]
    key: Option<OsString>,
    /// Only changes to keys with this prefix
    #[arg(long, value_name = "PREFIX")]
    prefix: Option<OsString>,
    /// Read \xNN and \\ in --key and --prefix as escapes
    #[arg(long)]
    escaped: bool,
    /// Only changes of this kind
    #[arg(long, value_name = "KIND", value_parser = ["put", "delete"])]
    op: Option<String>,
    /// Only the request that created this revision
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(i64).range(1..))]
    rev: Option<i64>,
    /// With --rev, match all revisions from --rev up to this one
    #[arg(long, value_name = "N", requires = "rev")]
    to_rev: Option<i64>,
    /// Only requests by this user, or by a client certificate with this Common Name
    #[arg(long, value_name = "NAME")]
    user: Option<String>,
    /// Only requests since this time, such as "2026-12-24 18:00" or "10m ago"
    #[arg(long, value_name = "TIME", value_parser = time::parse_past)]
    since: Option<UnixMs>,
    /// Only requests up to this time
    #[arg(long, value_name = "TIME", value_parser = time::parse)]
    until: Option<UnixMs>,
    /// Include requests that changed nothing: reads, rejected requests, and deletes that matched no
    /// key
    #[arg(long)]
    all: bool,
    /// Print only this many of the newest matches; 0 prints all
    #[arg(long, value_name = "N", default_value_t = 1000)]
    limit: usize,
}

/// The formatted rows, keyed by time, part and raw line, so that a line in both a file and its
/// compressed copy is shown once.
type Rows = BTreeMap<(Timestamp, u32, String), String>;

/// What a search has found so far.
#[derive(Default)]
struct Found {
    rows: Rows,
    /// Uncertain matches are kept separately, so that they cannot push a definite match out of
    /// `--limit`.
    uncertain: Rows,
    unlisted: u64,
    beyond_limit: u64,
    without_effect: u64,
}

impl Found {
    fn add(&mut self, args: &AuditArgs, filter: &Filter<'_>, entry: &Entry, line: &str) {
        match filter.check(entry) {
            Match::No => {}
            Match::WithoutEffect => self.without_effect += 1,
            Match::Unlisted => self.unlisted += 1,
            Match::Yes { keys, doubt } => {
                let rows = if doubt.is_some() { &mut self.uncertain } else { &mut self.rows };
                rows.insert(
                    (entry.time, entry.part, line.to_owned()),
                    text::row(entry, &keys, doubt),
                );
                if args.limit > 0 && self.rows.len() + self.uncertain.len() > args.limit {
                    if self.uncertain.pop_first().is_none() {
                        self.rows.pop_first();
                    }
                    self.beyond_limit += 1;
                }
            }
        }
    }

    fn print(&self, json: bool) -> Result<(), UtlError> {
        for ((_, _, line), row) in &self.rows {
            print(&format!("{}\n", if json { line } else { row }))?;
        }
        if self.rows.is_empty() {
            tell("No line matches.");
        }
        if self.beyond_limit > 0 {
            let lines = counted(self.beyond_limit, "older or uncertain line");
            tell(format_args!("Left out {lines}: see --limit."));
        }
        if self.without_effect > 0 {
            let lines = counted(self.without_effect, "line");
            tell(format_args!("Left out {lines} without a change: see --all."));
        }
        if self.unlisted > 0 {
            let lines = counted(self.unlisted, "line");
            tell(format_args!("warning: {lines} with unlisted keys may match too: see --all"));
        }
        Ok(())
    }
}

/// Runs the search. An unreadable file fails the command, but only after the other files have been
/// searched.
pub fn run(args: &AuditArgs, json: bool) -> Result<ExitCode, UtlError> {
    let filter = Filter::new(args)?;
    let (mut found, mut coverage) = (Found::default(), Coverage::default());
    let (mut code, mut problems) = (ExitCode::SUCCESS, Vec::new());
    for path in &args.files {
        let read = read::entries(path, |entry, line| {
            coverage.add(entry);
            found.add(args, &filter, entry, line);
        });
        let path = path.display();
        match read {
            Ok(None) => {}
            Ok(Some(skipped)) => problems.push(format!(
                "warning: {path}: skipped {}, first at line {}",
                counted(skipped.count, "torn or foreign line"),
                skipped.first
            )),
            Err(error) => {
                problems.push(format!("Error: cannot read all of {path}: {error}"));
                code = ExitCode::FAILURE;
            }
        }
    }
    // Each revision is made by exactly one request, so a definite match rules out all uncertain
    // ones.
    let is_one_request = args.rev.is_some() && args.to_rev.is_none() && !args.all;
    if !is_one_request || found.rows.is_empty() {
        found.rows.append(&mut found.uncertain);
    }
    found.print(json)?;
    coverage.report(&filter).iter().chain(&problems).for_each(tell);
    Ok(code)
}
