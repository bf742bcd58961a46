//! Formats the audit entries that match a search as human-readable text. Keys, user names and role
//! names come from clients, so they are all escaped.

use jiff::Timestamp;
use quorate_flags::amount::counted;
use quorate_flags::quote::quoted;
use quorate_inspect::span::prefix_end;

use super::entry::{Entry, KeyOp};

/// The maximum number of operations shown per line.
const KEYS_MAX: usize = 10;

pub fn time(time: Timestamp) -> String {
    quorate_flags::time::local(time.as_millisecond())
}

/// Returns `text`, quoted unless it is a plain word.
pub fn word(text: &str) -> String {
    let is_plain = text.bytes().all(|byte| byte.is_ascii_graphic() && !b"\"\\=".contains(&byte));
    if is_plain { text.to_owned() } else { quoted(text.as_bytes()) }
}

/// Formats a line for the request, and an indented line for each of `keys`.
pub fn row(entry: &Entry, keys: &[&KeyOp], doubt: Option<&str>) -> String {
    let mut text = format!("{}  {}", time(entry.time), word(&entry.op));
    for (name, value) in [
        ("result", &entry.result.clone().filter(|result| result != "ok")),
        ("revision", &entry.revision.map(|revision| revision.to_string())),
        ("revision_before", &entry.revision_before.map(|revision| revision.to_string())),
        ("user", &entry.user),
        ("certificate", &entry.certificate),
        ("address", &entry.address),
        ("member", &Some(entry.member.clone())),
        ("lease", &entry.lease),
        ("target_user", &entry.target_user),
        ("target_member", &entry.target_member),
        ("role", &entry.role),
        ("path", &entry.path),
        ("recursive", &entry.recursive.then(|| "true".to_owned())),
        ("error", &entry.error),
    ] {
        text.extend(value.as_ref().map(|value| format!("  {name}={}", word(value))));
    }
    text.extend(keys.iter().take(KEYS_MAX).map(|key| format!("\n    {}", operation(key))));
    if keys.len() > KEYS_MAX {
        text += &format!("\n    and {} more, which -w json shows", keys.len() - KEYS_MAX);
    }
    text.extend(doubt.map(|why| format!("\n    uncertain: {why}")));
    text
}

fn operation(op: &KeyOp) -> String {
    let key = quoted(op.key()) + if op.is_cut() { "..." } else { "" };
    let keys = match op.range_end() {
        [] => key,
        [0] => format!("from {key} on"),
        end if prefix_end(op.key()).as_deref() == Some(end) => format!("prefix {key}"),
        end => format!("from {key} up to {}", quoted(end)),
    };
    let deleted = op.deleted.filter(|&count| count != 1 || !op.range_end().is_empty());
    let count = deleted.map(|count| format!(" ({})", counted(count, "key")));
    format!("{} {keys}{}", word(&op.op), count.unwrap_or_default())
}
