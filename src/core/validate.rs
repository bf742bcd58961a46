//! The checks that a request must pass before it is proposed or read.

use std::collections::{BTreeMap, HashSet};

use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use quorate_proto::etcdserverpb::request_op::Request as Op;
use smallvec::SmallVec;

/// Why a request is refused before it is proposed.
#[derive(thiserror::Error, Clone, Copy, PartialEq, Eq, Debug)]
pub enum CheckError {
    #[error("key is not provided")]
    EmptyKey,
    #[error("sort order or target is not known")]
    InvalidSort,
    #[error("ignore_value with a value")]
    ValueProvided,
    #[error("ignore_lease with a lease")]
    LeaseProvided,
    #[error("more operations or compares than allowed")]
    TooManyOps,
    #[error("a key is written twice")]
    DuplicateKey,
    /// An operation that holds no request.
    #[error("operation is empty")]
    EmptyOp,
    #[error("user name is too long")]
    UserNameTooLong,
    #[error("role name is too long")]
    RoleNameTooLong,
}

/// The longest name of a new user or role, in bytes. Names are keys in the storage engine. This
/// server's engines hold longer keys, too, but a member of etcd panics when it has to store such a
/// key.
pub const NAME_BYTES_MAX: usize = 32_768;

/// Checks a request to add a user.
///
/// # Errors
/// `UserNameTooLong`.
pub fn user_add(request: &pb::AuthUserAddRequest) -> Result<(), CheckError> {
    if request.name.len() > NAME_BYTES_MAX { Err(CheckError::UserNameTooLong) } else { Ok(()) }
}

/// Checks a request to add a role.
///
/// # Errors
/// `RoleNameTooLong`.
pub fn role_add(request: &pb::AuthRoleAddRequest) -> Result<(), CheckError> {
    if request.name.len() > NAME_BYTES_MAX { Err(CheckError::RoleNameTooLong) } else { Ok(()) }
}

/// Checks a range request.
///
/// # Errors
/// `EmptyKey`, `InvalidSort`.
pub fn range(request: &pb::RangeRequest) -> Result<(), CheckError> {
    if request.key.is_empty() {
        return Err(CheckError::EmptyKey);
    }
    if SortOrder::try_from(request.sort_order).is_err()
        || SortTarget::try_from(request.sort_target).is_err()
    {
        return Err(CheckError::InvalidSort);
    }
    Ok(())
}

/// Checks a put request.
///
/// # Errors
/// `EmptyKey`, `ValueProvided`, `LeaseProvided`.
pub fn put(request: &pb::PutRequest) -> Result<(), CheckError> {
    if request.key.is_empty() {
        Err(CheckError::EmptyKey)
    } else if request.ignore_value && !request.value.is_empty() {
        Err(CheckError::ValueProvided)
    } else if request.ignore_lease && request.lease != 0 {
        Err(CheckError::LeaseProvided)
    } else {
        Ok(())
    }
}

/// Checks a delete request.
///
/// # Errors
/// `EmptyKey`.
pub fn delete_range(request: &pb::DeleteRangeRequest) -> Result<(), CheckError> {
    if request.key.is_empty() { Err(CheckError::EmptyKey) } else { Ok(()) }
}

/// Checks a transaction. Each of its lists holds at most `ops_max` operations. A nested
/// transaction's limit is what remains after its parent's longest list.
pub fn txn(request: &pb::TxnRequest, ops_max: usize) -> Result<(), CheckError> {
    shape(request, ops_max)?;
    for ops in [&request.success, &request.failure] {
        if !puts_differ(ops) {
            intervals(ops)?;
        }
    }
    Ok(())
}

/// Whether the operations only read and put, and put no key twice. Most lists are like this, and
/// need no sets of keys.
fn puts_differ(ops: &[pb::RequestOp]) -> bool {
    let mut keys = SmallVec::<&[u8], 16>::new();
    for op in ops {
        match &op.request {
            Some(Op::RequestPut(put)) => keys.push(&put.key),
            Some(Op::RequestRange(_)) => {}
            _ => return false,
        }
    }
    keys.sort_unstable();
    keys.windows(2).all(|pair| pair[0] != pair[1])
}

fn shape(request: &pb::TxnRequest, ops_max: usize) -> Result<(), CheckError> {
    let ops = request.compare.len().max(request.success.len()).max(request.failure.len());
    let left = ops_max.checked_sub(ops).ok_or(CheckError::TooManyOps)?;
    if request.compare.iter().any(|compare| compare.key.is_empty()) {
        return Err(CheckError::EmptyKey);
    }
    for op in request.success.iter().chain(&request.failure) {
        match &op.request {
            Some(Op::RequestRange(request)) => range(request)?,
            Some(Op::RequestPut(request)) => put(request)?,
            Some(Op::RequestDeleteRange(request)) => delete_range(request)?,
            Some(Op::RequestTxn(nested)) => shape(nested, left)?,
            None => return Err(CheckError::EmptyOp),
        }
    }
    Ok(())
}

/// The keys that a list of operations writes.
#[derive(Default)]
struct Writes<'r> {
    puts: HashSet<&'r [u8]>,
    deleted: HashSet<&'r [u8]>,
    /// The deleted ranges, half-open, keyed by start. No two ranges overlap or touch, so a single
    /// look-up finds the only range that can hold a key. That matters because a transaction may
    /// hold a hundred thousand operations.
    deleted_ranges: BTreeMap<&'r [u8], &'r [u8]>,
}

impl<'r> Writes<'r> {
    /// Whether an earlier delete covers the key. A range that ends at `\0` ("to the end") covers no
    /// key here, as in etcd.
    fn deletes(&self, key: &[u8]) -> bool {
        self.deleted.contains(key)
            || self.deleted_ranges.range(..=key).next_back().is_some_and(|(_, end)| key < *end)
    }

    fn delete_range(&mut self, mut from: &'r [u8], mut end: &'r [u8]) {
        if end <= from {
            return;
        }
        while let Some((&other, &other_end)) = self.deleted_ranges.range(..=end).next_back()
            && other_end >= from
        {
            self.deleted_ranges.remove(other);
            (from, end) = (from.min(other), end.max(other_end));
        }
        self.deleted_ranges.insert(from, end);
    }

    fn put(&mut self, key: &'r [u8]) -> Result<(), CheckError> {
        if self.deletes(key) || !self.puts.insert(key) {
            return Err(CheckError::DuplicateKey);
        }
        Ok(())
    }
}

/// Finds keys that would be written twice in one revision: docs/internals/etcd/api.md, "Duplicate
/// keys".
fn intervals(ops: &[pb::RequestOp]) -> Result<Writes<'_>, CheckError> {
    let mut writes = Writes::default();
    for op in ops {
        if let Some(Op::RequestDeleteRange(delete)) = &op.request {
            if delete.range_end.is_empty() {
                writes.deleted.insert(&delete.key);
            } else {
                writes.delete_range(&delete.key, &delete.range_end);
            }
        }
    }
    for op in ops {
        let Some(Op::RequestTxn(nested)) = &op.request else { continue };
        let then = intervals(&nested.success)?;
        let other = intervals(&nested.failure)?;
        for key in &then.puts {
            writes.put(key)?;
        }
        // Only one of the two branches runs, so a key may be put in both.
        for key in other.puts.difference(&then.puts) {
            writes.put(key)?;
        }
        for branch in [then, other] {
            writes.deleted.extend(branch.deleted);
            for (from, end) in branch.deleted_ranges {
                writes.delete_range(from, end);
            }
        }
    }
    for op in ops {
        if let Some(Op::RequestPut(put)) = &op.request {
            writes.put(&put.key)?;
        }
    }
    Ok(writes)
}

/// Whether a transaction may put a key after it has deleted that key with an open-ended range.
/// [`txn`] accepts this, as etcd does. But etcd loses such a key in a compaction at that revision,
/// and panics if the put keeps a value or lease.
pub fn puts_after_open_delete(request: &pb::TxnRequest) -> bool {
    deleted_from(request, None).is_err()
}

/// Returns the lowest start of an open-ended delete that may have run by the end of `request`.
/// `before` is that key at the start of `request`. Fails if a put may follow such a delete.
fn deleted_from<'r>(
    request: &'r pb::TxnRequest,
    before: Option<&'r [u8]>,
) -> Result<Option<&'r [u8]>, CheckError> {
    let mut after = [before; 2];
    for (ops, from) in [&request.success, &request.failure].into_iter().zip(&mut after) {
        for op in ops {
            match &op.request {
                Some(Op::RequestDeleteRange(delete)) if delete.range_end == "\0" => {
                    *from = Some(from.unwrap_or(&delete.key).min(&delete.key));
                }
                Some(Op::RequestPut(put)) if from.is_some_and(|from| put.key >= from) => {
                    return Err(CheckError::DuplicateKey);
                }
                Some(Op::RequestTxn(nested)) => *from = deleted_from(nested, *from)?,
                _ => {}
            }
        }
    }
    Ok(after.into_iter().flatten().min())
}

/// Whether every operation of a transaction only reads; a nested transaction counts as a write.
pub fn is_read_only(request: &pb::TxnRequest) -> bool {
    request
        .success
        .iter()
        .chain(&request.failure)
        .all(|op| matches!(op.request, Some(Op::RequestRange(_))))
}

/// Whether every range of a read-only transaction is serializable. A transaction without operations
/// is serializable.
pub fn is_serializable(request: &pb::TxnRequest) -> bool {
    request
        .success
        .iter()
        .chain(&request.failure)
        .all(|op| matches!(&op.request, Some(Op::RequestRange(range)) if range.serializable))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn op(request: Op) -> pb::RequestOp {
        pb::RequestOp { request: Some(request) }
    }

    fn p(key: &'static str) -> pb::RequestOp {
        op(Op::RequestPut(pb::PutRequest { key: key.into(), ..Default::default() }))
    }

    fn d(key: &'static str, end: &'static str) -> pb::RequestOp {
        op(Op::RequestDeleteRange(pb::DeleteRangeRequest {
            key: key.into(),
            range_end: end.into(),
            prev_kv: false,
        }))
    }

    fn t(success: Vec<pb::RequestOp>, failure: Vec<pb::RequestOp>) -> pb::RequestOp {
        op(Op::RequestTxn(pb::TxnRequest { compare: vec![], success, failure }))
    }

    fn check(success: Vec<pb::RequestOp>) -> Result<(), CheckError> {
        txn(&pb::TxnRequest { compare: vec![], success, failure: vec![] }, 128)
    }

    #[test]
    fn a_key_is_written_once() {
        let dup = Err(CheckError::DuplicateKey);
        assert_eq!(check(vec![p("a"), p("a")]), dup);
        assert_eq!(check(vec![p("b"), p("a"), p("b")]), dup);
        assert_eq!(check(vec![p("b"), p("a"), p("c")]), Ok(()));
        assert_eq!(check(vec![p("a"), d("a", "")]), dup);
        assert_eq!(check(vec![d("a", "c"), p("b")]), dup);
        assert_eq!(check(vec![d("a", "c"), p("c")]), Ok(()));
        assert_eq!(check(vec![d("a", "c"), d("b", "d")]), Ok(()));
        assert_eq!(check(vec![d("a", "\0"), p("b")]), Ok(()), "to-the-end is not seen");
        assert_eq!(check(vec![t(vec![p("k")], vec![p("k")])]), Ok(()));
        assert_eq!(check(vec![t(vec![p("k")], vec![]), p("k")]), dup);
        assert_eq!(check(vec![t(vec![d("k", "")], vec![]), t(vec![p("k")], vec![])]), dup);
        assert_eq!(check(vec![t(vec![p("k")], vec![]), t(vec![d("k", "")], vec![])]), Ok(()));
    }

    #[test]
    fn a_put_after_an_open_delete_is_found_on_every_path() {
        let open = |key| d(key, "\0");
        for (ops, found) in [
            (vec![open("b"), p("b")], true),
            (vec![open("b"), open("x"), p("c")], true),
            (vec![open("\0"), t(vec![], vec![p("a")])], true),
            (vec![t(vec![open("x")], vec![open("b")]), p("c")], true),
            (vec![t(vec![open("b")], vec![]), t(vec![p("c")], vec![])], true),
            (vec![open("b"), p("a")], false),
            (vec![p("c"), open("b")], false),
            (vec![d("a", "b"), p("c")], false),
            (vec![t(vec![open("b")], vec![p("c")])], false),
        ] {
            let request = pb::TxnRequest { failure: ops, ..Default::default() };
            assert_eq!(txn(&request, 128), Ok(()));
            assert_eq!(puts_after_open_delete(&request), found, "{request:?}");
        }
    }

    #[test]
    fn deleted_ranges_are_found_whatever_their_order() {
        let names: Vec<String> = (0..6).map(|i| i.to_string()).collect();
        let spans: Vec<(usize, usize)> =
            (0..6).flat_map(|from| (0..6).map(move |end| (from, end))).collect();
        for a in &spans {
            for b in &spans {
                for c in spans.iter().step_by(5) {
                    let mut writes = Writes::default();
                    for (from, end) in [a, b, c] {
                        writes.delete_range(names[*from].as_bytes(), names[*end].as_bytes());
                    }
                    for (at, name) in names.iter().enumerate() {
                        let covered =
                            [a, b, c].iter().any(|(from, end)| (*from..*end).contains(&at));
                        assert_eq!(writes.deletes(name.as_bytes()), covered, "{a:?} {b:?} {c:?}");
                    }
                }
            }
        }
    }

    /// Quadratic work on a request of the maximum size would block other clients for minutes.
    #[test]
    fn a_transaction_full_of_deletes_and_puts_is_checked_at_once() {
        let delete = |n: usize| {
            let (key, range_end) = (format!("a{n:07}"), format!("a{n:07}x"));
            op(Op::RequestDeleteRange(pb::DeleteRangeRequest {
                key: key.into(),
                range_end: range_end.into(),
                prev_kv: false,
            }))
        };
        let put = |n: usize| {
            let key = format!("b{n:07}").into();
            op(Op::RequestPut(pb::PutRequest { key, ..Default::default() }))
        };
        let branch = |from: usize, one: &dyn Fn(usize) -> pb::RequestOp| {
            let inner = |from: usize| t((from..from + 40).map(one).collect(), vec![]);
            t((0..40).map(|n| inner(from + n * 40)).collect(), vec![])
        };
        let deletes = (0..20).map(|n| branch(n * 1600, &delete));
        let puts = (0..20).map(|n| branch(n * 1600, &put));
        let ops = deletes.chain(puts).collect();
        // CPU time does not grow while the machine runs other processes.
        let cpu_seconds = || nix::time::ClockId::CLOCK_THREAD_CPUTIME_ID.now().unwrap().tv_sec();
        let before = cpu_seconds();
        assert_eq!(check(ops), Ok(()));
        assert!(cpu_seconds() - before < 30);
    }

    #[test]
    fn shapes_are_bounded() {
        assert_eq!(check(vec![pb::RequestOp::default()]), Err(CheckError::EmptyOp));
        assert_eq!(check(vec![p("")]), Err(CheckError::EmptyKey));
        let keys: Vec<String> = (0..129).map(|i| i.to_string()).collect();
        let puts = |n: usize| {
            keys[..n]
                .iter()
                .map(|key| {
                    op(Op::RequestPut(pb::PutRequest {
                        key: key.clone().into(),
                        ..Default::default()
                    }))
                })
                .collect::<Vec<_>>()
        };
        assert_eq!(check(puts(128)), Ok(()));
        assert_eq!(check(puts(129)), Err(CheckError::TooManyOps));
        assert_eq!(check(vec![t(puts(127), vec![])]), Ok(()));
        assert_eq!(check(vec![t(puts(128), vec![])]), Err(CheckError::TooManyOps));
    }

    #[test]
    fn only_plain_ranges_read() {
        let range = |serializable| {
            op(Op::RequestRange(pb::RangeRequest { serializable, ..Default::default() }))
        };
        let of = |success| pb::TxnRequest { compare: vec![], success, failure: vec![] };
        assert!(is_read_only(&of(vec![])) && is_serializable(&of(vec![])));
        assert!(is_read_only(&of(vec![range(false)])));
        assert!(!is_serializable(&of(vec![range(true), range(false)])));
        assert!(!is_read_only(&of(vec![t(vec![range(true)], vec![])])));
    }

    #[test]
    fn names_have_a_longest() {
        let user = |bytes| pb::AuthUserAddRequest { name: "n".repeat(bytes), ..Default::default() };
        let role = |bytes| pb::AuthRoleAddRequest { name: "n".repeat(bytes) };
        assert_eq!(
            (user_add(&user(NAME_BYTES_MAX)), role_add(&role(NAME_BYTES_MAX))),
            (Ok(()), Ok(()))
        );
        assert_eq!(user_add(&user(NAME_BYTES_MAX + 1)), Err(CheckError::UserNameTooLong));
        assert_eq!(role_add(&role(NAME_BYTES_MAX + 1)), Err(CheckError::RoleNameTooLong));
    }
}
