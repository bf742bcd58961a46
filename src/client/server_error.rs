//! The errors of a server on which clients branch.
//!
//! etcd's protocol identifies an error only by its text: several share a gRPC code, the codes
//! differ between releases, and a watch, a lock and a login report none. This is the one place that
//! reads these texts.

macro_rules! server_errors {
    ($($(#[$doc:meta])* $name:ident = $text:literal,)*) => {
        /// An error that etcd, Quorate or their gRPC libraries send.
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        pub enum ServerError {
            $($(#[$doc])* $name,)*
        }

        const ALL: &[(ServerError, &str)] = &[$((ServerError::$name, $text),)*];
    };
}

server_errors! {
    AuthFailed = "etcdserver: authentication failed",
    NoPasswordUser = "auth: authentication failed, password was given",
    AuthNotEnabled = "etcdserver: authentication is not enabled",
    /// Users or roles have changed since the request was authorized.
    AuthOldRevision = "etcdserver: revision of auth store is old",
    InvalidAuthToken = "etcdserver: invalid auth token",
    /// The request has no token and no client certificate.
    UserEmpty = "etcdserver: user name is empty",
    UserNotFound = "etcdserver: user name not found",
    RoleNotFound = "etcdserver: role name not found",
    RootRoleMissing = "etcdserver: root user does not have root role",
    PermissionDenied = "etcdserver: permission denied",
    Compacted = "required revision has been compacted",
    FutureRevision = "required revision is a future revision",
    NoSpace = "mvcc: database space exceeded",
    LeaseExists = "etcdserver: lease already exists",
    LeaseNotFound = "requested lease not found",
    TooManyOps = "etcdserver: too many operations in txn request",
    RequestTooLarge = "etcdserver: request is too large",
    /// gRPC's own limit.
    MessageTooLarge = "received message larger than max",
    TooManyRequests = "etcdserver: too many requests",
    /// The member cannot serve, and wants the client to try another one.
    NoConnection = "there is no connection available",
    NoLeader = "etcdserver: no leader",
    Learner = "etcdserver: rpc not supported for learner",
    /// The member does not know the cluster version yet.
    NotCapable = "etcdserver: not capable",
    UnknownService = "unknown service",
}

/// The start of the message with which a limit refuses a request.
pub(crate) const LIMIT_REFUSAL: &str = "refused by limit ";

impl ServerError {
    /// Identifies a server's message, also inside other text, such as the reason of a cancelled
    /// watcher.
    pub fn of(message: &str) -> Option<Self> {
        // The refusal by a limit quotes a key or a name, which a client chooses.
        let (message, _quoted) = message.split_once(LIMIT_REFUSAL).unwrap_or((message, ""));
        // The maintenance calls of etcd 3.4 and 3.5 send auth errors with another prefix.
        let respelled = message.strip_prefix("auth: ").map(|rest| format!("etcdserver: {rest}"));
        let matches = |text: &str| message.contains(text) || respelled.as_deref() == Some(text);
        ALL.iter().find(|(_, text)| matches(text)).map(|(error, _)| *error)
    }

    /// Whether a new login may help.
    pub fn is_of_token(self) -> bool {
        matches!(self, Self::InvalidAuthToken | Self::AuthOldRevision | Self::UserEmpty)
    }

    /// Like [`ServerError::of`], for decisions that repeat a write: the whole message has to match.
    pub(crate) fn exactly(message: &str) -> Option<Self> {
        ALL.iter().find(|(_, text)| message == *text).map(|(error, _)| *error)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_text_hides_another() {
        for (error, text) in ALL {
            assert_eq!(ServerError::of(text), Some(*error));
        }
    }

    #[test]
    fn a_text_is_found_in_a_cancel_reason_but_not_in_a_key() {
        let reason = "rpc error: code = PermissionDenied desc = etcdserver: permission denied";
        assert_eq!(ServerError::of(reason), Some(ServerError::PermissionDenied));
        assert_eq!(ServerError::exactly(reason), None);
        assert_eq!(ServerError::of("auth: user name is empty"), Some(ServerError::UserEmpty));
        let refusal = r#"refused by limit a: prefix "/etcdserver: no leader/" would exceed"#;
        assert_eq!(ServerError::of(refusal), None);
    }
}
