//! `doctor`: prints the report whose rules are in the console's crate.

use std::time::Duration;

use clap::Args;
use quorate_client::Options;
use quorate_console::doctor::{Checks, Report, Severity};
use quorate_console::standalone::Target;

use crate::failure::{Exit, Failure};
use crate::globals::Globals;
use crate::output::{line, tell};
use crate::program::{print_lines, wants_json};
use crate::values::binary_size;

/// The least time for a call that reads all data.
const COSTLY_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Args, Debug)]
pub struct DoctorArgs {
    /// Compare the members' data with HashKV, which pauses the writes of an etcd member
    #[arg(long)]
    hash: bool,
    /// List the largest prefixes, which reads all data
    #[arg(long)]
    prefixes: bool,
}

pub async fn run(
    DoctorArgs { hash, prefixes }: DoctorArgs,
    globals: &Globals,
) -> Result<(), Failure> {
    let is_json = wants_json(globals)?;
    let timeout = globals.command_timeout.max(COSTLY_TIMEOUT);
    let endpoints = globals.endpoints()?.into_iter().map(|server| server.endpoint).collect();
    let options = Options { call_timeout: Some(timeout), ..globals.access()?.options };
    let target = Target::new(options, endpoints, None)
        .map_err(|error| Failure::arguments(error.to_string()))?;
    if hash {
        tell("warning: --hash pauses the writes of each etcd member in turn");
    }
    let report = target.examine(globals.command_timeout, Checks { hash, prefixes, timeout }).await;
    if is_json {
        line(serde_json::json!(report))?;
    } else {
        print_lines(&lines(&report))?;
    }
    if report.problems.is_empty() { Ok(()) } else { Err(Failure::silent(Exit::Error as u8)) }
}

fn lines(report: &Report) -> Vec<String> {
    let mut lines = Vec::new();
    for problem in &report.problems {
        let severity = if problem.severity == Severity::Critical { "CRITICAL" } else { "WARNING" };
        lines.push(format!("{severity}: {}", problem.title));
        lines.push(format!("  {}", problem.advice));
        lines.extend(problem.command.iter().map(|it| format!("  $ quorate ctl {}", it.join(" "))));
        lines.push(String::new());
    }
    let mut section = |heading: &str, rows: Vec<String>| {
        if !rows.is_empty() {
            lines.push(heading.to_owned());
            lines.extend(rows.iter().map(|row| format!("  {row}")));
            lines.push(String::new());
        }
    };
    let members = report.members.iter().map(|it| {
        format!("{}: {}, {}", it.name, it.role, it.program.as_deref().unwrap_or("version unknown"))
    });
    section("Members:", members.collect());
    let way_back = report.way_back.iter().map(|way| &way.text);
    section("Notes:", way_back.chain(&report.notes).cloned().collect());
    let prefixes = report.largest_prefixes.iter().map(|it| {
        let prefix = if it.prefix.is_empty() { "(all keys)" } else { &it.prefix };
        format!("{:>8}  {:>9} keys  {prefix}", binary_size(it.bytes), it.keys)
    });
    section("Largest prefixes:", prefixes.collect());
    let unchecked = report.unchecked.iter().map(|it| format!("{}: {}", it.check, it.reason));
    section("Not checked:", unchecked.collect());
    lines.push(match report.problems.len() {
        0 => "The checks that were made found no problem.".to_owned(),
        1 => "1 problem needs action.".to_owned(),
        count => format!("{count} problems need action."),
    });
    lines
}
