//! `doctor`: prints a health report. The rules behind the report are in the console's crate.

use std::time::Duration;

use clap::Args;
use quorate_flags::amount::binary_size;
use quorate_health::doctor::{Checks, Problem, Report, Severity};
use quorate_health::lock::Holding;
use quorate_health::verdict::Verdict;

use crate::failure::{Exit, Failure};
use crate::globals::Globals;
use crate::output::{line, tell};
use crate::program::{print_lines, wants_json};
use crate::survey::{self, MetricsUrls};

/// The minimum timeout for a request that reads all data.
const COSTLY_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Args, Debug)]
pub struct DoctorArgs {
    /// Compare the members' data with HashKV, which pauses the writes of an etcd member
    #[arg(long)]
    hash: bool,
    /// List the largest prefixes (reads all data)
    #[arg(long)]
    prefixes: bool,
    /// Also fail if any aspect of the cluster's health is unknown
    #[arg(long)]
    strict: bool,
    #[command(flatten)]
    metrics: MetricsUrls,
}

pub async fn run(
    DoctorArgs { hash, prefixes, strict, metrics }: DoctorArgs,
    globals: &Globals,
) -> Result<(), Failure> {
    let is_json = wants_json(globals)?;
    let timeout = globals.command_timeout.max(COSTLY_TIMEOUT);
    let target = survey::target(globals, metrics, timeout)?;
    if hash {
        tell("warning: --hash pauses the writes of each etcd member in turn");
    }
    let report = target.examine(globals.command_timeout, Checks { hash, prefixes, timeout }).await;
    if is_json {
        line(serde_json::json!(report))?;
    } else {
        print_lines(&lines(&report, globals))?;
    }
    if !report.problems.is_empty() || strict && report.health.verdict != Verdict::Proved {
        return Err(Failure::silent(Exit::Error as u8));
    }
    if strict { globals.check_endpoints() } else { Ok(()) }
}

fn lines(report: &Report, globals: &Globals) -> Vec<String> {
    let mut lines = Vec::new();
    let working = report.endpoints.iter().filter(|it| !it.waits).map(|it| it.address.as_str());
    let working = Vec::from_iter(working);
    let command = |words: &Vec<String>| match (1..report.endpoints.len()).contains(&working.len()) {
        true => format!("  $ {}", globals.command_line_for(&working.join(","), words)),
        false => format!("  $ {}", globals.command_line(words)),
    };
    let is_alike = |a: &Problem, b: &Problem| (&a.advice, &a.commands) == (&b.advice, &b.commands);
    for alike in report.problems.chunk_by(is_alike) {
        for Problem { severity, title, .. } in alike {
            let severity = if *severity == Severity::Critical { "CRITICAL" } else { "WARNING" };
            lines.push(format!("{severity}: {title}"));
        }
        lines.push(format!("  {}", alike[0].advice));
        lines.extend(alike[0].commands.iter().map(command));
        lines.push(String::new());
    }
    let mut section = |heading: &str, rows: Vec<String>| {
        if !rows.is_empty() {
            lines.push(heading.to_owned());
            lines.extend(rows.iter().map(|row| format!("  {row}")));
            lines.push(String::new());
        }
    };
    let proofs = report.health.proofs.iter().map(|proof| {
        let (statement, reasons) = (proof.statement, proof.reasons.join("; "));
        match proof.verdict {
            Verdict::Proved => format!("proved   {statement}"),
            Verdict::Refuted => format!("REFUTED  {statement}"),
            Verdict::Unknown if reasons.is_empty() => format!("unknown  {statement}"),
            Verdict::Unknown => format!("unknown  {statement}: {reasons}"),
        }
    });
    section("Health:", proofs.collect());
    let endpoints = report.endpoints.iter().map(|it| format!("{}: {}", it.address, it.answer));
    section("Endpoints:", endpoints.collect());
    let members = report.members.iter().map(|it| {
        format!("{}: {}, {}", it.name, it.role, it.program.as_deref().unwrap_or("version unknown"))
    });
    section("Members:", members.collect());
    section("Maintenance lock:", report.lock.iter().map(Holding::describe).collect());
    let way_back = report.way_back.iter().map(|way| &way.text);
    section("Notes:", way_back.chain(&report.notes).cloned().collect());
    let prefixes = report.largest_prefixes.iter().map(|it| {
        let prefix = if it.prefix.is_empty() { "(all keys)" } else { &it.prefix };
        format!("{:>8}  {:>9} keys  {prefix}", binary_size(it.bytes), it.keys)
    });
    section("Largest prefixes:", prefixes.collect());
    let unchecked = report.unchecked.iter().map(|it| format!("{}: {}", it.check, it.reason));
    section("Not checked:", unchecked.collect());
    let (all, unknown) = (report.health.proofs.len(), report.health.doubts().count());
    let verdict = match report.problems.len() {
        0 if unknown == 0 => format!("Healthy: all {all} claims are proved."),
        0 => format!(
            "UNKNOWN: no problem was found, but only {} of {all} claims are proved.",
            all - unknown
        ),
        1 => "1 problem needs action.".to_owned(),
        count => format!("{count} problems need action."),
    };
    lines.push(format!("{verdict} {}", report.health.tolerance()));
    lines
}
