//! The errors that clients get: etcd's codes and texts. Clients match on the text.

use std::sync::Arc;

use quorate_core::apply::ApplyError;
use quorate_core::auth::AuthError;
use quorate_core::cluster::downgrade::DowngradeError;
use quorate_core::cluster::membership::MembershipError;
use quorate_core::cluster::reconfig::ReconfigError;
use quorate_core::lease::LeaseError;
use quorate_core::mvcc::ReadError;
use quorate_core::mvcc::txn::TxnError;
use quorate_core::txn_outline::Fault;
use quorate_core::validate::CheckError;
use quorate_telemetry::metrics::Method;
use tonic::{Code, Status};

use crate::actors::request::RequestError;
use crate::runtime::damage::EngineFailure;

/// The class of one of etcd's errors, for the code that branches on it. Several errors share a gRPC
/// code, and locks replace the code, so a status carries its kind as its source.
#[derive(thiserror::Error, Clone, Copy, PartialEq, Eq, Debug)]
#[error("{self:?}")]
pub enum Kind {
    Compacted,
    LeaseNotFound,
    /// The caller is unknown, or lacks a permission.
    Denied,
    /// The member refused the request before proposing it, and may accept a retry.
    Overloaded,
    /// The member is stopping. The request may still be applied.
    Stopped,
    /// The member gave up waiting. The request may still be applied.
    Interrupted,
    Other,
}

impl Kind {
    /// Returns `None` for a status that is none of etcd's errors, such as one of gRPC itself.
    pub fn of(status: &Status) -> Option<Kind> {
        std::error::Error::source(status)?.downcast_ref().copied()
    }

    pub fn status(self, code: Code, text: impl Into<String>) -> Status {
        let mut status = Status::new(code, text);
        status.set_source(Arc::new(self));
        status
    }
}

macro_rules! statuses {
    (@kind) => { Kind::Other };
    (@kind $kind:ident) => { Kind::$kind };
    ($($(#[$doc:meta])* $name:ident = $code:ident $text:literal $(as $kind:ident)?;)*) => {
        $(
            $(#[$doc])*
            pub fn $name() -> Status {
                statuses!(@kind $($kind)?).status(Code::$code, $text)
            }
        )*

        /// Code and text of every status here, for a test.
        #[cfg(test)]
        const ALL: &[(Code, &str)] = &[$((Code::$code, $text)),*];
    };
}

statuses! {
    empty_key = InvalidArgument "etcdserver: key is not provided";
    key_not_found = InvalidArgument "etcdserver: key not found";
    value_provided = InvalidArgument "etcdserver: value is provided";
    lease_provided = InvalidArgument "etcdserver: lease is provided";
    too_many_ops = InvalidArgument "etcdserver: too many operations in txn request";
    /// Specific to Quorate, because etcd has no such limit.
    txn_too_deep = InvalidArgument
        "etcdserver: txn request nests more than 49 levels; put its transactions side by side";
    duplicate_key = InvalidArgument "etcdserver: duplicate key given in txn request";
    invalid_client_api_version = InvalidArgument "etcdserver: invalid client api version";
    invalid_sort_option = InvalidArgument "etcdserver: invalid sort option";
    compacted = OutOfRange "etcdserver: mvcc: required revision has been compacted" as Compacted;
    future_revision = OutOfRange "etcdserver: mvcc: required revision is a future revision";
    no_space = ResourceExhausted "etcdserver: mvcc: database space exceeded";
    lease_not_found = NotFound "etcdserver: requested lease not found" as LeaseNotFound;
    lease_exist = FailedPrecondition "etcdserver: lease already exists";
    lease_ttl_too_large = OutOfRange "etcdserver: too large lease TTL";
    watch_canceled = Cancelled "etcdserver: watch canceled";
    member_exist = FailedPrecondition "etcdserver: member ID already exist";
    peer_url_exist = FailedPrecondition "etcdserver: Peer URLs already exists";
    member_bad_urls = InvalidArgument "etcdserver: given member URLs are invalid";
    member_not_found = NotFound "etcdserver: member not found";
    member_not_learner = FailedPrecondition "etcdserver: can only promote a learner member";
    learner_not_ready = FailedPrecondition
        "etcdserver: can only promote a learner member which is in sync with leader";
    /// The code is `Unknown` for the same reason as in [`too_many_requests`].
    member_not_enough_started = Unknown
        "etcdserver: re-configuration failed due to not enough started members";
    unhealthy = Unavailable "etcdserver: unhealthy cluster";
    too_many_learners = FailedPrecondition "etcdserver: too many learner members in cluster";
    request_too_large = InvalidArgument "etcdserver: request is too large";
    /// The code is `Unknown`, because etcd's server returns the client-side variant of this error.
    too_many_requests = Unknown "etcdserver: too many requests" as Overloaded;
    /// Specific to Quorate, because etcd has no bound. The Go client ends its watches on each error
    /// that it knows by its text, such as [`too_many_requests`].
    too_many_logins = Unavailable
        "etcdserver: too many passwords wait to be checked; try again" as Overloaded;
    root_user_not_exist = FailedPrecondition "etcdserver: root user does not exist";
    root_role_not_exist = FailedPrecondition "etcdserver: root user does not have root role";
    user_already_exist = FailedPrecondition "etcdserver: user name already exists";
    user_empty = InvalidArgument "etcdserver: user name is empty" as Denied;
    /// Specific to Quorate, because etcd has no such limit.
    user_name_too_long = InvalidArgument "etcdserver: user name exceeds 1024 bytes";
    role_name_too_long = InvalidArgument "etcdserver: role name exceeds 1024 bytes";
    user_not_found = FailedPrecondition "etcdserver: user name not found";
    role_already_exist = FailedPrecondition "etcdserver: role name already exists";
    role_not_found = FailedPrecondition "etcdserver: role name not found";
    role_empty = InvalidArgument "etcdserver: role name is empty";
    role_not_granted = FailedPrecondition "etcdserver: role is not granted to the user";
    permission_not_given = InvalidArgument "etcdserver: permission not given";
    permission_not_granted = FailedPrecondition
        "etcdserver: permission is not granted to the role";
    invalid_auth_mgmt = InvalidArgument "etcdserver: invalid auth management";
    no_password_user = Unknown
        "auth: authentication failed, password was given for no password user" as Denied;
    password_too_long = Unknown "bcrypt: password length exceeds 72 bytes";
    auth_failed = InvalidArgument
        "etcdserver: authentication failed, invalid user ID or password" as Denied;
    permission_denied = PermissionDenied "etcdserver: permission denied" as Denied;
    /// etcd has no such error.
    revoke_first = FailedPrecondition "etcdserver: the role would keep its other permission for this range: revoke that first (role revoke-permission), then grant again";
    auth_old_revision = InvalidArgument "etcdserver: revision of auth store is old" as Denied;
    invalid_auth_token = Unauthenticated "etcdserver: invalid auth token" as Denied;
    verify_only = Unknown "auth: token signing attempted with verify-only key";
    auth_not_enabled = FailedPrecondition "etcdserver: authentication is not enabled";
    no_leader = Unavailable "etcdserver: no leader";
    not_leader = FailedPrecondition "etcdserver: not leader";
    leader_changed = Unavailable "etcdserver: leader changed" as Interrupted;
    stopped = Unavailable "etcdserver: server stopped" as Stopped;
    /// Specific to Quorate, beside an older etcd.
    may_differ = Unavailable "etcdserver: member may differ from the etcd members, and serves no keys; use another endpoint";
    /// Specific to Quorate, because etcd does not repair itself.
    damaged = Unavailable "etcdserver: member is damaged and under repair; use another endpoint";
    /// Specific to Quorate's `--audit-log-strict`. The request has not started.
    audit_log_stalled = Unavailable
        "etcdserver: this member cannot write its audit log; use another endpoint";
    /// Specific to Quorate's `--audit-log-strict`.
    audit_line_unsynced = Unknown
        "etcdserver: the request has taken effect, but this member cannot write its audit log";
    revision_lost = Unavailable
        "etcdserver: a compaction or a snapshot removed the revision during a long read; read again";
    timeout = Unavailable "etcdserver: request timed out" as Interrupted;
    timeout_due_to_leader_fail = Unavailable
        "etcdserver: request timed out, possibly due to previous leader failure" as Interrupted;
    timeout_due_to_connection_lost = Unavailable
        "etcdserver: request timed out, possibly due to connection lost" as Interrupted;
    timeout_leader_transfer = Unknown
        "etcdserver: request timed out, leader transfer took too long" as Interrupted;
    timeout_wait_applied_index =
        Unavailable "etcdserver: request timed out, waiting for the applied index took too long" as Interrupted;
    corrupt = DataLoss "etcdserver: corrupt cluster";
    not_supported_for_learner = FailedPrecondition "etcdserver: rpc not supported for learner";
    bad_leader_transferee = FailedPrecondition "etcdserver: bad leader transferee";
    wrong_downgrade_version_format =
        InvalidArgument "etcdserver: wrong downgrade target version format";
    invalid_downgrade_target_version =
        InvalidArgument "etcdserver: invalid downgrade target version";
    cluster_version_unavailable =
        FailedPrecondition "etcdserver: cluster version not found during downgrade";
    downgrade_in_process =
        FailedPrecondition "etcdserver: cluster has a downgrade job in progress";
    canceled = Cancelled "etcdserver: request canceled" as Interrupted;
    unknown_method = Unknown "etcdserver: unknown method";
    proposal_dropped = Unknown "raft proposal dropped" as Overloaded;
}

/// Returns Go's context error. It is not an etcd error, so the lock and election services keep its
/// code instead of changing the code to `Unknown`.
pub fn deadline_exceeded() -> Status {
    Status::deadline_exceeded("context deadline exceeded")
}

/// Whether `status` stands for [`RequestError::NotServing`].
pub fn is_not_serving(status: &Status) -> bool {
    let source = std::error::Error::source(status).and_then(|source| source.downcast_ref());
    matches!(source, Some(RequestError::NotServing))
}

/// Returns a damaged member's error for a call that it has not started.
pub fn damaged_before(method: Method) -> Status {
    match method {
        // The Go client retries these calls only on this text. It retries other calls on any
        // `Unavailable`, or never by itself.
        Method::Put
        | Method::DeleteRange
        | Method::Txn
        | Method::Compact
        | Method::Authenticate => no_connection(),
        _ => damaged(),
    }
}

/// Returns the error on which etcd's Go client retries any unary call at its next endpoint, even a
/// write or a login. The call must have had no effect.
pub fn no_connection() -> Status {
    Status::unavailable("there is no connection available")
}

/// Returns the error for a call that is refused because clients already tie up too much of this
/// member's capacity.
pub fn budget_exceeded() -> Status {
    Kind::Other.status(Code::ResourceExhausted, "etcdserver: too many requests")
}

/// Returns the error for a request whose client has stopped sending it while others wait for its
/// memory.
pub fn request_stalled() -> Status {
    Status::unavailable("the rest of the request did not arrive in time; send it again")
}

/// Returns grpc-go's error for a response of at least `bytes` that exceeds `max`.
pub fn response_too_large(bytes: usize, max: usize) -> Status {
    Status::resource_exhausted(format!(
        "grpc: trying to send message larger than max ({bytes} vs. {max})"
    ))
}

/// Returns the error for an engine that can only reuse free space, and cannot return it to the file
/// system.
pub fn cannot_defragment(engine: &str) -> Status {
    Status::unimplemented(format!(
        "etcdserver: engine {engine} cannot give free space back to the file system, it is used again"
    ))
}

/// A defragmentation needs `bytes` for its copy, and only `room` can be spared.
pub fn no_room_to_defragment(bytes: u64, room: u64) -> Status {
    Status::resource_exhausted(format!(
        "cannot defragment: the copy needs {} MiB, and the disk can spare {} MiB; delete keys and \
         compact first, or make room on the disk",
        bytes.div_ceil(1 << 20),
        room >> 20
    ))
}

/// The disks have room for the tombstones of only `fit` of a delete's `keys` keys.
pub fn no_room_to_delete(keys: u64, fit: u64) -> Status {
    let advice = match fit {
        0 => "compact first, or make room on the disks",
        _ => "delete at most that many, compact, and repeat",
    };
    Status::resource_exhausted(format!(
        "{}: the disks have room to delete {fit} of these {keys} keys; {advice}",
        no_space().message()
    ))
}

/// Translates an error from tonic into the code and text that etcd's gRPC library uses. Returns
/// `None` if the two agree, and for all other errors.
pub fn in_etcds_words(status: &Status) -> Option<Status> {
    let text = status.message();
    let between = |from: &str, to: &str| {
        let rest = text.split_once(from)?.1;
        Some(rest.split_once(to)?.0.to_string())
    };
    match status.code() {
        Code::OutOfRange => between("length too large: found ", " bytes")
            .zip(between("the limit is: ", " bytes"))
            .map(|(found, limit)| {
                let text = format!("grpc: received message larger than max ({found} vs. {limit})");
                Status::resource_exhausted(text)
            }),
        Code::Internal => between("failed to decode Protobuf message: ", "\0")
            .or_else(|| text.strip_prefix("failed to decode Protobuf message: ").map(String::from))
            .map(|why| Status::internal(format!("grpc: error unmarshalling request: {why}"))),
        Code::Unimplemented => between("compressed with `", "`").map(|encoding| {
            let text =
                format!("grpc: Decompressor is not installed for grpc-encoding {encoding:?}");
            Status::unimplemented(text)
        }),
        _ => None,
    }
}

/// Returns the status for a failure of this member that the client cannot fix. The member is
/// stopping because of it.
fn internal(error: &dyn std::fmt::Display) -> Status {
    Status::unknown(error.to_string())
}

/// Converts a core error into the status that a client gets.
pub fn of(error: impl IntoStatus) -> Status {
    error.into_status()
}

/// A substitute for `From`, which the orphan rule forbids because the core errors and `Status` are
/// both from other crates.
pub trait IntoStatus {
    fn into_status(self) -> Status;
}

impl IntoStatus for CheckError {
    fn into_status(self) -> Status {
        match self {
            CheckError::EmptyKey => empty_key(),
            CheckError::InvalidSort => invalid_sort_option(),
            CheckError::ValueProvided => value_provided(),
            CheckError::LeaseProvided => lease_provided(),
            CheckError::TooManyOps => too_many_ops(),
            CheckError::DuplicateKey => duplicate_key(),
            CheckError::EmptyOp => key_not_found(),
            CheckError::UserNameTooLong => user_name_too_long(),
            CheckError::RoleNameTooLong => role_name_too_long(),
        }
    }
}

impl IntoStatus for Fault {
    fn into_status(self) -> Status {
        match self {
            Fault::Invalid(error) => error.into_status(),
            Fault::TooDeep => txn_too_deep(),
        }
    }
}

impl IntoStatus for ReadError {
    fn into_status(self) -> Status {
        match self {
            ReadError::Compacted { .. } => compacted(),
            ReadError::Future { .. } => future_revision(),
            _ if self.is_damage() => damaged(),
            _ => internal(&self),
        }
    }
}

impl IntoStatus for TxnError {
    fn into_status(self) -> Status {
        match self {
            TxnError::LeaseNotFound(_) => lease_not_found(),
            TxnError::KeyNotFound => key_not_found(),
            TxnError::Read(error) => error.into_status(),
        }
    }
}

impl IntoStatus for ApplyError {
    fn into_status(self) -> Status {
        match self {
            ApplyError::Compacted { .. } => compacted(),
            ApplyError::FutureRevision { .. } => future_revision(),
            ApplyError::KeyNotFound => key_not_found(),
            ApplyError::LeaseNotFound(_) | ApplyError::Lease(LeaseError::NotFound(_)) => {
                lease_not_found()
            }
            ApplyError::Lease(LeaseError::Exists(_)) => lease_exist(),
            ApplyError::Lease(LeaseError::TtlTooLarge { .. }) => lease_ttl_too_large(),
            ApplyError::Unknown => timeout(),
            ApplyError::NoSpace => no_space(),
            ApplyError::Corrupt => corrupt(),
            ApplyError::Auth(error) => error.into_status(),
            ApplyError::Membership(error) => match error {
                MembershipError::Removed(_) | MembershipError::NotFound(_) => member_not_found(),
                MembershipError::IdExists(_) => member_exist(),
                MembershipError::PeerUrlExists(_) => peer_url_exist(),
                MembershipError::NotLearner(_) => member_not_learner(),
                MembershipError::TooManyLearners(_) => too_many_learners(),
                MembershipError::Malformed(_) => internal(&error),
            },
            ApplyError::UnknownAlarmAction(_) => Status::invalid_argument(self.to_string()),
            // v2 clients do not use gRPC, so the code does not matter.
            ApplyError::V2(_) => Status::unknown(self.to_string()),
        }
    }
}

impl IntoStatus for AuthError {
    fn into_status(self) -> Status {
        match self {
            AuthError::NotEnabled => auth_not_enabled(),
            AuthError::RootUserNotExist => root_user_not_exist(),
            AuthError::RootRoleNotExist => root_role_not_exist(),
            AuthError::UserEmpty => user_empty(),
            AuthError::UserAlreadyExist => user_already_exist(),
            AuthError::UserNotFound => user_not_found(),
            AuthError::NoPasswordUser => no_password_user(),
            AuthError::RoleEmpty => role_empty(),
            AuthError::RoleAlreadyExist => role_already_exist(),
            AuthError::RoleNotFound => role_not_found(),
            AuthError::RoleNotGranted => role_not_granted(),
            AuthError::PermissionNotGiven => permission_not_given(),
            AuthError::PermissionNotGranted => permission_not_granted(),
            AuthError::InvalidManagement => invalid_auth_mgmt(),
            AuthError::AuthFailed => auth_failed(),
            AuthError::PermissionDenied => permission_denied(),
            AuthError::OldRevision => auth_old_revision(),
        }
    }
}

impl IntoStatus for ReconfigError {
    fn into_status(self) -> Status {
        match self {
            ReconfigError::NotEnoughStarted => member_not_enough_started(),
            ReconfigError::Unhealthy => unhealthy(),
        }
    }
}

impl IntoStatus for DowngradeError {
    fn into_status(self) -> Status {
        match self {
            DowngradeError::Format(_) => wrong_downgrade_version_format(),
            DowngradeError::Undecided => cluster_version_unavailable(),
            DowngradeError::Target { .. } => invalid_downgrade_target_version(),
            DowngradeError::InProgress(_) => downgrade_in_process(),
            DowngradeError::V2Keys { .. } => {
                Status::failed_precondition(format!("etcdserver: {self}"))
            }
        }
    }
}

impl From<RequestError> for Status {
    fn from(error: RequestError) -> Self {
        match error {
            RequestError::Apply(error) => error.into_status(),
            RequestError::Reconfig(error) => error.into_status(),
            RequestError::OverQuota => no_space(),
            RequestError::Transferring | RequestError::Outdated => proposal_dropped(),
            RequestError::NoLeader => deadline_exceeded(),
            RequestError::NotServing => {
                let mut status = no_connection();
                status.set_source(Arc::new(error));
                status
            }
            RequestError::InDoubt => may_differ(),
            RequestError::TimedOut => timeout(),
            RequestError::LeaderFailed => timeout_due_to_leader_fail(),
            RequestError::ConnectionLost => timeout_due_to_connection_lost(),
            RequestError::NotApplied => timeout_wait_applied_index(),
            RequestError::TooManyRequests => too_many_requests(),
            RequestError::TooLarge => request_too_large(),
            RequestError::Stopped => stopped(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn texts_are_distinct_and_begin_as_clients_expect() {
        let mut seen = std::collections::HashSet::new();
        for (code, text) in ALL {
            assert!(seen.insert(text), "{text} twice");
            assert!(*code != Code::Ok);
            let plain = [
                "not a primary lessor",
                "raft proposal dropped",
                "auth: authentication failed, password was given for no password user",
                "bcrypt: password length exceeds 72 bytes",
                "auth: token signing attempted with verify-only key",
            ];
            assert!(text.starts_with("etcdserver: ") || plain.contains(text), "{text}");
        }
    }
}
