//! Prints a plan, asks for confirmation, applies the plan and sets the exit code, for `revert`,
//! `undo` and `import`.

use std::ffi::OsString;
use std::io::{self, Write as _};
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};

use clap::Args;
use indicatif::ProgressBar;
use quorate_flags::amount::counted;
use quorate_inspect::{
    Change, Inspector, Keys, Misfit, Outcome, Plan, PlanOptions, Risk, Selection,
};
use serde_json::json;

use super::plan_text::{PlanText, Verb};
use super::source::interruption;
use super::text::Detail;
use super::{JsonList, ShowArgs, Spelling, json, tell_if_restricted};
use crate::failure::{Exit, Failure};
use crate::globals::Globals;
use crate::output::{Format, line, print, print_coloured, tell};
use crate::signal::{Signal, interrupted};

#[derive(Args, Debug)]
pub struct PlanArgs {
    /// Exclude this key from the planned changes; may be repeated
    #[arg(long, value_name = "string")]
    exclude: Vec<OsString>,
    #[command(flatten)]
    show: ShowArgs,
    /// Print the full diff without changing anything; this needs only the right to read
    #[arg(long)]
    pub dry_run: bool,
    /// Do not ask for confirmation
    #[arg(short, long)]
    pub yes: bool,
}

impl PlanArgs {
    pub fn asks(&self) -> bool {
        !(self.yes || self.dry_run)
    }

    pub fn selection(&self, spelling: &Spelling) -> Result<Selection, Failure> {
        Ok(Selection { exclude: spelling.read_all(&self.exclude)?, ..Selection::default() })
    }
}

/// How earlier values are restored.
#[derive(Args, Debug)]
pub struct RestoreArgs {
    /// Also restore keys whose lease has not expired, and delete leased keys; this can bring back a
    /// released lock
    #[arg(long)]
    with_leases: bool,
    /// Restore Kubernetes objects that have a deletionTimestamp from their last revision without
    /// that field
    #[arg(long)]
    unmarked: bool,
}

impl RestoreArgs {
    pub fn options(&self, plan: &PlanArgs) -> PlanOptions {
        let RestoreArgs { with_leases, unmarked } = *self;
        PlanOptions { with_leases, unmarked, is_review: plan.dry_run, ..PlanOptions::default() }
    }
}

pub struct Execution<'a> {
    pub verb: Verb,
    /// The start of the plan's summary line.
    pub title: String,
    pub args: &'a PlanArgs,
    pub format: Format,
    pub hex: bool,
    /// The value of `--at` that selects the same state when the command is run again.
    pub again_at: Option<String>,
    /// The command that exports the target state, if a compaction would discard that state.
    pub export: Option<String>,
}

/// Fits the plan to the server's limits, and returns what the server would refuse.
pub async fn schedule(
    inspector: &Inspector,
    plan: &mut Plan,
    is_atomic: bool,
) -> Result<Vec<Misfit>, Failure> {
    let fit = inspector.schedule(plan, is_atomic).await?;
    if let Some(why) = &fit.unknown {
        tell(format_args!("Warning: the plan was not checked against the server's limits: {why}"));
    }
    Ok(fit.misfits)
}

async fn confirm(verb: Verb, keys: usize) -> Result<(), Failure> {
    let asking = async {
        let _unheard =
            write!(io::stderr(), "{} {}? [y/N] ", verb.question(), counted(keys as u64, "key"));
        // Reading on a blocking thread keeps the connection alive.
        tokio::task::spawn_blocking(|| io::stdin().lines().next()).await
    };
    let answer = tokio::select! {
        biased;
        failure = interruption() => return Err(failure),
        answer = asking => answer,
    };
    let declined = Failure::new(Exit::Error, "not confirmed: nothing was changed");
    match answer {
        Ok(Some(Ok(answer))) if ["y", "yes"].contains(&&*answer.trim().to_lowercase()) => Ok(()),
        Ok(Some(_)) => Err(declined),
        _ => {
            tell("");
            Err(declined.hint("standard input has no answer; --yes writes without the question"))
        }
    }
}

/// Applies the plan. A signal stops the writes only after the transaction in flight, so that the
/// report is exact.
async fn apply(inspector: &Inspector, plan: &Plan) -> Result<(Outcome, Option<Signal>), Failure> {
    let (bar, is_interrupted) =
        (ProgressBar::new(plan.changes.len() as u64), AtomicBool::new(false));
    let mut applying = pin!(inspector.apply(plan, |outcome| {
        bar.set_position(outcome.applied);
        !is_interrupted.load(Ordering::Relaxed)
    }));
    let done = tokio::select! {
        // The signal handler has to be installed before the first write.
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

impl Execution<'_> {
    /// Prints the plan and its warnings. With JSON output, the plan is printed as text only ahead
    /// of a confirmation prompt, on standard error.
    fn show<'p>(&self, plan: &'p Plan, asks: bool) -> Result<PlanText<'p>, Failure> {
        let is_json = self.format == Format::Json;
        let lists_all = self.args.dry_run;
        let mut writer =
            self.args.show.writer(if lists_all { Detail::Full } else { Detail::Brief }, self.hex);
        if is_json {
            writer.coloured = console::colors_enabled_stderr();
        }
        let title = crate::program::printable(&self.title);
        let text = PlanText { plan, verb: self.verb, writer, lists_all };
        if !is_json {
            text.write(&title, &mut |text| print_coloured(text.as_bytes()))?;
        } else if asks {
            text.write(&title, &mut |text| Ok(io::stderr().write_all(text.as_bytes())?))?;
        }
        tell_if_restricted(plan.restricted);
        text.warnings().for_each(tell);
        if let Some(first) = plan.unwritable().next() {
            tell(format_args!(
                "Note: you could not apply this plan, because your roles may not write {} of it, such as \"{}\".",
                counted(plan.unwritable().count() as u64, "key"),
                first.key.escape_ascii()
            ));
        }
        Ok(text)
    }

    /// Prints a plan that will not be applied.
    pub fn show_only(&self, plan: &Plan) -> Result<(), Failure> {
        self.show(plan, false)?;
        if self.format == Format::Json { self.print_json(plan, None) } else { Ok(()) }
    }

    pub async fn run(&self, inspector: &Inspector, plan: &Plan) -> Result<(), Failure> {
        if self.args.dry_run {
            return self.show_only(plan);
        }
        let asks = self.args.asks() && !plan.changes.is_empty();
        let text = self.show(plan, asks)?;
        if asks {
            confirm(self.verb, plan.changes.len()).await?;
        }

        let (outcome, signal) = apply(inspector, plan).await?;
        if self.format == Format::Json {
            self.print_json(plan, Some(&outcome))?;
        } else if !plan.changes.is_empty() {
            print_coloured(text.report(&outcome).as_bytes())?;
        }
        self.judge(&text, &outcome).map_err(|failure| Failure {
            code: signal.map_or(failure.code, |signal| signal.failure().code),
            ..failure
        })
    }

    fn judge(&self, text: &PlanText, outcome: &Outcome) -> Result<(), Failure> {
        if text.plan.is_complete() && outcome.is_complete() {
            return Ok(());
        }
        let name = self.verb.name();
        let message = format!("the {name} is incomplete: {}", text.shortfall(outcome));
        let failure = Failure::new(Exit::Incomplete, message);
        if outcome.lacks_space {
            return Err(failure.hint(match &self.export {
                Some(export) => format!(
                    "the compaction that frees space also drops what the {name} needs, so first \
                     save it, and import the file later with --overwrite-all:\n  {export} > saved.jsonl"
                ),
                None => "free space as `quorate ctl doctor` says, and run the command again".into(),
            }));
        }
        if !outcome.is_complete() {
            let at =
                self.again_at.as_ref().map(|at| format!(" with --at {at}")).unwrap_or_default();
            let when = if outcome.is_limited { " once the limit allows it" } else { "" };
            let mut hint = format!("to {name} the rest, run the command again{at}{when}");
            if !outcome.conflicts.is_empty() && self.verb != Verb::Undo {
                hint += "; that also overwrites the keys that have changed meanwhile";
                if self.verb != Verb::Revert {
                    hint += ", unless the file is an export of this cluster";
                }
            }
            return Err(failure.hint(hint));
        }
        if self.verb == Verb::Undo
            && text.plan.at_risk(Risk::Marked).any(|it| it.unmarked_revision != 0)
        {
            return Err(
                failure.hint("run it again with --unmarked, and --overwrite for these objects")
            );
        }
        Err(failure)
    }

    fn print_json(&self, plan: &Plan, outcome: Option<&Outcome>) -> Result<(), Failure> {
        let shown = |change: &Change| plan.load(change).map(|it| self.args.show.for_json(it));
        print(br#"{"plan":"#)?;
        let mut list = JsonList::new("changes");
        for change in &plan.changes {
            list.add(&[shown(change)?])?;
        }
        let conflicts = plan.conflicts.iter().map(shown).collect::<Result<Vec<_>, _>>()?;
        let rest = list.end(&json!({
            "base": plan.base.to_string(),
            "summary": plan.summary,
            "skipped": plan.skipped,
            "conflicts": conflicts,
            "warnings": plan.warnings,
            "restricted": plan.restricted,
            "transactions": plan.schedule.map(|it| it.transactions),
        }));
        let complete = plan.is_complete() && outcome.is_none_or(Outcome::is_complete);
        line(format_args!(r#"{rest},"outcome":{},"complete":{complete}}}"#, json(&outcome)))
    }
}

/// Returns the command line that exports `keys` as they were at `revision`.
pub fn export_command(globals: &Globals, keys: &Keys, revision: i64) -> String {
    let (Keys::Key(prefix) | Keys::Prefix(prefix)) = keys;
    let spell = |byte: &u8| match byte {
        b' '..=b'~' if *byte != b'\\' => char::from(*byte).to_string(),
        _ => format!("\\x{byte:02x}"),
    };
    let (revision, prefix) =
        (format!("--rev={revision}"), String::from_iter(prefix.iter().map(spell)));
    globals.command_line(&["export", &revision, "--escaped", "--", &prefix].map(str::to_owned))
}
