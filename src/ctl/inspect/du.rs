//! `du`

use clap::Args;
use quorate_flags::amount::{binary_size, counted};
use quorate_inspect::page::{DEPTH_MAX, ROWS_MAX};
use quorate_inspect::{Directory, Keys, OldVersions, Usage, UsageRequest};
use serde::Serialize;

use super::text::escaped;
use super::{TreeArgs, enter_directory, json, open, tell_if_restricted};
use crate::failure::Failure;
use crate::globals::Globals;
use crate::output::{Format, line, print};

#[derive(Args, Debug)]
pub struct DuArgs {
    #[command(flatten)]
    tree: TreeArgs,
    /// Number of directory levels to show, up to 16; 0 shows only the total
    #[arg(long, value_name = "int", default_value_t = 1)]
    depth: u32,
    /// Also count the old revisions that a compaction would free (reads all of them)
    #[arg(long)]
    history: bool,
    /// Group sizes by Kubernetes kind
    #[arg(long)]
    kinds: bool,
    /// List the largest keys
    #[arg(long)]
    largest: bool,
    /// Maximum number of entries per directory, of kinds, or of keys with --largest; up to 1000
    #[arg(long, value_name = "int", default_value_t = 20)]
    limit: u32,
}

struct Report {
    text: String,
    total_bytes: u64,
    hex: bool,
}

impl Report {
    fn columns(&mut self, [size, share, keys, name]: [&str; 4]) {
        self.text += &format!("{size:>8}  {share:>6}  {keys:>9}  {name}\n");
    }

    fn heading(&mut self, name: &str) {
        self.heading_of("SIZE", "KEYS", name);
    }

    fn heading_of(&mut self, size: &str, count: &str, name: &str) {
        if !self.text.is_empty() {
            self.text.push('\n');
        }
        self.columns([size, "SHARE", count, name]);
    }

    fn add_history(&mut self, history: &OldVersions, lists_keys: bool) {
        self.total_bytes = history.total.bytes;
        self.heading_of("HISTORY", "VERSIONS", "PREFIX");
        self.directory(&history.total, "");
        if lists_keys && !history.largest.is_empty() {
            self.heading_of("HISTORY", "VERSIONS", "KEY");
            for key in &history.largest {
                self.row(key.keys, key.bytes, &escaped(&key.prefix, self.hex));
            }
        }
    }

    fn row(&mut self, keys: u64, bytes: u64, name: &str) {
        let share = format!("{:.1}%", 100.0 * bytes as f64 / self.total_bytes.max(1) as f64);
        self.columns([&binary_size(bytes), &share, &keys.to_string(), name]);
    }

    /// Adds a row for the remainder of `whole` after subtracting `parts`, each a pair of keys and
    /// bytes.
    fn rest(&mut self, whole: &Directory, parts: impl Iterator<Item = (u64, u64)>, name: &str) {
        let (keys, bytes) = parts.fold((whole.keys, whole.bytes), |(keys, bytes), part| {
            (keys.saturating_sub(part.0), bytes.saturating_sub(part.1))
        });
        if keys > 0 {
            self.row(keys, bytes, name);
        }
    }

    fn directory(&mut self, directory: &Directory, indent: &str) {
        let name = match &directory.prefix[..] {
            [] => "(all keys)".into(),
            prefix => escaped(prefix, self.hex),
        };
        self.row(directory.keys, directory.bytes, &format!("{indent}{name}"));
        let indent = format!("{indent}  ");
        directory.children.iter().for_each(|child| self.directory(child, &indent));
        let rest = match directory.omitted {
            _ if directory.children.is_empty() => return,
            0 => format!("{indent}(other keys)"),
            omitted => format!("{indent}(other keys, with {omitted} more directories)"),
        };
        self.rest(directory, directory.children.iter().map(|it| (it.keys, it.bytes)), &rest);
    }

    fn of(usage: &Usage, history: Option<&OldVersions>, args: &DuArgs, hex: bool) -> String {
        let mut report = Report { text: String::new(), total_bytes: usage.total.bytes, hex };
        report.heading("PREFIX");
        report.directory(&usage.total, "");
        if args.kinds {
            report.heading("KIND");
            let (shown, others) = usage.kinds.split_at(usage.kinds.len().min(args.limit as usize));
            for kind in shown {
                report.row(kind.keys, kind.bytes, &escaped(kind.name.as_bytes(), false));
            }
            if !others.is_empty() {
                let name = format!("({})", counted(others.len() as u64, "more kind"));
                let keys = others.iter().map(|it| it.keys).sum();
                report.row(keys, others.iter().map(|it| it.bytes).sum(), &name);
            }
            let kinds = usage.kinds.iter().map(|it| (it.keys, it.bytes));
            report.rest(&usage.total, kinds, "(not Kubernetes objects)");
        }
        if args.largest {
            report.heading("KEY");
            for key in &usage.largest {
                report.row(1, key.key.len() as u64 + key.value_bytes, &escaped(&key.key, hex));
            }
        }
        history.into_iter().for_each(|history| report.add_history(history, args.largest));
        report.text
    }
}

/// Keeps `depth` levels below `directory`.
fn cut(directory: &mut Directory, depth: u32) {
    match depth.checked_sub(1) {
        Some(below) => directory.children.iter_mut().for_each(|child| cut(child, below)),
        None => directory.children.clear(),
    }
}

pub async fn run(args: DuArgs, globals: &Globals) -> Result<(), Failure> {
    let mut level = args.tree.level("du")?;
    if !(1..=ROWS_MAX).contains(&(args.limit as usize)) {
        return Err(Failure::arguments(format!("--limit has to be from 1 to {ROWS_MAX}")));
    }
    let (format, inspector) = open(globals).await?;
    enter_directory(&inspector, &mut level).await?;
    // A leading delimiter does not count as a level, or the single row `/` would hide most of the
    // store.
    let opens_root =
        level.prefix.is_empty() && format != Format::Json && (1..DEPTH_MAX).contains(&args.depth);
    let request = UsageRequest {
        keys: Keys::Prefix(level.prefix),
        delimiter: level.delimiter,
        revision: level.revision,
        depth: args.depth + u32::from(opens_root),
        limit: args.limit,
        kinds: args.kinds,
    };
    let mut usage = inspector.usage(&request).await?;
    let request = UsageRequest { revision: usage.revision, ..request };
    let mut history = match args.history {
        true => Some(inspector.old_versions(&request).await?),
        false => None,
    };
    if opens_root {
        let totals = history.iter_mut().map(|it| &mut it.total).chain([&mut usage.total]);
        let others =
            totals.flat_map(|it| &mut it.children).filter(|it| it.prefix != request.delimiter);
        others.for_each(|other| cut(other, args.depth - 1));
    }
    if format == Format::Json {
        #[derive(Serialize)]
        struct Both {
            #[serde(flatten)]
            usage: Usage,
            #[serde(skip_serializing_if = "Option::is_none")]
            history: Option<OldVersions>,
        }
        return line(json(&Both { usage, history }));
    }
    print(Report::of(&usage, history.as_ref(), &args, globals.hex).as_bytes())?;
    tell_if_restricted(usage.restricted);
    Ok(())
}
