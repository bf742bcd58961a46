//! `diff`

use clap::Args;
use quorate_inspect::{DiffRequest, Inspector, Keys, times};
use serde_json::json;

use super::source::{Source, SourceArgs, revision_or_time};
use super::text::Detail;
use super::{JsonList, KeyArgs, ShowArgs, open, tell_if_restricted};
use crate::failure::Failure;
use crate::globals::Globals;
use crate::output::{Format, print_coloured, tell};

#[derive(Args, Debug)]
pub struct DiffArgs {
    #[command(flatten)]
    keys: KeyArgs,
    #[command(flatten)]
    source: SourceArgs,
    /// Revision of the later state; 0 for the newest
    #[arg(long, value_name = "int", default_value_t = 0)]
    to_rev: i64,
    /// Time of the later state, in the same formats as --at
    #[arg(long, value_name = "string", value_parser = times::parse)]
    to_at: Option<i64>,
    #[command(flatten)]
    show: ShowArgs,
}

pub async fn run(mut args: DiffArgs, globals: &Globals) -> Result<(), Failure> {
    let keys = args.keys.keys("diff")?;
    let (format, inspector) = open(globals).await?;
    args.to_rev =
        revision_or_time(&inspector, args.to_rev, args.to_at, "--to-at or --to-rev").await?;
    let source = args.source.read(&inspector, &keys).await?;
    source.interruptible(show(&args, keys, &source, &inspector, format, globals.hex)).await
}

async fn show(
    args: &DiffArgs,
    keys: Keys,
    source: &Source,
    inspector: &Inspector,
    format: Format,
    hex: bool,
) -> Result<(), Failure> {
    let (from, to) = (source.revision, args.to_rev);
    let mut request = DiffRequest { keys, from, to, limit: u32::MAX, ..Default::default() };
    let writer = args.show.writer(Detail::Full, hex);
    let (mut list, mut added, mut changed, mut deleted) = (JsonList::new("changes"), 0, 0, 0_u64);
    let restricted = loop {
        let mut page = inspector.diff(&request, source.saved.as_ref()).await?;
        let mut text = String::new();
        for change in &mut page.changes {
            match (&change.before, &change.after) {
                (None, _) => added += 1_u64,
                (_, None) => deleted += 1,
                _ => changed += 1_u64,
            }
            if format != Format::Json {
                writer.write(&mut text, change);
            } else {
                *change = args.show.for_json(change.clone());
            }
        }
        match format {
            Format::Json => list.add(&page.changes)?,
            _ => print_coloured(text.as_bytes())?,
        }
        request.to = page.to;
        let Some(next) = page.next else { break page.restricted };
        request.start = next;
    };
    if format == Format::Json {
        let to = request.to.to_string();
        return list.finish(&json!({
            "to": to, "added": added, "changed": changed, "deleted": deleted, "restricted": restricted,
        }));
    }
    let states = format!("from {} to revision {}", source.name, request.to);
    match added + changed + deleted {
        0 => args.keys.tell_nothing(format_args!("No difference {states}")),
        _ => tell(format_args!("{added} added, {changed} changed, {deleted} deleted {states}.")),
    }
    tell_if_restricted(restricted);
    Ok(())
}
