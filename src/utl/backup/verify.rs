//! `backup verify`.

use std::process::ExitCode;

use clap::Args;
use quorate_backup::read::{BackupArgs, Listed, MomentArgs, Verified};
use quorate_backup::time::Shown;
use quorate_core::backup::choice::Moment;
use quorate_storage::offline::job::Job;
use serde_json::{Value, json};

use super::point_json;
use crate::error::UtlError;
use crate::output::print;
use crate::progress::TerminalProgress;

#[derive(Args, Debug)]
pub struct VerifyArgs {
    #[command(flatten)]
    backup: BackupArgs,
    #[command(flatten)]
    moment: MomentArgs,
    /// Verify only the objects needed to restore the newest state
    #[arg(long)]
    newest: bool,
}

pub fn run(
    args: &VerifyArgs,
    json: bool,
    job: &Job<'_>,
    progress: &TerminalProgress,
) -> Result<ExitCode, UtlError> {
    let (backup, named) = (super::open(&args.backup, job)?, args.backup.history.as_ref());
    let moment = Some(args.moment.moment()).filter(|it| args.newest || *it != Moment::Newest);
    let histories: Vec<&Listed> = match (moment, named) {
        (Some(moment), _) => vec![backup.find(named, moment, job)?],
        (None, Some(id)) => vec![backup.history(id)?],
        (None, None) => backup.histories.iter().collect(),
    };
    let wants_newest = moment.is_none_or(|it| it == Moment::Newest);
    let question = if moment.is_none() && named.is_none() { backup.question(job)? } else { None };
    let mut all = Vec::new();
    for history in histories {
        // Read the record of the last check first, because a running cluster would delete it during
        // a long replay.
        let check = backup.last_check(history, job)?.filter(|_| wants_newest);
        let mut verified = backup.verify(history, moment, job)?;
        if verified.problems.is_empty() {
            verified.problems.extend(
                check.and_then(|check| history.lost_end(&check)).map(|bad| bad.to_string()),
            );
        }
        all.push((history, verified));
    }
    progress.finish();
    let problems = all.iter().flat_map(|(_, it)| &it.problems).chain(&question).count();
    let is_empty = all.iter().all(|(_, verified)| verified.restorable.is_empty());
    let is_sound = problems == 0 && !is_empty;
    if json {
        let histories: Vec<Value> = all.iter().map(|(listed, it)| as_json(listed, it)).collect();
        print(&format!(
            "{}\n",
            json!({ "sound": is_sound, "histories": histories, "question": question })
        ))?;
    } else {
        let verdict = match (problems, is_empty) {
            (_, true) => "nothing can be restored".to_owned(),
            (0, _) => "the backup is sound".to_owned(),
            _ => format!("problems: {problems}"),
        };
        let mut text: String = all.iter().map(|(listed, it)| as_text(listed, it)).collect();
        text.extend(question.map(|question| format!("problem: {question}\n")));
        print(&format!("{text}{verdict}\n"))?;
    }
    Ok(if is_sound { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn as_text(listed: &Listed, verified: &Verified) -> String {
    let Verified { snapshots, entries, comparisons, problems, restorable } = verified;
    let mut text = format!(
        "history {}: loaded {snapshots} snapshots, replayed {entries} entries, compared {comparisons} states\n",
        listed.span.id
    );
    for (first, last) in restorable {
        text += &format!("  restorable from {} to {}\n", Shown(*first), Shown(*last));
    }
    text.extend(problems.iter().map(|problem| format!("  problem: {problem}\n")));
    text.extend(listed.unknown.iter().map(|name| format!("  note: {name:?} is not Quorate's\n")));
    text
}

fn as_json(listed: &Listed, verified: &Verified) -> Value {
    let Verified { snapshots, entries, comparisons, problems, restorable } = verified;
    let run = |&(first, last)| json!({ "first": point_json(first), "last": point_json(last) });
    json!({
        "id": listed.span.id,
        "snapshots": snapshots,
        "entries": entries,
        "comparisons": comparisons,
        "restorable": restorable.iter().map(run).collect::<Vec<_>>(),
        "problems": problems,
        "unknown_objects": listed.unknown,
    })
}
