//! `backup list`.

use quorate_backup::read::{BackupArgs, Listed, Summary};
use quorate_backup::time::{self, Shown};
use quorate_core::backup::Cause;
use quorate_core::backup::choice::Span;
use quorate_core::backup::records::Closer;
use quorate_flags::number::size;
use quorate_flags::shell;
use quorate_storage::offline::job::Job;
use serde_json::{Value, json};

use super::point_json;
use crate::error::UtlError;
use crate::output::print;

const HEADING: [&str; 9] =
    ["history", "began by", "from", "to", "revisions", "snapshots", "size", "checked", "state"];

pub fn run(args: &BackupArgs, json: bool, job: &Job<'_>) -> Result<(), UtlError> {
    let mut backup = args.open(job)?;
    let from = shell::word(&args.location().to_string());
    backup.command = Some(format!("quorate utl backup restore --from {from}"));
    let question = backup.question(job)?;
    let shown: Vec<&Listed> = match &args.history {
        Some(id) => vec![backup.history(id)?],
        None => backup.histories.iter().collect(),
    };
    let summaries = shown.iter().map(|listed| Ok((*listed, backup.summary(listed, job)?)));
    let summaries = summaries.collect::<Result<Vec<_>, UtlError>>()?;
    let spans = backup.spans();
    let gaps = shown.iter().filter_map(|Listed { span: after, .. }| {
        let before = backup.records.register.ancestors(&after.id).next();
        // A history of format 1 has no record.
        let origin = after.origin.as_ref().filter(|origin| origin.cause == Cause::Gap);
        let before = before.or(origin.and_then(|origin| origin.parent.as_ref()))?;
        Some((spans.iter().find(|span| span.id == *before)?, after))
    });
    if json {
        let gap = |(before, after): (&Span, &Span)| json!({ "history": after.id, "from": point_json(before.last), "to": after.first.map(point_json) });
        let histories: Vec<Value> =
            summaries.iter().map(|(listed, it)| history_json(listed, it)).collect();
        let gaps: Vec<Value> = gaps.map(gap).collect();
        return print(&format!(
            "{}\n",
            json!({ "histories": histories, "gaps": gaps, "question": question })
        ));
    }
    let rows: Vec<_> = summaries.iter().map(|(listed, it)| row(listed, it)).collect();
    let mut text = quorate_flags::table::drawn(&HEADING, &rows);
    for (before, after) in gaps {
        let end = after.first.map_or("the next snapshot".to_owned(), |it| Shown(it).to_string());
        text += &format!("gap: nothing can be restored between {} and {end}\n", Shown(before.last));
    }
    let has_keys = summaries.iter().flat_map(|(_, it)| &it.keys).any(|(key, _)| key.is_some());
    for (Listed { span, .. }, summary) in &summaries {
        for (key, from) in summary.keys.iter().filter(|_| has_keys) {
            let how = key.as_ref().map_or("NOT encrypted".to_owned(), |key| {
                format!("encrypted to {}", key.escape_default())
            });
            text += &format!("key: from {}, history {} is {how}\n", Shown(*from), span.id);
        }
        text.extend(summary.flaws.iter().map(|bad| format!("flaw: {bad}\n")));
    }
    for name in shown.iter().flat_map(|listed| &listed.unknown) {
        text += &format!("note: object {name:?} is not Quorate's, and is left alone\n");
    }
    text.extend(question.map(|question| format!("question: {question}\n")));
    print(&text)
}

fn bytes(Listed { inventory, .. }: &Listed) -> u64 {
    let log = inventory.log.iter().map(|(_, bytes)| bytes);
    log.chain(inventory.parts.iter().map(|(_, bytes)| bytes)).sum()
}

fn row(listed: &Listed, summary: &Summary) -> Vec<String> {
    let Span { id, origin, first, last } = &listed.span;
    let began = match origin.as_ref().map(|origin| (origin.cause, &origin.parent)) {
        None => "unknown: bad origin".to_owned(),
        Some((Cause::Restore, Some(parent))) => format!("restore of {parent}"),
        Some((Cause::Conflict, Some(parent))) => format!("conflict in {parent}"),
        Some((cause, _)) => format!("{cause:?}").to_lowercase(),
    };
    let [from, to, revisions] = match first {
        Some(first) => [
            time::local(first.time),
            time::local(last.time),
            format!("{}-{}", first.revision, last.revision),
        ],
        None => ["no snapshot yet", "", ""].map(str::to_owned),
    };
    let snapshots = listed.inventory.snapshots.len().to_string();
    let checked = summary.check.as_ref().map_or("never".to_owned(), |it| time::local(it.time));
    let state = match listed.closed_by {
        None => "open",
        Some(Closer::Proof) => "continued",
        Some(Closer::Restore) => "replaced",
        Some(Closer::Command) => "closed",
    };
    let size = size(bytes(listed));
    vec![id.to_string(), began, from, to, revisions, snapshots, size, checked, state.to_owned()]
}

fn history_json(listed: &Listed, summary: &Summary) -> Value {
    let Span { id, origin, first, last } = &listed.span;
    let snapshots = listed.inventory.snapshots.iter().map(|name| point_json(name.point));
    let keys =
        summary.keys.iter().map(|(key, from)| json!({ "key": key, "from": point_json(*from) }));
    let check = summary.check.as_ref().map(|check| {
        json!({
            "time": time::rfc3339(check.time),
            "checksums_since": time::rfc3339(check.checksums_since),
            "index": check.index,
            "earlier_flaws": check.flaws,
        })
    });
    json!({
        "id": id,
        "cluster_id": origin.as_ref().map(|origin| format!("{:x}", origin.cluster)),
        "cause": origin.as_ref().map(|origin| origin.cause),
        "parent": origin.as_ref().and_then(|origin| origin.parent.as_ref()),
        "closed_by": listed.closed_by,
        "members": summary.members,
        "key_count": listed.head.and_then(|head| head.keys),
        "first": first.map(point_json),
        "last": point_json(*last),
        "snapshots": snapshots.collect::<Vec<_>>(),
        "bytes": bytes(listed),
        "check": check,
        "keys": keys.collect::<Vec<_>>(),
        "flaws": summary.flaws.iter().map(ToString::to_string).collect::<Vec<_>>(),
        "unknown_objects": listed.unknown,
    })
}
