//! Breaks a request into operations, and finds the name (a prefix, directory, user or address) to
//! which a rule charges each operation.

use std::borrow::Cow;
use std::net::IpAddr;

use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::request_op::Request as Op;
use smallvec::SmallVec;

use super::{Each, NAME_BYTES_MAX, Rule};

/// Kubernetes compacts only after it has updated this key. `etcdctl endpoint health` and
/// kube-apiserver read `HEALTH_KEYS` to check health.
const COMPACTION_KEY: &[u8] = b"compact_rev_key";
const HEALTH_KEYS: [&[u8]; 2] = [b"health", b"/registry/health"];

/// The sender of a request.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Client<'a> {
    /// The authenticated user, or else the name in the certificate. Empty without either.
    pub user: &'a str,
    /// `None` on a unix socket.
    pub address: Option<IpAddr>,
}

/// The kind of an operation. A request with several operations counts as the greatest of their
/// kinds.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Action {
    Read,
    Delete,
    Put,
}

/// One part of a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Operation<'a> {
    pub action: Action,
    /// The key, or the first key of a range. `None` for a lease request.
    pub key: Option<&'a [u8]>,
    pub range_end: &'a [u8],
    /// The number of bytes that the operation writes.
    pub bytes: u64,
}

pub type Operations<'a> = SmallVec<Operation<'a>, 4>;

impl<'a> Operation<'a> {
    pub fn read(key: &'a [u8], range_end: &'a [u8]) -> Self {
        Operation { action: Action::Read, key: Some(key), range_end, bytes: 0 }
    }

    pub fn delete(key: &'a [u8], range_end: &'a [u8]) -> Self {
        Operation { action: Action::Delete, ..Operation::read(key, range_end) }
    }

    pub fn put(key: &'a [u8], value: &[u8]) -> Self {
        let bytes = (key.len() + value.len()) as u64;
        Operation { action: Action::Put, key: Some(key), range_end: b"", bytes }
    }

    pub fn without_key(action: Action) -> Self {
        Operation { action, key: None, range_end: b"", bytes: 0 }
    }
}

/// Adds the comparisons and both branches, with nested transactions. The decoders bound the depth.
pub fn operations_of_txn<'a>(txn: &'a pb::TxnRequest, all: &mut Operations<'a>) {
    all.extend(txn.compare.iter().map(|it| Operation::read(&it.key, &it.range_end)));
    for op in txn.success.iter().chain(&txn.failure).filter_map(|op| op.request.as_ref()) {
        match op {
            Op::RequestRange(it) => all.push(Operation::read(&it.key, &it.range_end)),
            Op::RequestPut(it) => all.push(Operation::put(&it.key, &it.value)),
            Op::RequestDeleteRange(it) => all.push(Operation::delete(&it.key, &it.range_end)),
            Op::RequestTxn(nested) => operations_of_txn(nested, all),
        }
    }
}

/// Whether a request is only a health check, or a step of Kubernetes' compaction.
pub fn is_exempt(operations: &[Operation<'_>]) -> bool {
    let is_exempt = |op: &Operation<'_>, key| {
        key == COMPACTION_KEY || (op.action == Action::Read && HEALTH_KEYS.contains(&key))
    };
    let mut each = operations.iter();
    !operations.is_empty()
        && each.all(|op| op.range_end.is_empty() && op.key.is_some_and(|it| is_exempt(op, it)))
}

/// What a request costs under one name of a rule.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Charge<'a> {
    pub name: Cow<'a, [u8]>,
    /// A request is one read or one write, however many operations it has.
    pub is_write: bool,
    pub written_bytes: u64,
}

/// Returns the directory that holds `key`, directly below a prefix of this length. For a key in no
/// such directory, returns the prefix itself.
pub(super) fn directory(key: &[u8], prefix_length: usize) -> &[u8] {
    let rest = &key[prefix_length..key.len().min(prefix_length + NAME_BYTES_MAX)];
    &key[..prefix_length + memchr::memchr(b'/', rest).map_or(0, |slash| slash + 1)]
}

impl Rule {
    fn selects(&self, client: Client<'_>) -> bool {
        self.user.as_deref().is_none_or(|user| user == client.user)
            && self.address.is_none_or(|net| client.address.is_some_and(|it| net.contains(&it)))
    }

    /// Returns the name under which this rule counts an operation on `key`, or `None` if the rule
    /// does not apply.
    pub fn name_of<'a>(&self, client: Client<'a>, key: Option<&'a [u8]>) -> Option<Cow<'a, [u8]>> {
        let prefix = self.prefix.as_deref().map(str::as_bytes);
        let is_within = prefix.is_none_or(|prefix| key.is_some_and(|key| key.starts_with(prefix)));
        if !is_within || !self.selects(client) {
            return None;
        }
        let (key, length) = (key.unwrap_or_default(), prefix.map_or(0, <[u8]>::len));
        let user = client.user.as_bytes();
        Some(match (self.each, client.address) {
            (Some(Each::Directory), _) => directory(key, length).into(),
            (Some(Each::User), _) => user[..user.len().min(NAME_BYTES_MAX)].into(),
            (Some(Each::Address), Some(address)) => address.to_string().into_bytes().into(),
            (Some(Each::Address), None) => Cow::default(),
            (None, _) => key[..length].into(),
        })
    }

    /// The charges for a request. A delete is free under a rule with a prefix, with the reads of
    /// single keys in its transaction, because deletes are the way out of a flood.
    pub fn charges<'a>(
        &self,
        client: Client<'a>,
        operations: &[Operation<'a>],
    ) -> SmallVec<Charge<'a>, 1> {
        let named = operations.iter().filter_map(|op| Some((self.name_of(client, op.key)?, op)));
        let mut named: SmallVec<_, 4> = named.collect();
        named.sort_by(|a, b| a.0.cmp(&b.0));
        let charge = |same: &[(Cow<'a, [u8]>, &Operation<'a>)]| {
            let action = same.iter().map(|(_, op)| op.action).max()?;
            let is_free = action == Action::Delete && self.prefix.is_some();
            let lists =
                same.iter().any(|(_, op)| op.action == Action::Read && !op.range_end.is_empty());
            (!is_free || lists).then(|| Charge {
                name: same[0].0.clone(),
                is_write: action != Action::Read && !is_free,
                written_bytes: same.iter().map(|(_, op)| op.bytes).sum(),
            })
        };
        named.chunk_by(|a, b| a.0 == b.0).filter_map(charge).collect()
    }
}
