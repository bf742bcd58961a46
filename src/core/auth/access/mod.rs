//! Decides which requests a user may make (docs/internals/etcd/api.md, "Permissions"). No other
//! file decides it.
//!
//! [`need`] returns the permission that a call needs, and [`need_of_entry`] the permission that a
//! log entry needs. [`AuthStore::check`] decides whether a caller has it. A transaction is
//! flattened into one list of operations, nested transactions included, so every key is checked in
//! the same way and none is missed.
//!
//! While authentication is off, no permission is needed: callers check [`AuthStore::enabled`]
//! first.
//!
//! **Invariant**: every `match` over requests here is exhaustive, so a new request type does not
//! compile until it has a required permission. An unknown request is refused.

use bytes::Bytes;
use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::alarm_request::AlarmAction;
use quorate_proto::etcdserverpb::request_op::Request as Op;
use smallvec::SmallVec;

use super::ranges::{RangePermissions, Trees};
use super::{AuthError, AuthStore, ROOT};
use crate::command::Command;
use crate::lease::LeaseTable;
use crate::types::LeaseId;

/// The caller of a request.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Caller {
    /// Empty if there is no credential, or if the certificate has no name. Such a certificate
    /// counts as a credential of a user that does not exist.
    pub username: String,
    /// The auth revision when the credential was checked; 0 without a credential.
    pub revision: u64,
}

impl Caller {
    /// A caller without a credential.
    pub const NOBODY: Caller = Caller { username: String::new(), revision: 0 };

    /// Returns the caller for a member's internal requests that need a user.
    pub fn root(store: &AuthStore) -> Caller {
        if !store.enabled() {
            return Caller::NOBODY;
        }
        Caller { username: ROOT.to_string(), revision: store.revision() }
    }
}

/// The kind of an operation.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Operation {
    Read,
    Write,
}

/// The keys of an operation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Keys<'a> {
    /// One key, or a range of them.
    Range { key: &'a [u8], range_end: &'a [u8] },
    /// The keys of a lease. A user with role root needs no check.
    Attached(LeaseId),
    /// The keys of all leases. A user with role root needs no check.
    AttachedToAny,
}

/// An operation on keys.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct KeyOperation<'a> {
    pub operation: Operation,
    pub keys: Keys<'a>,
}

/// All operations of a request. The list for a put needs no allocation.
pub type KeyOperations<'a> = SmallVec<KeyOperation<'a>, 3>;

/// The permission that a request needs.
#[derive(Clone, PartialEq, Debug)]
pub enum RequiredPermission<'a> {
    Nothing,
    /// Any credential.
    User,
    /// Role root.
    Root,
    /// All of these permissions. An empty list needs no permission.
    Keys(KeyOperations<'a>),
    /// Any credential, plus permission for this key operation.
    UserAndKeys(KeyOperation<'a>),
    /// The caller must be this user or have role root.
    SelfOrRoot(&'a str),
    /// The caller must have this role or role root.
    HolderOrRoot(&'a str),
    /// Always denied. Used for a request that is not understood.
    Denied,
}

/// The parts of a call that decide which permission it needs.
#[derive(Clone, Copy, Debug)]
pub enum AccessRequest<'a> {
    /// Covers streaming range requests too.
    Range(&'a pb::RangeRequest),
    Put(&'a pb::PutRequest),
    DeleteRange(&'a pb::DeleteRangeRequest),
    Txn(&'a pb::TxnRequest),
    Compact,
    WatchCreate(&'a pb::WatchCreateRequest),
    LeaseGrant,
    LeaseRevoke(LeaseId),
    LeaseKeepAlive(LeaseId),
    LeaseTimeToLive {
        id: LeaseId,
        /// Whether the caller requests the attached keys.
        keys: bool,
    },
    LeaseLeases,
    MemberAdd,
    MemberRemove,
    MemberUpdate,
    MemberPromote,
    MemberList,
    Alarm(&'a pb::AlarmRequest),
    Status,
    Defragment,
    Hash,
    HashKv,
    Snapshot,
    MoveLeader,
    Downgrade,
    /// Any method of `quoratepb.Admin`, `quoratepb.Limits` or `quoratepb.Clients`.
    Admin,
    /// A request for the key ranges that the caller may read and write.
    Scope,
    AuthEnable,
    AuthDisable,
    AuthStatus,
    Authenticate,
    UserAdd,
    UserGet(&'a pb::AuthUserGetRequest),
    UserList,
    UserDelete,
    UserChangePassword,
    UserGrantRole,
    UserRevokeRole,
    RoleAdd,
    RoleGet(&'a pb::AuthRoleGetRequest),
    RoleList,
    RoleDelete,
    RoleGrantPermission,
    RoleRevokePermission,
    /// A health check over gRPC or HTTP.
    Health,
}

/// Returns the permission that a call needs before it is served or proposed.
pub fn need(asked: AccessRequest<'_>) -> RequiredPermission<'_> {
    match asked {
        AccessRequest::Range(range) => RequiredPermission::Keys(range_operations(range)),
        AccessRequest::Put(put) => RequiredPermission::Keys(put_operations(put)),
        AccessRequest::DeleteRange(delete) => RequiredPermission::Keys(delete_operations(delete)),
        AccessRequest::Txn(txn) => txn_need(txn, TxnChecks::ALL),
        AccessRequest::WatchCreate(watch) => {
            // A watch without a key begins with the first key.
            let key: &[u8] = if watch.key.is_empty() { b"\0" } else { &watch.key };
            let operations = [KeyOperation::range(Operation::Read, key, &watch.range_end)];
            RequiredPermission::Keys(operations.into_iter().collect())
        }
        AccessRequest::LeaseRevoke(id) | AccessRequest::LeaseKeepAlive(id) => {
            RequiredPermission::UserAndKeys(KeyOperation {
                operation: Operation::Write,
                keys: Keys::Attached(id),
            })
        }
        AccessRequest::LeaseTimeToLive { id, keys: true } => {
            RequiredPermission::UserAndKeys(KeyOperation {
                operation: Operation::Read,
                keys: Keys::Attached(id),
            })
        }
        AccessRequest::LeaseLeases => RequiredPermission::UserAndKeys(KeyOperation {
            operation: Operation::Read,
            keys: Keys::AttachedToAny,
        }),
        AccessRequest::Alarm(alarm) if alarm.action == AlarmAction::Get as i32 => {
            RequiredPermission::User
        }
        AccessRequest::LeaseGrant
        | AccessRequest::LeaseTimeToLive { keys: false, .. }
        | AccessRequest::MemberList
        | AccessRequest::Scope
        | AccessRequest::Status => RequiredPermission::User,
        AccessRequest::UserGet(get) => RequiredPermission::SelfOrRoot(&get.name),
        AccessRequest::RoleGet(get) => RequiredPermission::HolderOrRoot(&get.role),
        AccessRequest::Compact
        | AccessRequest::MemberAdd
        | AccessRequest::MemberRemove
        | AccessRequest::MemberUpdate
        | AccessRequest::MemberPromote
        | AccessRequest::Alarm(_)
        | AccessRequest::Defragment
        | AccessRequest::Hash
        | AccessRequest::HashKv
        | AccessRequest::Snapshot
        | AccessRequest::MoveLeader
        | AccessRequest::Downgrade
        | AccessRequest::Admin
        | AccessRequest::AuthEnable
        | AccessRequest::AuthDisable
        | AccessRequest::UserAdd
        | AccessRequest::UserList
        | AccessRequest::UserDelete
        | AccessRequest::UserChangePassword
        | AccessRequest::UserGrantRole
        | AccessRequest::UserRevokeRole
        | AccessRequest::RoleAdd
        | AccessRequest::RoleList
        | AccessRequest::RoleDelete
        | AccessRequest::RoleGrantPermission
        | AccessRequest::RoleRevokePermission => RequiredPermission::Root,
        AccessRequest::AuthStatus | AccessRequest::Authenticate | AccessRequest::Health => {
            RequiredPermission::Nothing
        }
    }
}

/// Returns the permission that a log entry needs. The rules are exactly those of etcd 3.7, because
/// members with different rules would diverge. Any other permissions of a call were checked before
/// it was proposed. A member's own proposals have no user.
pub fn need_of_entry(command: &Command) -> RequiredPermission<'_> {
    match command {
        Command::Range(range) => RequiredPermission::Keys(range_operations(range)),
        Command::Put(put) => RequiredPermission::Keys(put_operations(put)),
        Command::DeleteRange(delete) => RequiredPermission::Keys(delete_operations(delete)),
        Command::Txn(txn) => txn_need(txn, TxnChecks::ALL),
        // Only its flattened form can be checked.
        Command::DeepTxn(_) => RequiredPermission::Denied,
        Command::LeaseRevoke(revoke) => {
            let keys = Keys::Attached(LeaseId(revoke.id));
            RequiredPermission::Keys(
                [KeyOperation { operation: Operation::Write, keys }].into_iter().collect(),
            )
        }
        Command::AuthUserGet(get) => RequiredPermission::SelfOrRoot(&get.name),
        Command::AuthRoleGet(get) => RequiredPermission::HolderOrRoot(&get.role),
        Command::AuthEnable(_)
        | Command::AuthDisable(_)
        | Command::AuthUserAdd(_)
        | Command::AuthUserDelete(_)
        | Command::AuthUserChangePassword(_)
        | Command::AuthUserGrantRole(_)
        | Command::AuthUserRevokeRole(_)
        | Command::AuthUserList(_)
        | Command::AuthRoleList(_)
        | Command::AuthRoleAdd(_)
        | Command::AuthRoleDelete(_)
        | Command::AuthRoleGrantPermission(_)
        | Command::AuthRoleRevokePermission(_) => RequiredPermission::Root,
        // The v2 API has users of its own. They are checked before a request is proposed.
        Command::V2(_)
        | Command::Compaction(_)
        | Command::LeaseGrant(_)
        | Command::LeaseCheckpoint(_)
        | Command::Alarm(_)
        | Command::AuthStatus(_)
        | Command::Authenticate(_)
        | Command::ClusterVersionSet(_)
        | Command::ClusterMemberAttrSet(_)
        | Command::DowngradeInfoSet(_)
        | Command::DowngradeVersionTest(_) => RequiredPermission::Nothing,
    }
}

impl<'a> KeyOperation<'a> {
    fn range(operation: Operation, key: &'a [u8], range_end: &'a [u8]) -> Self {
        KeyOperation { operation, keys: Keys::Range { key, range_end } }
    }
}

fn range_operations(range: &pb::RangeRequest) -> KeyOperations<'_> {
    let mut list = KeyOperations::new();
    add_range(range, &mut list);
    list
}

fn put_operations(put: &pb::PutRequest) -> KeyOperations<'_> {
    let mut list = KeyOperations::new();
    add_put(put, &mut list);
    list
}

fn delete_operations(delete: &pb::DeleteRangeRequest) -> KeyOperations<'_> {
    let mut list = KeyOperations::new();
    add_delete(delete, &mut list);
    list
}

/// What is checked in a transaction. Older releases of etcd leave these out.
#[derive(Clone, Copy)]
pub struct TxnChecks {
    pub nested: bool,
    /// The lease and the `prev_kv` of a put.
    pub whole_puts: bool,
}

impl TxnChecks {
    pub const ALL: TxnChecks = TxnChecks { nested: true, whole_puts: true };
}

/// Returns the permission that a transaction needs under `checks`.
pub fn txn_need(txn: &pb::TxnRequest, checks: TxnChecks) -> RequiredPermission<'_> {
    let mut list = KeyOperations::new();
    match add_txn(txn, checks, &mut list) {
        Ok(()) => RequiredPermission::Keys(list),
        Err(UnknownOperation) => RequiredPermission::Denied,
    }
}

/// An operation that this version does not know.
struct UnknownOperation;

fn add_range<'a>(range: &'a pb::RangeRequest, list: &mut KeyOperations<'a>) {
    list.push(KeyOperation::range(Operation::Read, &range.key, &range.range_end));
}

fn add_put<'a>(put: &'a pb::PutRequest, list: &mut KeyOperations<'a>) {
    list.push(KeyOperation::range(Operation::Write, &put.key, &[]));
    if put.lease != 0 {
        // Using a lease requires write access to all keys that are attached to it, since they are
        // deleted together.
        let keys = Keys::Attached(LeaseId(put.lease));
        list.push(KeyOperation { operation: Operation::Write, keys });
    }
    if put.prev_kv {
        list.push(KeyOperation::range(Operation::Read, &put.key, &[]));
    }
}

fn add_delete<'a>(delete: &'a pb::DeleteRangeRequest, list: &mut KeyOperations<'a>) {
    list.push(KeyOperation::range(Operation::Write, &delete.key, &delete.range_end));
    if delete.prev_kv {
        list.push(KeyOperation::range(Operation::Read, &delete.key, &delete.range_end));
    }
}

/// Adds the operations of both branches. A comparison counts as a read, because its outcome reveals
/// the compared keys.
fn add_txn<'a>(
    txn: &'a pb::TxnRequest,
    checks: TxnChecks,
    list: &mut KeyOperations<'a>,
) -> Result<(), UnknownOperation> {
    for compare in &txn.compare {
        list.push(KeyOperation::range(Operation::Read, &compare.key, &compare.range_end));
    }
    for op in txn.success.iter().chain(&txn.failure) {
        match &op.request {
            Some(Op::RequestRange(range)) => add_range(range, list),
            Some(Op::RequestPut(put)) if checks.whole_puts => add_put(put, list),
            Some(Op::RequestPut(put)) => {
                list.push(KeyOperation::range(Operation::Write, &put.key, &[]))
            }
            Some(Op::RequestDeleteRange(delete)) => add_delete(delete, list),
            Some(Op::RequestTxn(nested)) if checks.nested => add_txn(nested, checks, list)?,
            Some(Op::RequestTxn(_)) => {}
            None => return Err(UnknownOperation),
        }
    }
    Ok(())
}

impl AuthStore {
    /// Checks that `caller` has the permission `need`. `leases` must be as of the same applied
    /// entry as this store.
    ///
    /// # Errors
    /// `UserEmpty`, `OldRevision`, `UserNotFound`, `PermissionDenied`, in etcd's order.
    pub fn check(
        &self,
        caller: &Caller,
        need: &RequiredPermission<'_>,
        leases: &LeaseTable,
    ) -> Result<(), AuthError> {
        if !self.enabled {
            return Ok(());
        }
        match need {
            RequiredPermission::Nothing => Ok(()),
            RequiredPermission::User => has_credential(caller),
            RequiredPermission::Root => self.check_root(caller),
            RequiredPermission::Keys(operations) => {
                let trees = &mut Trees::default();
                operations.iter().try_for_each(|it| self.check_operation(caller, it, leases, trees))
            }
            RequiredPermission::UserAndKeys(wanted) => {
                has_credential(caller)?;
                self.check_operation(caller, wanted, leases, &mut Trees::default())
            }
            RequiredPermission::SelfOrRoot(user) => match self.check_root(caller) {
                Err(_) if caller.username == *user => self.user(user).map(|_| ()),
                checked => checked,
            },
            RequiredPermission::HolderOrRoot(role) => match self.check_root(caller) {
                Err(_) if self.has_role(caller, role) => Ok(()),
                checked => checked,
            },
            RequiredPermission::Denied => Err(AuthError::PermissionDenied),
        }
    }

    /// Returns the key ranges on which `caller` may perform `operation`, in the format of
    /// `Ranges::spans`, or `None` if all keys are permitted.
    ///
    /// # Errors
    /// As [`AuthStore::check`], for a request that names keys.
    pub fn permitted_spans(
        &self,
        caller: &Caller,
        operation: Operation,
    ) -> Result<Option<impl Iterator<Item = (&Bytes, &Bytes)>>, AuthError> {
        if !self.enabled {
            return Ok(None);
        }
        let permitted = self.check_user(caller)?;
        Ok((!permitted.everything).then(|| permitted.ranges(operation).spans()))
    }

    /// Whether `user` may currently read a range, regardless of the auth revision of its
    /// credential.
    pub fn may_read(&self, user: &str, key: &[u8], range_end: &[u8]) -> bool {
        let covers = |it: &RangePermissions| {
            it.everything || it.ranges(Operation::Read).cover(key, range_end, &mut Trees::default())
        };
        !self.enabled || self.permitted.get(user).is_some_and(|permitted| covers(permitted))
    }

    /// Checks that `caller` has role root, regardless of the credential's auth revision.
    fn check_root(&self, caller: &Caller) -> Result<(), AuthError> {
        if caller.username.is_empty() {
            return Err(AuthError::UserEmpty);
        }
        let permitted = self.permitted(caller).ok_or(AuthError::UserNotFound)?;
        granted(permitted.everything)
    }

    fn check_operation(
        &self,
        caller: &Caller,
        wanted: &KeyOperation<'_>,
        leases: &LeaseTable,
        trees: &mut Trees,
    ) -> Result<(), AuthError> {
        match wanted.keys {
            Keys::Range { key, range_end } => {
                let permitted = self.check_user(caller)?;
                let ranges = permitted.ranges(wanted.operation);
                granted(permitted.everything || ranges.cover(key, range_end, trees))
            }
            Keys::Attached(id) => match leases.get(id) {
                Some(lease) if lease.key_count() > 0 => {
                    let any_in = |from: &[u8], to: Option<&[u8]>| lease.has_key_in(from, to);
                    self.check_attached(caller, |permitted| {
                        let ranges = permitted.ranges(wanted.operation);
                        ranges.have_all(lease.key_count(), lease.keys(), any_in)
                    })
                }
                _ => Ok(()),
            },
            Keys::AttachedToAny if leases.attached_count() > 0 => {
                let any_in = |from: &[u8], to: Option<&[u8]>| leases.has_attached_in(from, to);
                self.check_attached(caller, |permitted| {
                    let ranges = permitted.ranges(wanted.operation);
                    ranges.have_all(leases.attached_count(), leases.attached(), any_in)
                })
            }
            Keys::AttachedToAny => Ok(()),
        }
    }

    /// Checks access to keys attached to leases. Unlike for explicit keys, role root passes even
    /// with a stale auth revision.
    fn check_attached(
        &self,
        caller: &Caller,
        has_all: impl FnOnce(&RangePermissions) -> bool,
    ) -> Result<(), AuthError> {
        if self.check_root(caller).is_ok() {
            return Ok(());
        }
        granted(has_all(self.check_user(caller)?))
    }

    /// Checks the user of a request that names keys.
    fn check_user(&self, caller: &Caller) -> Result<&RangePermissions, AuthError> {
        has_credential(caller)?;
        if caller.revision < self.revision {
            return Err(AuthError::OldRevision);
        }
        self.permitted(caller).ok_or(AuthError::PermissionDenied)
    }

    fn permitted(&self, caller: &Caller) -> Option<&RangePermissions> {
        self.permitted.get(&caller.username).map(|permitted| &**permitted)
    }

    fn has_role(&self, caller: &Caller, role: &str) -> bool {
        let user = self.users.get(&caller.username);
        user.is_some_and(|user| user.roles.iter().any(|held| held == role))
    }
}

fn granted(granted: bool) -> Result<(), AuthError> {
    if granted { Ok(()) } else { Err(AuthError::PermissionDenied) }
}

fn has_credential(caller: &Caller) -> Result<(), AuthError> {
    if caller.revision == 0 { Err(AuthError::UserEmpty) } else { Ok(()) }
}

#[cfg(test)]
mod model_tests;
#[cfg(test)]
mod tests;
