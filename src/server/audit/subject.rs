//! What a request is about: keys, users, roles, leases and members. These types have no field for a
//! key's value.

use bytes::Bytes;
use quorate_core::lease::{Lease, LeaseTable};
use quorate_core::types::LeaseId;
use serde_json::Value;

use super::line::{Excerpt, Line, TEXT_MAX, start_of};

/// Once a line reaches this many bytes, further keys go into the next line.
const KEYS_BYTES: usize = 48 << 10;
/// The maximum number of lines per request, which is small enough to fit in the queue. Further keys
/// are only counted.
const PARTS_MAX: usize = 128;
/// The minimum number of bytes that a deleted key adds to a line, besides the key itself.
const DELETE_BYTES: usize = r#"{"op":"delete","key":""},"#.len();
/// The maximum number of list items logged, and the maximum bytes of each item.
const ITEMS_MAX: usize = 16;
const ITEM_MAX: usize = 128;

/// What is done with a key or a range.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Action {
    Put,
    Delete,
    Get,
    Compare,
    Watch,
    Grant,
    Revoke,
}

impl Action {
    fn name(self) -> &'static str {
        match self {
            Action::Put => "put",
            Action::Delete => "delete",
            Action::Get => "get",
            Action::Compare => "compare",
            Action::Watch => "watch",
            Action::Grant => "grant",
            Action::Revoke => "revoke",
        }
    }

    fn is_read(self) -> bool {
        matches!(self, Action::Get | Action::Compare | Action::Watch)
    }
}

/// An operation on a key or a range.
pub struct KeyOp {
    action: Action,
    key: Excerpt,
    range_end: Excerpt,
    /// The lease of a put; 0 without one.
    pub lease: i64,
    /// The number of keys that a delete has removed, once that is known.
    pub deleted: Option<i64>,
    /// The permission that is granted or revoked.
    pub permission: Option<&'static str>,
}

impl KeyOp {
    /// `range_end` is empty for a single key.
    pub fn new(action: Action, key: &[u8], range_end: &[u8]) -> Self {
        let (key, range_end) = (Excerpt::of(key), Excerpt::of(range_end));
        KeyOp { action, key, range_end, lease: 0, deleted: None, permission: None }
    }

    fn write(&self, line: &mut Line) {
        line.field("op", self.action.name());
        line.bytes("key", &self.key);
        if !self.range_end.is_empty() {
            line.bytes("range_end", &self.range_end);
        }
        if self.lease != 0 {
            line.field("lease", &format_args!("{:016x}", self.lease));
        }
        if let Some(deleted) = &self.deleted {
            line.field("deleted", deleted);
        }
        if let Some(permission) = self.permission {
            line.field("permission", permission);
        }
    }
}

/// A part of a request.
pub enum Op {
    Key(KeyOp),
    Txn(Txn),
}

/// A transaction. The branch that did not run is cleared once the response is known.
#[derive(Default)]
pub struct Txn {
    pub compares: Vec<Op>,
    pub success: Vec<Op>,
    pub failure: Vec<Op>,
}

fn visit<'a>(ops: &'a [Op], each: &mut dyn FnMut(&'a KeyOp)) {
    for op in ops {
        match op {
            Op::Key(op) => each(op),
            Op::Txn(txn) => {
                for part in [&txn.compares, &txn.success, &txn.failure] {
                    visit(part, each);
                }
            }
        }
    }
}

/// The fields of a line that depend on its operation.
#[derive(Default)]
pub struct Subject {
    pub ops: Vec<Op>,
    path: Excerpt,
    fields: Vec<(&'static str, Value)>,
    /// The lease that the request revokes, as it was when the request started. Cloning it copies no
    /// keys.
    ending: Option<Lease>,
    /// The number of keys that are omitted from `ops`.
    omitted: usize,
}

impl Subject {
    pub fn key(&mut self, op: KeyOp) {
        self.ops.push(Op::Key(op));
    }

    /// Notes the path of an HTTP request, without its query.
    pub fn path(&mut self, path: &[u8]) {
        self.path = Excerpt::of(path);
    }

    pub fn text(&mut self, name: &'static str, text: &str) {
        self.fields.push((name, start_of(text, TEXT_MAX).into()));
    }

    /// Returns the text field recorded under `name`.
    pub fn text_of(&self, name: &str) -> Option<&str> {
        self.fields.iter().find(|(noted, _)| *noted == name)?.1.as_str()
    }

    pub fn number(&mut self, name: &'static str, number: i64) {
        self.fields.push((name, number.into()));
    }

    pub fn flag(&mut self, name: &'static str, flag: bool) {
        self.fields.push((name, flag.into()));
    }

    /// Records a lease ID in hex, as etcdctl prints it. As a number, it would be too large for many
    /// JSON parsers.
    pub fn lease(&mut self, id: i64) {
        if id != 0 {
            self.text("lease", &format!("{id:016x}"));
        }
    }

    /// Notes a lease that is about to be revoked.
    pub fn ending_lease(&mut self, id: LeaseId, leases: &LeaseTable) {
        self.lease(id.0);
        self.ending = leases.get(id).cloned();
    }

    /// Records the number of operations of a request that was refused without being decoded.
    pub fn undecoded(&mut self, operations: usize) {
        self.omitted = operations;
    }

    /// Records the keys that were deleted by revoking the lease.
    pub fn ended_lease(&mut self, keys: &[Bytes]) {
        self.number("deleted", keys.len() as i64);
        self.lease_keys(keys.iter(), Some(1));
    }

    /// Notes the keys that the lease had, for a request whose result is unknown.
    pub(super) fn lease_may_have_ended(&mut self) {
        if let Some(lease) = self.ending.take() {
            self.lease_keys(lease.keys(), None);
        }
    }

    fn lease_keys<'k>(&mut self, mut keys: impl Iterator<Item = &'k Bytes>, deleted: Option<i64>) {
        let mut bytes = 0;
        while bytes < PARTS_MAX * KEYS_BYTES
            && let Some(key) = keys.next()
        {
            bytes += DELETE_BYTES + key.len().min(TEXT_MAX);
            self.key(KeyOp { deleted, ..KeyOp::new(Action::Delete, key, b"") });
        }
        self.omitted = keys.count();
    }

    pub fn member(&mut self, id: u64) {
        self.text("target_member", &format!("{id:x}"));
    }

    /// Notes the first items of a list, unless it is empty.
    pub fn list<'i>(&mut self, name: &'static str, items: impl IntoIterator<Item = &'i str>) {
        let items = items.into_iter().take(ITEMS_MAX).map(|item| start_of(item, ITEM_MAX).into());
        let items: Vec<Value> = items.collect();
        if !items.is_empty() {
            self.fields.push((name, items.into()));
        }
    }

    /// Records a member's peer URLs, without anything before an `@`, which may contain a password.
    pub fn peer_urls<'i>(&mut self, urls: impl IntoIterator<Item = &'i str>) {
        let public = |url: &'i str| url.rsplit_once('@').map_or(url, |(_, host)| host);
        self.list("peer_urls", urls.into_iter().map(public));
    }

    /// Whether any branch puts or deletes.
    pub fn changes_keys(&self) -> bool {
        let mut changes = false;
        visit(&self.ops, &mut |op| changes |= !op.action.is_read());
        changes
    }

    /// Completes `line`. Keys that do not fit go into further lines with the same fields.
    pub(super) fn write(
        &self,
        mut line: Line,
        with_compares: bool,
        may_continue: bool,
        mut emit: impl FnMut(Line),
    ) {
        if !self.path.is_empty() {
            line.bytes("path", &self.path);
        }
        for (name, value) in &self.fields {
            line.field(name, value);
        }
        if self.ops.is_empty() && self.omitted == 0 {
            return emit(line);
        }
        let mut shown = Vec::new();
        visit(&self.ops, &mut |op| {
            shown.extend((with_compares || op.action != Action::Compare).then_some(op));
        });
        // Changes come first, so that reads cannot crowd them out.
        shown.sort_by_key(|op| op.action.is_read());
        let (mut rest, head_bytes) = (shown.iter(), line.len());
        for part in 1.. {
            if part > 1 {
                line.field("part", &part);
            }
            line.array("keys", |line| {
                while line.len() < head_bytes + KEYS_BYTES
                    && let Some(op) = rest.next()
                {
                    line.object(|line| op.write(line));
                }
            });
            if rest.len() == 0 || !may_continue || part == PARTS_MAX {
                break;
            }
            line.field("continued", &true);
            let next = line.copy_start(head_bytes);
            emit(std::mem::replace(&mut line, next));
        }
        let omitted = rest.len() + self.omitted;
        if omitted > 0 {
            line.field("keys_omitted", &omitted);
        }
        emit(line);
    }
}
