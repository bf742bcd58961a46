//! The routes over many keys: the key tree, search and space usage.

use bytes::Bytes;
use quorate_inspect::{
    Directory, Entry, KeyInfo, Keys, ListRequest, Listing, Search, Usage, UsageRequest, Within,
};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::error::Error;
use crate::host::Visitor;
use crate::json::{Base64, Id, Limit, Revision};

const DELIMITER: Bytes = Bytes::from_static(b"/");
const GROUPS_MAX: usize = 1000;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LsRequest {
    prefix: Base64,
    separator: Option<Base64>,
    #[serde(default)]
    revision: Revision,
    #[serde(default)]
    from: Base64,
    #[serde(default)]
    limit: Limit<200, 1000>,
}

pub async fn ls(visitor: &Visitor, request: LsRequest) -> Result<Value, Error> {
    page(visitor, "children", request, None).await
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct SearchRequest {
    prefix: Base64,
    text: Base64,
    #[serde(default)]
    values: bool,
    #[serde(default)]
    ignore_case: bool,
    #[serde(default)]
    revision: Revision,
    #[serde(default)]
    from: Base64,
    #[serde(default)]
    limit: Limit<200, 1000>,
}

pub async fn search(visitor: &Visitor, request: SearchRequest) -> Result<Value, Error> {
    let SearchRequest { prefix, text, values, ignore_case, revision, from, limit } = request;
    let within = if values { Within::Both } else { Within::Keys };
    let search = Search { text: text.0, within, ignore_case };
    page(
        visitor,
        "matches",
        LsRequest { prefix, separator: None, revision, from, limit },
        Some(search),
    )
    .await
}

async fn page(
    visitor: &Visitor,
    field: &str,
    request: LsRequest,
    search: Option<Search>,
) -> Result<Value, Error> {
    let request = ListRequest {
        prefix: request.prefix.0,
        delimiter: request.separator.map_or(DELIMITER, |it| it.0),
        revision: request.revision.0,
        start: request.from.0,
        limit: request.limit.0 as u32,
        search,
    };
    let Listing { revision, entries, next, restricted } =
        visitor.access.inspector().list(&request).await?;
    let rows = entries.into_iter().map(|entry| match entry {
        Entry::Directory { prefix, keys } => {
            json!({ "kind": "folder", "key": Base64(prefix), "keys": keys })
        }
        Entry::Key(info) => json!({
            "kind": "key",
            "key": Base64(info.key),
            "size": info.value_bytes,
            "createRevision": info.create_revision,
            "modRevision": info.mod_revision,
            "version": info.version,
            "lease": Id::lease(info.lease),
        }),
    });
    Ok(json!({
        "revision": revision,
        field: Vec::from_iter(rows),
        "next": next.map(Base64),
        "restricted": restricted,
    }))
}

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
    let mut groups = if kinds { by_kind(&usage) } else { by_prefix(&usage) };
    groups.sort_by_key(|group| std::cmp::Reverse(group.bytes));
    groups.truncate(GROUPS_MAX);
    Ok(json!({
        "revision": usage.revision,
        "keys": usage.total.keys,
        "bytes": usage.total.bytes,
        "groups": groups,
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

/// Groups the usage by the deepest folders, and adds the large keys that are in none of them.
fn by_prefix(usage: &Usage) -> Vec<Group> {
    let mut folders = Vec::new();
    let mut open: Vec<&Directory> = usage.total.children.iter().collect();
    while let Some(directory) = open.pop() {
        if directory.children.is_empty() {
            folders.push(directory);
        }
        open.extend(&directory.children);
    }
    folders.sort_unstable_by_key(|folder| &folder.prefix);
    let is_outside = |info: &&KeyInfo| {
        let before = &folders[..folders.partition_point(|folder| folder.prefix <= info.key)];
        before.last().is_none_or(|folder| !info.key.starts_with(&folder.prefix))
    };
    let keys = usage.largest.iter().filter(is_outside).map(|info| Group {
        name: Base64(info.key.clone()),
        folder: false,
        keys: 1,
        bytes: info.key.len() as u64 + info.value_bytes,
    });
    let folders = folders.iter().map(|folder| Group {
        name: Base64(folder.prefix.clone()),
        folder: true,
        keys: folder.keys,
        bytes: folder.bytes,
    });
    folders.chain(keys).collect()
}
