//! Recognises the requests that would stop an etcd, or make it differ, once they are in the log.

use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::AlarmType;
use quorate_proto::etcdserverpb::alarm_request::AlarmAction;

use super::Rule;
use crate::cluster::membership::Version;
use crate::command::Command;
use crate::lenient::unescaped;

/// Why a request must not be proposed beside an etcd.
#[derive(thiserror::Error, Clone, Copy, PartialEq, Eq, Debug)]
pub enum Harm {
    /// etcd before 3.4.25 panics.
    #[error("etcdserver: permission not given")]
    NoPermission,
    /// etcd 3.5 panics at an unknown kind, and etcd 3.4 stores the kind `NONE`.
    #[error("etcd before 3.6 cannot apply an alarm of kind {0}: raise NOSPACE or CORRUPT")]
    AlarmKind(i32),
    /// etcd would take the escaped form for the name.
    #[error("the name stands for bytes that are not UTF-8: send those to an etcd member")]
    EscapedName,
}

impl Harm {
    /// The harm of `command` in a cluster of this `version`.
    pub fn of(command: &Command, version: Option<Version>) -> Option<Harm> {
        let names: [&str; 2] = match command {
            Command::Alarm(pb::AlarmRequest { action, alarm, .. }) => {
                let is_known =
                    [AlarmType::Nospace as i32, AlarmType::Corrupt as i32].contains(alarm);
                let is_harmless = *action != AlarmAction::Activate as i32
                    || is_known
                    || version.is_some_and(|version| Rule::AllAlarms.is_in(version));
                return (!is_harmless).then_some(Harm::AlarmKind(*alarm));
            }
            Command::AuthRoleGrantPermission(grant) if grant.perm.is_none() => {
                return Some(Harm::NoPermission);
            }
            Command::AuthUserAdd(pb::AuthUserAddRequest { name, .. })
            | Command::AuthUserDelete(pb::AuthUserDeleteRequest { name })
            | Command::AuthUserChangePassword(pb::AuthUserChangePasswordRequest { name, .. })
            | Command::AuthRoleAdd(pb::AuthRoleAddRequest { name })
            | Command::AuthRoleDelete(pb::AuthRoleDeleteRequest { role: name })
            | Command::AuthRoleGrantPermission(pb::AuthRoleGrantPermissionRequest {
                name, ..
            })
            | Command::AuthRoleRevokePermission(pb::AuthRoleRevokePermissionRequest {
                role: name,
                ..
            }) => [name, ""],
            Command::AuthUserGrantRole(grant) => [&grant.user, &grant.role],
            Command::AuthUserRevokeRole(revoke) => [&revoke.name, &revoke.role],
            _ => return None,
        };
        names.iter().any(|name| unescaped(name) != name.as_bytes()).then_some(Harm::EscapedName)
    }
}
