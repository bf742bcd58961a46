//! `history`

use clap::Args;
use quorate_inspect::{Event, HistoryRequest, Keys, Revision};
use serde_json::json;

use super::text::{counted, described, escaped, preview};
use super::{JsonList, KeyArgs, open, page_limit, tell_if_restricted};
use crate::failure::Failure;
use crate::globals::Globals;
use crate::output::{Format, print, tell};

#[derive(Args, Debug)]
pub struct HistoryArgs {
    #[command(flatten)]
    keys: KeyArgs,
    /// Newest revision to list; 0 for the newest of all
    #[arg(long, value_name = "int", default_value_t = 0)]
    rev: i64,
    /// Most revisions; 0 for all
    #[arg(long, value_name = "int", default_value_t = 20)]
    limit: u64,
}

fn columns(revision: &str, change: &str, rest: &str) -> String {
    format!("{revision:>10}  {change:<6}  {rest}").trim_end().to_owned() + "\n"
}

fn line(revision: &Revision, keys: &Keys, hex: bool) -> String {
    let change = match (revision.puts, revision.deletes) {
        (_, 0) => "put",
        (0, _) => "delete",
        _ => "txn",
    };
    let rest = match (&revision.events[..], keys) {
        ([Event { put: None, .. }], Keys::Key(_)) => String::new(),
        ([Event { put: Some(put), .. }], Keys::Key(_)) => {
            let about = described(put.value_bytes, put.lease);
            format!("{}  (version {}, {about})", preview(put, hex), put.version)
        }
        ([Event { key, put: None }], _) => escaped(key, hex),
        ([Event { key, put: Some(put) }], _) => {
            format!("{}  ({})", escaped(key, hex), described(put.value_bytes, put.lease))
        }
        _ => {
            let count = match change {
                "txn" => format!(
                    "{}, {}",
                    counted(revision.puts, "put"),
                    counted(revision.deletes, "delete")
                ),
                _ => counted(revision.puts + revision.deletes, "key"),
            };
            format!("{}*  ({count})", escaped(&revision.common_prefix, hex))
        }
    };
    columns(&revision.revision.to_string(), change, &rest)
}

pub async fn run(args: HistoryArgs, globals: &Globals) -> Result<(), Failure> {
    let keys = args.keys.keys("history")?;
    let mut request = HistoryRequest { keys, revision: args.rev, limit: 0 };
    let (format, inspector) = open(globals).await?;
    let (mut list, mut shown) = (JsonList::new("revisions"), 0);
    let last = loop {
        request.limit = page_limit(args.limit, shown);
        let page = inspector.history(&request).await?;
        if format == Format::Json {
            list.add(&page.revisions)?;
        } else {
            if shown == 0 && !page.revisions.is_empty() {
                let last = if args.keys.prefix { "KEY" } else { "VALUE" };
                print(columns("REVISION", "CHANGE", last).as_bytes())?;
            }
            let lines = page.revisions.iter().map(|it| line(it, &request.keys, globals.hex));
            print(lines.collect::<String>().as_bytes())?;
        }
        shown += page.revisions.len() as u64;
        if page.next == 0 || args.limit != 0 && shown >= args.limit {
            break page;
        }
        request.revision = page.next;
    };
    if format == Format::Json {
        let [next, oldest] = [last.next, last.oldest].map(|revision| revision.to_string());
        return list
            .finish(&json!({ "next": next, "oldest": oldest, "restricted": last.restricted }));
    }
    if shown == 0 {
        args.keys.tell_nothing("No changes found");
    }
    if last.next != 0 {
        tell(format_args!("There may be older changes: go on with --rev {}.", last.next));
    } else if last.oldest > 1 {
        tell(format_args!("The history before revision {} is compacted.", last.oldest));
    }
    tell_if_restricted(last.restricted);
    Ok(())
}
