//! The route for space usage, which divides the tree of `ctl du` into groups that do not overlap.

use std::cmp::Reverse;
use std::collections::VecDeque;

use quorate_inspect::{Directory, KeyInfo, Keys, Usage, UsageRequest};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::tree::DELIMITER;
use crate::error::Error;
use crate::host::Visitor;
use crate::json::{Base64, Limit, Revision};

const GROUPS_MAX: usize = 1000;
/// The maximum number of groups into which a folder below the prefix is divided.
const PARTS_MAX: usize = 100;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DuRequest {
    prefix: Base64,
    separator: Option<Base64>,
    #[serde(default)]
    revision: Revision,
    #[serde(default)]
    by: Grouping,
    #[serde(default)]
    depth: Limit<1, 4>,
}

#[derive(Clone, Copy, PartialEq, Default, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Grouping {
    #[default]
    Prefix,
    Kind,
}

#[derive(Serialize)]
struct Group {
    name: Base64,
    folder: bool,
    keys: u64,
    bytes: u64,
}

pub async fn du(visitor: &Visitor, request: DuRequest) -> Result<Value, Error> {
    let kinds = request.by == Grouping::Kind;
    let request = UsageRequest {
        keys: Keys::Prefix(request.prefix.0),
        delimiter: request.separator.map_or(DELIMITER, |it| it.0),
        revision: request.revision.0,
        depth: if kinds { 0 } else { request.depth.0 as u32 },
        limit: GROUPS_MAX as u32,
        kinds,
    };
    let usage = visitor.access.inspector().usage(&request).await?;
    let lists = if kinds { [by_kind(&usage), Vec::new()] } else { by_prefix(&usage) };
    let [groups, divided] = lists.map(|mut list| {
        list.sort_by_key(|group| Reverse(group.bytes));
        list.truncate(GROUPS_MAX);
        list
    });
    Ok(json!({
        "revision": usage.revision,
        "keys": usage.total.keys,
        "bytes": usage.total.bytes,
        "groups": groups,
        "divided": divided,
        "restricted": usage.restricted,
    }))
}

fn by_kind(usage: &Usage) -> Vec<Group> {
    let groups = usage.kinds.iter().map(|kind| Group {
        name: Base64::of(kind.name.as_bytes()),
        folder: false,
        keys: kind.keys,
        bytes: kind.bytes,
    });
    groups.collect()
}

/// A subfolder, or a large key that is in none.
enum Part<'a> {
    Folder(&'a Directory),
    Key(&'a KeyInfo),
}

impl Part<'_> {
    fn group(&self) -> Group {
        match self {
            Part::Folder(Directory { prefix, keys, bytes, .. }) => {
                Group { name: Base64(prefix.clone()), folder: true, keys: *keys, bytes: *bytes }
            }
            Part::Key(KeyInfo { key, value_bytes, .. }) => {
                let bytes = key.len() as u64 + value_bytes;
                Group { name: Base64(key.clone()), folder: false, keys: 1, bytes }
            }
        }
    }
}

/// Returns the largest parts of a folder, the largest first.
fn parts<'a>(folder: &'a Directory, largest: &'a [KeyInfo], max: usize) -> Vec<Part<'a>> {
    let holds = |folder: &Directory, info: &KeyInfo| info.key.starts_with(&folder.prefix);
    let own = largest
        .iter()
        .filter(|info| holds(folder, info) && !folder.children.iter().any(|it| holds(it, info)));
    let mut parts =
        Vec::from_iter(folder.children.iter().map(Part::Folder).chain(own.map(Part::Key)));
    parts.sort_by_cached_key(|part| Reverse(part.group().bytes));
    parts.truncate(max);
    parts
}

/// Returns the groups, and the folders that were divided into them. A folder stays whole unless its
/// largest parts have most of its bytes, or one with many small parts would not be ranked.
fn by_prefix(usage: &Usage) -> [Vec<Group>; 2] {
    let (mut groups, mut divided) = (Vec::new(), Vec::new());
    let mut open = VecDeque::from(parts(&usage.total, &usage.largest, GROUPS_MAX));
    while let Some(part) = open.pop_front() {
        if let Part::Folder(folder) = part
            && !folder.children.is_empty()
        {
            let inner = parts(folder, &usage.largest, PARTS_MAX);
            if 2 * inner.iter().map(|it| it.group().bytes).sum::<u64>() > folder.bytes {
                open.extend(inner);
                divided.push(part.group());
                continue;
            }
        }
        groups.push(part.group());
    }
    [groups, divided]
}
