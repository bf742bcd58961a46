//! `revert`

use clap::Args;
use quorate_inspect::{PlanOptions, RevertRequest};

use super::execute::{Execution, PlanArgs, RestoreArgs, export_command};
use super::plan_text::Verb;
use super::source::SourceArgs;
use super::{KeyArgs, open};
use crate::failure::Failure;
use crate::globals::Globals;
use crate::output::Format;

#[derive(Args, Debug)]
pub struct RevertArgs {
    #[command(flatten)]
    keys: KeyArgs,
    #[command(flatten)]
    source: SourceArgs,
    /// Also delete keys that did not exist in the earlier state
    #[arg(long)]
    delete_newer: bool,
    /// Only create keys that do not currently exist
    #[arg(long)]
    only_missing: bool,
    /// No effect: an incomplete revert always exits with code 7
    #[arg(long)]
    strict: bool,
    #[command(flatten)]
    restore: RestoreArgs,
    #[command(flatten)]
    plan: PlanArgs,
}

pub async fn run(args: RevertArgs, globals: &Globals) -> Result<(), Failure> {
    let RevertArgs { delete_newer, only_missing, .. } = args;
    let (keys, selection) = (args.keys.keys("revert")?, args.plan.selection(&args.keys.spelling)?);
    // Connect first, so that a wrong endpoint or password fails before a long replay of a backup.
    let (format, inspector) = open(globals).await?;
    let source = args.source.read(&inspector, &keys).await?;
    let options = PlanOptions { only_missing, ..args.restore.options(&args.plan) };
    let request = RevertRequest { keys, revision: source.revision, base: 0, delete_newer, options };
    let planning = async { Ok(inspector.plan(&request, source.saved.as_ref()).await?) };
    let plan = source.interruptible(planning).await?;
    let plan = inspector.select(plan, &selection).await?;
    if format != Format::Json && plan.changes.is_empty() && plan.skipped.is_empty() {
        args.keys.tell_nothing("Nothing differs. The command undo takes back a revision");
    }
    let execution = Execution {
        verb: Verb::Revert,
        title: format!("Back to {}", source.name),
        args: &args.plan,
        format,
        hex: globals.hex,
        again_at: args.source.absolute_time(),
        export: source
            .saved
            .is_none()
            .then(|| export_command(globals, &request.keys, source.revision)),
    };
    execution.run(&inspector, &plan).await
}
