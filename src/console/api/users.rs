//! Users, roles and their permissions.

use futures_util::{StreamExt, TryStreamExt, stream};
use quorate_client::{Client, ServerError, methods};
use quorate_inspect::span::Span;
use quorate_proto::authpb::{self, permission::Type};
use quorate_proto::etcdserverpb as pb;
use serde::Serialize;
use serde_json::{Value, json};

use super::CALLS_AT_ONCE;
use super::session::is_auth_enabled;
use crate::error::Error;
use crate::host::Visitor;
use crate::json::Base64;

pub const ROOT: &str = "root";

#[derive(PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Permission {
    access: &'static str,
    key: Base64,
    kind: &'static str,
    range_end: Base64,
}

impl From<authpb::Permission> for Permission {
    fn from(granted: authpb::Permission) -> Self {
        let (kind, key): (_, &[u8]) = match (&granted.key[..], &granted.range_end[..]) {
            (key, []) => ("key", key),
            ([] | [0], [0]) => ("prefix", &[][..]),
            (key, end) if end == Span::prefix(key).range_end() => ("prefix", key),
            (key, [0]) => ("from", key),
            (key, _) => ("range", key),
        };
        let access = match granted.perm_type() {
            Type::Read => "read",
            Type::Write => "write",
            Type::Readwrite => "readwrite",
        };
        Permission { access, key: Base64::of(key), kind, range_end: Base64::of(&granted.range_end) }
    }
}

pub async fn roles_of(client: &Client, user: &str) -> Result<Vec<String>, Error> {
    let request = pb::AuthUserGetRequest { name: user.to_owned() };
    Ok(client.call(methods::USER_GET, &request).await?.roles)
}

pub async fn permissions_of(client: &Client, role: &str) -> Result<Vec<Permission>, Error> {
    let request = pb::AuthRoleGetRequest { role: role.to_owned() };
    match client.call(methods::ROLE_GET, &request).await {
        Ok(role) => Ok(role.perm.into_iter().map(Permission::from).collect()),
        // A user can have the role `root` even if that role is not defined.
        Err(failed) if failed.error.is(ServerError::RoleNotFound) => Ok(Vec::new()),
        Err(failed) => Err(failed.into()),
    }
}

pub async fn list(visitor: &Visitor) -> Result<Value, Error> {
    let client = &visitor.access.client;
    let users = client.call(methods::USER_LIST, &pb::AuthUserListRequest {}).await?.users;
    let users = stream::iter(users).map(|name| async move {
        Ok::<_, Error>(json!({ "roles": roles_of(client, &name).await?, "name": name }))
    });
    let users: Vec<_> = users.buffered(CALLS_AT_ONCE).try_collect().await?;
    let roles = client.call(methods::ROLE_LIST, &pb::AuthRoleListRequest {}).await?.roles;
    let roles = stream::iter(roles).map(|name| async move {
        Ok::<_, Error>(json!({ "permissions": permissions_of(client, &name).await?, "name": name }))
    });
    let roles: Vec<_> = roles.buffered(CALLS_AT_ONCE).try_collect().await?;
    Ok(json!({ "authEnabled": is_auth_enabled(visitor).await?, "users": users, "roles": roles }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_is_named_as_it_was_granted() {
        for (key, end, kind, shown) in [
            ("a", "", "key", "a"),
            ("a/", "a0", "prefix", "a/"),
            ("\0", "\0", "prefix", ""),
            ("a", "\0", "from", "a"),
            ("a", "c", "range", "a"),
        ] {
            let granted =
                authpb::Permission { perm_type: 0, key: key.into(), range_end: end.into() };
            let permission = Permission::from(granted);
            assert_eq!((permission.kind, &permission.key.0[..]), (kind, shown.as_bytes()));
        }
    }
}
