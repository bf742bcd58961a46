//! `revert`

use std::fmt::Write as _;
use std::io::{self, Write as _};
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use clap::Args;
use indicatif::ProgressBar;
use quorate_inspect::{Inspector, Outcome, Plan, Reason, RevertRequest, Summary};

use super::source::SourceArgs;
use super::text::{Detail, DiffWriter, counted, escaped};
use super::{KeyArgs, json, open, tell_if_restricted};
use crate::failure::{Exit, Failure};
use crate::globals::Globals;
use crate::output::{Format, line, print, tell};
use crate::signal::{Signal, interrupted};

/// The keys that are shown before the question, of the changes and of the skipped ones.
const PREVIEW_KEYS: usize = 20;

#[derive(Args, Debug)]
pub struct RevertArgs {
    #[command(flatten)]
    keys: KeyArgs,
    #[command(flatten)]
    source: SourceArgs,
    /// Also delete the keys that the earlier state lacks
    #[arg(long)]
    delete_newer: bool,
    /// Print the whole difference, and change nothing
    #[arg(long)]
    dry_run: bool,
    /// Do not ask
    #[arg(short, long)]
    yes: bool,
}

fn reason(reason: Reason) -> &'static str {
    match reason {
        Reason::Leased => "had or has a lease",
        Reason::Newer => "is newer, and --delete-newer is off",
        Reason::ReadOnly => "may not be written with your roles",
    }
}

fn described(plan: &Plan, source: &str, writer: DiffWriter) -> String {
    let shown = if writer.detail == Detail::Full { usize::MAX } else { PREVIEW_KEYS };
    let mut text = String::new();
    let more = |text: &mut String, len: usize| {
        if len > shown {
            *text += &format!("... and {} more; --dry-run prints all\n", len - shown);
        }
    };
    plan.changes.iter().take(shown).for_each(|change| writer.write(&mut text, change));
    more(&mut text, plan.changes.len());
    for skipped in plan.skipped.iter().take(shown) {
        text += &format!("! {}  ({})\n", escaped(&skipped.key, writer.hex), reason(skipped.reason));
    }
    more(&mut text, plan.skipped.len());
    let Summary { create, update, delete, leased, newer, read_only } = plan.summary;
    text +=
        &format!("Back to {source}: {create} to create, {update} to update, {delete} to delete.\n");
    if !plan.skipped.is_empty() {
        text += &format!("Left out: {leased} leased, {newer} newer, {read_only} read-only.\n");
    }
    text
}

/// Names every key that is not as planned, and is not simply the rest of the plan.
fn report(outcome: &Outcome, plan: &Plan, hex: bool) -> String {
    let mut text = String::new();
    let mut list = |keys: &[Bytes], what: &str| {
        for key in keys {
            writeln!(text, "! {}  ({what})", escaped(key, hex)).expect("a String grows");
        }
    };
    list(&outcome.conflicts, "has changed meanwhile, and is left alone");
    list(&outcome.uncertain, "may or may not be reverted");
    list(&outcome.remaining[..outcome.remaining.len().min(PREVIEW_KEYS)], "is not reverted");
    if outcome.remaining.len() > PREVIEW_KEYS {
        let more = outcome.remaining.len() - PREVIEW_KEYS;
        text += &format!("... and {more} more that are not reverted; --dry-run prints all\n");
    }
    let Outcome { applied, created, updated, deleted, .. } = outcome;
    let planned = counted(plan.changes.len() as u64, "key");
    text += &format!(
        "Reverted {applied} of {planned}: {created} created, {updated} updated, {deleted} deleted.\n"
    );
    if *applied > 0 {
        let (batches, base, last) =
            (counted(outcome.batches, "transaction"), plan.base, outcome.revision);
        text += &format!("{batches} up to revision {last}. The state before is revision {base}.\n");
    }
    text
}

async fn confirm(keys: usize) -> Result<(), Failure> {
    let _unheard = write!(io::stderr(), "Revert {}? [y/N] ", counted(keys as u64, "key"));
    // On a thread, so that the connection stays alive.
    let answer = tokio::task::spawn_blocking(|| io::stdin().lines().next()).await;
    let declined = Failure::new(Exit::Error, "not confirmed: nothing was changed");
    match answer {
        Ok(Some(Ok(answer))) if ["y", "yes"].contains(&&*answer.trim().to_lowercase()) => Ok(()),
        Ok(Some(_)) => Err(declined),
        _ => {
            tell("");
            Err(declined.hint("standard input has no answer; --yes reverts without the question"))
        }
    }
}

/// A signal ends the revert after the transaction that is under way, so that the report is exact.
async fn apply(inspector: &Inspector, plan: &Plan) -> Result<(Outcome, Option<Signal>), Failure> {
    let (bar, is_interrupted) =
        (ProgressBar::new(plan.changes.len() as u64), AtomicBool::new(false));
    let mut applying = pin!(inspector.apply(plan, |outcome| {
        bar.set_position(outcome.applied);
        !is_interrupted.load(Ordering::Relaxed)
    }));
    let done = tokio::select! {
        // The handler has to be in place before the first write.
        biased;
        signal = interrupted() => {
            let signal = signal?;
            is_interrupted.store(true, Ordering::Relaxed);
            (applying.await, Some(signal))
        }
        outcome = &mut applying => (outcome, None),
    };
    bar.finish_and_clear();
    Ok(done)
}

fn print_json(plan: &Plan, outcome: Option<&Outcome>) -> Result<(), Failure> {
    line(format_args!(r#"{{"plan":{},"outcome":{}}}"#, json(plan), json(&outcome)))
}

pub async fn run(args: RevertArgs, globals: &Globals) -> Result<(), Failure> {
    let keys = args.keys.keys("revert")?;
    // A wrong endpoint or password shows before a long replay.
    let (format, inspector) = open(globals).await?;
    let source = args.source.read(&keys).await?;
    let (revision, delete_newer) = (source.revision, args.delete_newer);
    let request = RevertRequest { keys, revision, delete_newer, ..Default::default() };
    let planning = async { Ok(inspector.plan(&request, source.saved.as_ref()).await?) };
    let plan = source.interruptible(planning).await?;

    let (is_json, hex) = (format == Format::Json, globals.hex);
    let asks = !(args.yes || args.dry_run || plan.changes.is_empty());
    let detail = if args.dry_run { Detail::Full } else { Detail::Brief };
    if !is_json {
        let writer = DiffWriter { detail, hex, coloured: console::colors_enabled() };
        print(described(&plan, &source.name, writer).as_bytes())?;
    } else if asks {
        let writer = DiffWriter { detail, hex, coloured: console::colors_enabled_stderr() };
        tell(described(&plan, &source.name, writer).trim_end());
    }
    tell_if_restricted(plan.restricted);
    if !is_json && plan.changes.is_empty() && plan.skipped.is_empty() {
        args.keys.tell_nothing("Nothing differs. To undo a revision, name the one before it");
    }
    if args.dry_run || plan.changes.is_empty() {
        let outcome = (!args.dry_run).then(Outcome::default);
        return if is_json { print_json(&plan, outcome.as_ref()) } else { Ok(()) };
    }
    if asks {
        source.interruptible(confirm(plan.changes.len())).await?;
    }

    let (outcome, signal) = apply(&inspector, &plan).await?;
    match is_json {
        true => print_json(&plan, Some(&outcome))?,
        false => print(report(&outcome, &plan, hex).as_bytes())?,
    }
    if outcome.is_complete() {
        return Ok(());
    }
    let why = outcome.error.as_deref().unwrap_or("some keys have changed meanwhile");
    let at = args.source.absolute_time().map(|at| format!(" with --at {at}")).unwrap_or_default();
    let mut hint = format!("to revert the rest, run the command again{at}");
    if !outcome.conflicts.is_empty() {
        hint += "; that also overwrites the keys that have changed meanwhile";
    }
    let failure = Failure::new(Exit::Error, format!("the revert is incomplete: {why}")).hint(hint);
    Err(Failure { code: signal.map_or(failure.code, |signal| signal.failure().code), ..failure })
}
