//! The kind of a log entry, and the filter by kind.

use quorate_flags::quote::quoted;
use quorate_proto::raftpb;
use serde_json::{Value, json};

use quorate_core::command::V2Request;
use quorate_core::raft::confchange;

use super::message::{Messages, Shown};

/// The content of an entry.
pub enum Content {
    Request(Shown),
    /// A request of the v2 API.
    V2(V2Request),
    Change(raftpb::ConfChange),
    Unknown {
        is_change: bool,
    },
}

/// Whether `name` is a valid `--entry-type`: one of `etcd-dump-logs`'s names, or `IRR` followed by
/// the name of any request.
pub fn is_filter(name: &str, messages: &Messages) -> bool {
    matches!(name, "Normal" | "ConfigChange" | "Request" | "InternalRaftRequest")
        || name.strip_prefix("IRR").is_some_and(|request| {
            messages.fields(super::REQUEST).any(|field| camel_case(field) == request)
        })
}

/// Converts `lease_grant` to `LeaseGrant`.
fn camel_case(name: &str) -> String {
    let words = name.split('_').map(|word| {
        let (first, rest) = word.split_at(word.len().min(1));
        format!("{}{rest}", first.to_uppercase())
    });
    words.collect()
}

impl Content {
    pub fn of(entry: &raftpb::Entry, messages: &Messages) -> Self {
        if entry.r#type != raftpb::EntryType::EntryNormal as i32 {
            return match confchange::decode(&entry.data) {
                Ok(change) if entry.r#type == raftpb::EntryType::EntryConfChange as i32 => {
                    Content::Change(change)
                }
                _ => Content::Unknown { is_change: true },
            };
        }
        if let Some(request) = V2Request::of(&entry.data) {
            return Content::V2(request);
        }
        match messages.read(super::REQUEST, &entry.data) {
            Some(request) => Content::Request(request),
            None => Content::Unknown { is_change: false },
        }
    }

    /// `norm` or `conf`.
    pub fn name(&self) -> &'static str {
        match self {
            Content::Change(_) | Content::Unknown { is_change: true } => "conf",
            _ => "norm",
        }
    }

    /// Whether the entry matches the `--entry-type` value `filter`.
    pub fn is(&self, filter: &str) -> bool {
        match (filter, self) {
            ("ConfigChange", _) => self.name() == "conf",
            ("Normal", _) => self.name() == "norm",
            ("Request", Content::V2(_)) | ("InternalRaftRequest", Content::Request(_)) => true,
            (_, Content::Request(request)) => filter
                .strip_prefix("IRR")
                .is_some_and(|wanted| request.names().any(|name| camel_case(name) == wanted)),
            _ => false,
        }
    }

    /// Formats the entry as a human-readable line.
    pub fn text(&self) -> String {
        match self {
            Content::Request(request) => request.text(),
            Content::V2(request) => {
                let path = quoted(&request.path);
                let mut text = format!("method={} path={path}", request.method);
                if !request.value.is_empty() {
                    text.push_str(&format!(" val={}", quoted(&request.value)));
                }
                text
            }
            Content::Change(change) => {
                format!("method={} id={:x}", change_name(change), change.node_id)
            }
            Content::Unknown { .. } => "???".to_owned(),
        }
    }

    /// Formats the entry as JSON.
    pub fn json(&self) -> Value {
        match self {
            Content::Request(request) => request.json(),
            Content::V2(request) => json!({
                "method": request.method,
                "path": String::from_utf8_lossy(&request.path),
                "value": String::from_utf8_lossy(&request.value),
            }),
            Content::Change(change) => json!({
                "method": change_name(change),
                "id": format!("{:x}", change.node_id),
                "member": serde_json::from_slice::<Value>(&change.context).ok(),
            }),
            Content::Unknown { .. } => Value::Null,
        }
    }
}

fn change_name(change: &raftpb::ConfChange) -> &'static str {
    match raftpb::ConfChangeType::try_from(change.r#type) {
        Ok(raftpb::ConfChangeType::AddNode) => "ConfChangeAddNode",
        Ok(raftpb::ConfChangeType::RemoveNode) => "ConfChangeRemoveNode",
        Ok(raftpb::ConfChangeType::UpdateNode) => "ConfChangeUpdateNode",
        Ok(raftpb::ConfChangeType::AddLearnerNode) => "ConfChangeAddLearnerNode",
        Err(_) => "???",
    }
}
