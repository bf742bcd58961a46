//! Identifies the visitor, and handles logins.

use quorate_client::{Client, ServerError, methods};
use quorate_health::Mode;
use quorate_health::leader::is_leaderless;
use quorate_proto::etcdserverpb as pb;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::tokens::Tokens;
use super::users::{Permission, ROOT, permissions_of, roles_of};
use crate::error::{Code, Error};
use crate::host::Visitor;
use crate::json::Id;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SessionRequest {
    /// The user of a token that did not come from the `login` route.
    user: Option<String>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Session {
    mode: Mode,
    /// The member that serves the page.
    member: Option<Id>,
    version: &'static str,
    auth_enabled: bool,
    needs_login: bool,
    /// A login is needed, but cannot succeed without a leader.
    login_blocked: bool,
    user: Option<String>,
    root: bool,
    permissions: Vec<Permission>,
    command: Vec<String>,
    backup: Option<Value>,
}

/// The visitor's level of access to the cluster.
enum Standing {
    /// Authentication is off.
    Open,
    Stranger,
    Root,
    User(Vec<Permission>),
}

pub async fn session(visitor: &Visitor, request: SessionRequest) -> Result<Session, Error> {
    let user =
        visitor.access.user.clone().or(request.user.filter(|_| visitor.access.token.is_some()));
    let status = visitor.access.client.call(methods::STATUS, &pb::StatusRequest {}).await;
    let member = status.as_ref().ok().and_then(|status| Id::some(status.header?.member_id));
    let standing = async { standing(visitor, user.as_deref(), status?.leader != 0).await };
    let standing = match standing.await {
        Err(error) if error.code == Code::Login => Standing::Stranger,
        // This happens with a client certificate that has no name.
        Err(error) if error.code == Code::Denied && user.is_none() => Standing::Stranger,
        standing => standing?,
    };
    let user = user.filter(|_| matches!(standing, Standing::Root | Standing::User(_)));
    let mut command = vec!["quorate".to_owned(), "ctl".to_owned()];
    command.extend(visitor.flags.iter().cloned());
    if visitor.access.token.is_some() || visitor.has_password {
        command.extend(user.iter().map(|user| format!("--user={user}")));
    }
    let needs_login = matches!(standing, Standing::Stranger);
    let login_blocked = needs_login && is_leaderless(&visitor.access).await;
    Ok(Session {
        mode: visitor.access.mode,
        member: member.filter(|_| visitor.access.mode == Mode::Member),
        version: env!("CARGO_PKG_VERSION"),
        auth_enabled: !matches!(standing, Standing::Open),
        needs_login,
        login_blocked,
        user,
        root: matches!(standing, Standing::Open | Standing::Root),
        permissions: match standing {
            Standing::User(permissions) => permissions,
            _ => Vec::new(),
        },
        command,
        backup: (visitor.backup.as_ref())
            .map(|backup| json!({ "location": backup.location, "flags": backup.flags })),
    })
}

async fn standing(
    visitor: &Visitor,
    user: Option<&str>,
    has_leader: bool,
) -> Result<Standing, Error> {
    let client = &visitor.access.client;
    // Reading users needs a quorum, but the page has to open without one, when it is needed most.
    // So the access level is guessed. The guess only affects the UI, and the cluster still checks
    // each call.
    if !has_leader {
        return Ok(if user.is_some() { Standing::User(Vec::new()) } else { Standing::Open });
    }
    if !is_auth_enabled(visitor).await? {
        return Ok(Standing::Open);
    }
    let Some(user) = user else {
        return match client.call(methods::USER_LIST, &pb::AuthUserListRequest {}).await {
            Ok(_) => Ok(Standing::Root),
            Err(error) => match Error::from(error) {
                error if error.code != Code::Denied => Err(error),
                _ if visitor.access.token.is_some() => Ok(Standing::User(Vec::new())),
                _ => Ok(Standing::Stranger),
            },
        };
    };
    let roles = match roles_of(client, user).await {
        // The name in a certificate may not be an existing user.
        Err(error) if error.is(ServerError::UserNotFound) => {
            return Ok(Standing::Stranger);
        }
        roles => roles?,
    };
    if roles.iter().any(|role| role == ROOT) {
        return Ok(Standing::Root);
    }
    let mut permissions = Vec::new();
    for role in roles {
        for permission in permissions_of(client, &role).await? {
            if !permissions.contains(&permission) {
                permissions.push(permission);
            }
        }
    }
    Ok(Standing::User(permissions))
}

pub(super) async fn is_auth_enabled(visitor: &Visitor) -> Result<bool, Error> {
    let client = &visitor.access.client;
    let error = match client.call(methods::AUTH_STATUS, &pb::AuthStatusRequest {}).await {
        Ok(status) => return Ok(status.enabled),
        Err(error) => Error::from(error),
    };
    match error.code {
        // etcd 3.5 and 3.6 allow this call only for root.
        Code::Denied => Ok(true),
        // etcd 3.4 lacks this call, but rejects a login with a distinct message while
        // authentication is off.
        Code::Unsupported => {
            let refused = client.call(methods::AUTHENTICATE, &Default::default()).await.err();
            match refused.map(Error::from) {
                Some(error) if error.is(ServerError::AuthNotEnabled) => Ok(false),
                Some(error) if error.code != Code::Login => Err(error),
                _ => Ok(true),
            }
        }
        _ => Err(error),
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LoginRequest {
    user: String,
    password: String,
}

pub async fn login(
    tokens: &Tokens,
    client: Result<Client, Error>,
    LoginRequest { user, password }: LoginRequest,
) -> Result<Value, Error> {
    let request = pb::AuthenticateRequest { name: user, password };
    let token = client?.call(methods::AUTHENTICATE, &request).await?.token;
    Ok(json!({ "token": tokens.issue(&request.name, &token) }))
}
