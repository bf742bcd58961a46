//! `ls`

use std::ffi::OsString;

use bytes::Bytes;
use clap::{Args, ValueEnum};
use quorate_flags::amount::{binary_size, counted};
use quorate_inspect::{Entry, Search, Within};
use serde_json::json;

use super::text::escaped;
use super::{JsonList, TreeArgs, enter_directory, open, page_limit, tell_if_restricted};
use crate::failure::Failure;
use crate::globals::Globals;
use crate::output::{Format, print, tell};

#[derive(Args, Debug)]
pub struct LsArgs {
    #[command(flatten)]
    tree: TreeArgs,
    /// List all keys under the prefix, instead of grouping them into directories
    #[arg(short, long)]
    recursive: bool,
    /// Also print each key's size, revision, version and lease, and each directory's key count
    #[arg(short, long)]
    long: bool,
    /// List the keys below the prefix that contain this text
    #[arg(long, value_name = "string")]
    search: Option<OsString>,
    /// Where --search looks: keys, values or both
    #[arg(long = "in", value_name = "string", default_value = "keys")]
    within: Place,
    /// Make --search case-insensitive
    #[arg(long)]
    ignore_case: bool,
    /// Maximum number of lines to print; 0 for no limit
    #[arg(long, value_name = "int", default_value_t = 0)]
    limit: u64,
}

#[derive(ValueEnum, Clone, Copy, PartialEq, Eq, Debug)]
enum Place {
    Keys,
    Values,
    Both,
}

impl LsArgs {
    fn search(&self) -> Result<Option<Search>, Failure> {
        let Some(text) = &self.search else {
            return match self.ignore_case || self.within != Place::Keys {
                true => Err(Failure::arguments("--in and --ignore-case need --search")),
                false => Ok(None),
            };
        };
        let within = match self.within {
            Place::Keys => Within::Keys,
            Place::Values => Within::Values,
            Place::Both => Within::Both,
        };
        let text = self.tree.spelling.read(text)?;
        Ok(Some(Search { text, within, ignore_case: self.ignore_case }))
    }
}

/// Formats a row of `--long`. The columns have fixed widths, because a row is printed before later
/// rows are fetched.
fn long_line([size, revision, version, lease, key]: [&str; 5]) -> String {
    format!("{size:>13}  {revision:>10}  {version:>7}  {lease:>16}  {key}\n")
}

fn line(entry: &Entry, long: bool, hex: bool) -> String {
    let name = escaped(entry.name(), hex);
    match entry {
        _ if !long => name + "\n",
        Entry::Directory { keys, .. } => long_line([&counted(*keys, "key"), "-", "-", "-", &name]),
        Entry::Key(key) => {
            let lease = if key.lease == 0 { "-".into() } else { format!("{:016x}", key.lease) };
            let [revision, version] = [key.mod_revision, key.version].map(|it| it.to_string());
            long_line([&binary_size(key.value_bytes), &revision, &version, &lease, &name])
        }
    }
}

pub async fn run(args: LsArgs, globals: &Globals) -> Result<(), Failure> {
    let mut request = args.tree.level("ls")?;
    request.search = args.search()?;
    if args.recursive || request.search.is_some() {
        request.delimiter = Bytes::new();
    }
    let (format, inspector) = open(globals).await?;
    enter_directory(&inspector, &mut request).await?;
    let long = args.long || format == Format::Table;
    let (mut list, mut shown) = (JsonList::new("entries"), 0);
    let last = loop {
        request.limit = page_limit(args.limit, shown);
        let page = inspector.list(&request).await?;
        if format == Format::Json {
            list.add(&page.entries)?;
        } else {
            if long && shown == 0 && !page.entries.is_empty() {
                print(long_line(["SIZE", "REVISION", "VERSION", "LEASE", "KEY"]).as_bytes())?;
            }
            let lines = page.entries.iter().map(|entry| line(entry, long, globals.hex));
            print(lines.collect::<String>().as_bytes())?;
        }
        shown += page.entries.len() as u64;
        match page.next.clone().filter(|_| args.limit == 0 || shown < args.limit) {
            Some(next) => (request.start, request.revision) = (next, page.revision),
            None => break page,
        }
    };
    let (more, restricted) = (last.next.is_some(), last.restricted);
    if format == Format::Json {
        let revision = last.revision.to_string();
        return list
            .finish(&json!({ "revision": revision, "more": more, "restricted": restricted }));
    }
    if shown == 0 {
        tell("No keys found.");
    } else if more {
        tell("The list ends at --limit.");
    }
    tell_if_restricted(restricted);
    Ok(())
}
