//! What a request is about: keys, users, roles, leases, members. Nothing here has room for a value.

use serde_json::Value;

use super::line::{Excerpt, Line, TEXT_MAX, start_of};

/// Bytes of a line after which further keys are only counted.
const KEYS_BYTES: usize = 48 << 10;
/// Items of a list that a line shows, and the bytes of each.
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

/// A transaction. Its reply empties the branch that did not run.
#[derive(Default)]
pub struct Txn {
    pub compares: Vec<Op>,
    pub success: Vec<Op>,
    pub failure: Vec<Op>,
}

fn visit(ops: &[Op], each: &mut dyn FnMut(&KeyOp)) {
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

    /// A text that was noted.
    pub fn text_of(&self, name: &str) -> Option<&str> {
        self.fields.iter().find(|(noted, _)| *noted == name)?.1.as_str()
    }

    pub fn number(&mut self, name: &'static str, number: i64) {
        self.fields.push((name, number.into()));
    }

    pub fn flag(&mut self, name: &'static str, flag: bool) {
        self.fields.push((name, flag.into()));
    }

    /// Notes the ID of a lease as etcdctl prints it. As a number, it would be too long for many readers of JSON.
    pub fn lease(&mut self, id: i64) {
        if id != 0 {
            self.text("lease", &format!("{id:016x}"));
        }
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

    /// Notes the addresses of a member. What comes before an `@` may be a password.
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

    pub(super) fn write(&self, line: &mut Line, with_compares: bool) {
        if !self.path.is_empty() {
            line.bytes("path", &self.path);
        }
        for (name, value) in &self.fields {
            line.field(name, value);
        }
        if self.ops.is_empty() {
            return;
        }
        let (end, mut omitted) = (line.len() + KEYS_BYTES, 0_usize);
        line.array("keys", |line| {
            // Changes come first, so that reads cannot crowd them out.
            for reads in [false, true] {
                visit(&self.ops, &mut |op| {
                    let is_shown = with_compares || op.action != Action::Compare;
                    if is_shown && op.action.is_read() == reads {
                        match line.len() < end {
                            true => line.object(|line| op.write(line)),
                            false => omitted += 1,
                        }
                    }
                });
            }
        });
        if omitted > 0 {
            line.field("keys_omitted", &omitted);
        }
    }
}
