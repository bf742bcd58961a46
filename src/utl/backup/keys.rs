//! `backup show` and `backup diff`.

use std::cmp::Ordering;
use std::ffi::OsString;
use std::io::{self, BufWriter, IsTerminal, Write};
use std::os::unix::ffi::OsStrExt;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use clap::{ArgGroup, Args};
use quorate_backup::read::{Backup, BackupArgs, MomentArgs, Past};
use quorate_backup::time::Shown;
use quorate_core::backup::UnixMs;
use quorate_core::backup::choice::Moment;
use quorate_flags::quote::quoted;
use quorate_proto::mvccpb::KeyValue;
use quorate_storage::offline::job::Job;
use serde_json::{Value, json};

use crate::error::UtlError;
use crate::output::tell;
use crate::progress::TerminalProgress;

#[derive(Args, Debug)]
pub struct Selection {
    /// Select only keys with this prefix (default: all keys)
    #[arg(value_name = "PREFIX", default_value = "")]
    prefix: OsString,
    /// Treat PREFIX as an exact key
    #[arg(long)]
    exact: bool,
    /// Print only the keys, without values
    #[arg(long)]
    keys_only: bool,
}

#[derive(Args, Debug)]
pub struct ShowArgs {
    #[command(flatten)]
    backup: BackupArgs,
    #[command(flatten)]
    moment: MomentArgs,
    #[command(flatten)]
    keys: Selection,
    /// Print only the values, unescaped if redirected. With --exact, the output can be piped to put
    #[arg(long)]
    print_value_only: bool,
}

#[derive(Args, Debug)]
#[command(group = ArgGroup::new("earlier").args(["since", "since_revision"]).required(true))]
pub struct DiffArgs {
    #[command(flatten)]
    backup: BackupArgs,
    /// Time of the earlier state, such as "2026-12-24 18:00" or "10m ago"
    #[arg(long, value_name = "TIME", value_parser = MomentArgs::past_time)]
    since: Option<UnixMs>,
    /// Revision of the earlier state
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(i64).range(1..))]
    since_revision: Option<i64>,
    #[command(flatten)]
    later: MomentArgs,
    #[command(flatten)]
    keys: Selection,
}

impl Selection {
    fn of<'a>(&self, past: &'a Past) -> impl Iterator<Item = Result<KeyValue, UtlError>> + use<'a> {
        let prefix = self.prefix.as_bytes().to_vec();
        let found = past.range(&prefix, if self.exact { b"" } else { b"\0" });
        let found =
            found.take_while(move |it| !it.as_ref().is_ok_and(|kv| !kv.key.starts_with(&prefix)));
        found.map(|kv| Ok(kv?))
    }

    /// Formats a key-value pair with etcdctl's field names and base64 encoding.
    fn json(&self, kv: &KeyValue) -> Value {
        let KeyValue { key, create_revision, mod_revision, version, value, lease } = kv;
        let mut json = json!({
            "key": STANDARD.encode(key),
            "create_revision": create_revision,
            "mod_revision": mod_revision,
            "version": version,
            "lease": lease,
        });
        if !self.keys_only {
            json["value"] = STANDARD.encode(value).into();
        }
        json
    }
}

/// Returns `bytes` unchanged if they are safe to print on one terminal line, and otherwise quoted
/// and escaped.
fn shown(bytes: &[u8]) -> String {
    let is_plain = |text: &&str| {
        let is_printed = |char: char| char.escape_debug().len() == 1 || "\"'\\".contains(char);
        text.chars().all(is_printed) && !text.starts_with('"')
    };
    let plain = std::str::from_utf8(bytes).ok().filter(is_plain);
    plain.map_or_else(|| quoted(bytes), str::to_owned)
}

/// Replays the backup to `moment`. Returns the state and a description of the point reached.
fn past(
    backup: &Backup,
    args: &BackupArgs,
    moment: Moment,
    job: &Job<'_>,
) -> Result<(Past, String), UtlError> {
    let past = backup.past(backup.find(args.history.as_ref(), moment, job)?, moment, job)?;
    let description = format!("{}, in history {}", Shown(past.point()), past.history());
    Ok((past, description))
}

pub fn show(
    args: &ShowArgs,
    json: bool,
    job: &Job<'_>,
    progress: &TerminalProgress,
) -> Result<(), UtlError> {
    let (past, description) =
        past(&super::open(&args.backup, job)?, &args.backup, args.moment.moment(), job)?;
    progress.finish();
    tell(format_args!("as of {description}"));
    let is_raw = args.print_value_only && !io::stdout().is_terminal();
    let (mut out, mut count) = (BufWriter::new(io::stdout().lock()), 0_u64);
    for kv in args.keys.of(&past) {
        job.check()?;
        let kv = kv?;
        count += 1;
        let written = match () {
            () if json => writeln!(out, "{}", args.keys.json(&kv)),
            () if is_raw && args.keys.exact => out.write_all(&kv.value),
            () if is_raw => out.write_all(&kv.value).and_then(|()| writeln!(out)),
            () if args.print_value_only => writeln!(out, "{}", shown(&kv.value)),
            () if args.keys.keys_only => writeln!(out, "{}", shown(&kv.key)),
            () => writeln!(out, "{}\n{}", shown(&kv.key), shown(&kv.value)),
        };
        written.map_err(UtlError::Output)?;
    }
    out.flush().map_err(UtlError::Output)?;
    match (count, args.keys.exact) {
        // A missing key is an error, because piping the empty output into `put` would restore an
        // empty value.
        (0, true) => Err(UtlError::Refused("the key did not exist at that moment".to_owned())),
        _ => {
            tell(format_args!("keys: {count}"));
            Ok(())
        }
    }
}

pub fn diff(
    args: &DiffArgs,
    json: bool,
    job: &Job<'_>,
    progress: &TerminalProgress,
) -> Result<(), UtlError> {
    let backup = super::open(&args.backup, job)?;
    let earlier = MomentArgs { at: args.since, revision: args.since_revision, index: None };
    let (before, since) = match past(&backup, &args.backup, earlier.moment(), job) {
        Err(UtlError::Refused(why)) if args.since.is_some() && why.contains("revision ") => {
            let advice =
                "This is about --since: replace it by --since-revision and such a revision";
            return Err(UtlError::Refused(format!("{why}\n{advice}")));
        }
        found => found?,
    };
    let (after, until) = past(&backup, &args.backup, args.later.moment(), job)?;
    progress.finish();
    tell(format_args!("from {since}\nto   {until}"));
    let (mut olds, mut news) = (args.keys.of(&before), args.keys.of(&after));
    let (mut old, mut new) = (olds.next().transpose()?, news.next().transpose()?);
    let (mut out, mut counts) = (BufWriter::new(io::stdout().lock()), [0_u64; 3]);
    loop {
        job.check()?;
        let order = match (&old, &new) {
            (None, None) => break,
            (Some(old), Some(new)) => old.key.cmp(&new.key),
            (Some(_), None) => Ordering::Less,
            (None, Some(_)) => Ordering::Greater,
        };
        let mut pair = [None, None];
        if order.is_le() {
            pair[0] = std::mem::replace(&mut old, olds.next().transpose()?);
        }
        if order.is_ge() {
            pair[1] = std::mem::replace(&mut new, news.next().transpose()?);
        }
        let (kind, change) = match &pair {
            [Some(old), Some(new)] if (&old.value, old.lease) == (&new.value, new.lease) => {
                continue;
            }
            [None, _] => (0, "added"),
            [Some(_), Some(_)] => (1, "changed"),
            [_, None] => (2, "deleted"),
        };
        counts[kind] += 1;
        write_change(&mut out, change, &pair, &args.keys, json).map_err(UtlError::Output)?;
    }
    out.flush().map_err(UtlError::Output)?;
    let [added, changed, deleted] = counts;
    tell(format_args!("{added} added, {changed} changed, {deleted} deleted"));
    Ok(())
}

fn write_change(
    out: &mut impl Write,
    change: &str,
    pair: &[Option<KeyValue>; 2],
    keys: &Selection,
    json: bool,
) -> io::Result<()> {
    if json {
        let [before, after] = pair.each_ref().map(|kv| kv.as_ref().map(|kv| keys.json(kv)));
        return writeln!(out, "{}", json!({ "change": change, "before": before, "after": after }));
    }
    let key = &pair.iter().flatten().next().expect("a change has a key").key;
    writeln!(out, "{change} {}", shown(key))?;
    for (sign, kv) in ['-', '+'].into_iter().zip(pair).filter(|_| !keys.keys_only) {
        let Some(KeyValue { value, lease, .. }) = kv else { continue };
        let lease = if *lease == 0 { String::new() } else { format!(" (lease {lease:016x})") };
        writeln!(out, "  {sign} {}{lease}", shown(value))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_text_cannot_steer_a_terminal() {
        assert_eq!(shown("{\"größe\": 'a\\b'}".as_bytes()), "{\"größe\": 'a\\b'}");
        assert_eq!(shown(b"a\n\x1b[2J\xff"), r#""a\n\x1b[2J\xff""#);
        assert_eq!(shown(br#""a\n""#), r#""\"a\\n\"""#);
    }
}
