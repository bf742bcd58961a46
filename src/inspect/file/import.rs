//! Plans to write the keys of a file.

use std::collections::HashMap;
use std::io::Read;

use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use quorate_proto::KeyValue;
use tokio::sync::mpsc;

use super::parse::{Item, parse};
use crate::lookup::Lookup;
use crate::plan::{Origin, Planner};
use crate::{Change, Error, Inspector, Keys, Plan, PlanOptions, Reason, Value};

/// About this many bytes of the file are compared with the cluster at a time.
const BATCH_BYTES: usize = 4 << 20;

#[derive(Clone, Default, Debug)]
pub struct ImportRequest {
    /// Takes only the keys with this prefix.
    pub prefix: Option<Bytes>,
    /// Replaces `prefix`, or else the prefix that an export names.
    pub dest_prefix: Option<Bytes>,
    pub only_missing: bool,
    /// Writes the keys that had a lease without one. Otherwise they are left out.
    pub drop_leases: bool,
    /// Accepts output of etcdctl in which no key has a value.
    pub empty_values: bool,
}

/// What a file holds.
#[derive(Default, PartialEq, Eq, Debug)]
pub struct Imported {
    pub keys: u64,
    /// Further keys, which lack [`ImportRequest::prefix`].
    pub outside: u64,
    /// Whether etcdctl has left out keys because of its `--limit`.
    pub is_limited: bool,
    /// Whether the user who exported it could read only a part of the prefix.
    pub is_restricted: bool,
    /// Whether it is no export, and all keys and values look like base64 that was not decoded.
    pub looks_encoded: bool,
}

fn looks_encoded(pair: &KeyValue) -> bool {
    BASE64_STANDARD.decode(&pair.key).is_ok_and(|key| str::from_utf8(&key).is_ok())
        && BASE64_STANDARD.decode(&pair.value).is_ok()
}

/// Checks the items of a file, and gives its keys their new names.
struct Checker<'a> {
    request: &'a ImportRequest,
    /// The first line of the export that has not ended yet.
    open: Option<u64>,
    /// The prefix of the last export. It also holds for lines that were appended to the file.
    exported: Option<Bytes>,
    lines: HashMap<Bytes, u64>,
    found: Imported,
}

impl Checker<'_> {
    fn check_ended(&self) -> Result<(), String> {
        let Some(line) = self.open else { return Ok(()) };
        Err(format!(
            "the export that begins in line {line} is cut off: export again, or append the line \
             {{\"end\":true}} to import this part"
        ))
    }

    fn renamed(&self, key: Bytes) -> Result<Bytes, String> {
        let Some(new) = &self.request.dest_prefix else { return Ok(key) };
        let old = self.request.prefix.as_ref().or(self.exported.as_ref());
        let old = old.ok_or("the file names no prefix to replace: give it in --prefix")?;
        let rest = key.strip_prefix(&old[..]);
        let rest = rest.ok_or("the key lacks the prefix of the export: give one in --prefix")?;
        Ok([new, rest].concat().into())
    }

    fn pair(&mut self, mut pair: KeyValue, line: u64) -> Result<Option<KeyValue>, String> {
        if self.request.prefix.as_ref().is_some_and(|prefix| !pair.key.starts_with(prefix)) {
            self.found.outside += 1;
            return Ok(None);
        }
        let all_did = self.found.keys == 0 || self.found.looks_encoded;
        self.found.looks_encoded = all_did && self.exported.is_none() && looks_encoded(&pair);
        pair.key = self.renamed(pair.key)?;
        if pair.key.is_empty() {
            return Err("the key to write is empty".into());
        }
        if let Some(first) = self.lines.insert(pair.key.clone(), line) {
            return Err(format!("line {first} has the same key, \"{}\"", pair.key.escape_ascii()));
        }
        self.found.keys += 1;
        Ok(Some(pair))
    }

    fn item(&mut self, item: Item, line: u64) -> Result<Option<KeyValue>, String> {
        match item {
            Item::Pair(pair) => return self.pair(pair, line),
            Item::Start { prefix, restricted } => {
                self.found.is_restricted |= restricted;
                self.check_ended()?;
                (self.open, self.exported) = (Some(line), Some(prefix));
            }
            Item::End => self.open = None,
            Item::More => self.found.is_limited = true,
            Item::NoValues if self.request.empty_values => {}
            Item::NoValues => {
                return Err("no key has a value, as after `get --keys-only`: if the values are \
                            meant to be empty, add --empty-values"
                    .into());
            }
        }
        Ok(None)
    }
}

/// Passes the keys to write to `send`, in batches.
pub(super) fn read(
    input: impl Read,
    request: &ImportRequest,
    mut send: impl FnMut(Vec<KeyValue>) -> Result<(), String>,
) -> Result<Imported, String> {
    let (lines, found) = Default::default();
    let mut checker = Checker { request, open: None, exported: None, lines, found };
    let (mut batch, mut bytes) = (Vec::new(), 0);
    parse(input, &mut |item, line| {
        let Some(pair) = checker.item(item, line)? else { return Ok(()) };
        bytes += size_of::<KeyValue>() + pair.key.len() + pair.value.len();
        batch.push(pair);
        if bytes >= BATCH_BYTES {
            bytes = 0;
            send(std::mem::take(&mut batch))?;
        }
        Ok(())
    })?;
    checker.check_ended()?;
    match checker.found {
        Imported { keys: 0, outside: 1.., .. } => {
            Err("no key of the file has this --prefix".into())
        }
        Imported { keys: 0, .. } if checker.exported.is_none() => {
            Err("the file has no keys".into())
        }
        found => send(batch).map(|()| found),
    }
}

impl Inspector {
    /// Reads the whole file, and returns the writes that it asks for. It changes nothing.
    pub async fn plan_import(
        &self,
        input: Box<dyn Read + Send>,
        request: ImportRequest,
    ) -> Result<(Plan, Imported), Error> {
        let scope = self.scope(&Keys::default()).await?;
        let ImportRequest { only_missing, drop_leases, .. } = request;
        let options = PlanOptions { only_missing, ..PlanOptions::default() };
        let mut planner = Planner::new(self, &scope, Origin::File, options);
        let (sender, mut batches) = mpsc::channel(1);
        let reading = tokio::task::spawn_blocking(move || {
            read(input, &request, |batch| sender.blocking_send(batch).map_err(|it| it.to_string()))
        });
        while let Some(mut batch) = batches.recv().await {
            // The guard of a write reads its key.
            for hidden in batch.extract_if(.., |pair| !scope.readable.contains(&pair.key)) {
                planner.skip(hidden.key, Reason::ReadOnly)?;
            }
            batch.sort_by(|a, b| a.key.cmp(&b.key));
            let keys: Vec<Bytes> = batch.iter().map(|pair| pair.key.clone()).collect();
            let mut present = Lookup::new(self, &scope, &keys, scope.newest);
            for mut pair in batch {
                if drop_leases {
                    pair.lease = 0;
                }
                let before = present.next().await?.as_ref().map(Value::whole);
                let after = Some(Value::whole(&pair));
                planner.add(Change { key: pair.key, before, after }, false).await?;
            }
        }
        let found = reading.await.expect("the reader does not panic").map_err(Error::File)?;
        Ok((planner.finish(), found))
    }
}
