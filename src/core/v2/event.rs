//! The result of a write: the reply to its caller, the message to watchers, and an entry of the
//! history.

use serde::Deserialize;

use super::json;
use super::path::{self, Path};
use super::time::{Deadline, Timestamp};
use super::tree::Node;
use super::value::Value;

/// The kind of change of a node.
#[derive(Clone, Copy, PartialEq, Eq, Deserialize, Debug)]
#[serde(rename_all = "camelCase")]
pub enum Action {
    Get,
    Create,
    Set,
    Update,
    CompareAndSwap,
    CompareAndDelete,
    Delete,
    Expire,
}

impl Action {
    /// The name that clients see.
    pub const fn name(self) -> &'static str {
        match self {
            Action::Get => "get",
            Action::Create => "create",
            Action::Set => "set",
            Action::Update => "update",
            Action::CompareAndSwap => "compareAndSwap",
            Action::CompareAndDelete => "compareAndDelete",
            Action::Delete => "delete",
            Action::Expire => "expire",
        }
    }
}

/// A node as an event shows it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct View {
    pub path: Path,
    /// The value; `None` for a directory, and for a node that the event removed.
    pub value: Option<Value>,
    pub is_dir: bool,
    pub deadline: Option<Deadline>,
    /// Seconds until the deadline, by the clock of the member that created the event.
    pub ttl: i64,
    pub modified: u64,
    pub created: u64,
}

impl View {
    pub(super) fn new(path: &Path, node: &Node, now: Timestamp) -> Self {
        View {
            path: path.clone(),
            value: node.value.clone(),
            is_dir: node.is_dir(),
            deadline: node.deadline,
            ttl: node.deadline.map_or(0, |deadline| deadline.seconds_left(now)),
            modified: node.modified,
            created: node.created,
        }
    }

    fn fields(&self) -> Fields<'_> {
        Fields {
            parts: self.path.parts(),
            value: self.value.as_ref(),
            is_dir: self.is_dir,
            deadline: self.deadline,
            ttl: self.ttl,
            modified: self.modified,
            created: self.created,
        }
    }

    /// Writes the fields that come before the nodes in a directory.
    pub(super) fn open(&self, out: &mut Vec<u8>, names: Names) {
        self.fields().open(out, names);
    }

    pub(super) fn write(&self, out: &mut Vec<u8>, names: Names) {
        self.fields().write(out, names);
    }
}

/// The fields of a node in a reply.
pub(super) struct Fields<'a> {
    parts: &'a [u8],
    value: Option<&'a Value>,
    is_dir: bool,
    deadline: Option<Deadline>,
    ttl: i64,
    modified: u64,
    created: u64,
}

impl<'a> Fields<'a> {
    /// Collects the fields of `node`, whose path has these `parts`.
    pub fn new(parts: &'a [u8], node: &'a Node, now: Timestamp) -> Self {
        Fields {
            parts,
            value: node.value.as_ref(),
            is_dir: node.is_dir(),
            deadline: node.deadline,
            ttl: node.deadline.map_or(0, |deadline| deadline.seconds_left(now)),
            modified: node.modified,
            created: node.created,
        }
    }

    fn open(&self, out: &mut Vec<u8>, names: Names) {
        out.push(b'{');
        let key = match names {
            Names::Whole => self.parts,
            Names::Client => path::without_namespace(self.parts),
        };
        if !key.is_empty() {
            json::name(out, "key");
            path::write(out, key);
            out.push(b',');
        }
        if let Some(value) = self.value {
            value.write(out, "value");
        }
        if self.is_dir {
            out.extend_from_slice(b"\"dir\":true,");
        }
        if let Some(deadline) = self.deadline {
            json::text(out, "expiration", deadline.to_string().as_bytes());
        }
        if self.ttl != 0 {
            json::number(out, "ttl", self.ttl);
        }
    }

    pub fn write(&self, out: &mut Vec<u8>, names: Names) {
        self.open(out, names);
        close(out, self.modified, self.created);
    }
}

/// Writes the fields that come after the nodes in a directory, and ends the node.
pub(super) fn close(out: &mut Vec<u8>, modified: u64, created: u64) {
    for (field, index) in [("modifiedIndex", modified), ("createdIndex", created)] {
        if index != 0 {
            json::number(out, field, index);
        }
    }
    json::close(out, b'}');
}

/// The approximate size of an event apart from paths and values: the field names, the indexes and a
/// time.
const FRAME: u64 = 200;

/// The part of a path that is written.
#[derive(Clone, Copy)]
pub(super) enum Names {
    /// The full path, as in a snapshot.
    Whole,
    /// The path without the `/1` prefix of client keys.
    Client,
}

/// A change of the tree.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Event {
    pub action: Action,
    /// The node after the change. Its `modified` is the event's index, even if the node was
    /// removed, or is a directory, which keeps its own index in the tree.
    pub node: View,
    /// The node before the change, if there was any.
    pub prev_node: Option<View>,
    /// Whether only the node's TTL changed. Such an event is in the history, but no watcher gets
    /// it.
    pub is_refresh: bool,
}

impl Event {
    /// The tree's index after the change.
    pub fn index(&self) -> u64 {
        self.node.modified
    }

    /// Whether the change created a new node, in which case the reply has status 201.
    pub fn has_created(&self) -> bool {
        match self.action {
            Action::Create => true,
            Action::Set => self.prev_node.is_none(),
            _ => false,
        }
    }

    /// The event as clients see it, in a reply or a watch.
    pub fn to_json(&self) -> Vec<u8> {
        let mut out = Vec::new();
        self.write_json(&mut out);
        out
    }

    /// Writes what [`Event::to_json`] returns.
    pub fn write_json(&self, out: &mut Vec<u8>) {
        let bytes =
            |node: &View| node.path.parts().len() + node.value.as_deref().map_or(0, <[u8]>::len);
        // This capacity is enough if nothing has to be escaped.
        out.reserve(FRAME as usize + self.nodes().map(bytes).sum::<usize>());
        self.write(out, Names::Client);
        out.push(b'\n');
    }

    /// Writes the reply to a write with `noValueOnSuccess`: it has no nodes, unless the event is a
    /// deletion.
    pub fn write_short_json(&self, out: &mut Vec<u8>) {
        match self.action {
            Action::Set | Action::Create | Action::Update | Action::CompareAndSwap => {
                out.push(b'{');
                json::text(out, "action", self.action.name().as_bytes());
                json::close(out, b'}');
                out.push(b'\n');
            }
            _ => self.write_json(out),
        }
    }

    fn nodes(&self) -> impl Iterator<Item = &View> {
        std::iter::once(&self.node).chain(&self.prev_node)
    }

    /// The approximate size of the event in a snapshot, in bytes.
    pub(super) fn text_bytes(&self) -> u64 {
        let bytes = |node: &View| {
            let value = node.value.as_ref().map_or(0, Value::text_bytes);
            path::length(node.path.parts()) + value
        };
        self.nodes().map(bytes).sum::<u64>() + FRAME
    }

    /// Writes the event. With `Names::Whole`, this is the format of the history in a snapshot.
    pub(super) fn write(&self, out: &mut Vec<u8>, names: Names) {
        out.push(b'{');
        json::text(out, "action", self.action.name().as_bytes());
        json::name(out, "node");
        self.node.write(out, names);
        if let Some(node) = &self.prev_node {
            out.push(b',');
            json::name(out, "prevNode");
            node.write(out, names);
        }
        if self.is_refresh && matches!(names, Names::Whole) {
            out.extend_from_slice(b",\"refresh\":true");
        }
        out.push(b'}');
    }
}
