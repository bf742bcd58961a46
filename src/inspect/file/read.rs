//! Detects the format of a file, validates its items, and rewrites the prefix of its keys.

use std::cell::Cell;
use std::collections::{HashMap, HashSet};
use std::io::Read;

use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use quorate_proto::KeyValue;

use super::item::{Export, Item, Sink};
use super::subject::{Subject, shared};
use super::text::Text;
use super::{Format, ImportRequest, consul, json_map, lines, yaml};

/// About this many bytes of the file are compared with the cluster at a time.
const BATCH_BYTES: usize = 4 << 20;

/// A summary of the imported file, and of what planning found out about it.
#[derive(Default, PartialEq, Eq, Debug)]
pub struct Imported {
    pub keys: u64,
    /// The number of keys that were skipped because they lack [`ImportRequest::prefix`].
    pub outside: u64,
    /// The first skipped key, with its line number.
    pub first_outside: Option<(Bytes, u64)>,
    /// The first skipped key that may be a typo, because no export explains it.
    pub first_stray: Option<(Bytes, u64)>,
    /// The bytes with which all keys to write begin.
    pub shared: Option<Bytes>,
    pub has_header: bool,
    /// Whether each key can be compared with its state at the time of the export.
    pub finds_conflicts: bool,
    /// Whether etcdctl has left out keys because of its `--limit`.
    pub is_limited: bool,
    /// Whether the exporting user could read only part of the prefix.
    pub is_restricted: bool,
    /// Whether the file has no export header, and all its keys and values look like undecoded
    /// base64.
    pub looks_encoded: bool,
    /// Whether the file ends in a way that proves it is not truncated.
    pub has_end: bool,
    /// The number of Consul keys whose flags are dropped.
    pub flagged: u64,
    /// The prefix that [`ImportRequest::dest_prefix`] replaces.
    pub replaced: Option<Bytes>,
    /// What is pruned.
    pub subject: Option<Subject>,
    /// The number of leased keys that pruning does not touch.
    pub leased: u64,
    /// The export's revision, if it is from this cluster and was needed to detect conflicts, but
    /// can no longer be read.
    pub lost_revision: Option<i64>,
}

/// A batch of keys to write.
pub(super) struct Batch {
    pub pairs: Vec<KeyValue>,
    /// The revision of the export, if the keys were exported from this cluster under the same
    /// names.
    pub exported_at: Option<i64>,
}

/// The result of reading the entire file.
#[derive(Default)]
pub(super) struct Content {
    pub found: Imported,
    /// The line number of each key, by its name after prefix rewriting.
    pub lines: HashMap<Bytes, u64>,
    /// The earliest [`Batch::exported_at`].
    pub exported_at: Option<i64>,
    /// The keys before the first header, which were sent without its [`Batch::exported_at`].
    pub early: Option<(HashSet<Bytes>, i64)>,
}

fn looks_encoded(pair: &KeyValue) -> bool {
    BASE64_STANDARD.decode(&pair.key).is_ok_and(|key| str::from_utf8(&key).is_ok())
        && BASE64_STANDARD.decode(&pair.value).is_ok()
}

struct Checker<'a> {
    request: &'a ImportRequest,
    format: Format,
    cluster: u64,
    /// The line on which the current export began, until its end marker is read.
    open: Option<u64>,
    /// The prefix of the last export. It also applies to lines that were appended to the file.
    exported: Option<Bytes>,
    has_several_prefixes: bool,
    /// See [`Batch::exported_at`].
    exported_at: Option<i64>,
    content: Content,
}

impl Checker<'_> {
    fn check_ended(&self) -> Result<(), String> {
        let Some(line) = self.open else { return Ok(()) };
        Err(format!(
            "the export that begins in line {line} is cut off: export again, or append the line {} \
             to import this part",
            self.format.end().trim()
        ))
    }

    fn old_prefix(&self) -> Option<&Bytes> {
        self.request.prefix.as_ref().or(self.exported.as_ref())
    }

    fn renamed(&self, key: Bytes) -> Result<Bytes, String> {
        let Some(new) = &self.request.dest_prefix else { return Ok(key) };
        let old = self.old_prefix().ok_or(
            "the file names no prefix to replace: give it in --prefix, or \"\" there to put \
             --dest-prefix before each key",
        )?;
        let rest = key.strip_prefix(&old[..]);
        let rest = rest.ok_or("the key lacks the prefix of the export: give one in --prefix")?;
        Ok([new, rest].concat().into())
    }

    fn pair(&mut self, mut pair: KeyValue, line: u64) -> Result<Option<KeyValue>, String> {
        let found = &mut self.content.found;
        found.has_end = false;
        if self.request.prefix.as_ref().is_some_and(|prefix| !pair.key.starts_with(prefix)) {
            found.outside += 1;
            if self.exported.as_ref().is_none_or(|prefix| !pair.key.starts_with(prefix)) {
                found.first_stray.get_or_insert_with(|| (pair.key.clone(), line));
            }
            found.first_outside.get_or_insert((pair.key, line));
            return Ok(None);
        }
        let all_did = found.keys == 0 || found.looks_encoded;
        found.looks_encoded = all_did && self.exported.is_none() && looks_encoded(&pair);
        found.keys += 1;
        pair.key = self.renamed(pair.key)?;
        if pair.key.is_empty() {
            return Err("the key to write is empty".into());
        }
        if let Some(first) = self.content.lines.insert(pair.key.clone(), line) {
            return Err(format!("line {first} has the same key, \"{}\"", pair.key.escape_ascii()));
        }
        Ok(Some(pair))
    }

    fn start(&mut self, export: Export, line: u64) -> Result<(), String> {
        self.check_ended()?;
        let found = &mut self.content.found;
        let is_first = !std::mem::replace(&mut found.has_header, true);
        found.is_restricted |= export.restricted;
        found.first_stray.take_if(|(key, _)| key.starts_with(&export.prefix));
        self.has_several_prefixes |= self.exported.as_ref().is_some_and(|it| *it != export.prefix);
        (self.open, self.exported) = (Some(line), Some(export.prefix));
        let keeps_names =
            self.request.dest_prefix.as_ref().is_none_or(|new| self.old_prefix() == Some(new));
        let source = export.source.filter(|(cluster, _)| *cluster == self.cluster && keeps_names);
        self.exported_at = source.map(|(_, revision)| revision);
        self.content.exported_at =
            self.content.exported_at.into_iter().chain(self.exported_at).min();
        let Content { found, lines, early, .. } = &mut self.content;
        found.finds_conflicts = source.is_some() && (is_first || found.finds_conflicts);
        // A tool such as jq may move keys before the header.
        if let Some(revision) = self.exported_at.filter(|_| is_first && !lines.is_empty()) {
            *early = Some((lines.keys().cloned().collect(), revision));
        }
        Ok(())
    }

    fn item(&mut self, item: Item, line: u64) -> Result<Option<KeyValue>, String> {
        let found = &mut self.content.found;
        match item {
            Item::Pair(pair) => return self.pair(pair, line),
            Item::Start(export) => self.start(export, line)?,
            Item::End => (self.open, found.has_end) = (None, true),
            Item::Closed => (found.has_end, found.first_stray) = (true, None),
            Item::More => found.is_limited = true,
            Item::Flags => found.flagged += 1,
            Item::NoValues if self.request.empty_values => {}
            Item::NoValues => {
                return Err("no key has a value, as after `get --keys-only`: if the values are \
                            meant to be empty, add --empty-values"
                    .into());
            }
        }
        Ok(None)
    }

    fn keys(&self) -> impl Iterator<Item = &[u8]> {
        self.content.lines.keys().map(|key| &key[..])
    }

    /// Returns what to prune. Fails unless the file covers that prefix completely.
    fn subject(&self) -> Result<Subject, String> {
        let found = &self.content.found;
        if found.is_limited || found.is_restricted {
            let cause = if found.is_limited { "--limit" } else { "its user's permissions" };
            return Err(format!(
                "the file lacks keys because of {cause}, so --prune would delete them"
            ));
        }
        if self.has_several_prefixes {
            return Err("the file has exports of several prefixes, and --prune takes one".into());
        }
        let prefix = match (&self.request.prefix, &self.exported) {
            // Prune only the export's prefix, because the file has no information about keys
            // outside it.
            (Some(given), Some(exported)) if exported.starts_with(given) => exported,
            (Some(given), Some(exported)) if !given.starts_with(exported) => {
                return Err(
                    "--prefix lies outside the export, so --prune would delete all of it".into()
                );
            }
            _ => {
                self.old_prefix().ok_or("the file names no prefix to prune: give it in --prefix")?
            }
        };
        Ok(Subject::new(self.renamed(prefix.clone())?, prefix, self.exported.clone(), self.keys()))
    }

    fn finish(mut self) -> Result<Content, String> {
        self.check_ended()?;
        match self.content.found {
            Imported { keys: 0, outside: 1.., .. } => {
                return Err("no key of the file has this --prefix".into());
            }
            Imported { keys: 0, .. } if self.exported.is_none() => {
                return Err("the file has no keys".into());
            }
            _ => {}
        }
        self.content.found.subject = self.request.prune.then(|| self.subject()).transpose()?;
        self.content.found.shared = shared(self.keys()).map(Bytes::copy_from_slice);
        self.content.found.replaced = self.old_prefix().cloned();
        Ok(self.content)
    }
}

/// Detects the format from the first bytes. The file name is ignored, because earlier releases
/// wrote JSON Lines whatever the name.
fn guessed(head: &[u8]) -> Format {
    match head {
        [] | [b'[', ..] => Format::Lines,
        [b'{', rest @ ..] => {
            let mut parts = rest.trim_ascii_start().split(|byte| *byte == b'"');
            let is_field = |name: &[u8]| {
                lines::FIELDS.iter().any(|field| name.eq_ignore_ascii_case(field.as_bytes()))
            };
            match (parts.next(), parts.next(), parts.next()) {
                (Some(b""), Some(name), Some(_)) if !is_field(name) => Format::Json,
                _ => Format::Lines,
            }
        }
        _ => Format::Yaml,
    }
}

/// Returns the name of the format that reads a file as one map in braces.
fn map_format(head: &[u8]) -> Option<&'static str> {
    Some(match head.strip_prefix(b"{")?.trim_ascii_start() {
        // YAML would take a comment of JavaScript for a part of the first key.
        [] | [b'"' | b'}', ..] | [b'/', b'/' | b'*', ..] => "json",
        _ => "yaml",
    })
}

fn parse(
    text: Text<'_>,
    format: Format,
    is_guess: bool,
    sink: &mut Sink<'_>,
) -> Result<(), String> {
    match format {
        Format::Lines | Format::Json if text.head().starts_with(b"[") => consul::parse(text, sink),
        Format::Lines => lines::parse(text, sink),
        Format::Json => json_map::parse(text, is_guess, sink),
        Format::Yaml => yaml::parse(text, is_guess, sink),
    }
}

/// Parses the file and passes the keys to write to `send`, in batches. `cluster` is the ID of the
/// destination cluster.
pub(super) fn read(
    input: impl Read,
    request: &ImportRequest,
    cluster: u64,
    mut send: impl FnMut(Batch) -> Result<(), String>,
) -> Result<Content, String> {
    let line = Cell::new(1);
    let text = Text::new(input, &line).map_err(|error| error.to_string())?;
    let format = request.format.unwrap_or_else(|| guessed(text.head()));
    let map_format =
        map_format(text.head()).filter(|_| request.format.is_none() && format == Format::Lines);
    let (open, exported, has_several_prefixes, exported_at, content) = Default::default();
    let mut checker = Checker {
        request,
        format,
        cluster,
        open,
        exported,
        has_several_prefixes,
        exported_at,
        content,
    };
    let (mut pairs, mut bytes, mut has_items) = (Vec::new(), 0, false);
    let parsed = parse(text, format, request.format.is_none(), &mut |item, line| {
        has_items = true;
        if bytes >= BATCH_BYTES || matches!(item, Item::Start(_)) && bytes > 0 {
            bytes = 0;
            send(Batch { pairs: std::mem::take(&mut pairs), exported_at: checker.exported_at })?;
        }
        if let Some(pair) = checker.item(item, line)? {
            bytes += size_of::<KeyValue>() + pair.key.len() + pair.value.len();
            pairs.push(pair);
        }
        Ok(())
    });
    parsed.map_err(|why| match map_format.filter(|_| !has_items) {
        Some(name) => {
            format!("{why}. If the file is one map of keys to values, add --format {name}")
        }
        None => why,
    })?;
    let exported_at = checker.exported_at;
    let content = checker.finish()?;
    send(Batch { pairs, exported_at }).map(|()| content)
}
