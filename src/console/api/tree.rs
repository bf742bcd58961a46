//! The routes over many keys: the key tree and search.

use bytes::Bytes;
use quorate_inspect::{Entry, ListRequest, Listing, Search, Within};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::error::Error;
use crate::host::Visitor;
use crate::json::{Base64, Id, Limit, Revision};

pub const DELIMITER: Bytes = Bytes::from_static(b"/");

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
