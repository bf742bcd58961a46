//! `backup list`.

use quorate_backup::read::{BackupArgs, Listed};
use quorate_backup::time::{self, Shown};
use quorate_core::backup::Cause;
use quorate_core::backup::choice::Span;
use quorate_ctl::size;
use quorate_storage::offline::job::Job;
use serde_json::{Value, json};

use super::point_json;
use crate::error::UtlError;
use crate::output::print;

const HEADING: [&str; 7] = ["history", "began by", "from", "to", "revisions", "snapshots", "size"];

pub fn run(args: &BackupArgs, json: bool, job: &Job<'_>) -> Result<(), UtlError> {
    let backup = args.open(job)?;
    let shown: Vec<&Listed> = match &args.history {
        Some(id) => vec![backup.history(id)?],
        None => backup.histories.iter().collect(),
    };
    let spans = backup.spans();
    let gaps = shown.iter().filter_map(|Listed { span: after, .. }| {
        Some((spans.iter().find(|before| after.follows_gap_in(before))?, after))
    });
    if json {
        let gap = |(before, after): (&Span, &Span)| json!({ "history": after.id, "from": point_json(before.last), "to": after.first.map(point_json) });
        let histories: Vec<Value> = shown.iter().map(|listed| history_json(listed)).collect();
        let gaps: Vec<Value> = gaps.map(gap).collect();
        return print(&format!("{}\n", json!({ "histories": histories, "gaps": gaps })));
    }
    let rows: Vec<_> = shown.iter().map(|listed| row(listed)).collect();
    let mut text = quorate_ctl::table(&HEADING, &rows);
    for (before, after) in gaps {
        let end = after.first.map_or("the next snapshot".to_owned(), |it| Shown(it).to_string());
        text += &format!("gap: nothing can be restored between {} and {end}\n", Shown(before.last));
    }
    for name in shown.iter().flat_map(|listed| &listed.unknown) {
        text += &format!("note: object {name:?} is not Quorate's, and is left alone\n");
    }
    print(&text)
}

fn bytes(Listed { inventory, .. }: &Listed) -> u64 {
    let log = inventory.log.iter().map(|(_, bytes)| bytes);
    log.chain(inventory.parts.iter().map(|(_, bytes)| bytes)).sum()
}

fn row(listed: &Listed) -> Vec<String> {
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
    vec![id.to_string(), began, from, to, revisions, snapshots, size(bytes(listed))]
}

fn history_json(listed: &Listed) -> Value {
    let Span { id, origin, first, last } = &listed.span;
    let snapshots = listed.inventory.snapshots.iter().map(|name| point_json(name.point));
    json!({
        "id": id,
        "cluster_id": origin.as_ref().map(|origin| format!("{:x}", origin.cluster)),
        "cause": origin.as_ref().map(|origin| origin.cause),
        "parent": origin.as_ref().and_then(|origin| origin.parent.as_ref()),
        "first": first.map(point_json),
        "last": point_json(*last),
        "snapshots": snapshots.collect::<Vec<_>>(),
        "bytes": bytes(listed),
        "unknown_objects": listed.unknown,
    })
}
