//! `history`

use clap::Args;
use quorate_flags::amount::counted;
use quorate_inspect::kubernetes::{is_object, is_secret};
use quorate_inspect::times::{self, UnixMs, Unknown};
use quorate_inspect::{Event, History, HistoryRequest, Inspector, Keys, Revision, Value};
use serde::Serialize;
use serde_json::json;

use super::object_text::ObjectChange;
use super::source::revision_or_time;
use super::text::{Detail, DiffWriter, MASKED, described, escaped, preview};
use super::{JsonList, KeyArgs, open, page_limit, tell_if_restricted};
use crate::failure::Failure;
use crate::globals::Globals;
use crate::output::{Format, print_coloured, tell};

#[derive(Args, Debug)]
pub struct HistoryArgs {
    #[command(flatten)]
    keys: KeyArgs,
    /// List changes up to this revision; 0 for the current revision
    #[arg(long, value_name = "int", default_value_t = 0)]
    rev: i64,
    /// List changes up to this time: "2026-12-24 18:00", 2026-12-24T17:00:00Z or "10m ago"
    #[arg(long, value_name = "string", value_parser = times::parse)]
    at: Option<i64>,
    /// Print the values of Kubernetes Secrets; JSON output always includes them
    #[arg(long)]
    show_secrets: bool,
    /// Maximum number of revisions to list; 0 for no limit
    #[arg(long, value_name = "int", default_value_t = 20)]
    limit: u64,
}

/// The changed fields of an object begin below the second column.
const FIELD_INDENT: &str = "            ";

type Time = Result<UnixMs, Unknown>;

#[derive(Serialize)]
struct JsonRow<'a> {
    #[serde(flatten)]
    revision: &'a Revision,
    time: Option<String>,
}

/// Formats pages of history as a text table.
struct Table<'a> {
    args: &'a HistoryArgs,
    hex: bool,
    /// Whether the table has a time column. `None` until the heading is printed.
    has_times: Option<bool>,
    /// The value that was printed last.
    newer: Option<Value>,
}

fn value(revision: &Revision) -> Option<&Value> {
    revision.events.first()?.put.as_ref()
}

impl Table<'_> {
    fn columns(&self, [revision, time, change, rest]: [&str; 4]) -> String {
        let time =
            if self.has_times == Some(true) { format!("{time:<26}  ") } else { String::new() };
        format!("{revision:>10}  {time}{change:<6}  {rest}").trim_end().to_owned() + "\n"
    }

    /// `older` is the revision that follows the page, if it was read.
    fn page(
        &mut self,
        revisions: &[Revision],
        older: Option<&Revision>,
        times: &[Time],
        keys: &Keys,
    ) -> String {
        let mut text = String::new();
        for (at, (revision, time)) in revisions.iter().zip(times).enumerate() {
            if self.has_times.is_none() {
                self.has_times = Some(*time != Err(Unknown::Unsupported));
                let last = if self.args.keys.prefix { "KEY" } else { "VALUE" };
                text += &self.columns(["REVISION", "TIME", "CHANGE", last]);
            }
            let neighbour = revisions[at + 1..].iter().find_map(value).or(self.newer.as_ref());
            let object = self.object(revision, revisions.get(at + 1).or(older), keys);
            text += &self.line(revision, *time, keys, neighbour, object.as_ref());
            if let Some(object) = object {
                object.write(&mut text, FIELD_INDENT);
            }
            self.newer = value(revision).cloned().or(self.newer.take());
        }
        text
    }

    /// Returns what a revision changed in a Kubernetes object or another JSON value.
    fn object(
        &self,
        revision: &Revision,
        older: Option<&Revision>,
        keys: &Keys,
    ) -> Option<ObjectChange> {
        let (Keys::Key(key), Some(put)) = (keys, value(revision)) else { return None };
        let writer = DiffWriter {
            detail: Detail::Brief,
            hex: self.hex,
            show_secrets: self.args.show_secrets,
            coloured: console::colors_enabled(),
        };
        let since = |before| ObjectChange::of(key, [before, Some(put)], writer);
        older.and_then(value).and_then(|it| since(Some(it))).or_else(|| since(None))
    }

    fn line(
        &self,
        revision: &Revision,
        time: Time,
        keys: &Keys,
        neighbour: Option<&Value>,
        object: Option<&ObjectChange>,
    ) -> String {
        let hex = self.hex;
        let change = match (revision.puts, revision.deletes) {
            (_, 0) => "put",
            (0, _) => "delete",
            _ => "txn",
        };
        let rest = match (&revision.events[..], keys) {
            ([Event { put: None, .. }], Keys::Key(_)) => String::new(),
            ([Event { key, put: Some(put) }], Keys::Key(_)) => {
                let about = described(put.value_bytes, put.lease);
                if let Some(label) = object.and_then(ObjectChange::label) {
                    format!("(version {}, {about}, {label})", put.version)
                } else if !self.args.show_secrets && is_secret(key, &put.value) {
                    format!("(version {}, {about}, {MASKED})", put.version)
                } else {
                    format!("{}  (version {}, {about})", preview(put, neighbour, hex), put.version)
                }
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
        let time = time.map_or_else(|_| "unknown".into(), times::local);
        self.columns([&revision.revision.to_string(), &time, change, &rest])
    }
}

/// Reads the revision that follows a page, if the page ends with a change of a Kubernetes object.
async fn older(
    inspector: &Inspector,
    keys: &Keys,
    page: &History,
) -> Result<Option<Revision>, Failure> {
    match (keys, page.revisions.last().and_then(value)) {
        (Keys::Key(key), Some(put))
            if page.next != 0 && put.version > 1 && is_object(key, &put.value) =>
        {
            let request = HistoryRequest { keys: keys.clone(), revision: page.next, limit: 1 };
            Ok(inspector.history(&request).await?.revisions.pop())
        }
        _ => Ok(None),
    }
}

pub async fn run(args: HistoryArgs, globals: &Globals) -> Result<(), Failure> {
    let keys = args.keys.keys("history")?;
    let (format, inspector) = open(globals).await?;
    let revision = revision_or_time(&inspector, args.rev, args.at, "--at or --rev").await?;
    let mut request = HistoryRequest { keys, revision, limit: 0 };
    let mut table = Table { args: &args, hex: globals.hex, has_times: None, newer: None };
    let mut unknown = Vec::new();
    let (mut list, mut shown) = (JsonList::new("revisions"), 0);
    let last = loop {
        request.limit = page_limit(args.limit, shown);
        let page = inspector.history(&request).await?;
        let numbers = Vec::from_iter(page.revisions.iter().map(|it| it.revision));
        let times = inspector.times_of(&numbers).await?;
        for why in times.iter().filter_map(|time| time.err()) {
            if !unknown.contains(&why) {
                unknown.push(why);
            }
        }
        if format == Format::Json {
            let rows = page
                .revisions
                .iter()
                .zip(times)
                .map(|(revision, time)| JsonRow { revision, time: time.ok().map(times::rfc3339) });
            list.add(&Vec::from_iter(rows))?;
        } else {
            let older = older(&inspector, &request.keys, &page).await?;
            print_coloured(
                table.page(&page.revisions, older.as_ref(), &times, &request.keys).as_bytes(),
            )?;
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
    for why in unknown {
        tell(format_args!("Times are missing: {why}."));
    }
    if last.next != 0 {
        tell(format_args!("There may be older changes: go on with --rev {}.", last.next));
    } else if last.oldest > 1 {
        tell(format_args!("The history before revision {} is compacted.", last.oldest));
    }
    tell_if_restricted(last.restricted);
    Ok(())
}
