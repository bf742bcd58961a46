//! `undo`

use std::ffi::{OsStr, OsString};

use clap::Args;
use quorate_inspect::{Keys, Selection, Summary, UndoRequest};

use super::execute::{Execution, PlanArgs, RestoreArgs, export_command, schedule};
use super::import_checks::Objections;
use super::plan_text::Verb;
use super::{KeyArgs, open};
use crate::failure::Failure;
use crate::globals::Globals;
use crate::output::{Format, tell};

#[derive(Args, Debug)]
pub struct UndoArgs {
    // The first word is the revision.
    #[command(flatten)]
    keys: KeyArgs,
    /// Overwrite this key even if it was modified again later; may be repeated
    #[arg(long, value_name = "string")]
    overwrite: Vec<OsString>,
    /// Overwrite keys even if they were modified again later
    #[arg(long)]
    overwrite_all: bool,
    /// Write all changes in one transaction, or none
    #[arg(long)]
    atomic: bool,
    #[command(flatten)]
    restore: RestoreArgs,
    #[command(flatten)]
    plan: PlanArgs,
}

fn revisions(word: &OsStr) -> Option<(i64, i64)> {
    let word = word.to_str()?;
    let (first, last) = word.split_once("..").or(word.split_once('-')).unwrap_or((word, word));
    first.trim().parse().ok().zip(last.trim().parse().ok())
}

pub async fn run(mut args: UndoArgs, globals: &Globals) -> Result<(), Failure> {
    let Some((first, last)) = args.keys.words.first().and_then(|word| revisions(word)) else {
        let message = "undo command needs a revision such as 812, or a range such as 812..815";
        return Err(Failure::arguments(message).hint("the command history lists them"));
    };
    args.keys.words.remove(0);
    let is_all = args.keys.words.is_empty() && !args.keys.prefix;
    let keys = if is_all { Keys::default() } else { args.keys.keys("undo")? };
    let selection = Selection {
        overwrite: args.keys.spelling.read_all(&args.overwrite)?,
        overwrite_all: args.overwrite_all,
        ..args.plan.selection(&args.keys.spelling)?
    };
    let (format, inspector) = open(globals).await?;
    let request = UndoRequest { keys, first, last, options: args.restore.options(&args.plan) };
    let plan = inspector.plan_undo(&request).await?;
    let mut plan = inspector.select(plan, &selection).await?;
    if format != Format::Json && plan.summary == Summary::default() {
        tell(format_args!("Nothing is left to undo of {}.", request.name()));
    }
    let execution = Execution {
        verb: Verb::Undo,
        title: format!("Undo of {}", request.name()),
        args: &args.plan,
        format,
        hex: globals.hex,
        again_at: None,
        export: Some(export_command(globals, &request.keys, first - 1)),
    };
    if args.atomic {
        let misfits = schedule(&inspector, &mut plan, true).await?;
        if let Some(refusal) = Objections::to_atomic(&plan, &misfits).failure(Verb::Undo) {
            execution.show_only(&plan)?;
            return Err(refusal);
        }
    }
    execution.run(&inspector, &plan).await
}
