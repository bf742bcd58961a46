//! `/v2/auth`: the users and roles of the v2 API. They do not apply to the v3 API.

use std::sync::Arc;

use axum::body::Body;
use axum::extract::Request;
use axum::response::Response;
use http::{Method, StatusCode};
use http_body_util::{BodyExt, Limited};
use quorate_core::apply::ApplyError;
use quorate_core::command::V2Request;
use quorate_core::v2::{
    AccountError, Accounts, Code, GUEST, Permissions, ROOT, Role, Tree, User, delete_role,
    delete_user, directories, put_enabled, put_role, put_user,
};
use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::reply::{failed, json, message, unauthorized, with_cluster};
use crate::access::Access;
use crate::actors::request::RequestError;
use crate::admission::address_of;
use crate::api::http::response::{json_string, method_not_allowed, not_found};
use crate::audit::{Action, KeyOp, Notes, Subject};
use crate::member::Member;

const BODY_MAX: usize = 1 << 20;

/// Why a request about users or roles failed.
enum HandlerError {
    Refused(AccountError),
    /// The request itself is wrong.
    Request(&'static str),
    Failed(String),
}

impl From<AccountError> for HandlerError {
    fn from(refusal: AccountError) -> Self {
        HandlerError::Refused(refusal)
    }
}

impl From<RequestError> for HandlerError {
    fn from(error: RequestError) -> Self {
        HandlerError::Failed(error.to_string())
    }
}

impl HandlerError {
    fn response(self) -> Response {
        match self {
            HandlerError::Refused(refusal) => {
                let status = StatusCode::from_u16(refusal.status());
                message(status.expect("every refusal has a status"), &refusal.to_string())
            }
            HandlerError::Request(text) => message(StatusCode::BAD_REQUEST, text),
            HandlerError::Failed(error) => failed(&error),
        }
    }
}

type Answer = Result<Response, HandlerError>;

/// A user as a client sends it.
#[derive(Deserialize, Default)]
#[serde(default)]
struct SentUser {
    user: String,
    password: String,
    roles: Option<Vec<String>>,
    grant: Option<Vec<String>>,
    revoke: Option<Vec<String>>,
}

impl SentUser {
    fn describe(&self, subject: &mut Subject) {
        for (name, roles) in
            [("roles", &self.roles), ("grant", &self.grant), ("revoke", &self.revoke)]
        {
            subject.list(name, roles.iter().flatten().map(String::as_str));
        }
    }
}

/// A role as a client sends it.
#[derive(Deserialize, Default)]
#[serde(default)]
struct SentRole {
    role: String,
    permissions: Permissions,
    grant: Option<Permissions>,
    revoke: Option<Permissions>,
}

impl SentRole {
    fn describe(&self, subject: &mut Subject) {
        let granted = self.grant.iter().chain([&self.permissions]).map(|it| (Action::Grant, it));
        for (action, Permissions { kv }) in
            granted.chain(self.revoke.iter().map(|it| (Action::Revoke, it)))
        {
            for (permission, patterns) in [("READ", &kv.read), ("WRITE", &kv.write)] {
                for pattern in patterns.iter().flatten() {
                    let mut op = KeyOp::new(action, pattern.as_bytes(), b"");
                    op.permission = Some(permission);
                    subject.key(op);
                }
            }
        }
    }
}

fn has_patterns(permissions: &Permissions) -> bool {
    let kv = &permissions.kv;
    kv.read.iter().chain(&kv.write).any(|patterns| !patterns.is_empty())
}

/// Handles a request. `rest` is its path after `/v2/auth`.
pub async fn serve(access: &Arc<Access>, request: Request, rest: &[u8]) -> Response {
    let rest = String::from_utf8_lossy(rest).into_owned();
    let parts: Vec<&str> = rest.split('/').skip(1).collect();
    let name = match parts[..] {
        ["enable"] => None,
        ["users" | "roles"] | ["users" | "roles", ""] => None,
        ["users" | "roles", name] | ["users" | "roles", name, ""] => Some(name),
        ["users" | "roles", ..] => return message(StatusCode::BAD_REQUEST, "Invalid path"),
        _ => return not_found().await,
    };
    let is_enable = parts[0] == "enable";
    let (head, body) = request.into_parts();
    let methods = [Method::GET, Method::PUT, Method::DELETE];
    if name.is_none() && !is_enable && head.method != Method::GET {
        return method_not_allowed("GET");
    } else if !methods.contains(&head.method) {
        return method_not_allowed("GET,PUT,DELETE");
    }
    if !(is_enable && head.method == Method::GET) {
        match access.permit_v2_administration(&head, address_of(&head.extensions)).await {
            Ok(true) => {}
            Ok(false) => return unauthorized(),
            Err(error) => return failed(&error),
        }
    }
    let (member, notes) = (&access.member, Notes::of(&head.extensions));
    let answer = match (parts[0], name) {
        ("enable", _) => enable(member, &head.method).await,
        ("users", None) => Ok(users(&tree(member))),
        ("users", Some(name)) => user(access, &head.method, name, body, &notes).await,
        (_, None) => Ok(roles(&tree(member))),
        (_, Some(name)) => role(member, &head.method, name, body, &notes).await,
    };
    with_cluster(member, answer.unwrap_or_else(HandlerError::response))
}

/// Returns this member's local copy of the v2 tree.
fn tree(member: &Member) -> Tree {
    member.now().v2.tree().clone()
}

/// Returns the v2 tree after a read-index round, so that it includes all earlier commits.
async fn newest(member: &Arc<Member>) -> Result<Tree, RequestError> {
    member.read_index().await?;
    Ok(tree(member))
}

/// Proposes `request`, after creating the directories for users and roles if necessary. The error
/// code `expected` is reported as `refusal`.
async fn change(
    member: &Arc<Member>,
    request: V2Request,
    expected: Code,
    refusal: AccountError,
) -> Result<(), HandlerError> {
    let directories = if Accounts(&tree(member)).have_directories() {
        Vec::new()
    } else {
        directories().to_vec()
    };
    for directory in directories {
        match member.propose_v2(directory).await {
            Err(RequestError::Apply(ApplyError::V2(error))) if error.code == Code::KeyExists => {}
            made => {
                made?;
            }
        }
    }
    match member.propose_v2(request).await {
        Err(RequestError::Apply(ApplyError::V2(error))) if error.code == expected => {
            Err(refusal.into())
        }
        made => {
            made?;
            Ok(())
        }
    }
}

async fn body<T: DeserializeOwned>(body: Body) -> Result<T, HandlerError> {
    let invalid = HandlerError::Request("Invalid JSON in request body.");
    let Ok(read) = Limited::new(body, BODY_MAX).collect().await else { return Err(invalid) };
    // Like Go's decoder, ignore everything after the first value.
    let bytes = read.to_bytes();
    let mut values = serde_json::Deserializer::from_slice(&bytes).into_iter();
    values.next().and_then(Result::ok).ok_or(invalid)
}

async fn enable(member: &Arc<Member>, method: &Method) -> Answer {
    let now = tree(member);
    let accounts = Accounts(&now);
    let is_on = match *method {
        Method::GET => {
            let text = format!("{{\"enabled\":{}}}\n", accounts.are_enabled());
            return Ok(json(StatusCode::OK, text));
        }
        Method::PUT => {
            if accounts.are_enabled() {
                return Err(AccountError::Enabled.into());
            }
            // If the linearizable read fails, report that there is no root user: without a quorum,
            // the member cannot confirm that one exists.
            let newest = newest(member).await.map_err(|_| AccountError::NoRootUser)?;
            if Accounts(&newest).check_enable()? {
                let guest = put_role(&Role::unlimited(GUEST), false);
                let exists = AccountError::RoleExists(GUEST.to_owned());
                change(member, guest, Code::KeyExists, exists).await?;
            }
            true
        }
        _ => {
            accounts.check_disable()?;
            false
        }
    };
    change(member, put_enabled(is_on), Code::KeyNotFound, AccountError::NoRootUser).await?;
    Ok(json(StatusCode::OK, ""))
}

/// Returns the JSON of a user with its roles. Roles that do not exist are omitted.
fn with_roles(accounts: Accounts<'_>, user: &User) -> String {
    let roles = user.roles.iter().flatten().filter_map(|name| accounts.role(name).ok());
    let roles: Vec<String> = roles.map(|role| text(role.to_json())).collect();
    let name = json_string(&user.name);
    match roles.is_empty() {
        true => format!("{{\"user\":{name}}}"),
        false => format!("{{\"user\":{name},\"roles\":[{}]}}", roles.join(",")),
    }
}

fn text(json: Vec<u8>) -> String {
    String::from_utf8(json).expect("JSON is text")
}

fn users(tree: &Tree) -> Response {
    let accounts = Accounts(tree);
    let users = accounts.users().into_iter().filter_map(|name| accounts.user(&name).ok());
    let users: Vec<String> = users.map(|user| with_roles(accounts, &user)).collect();
    let list = if users.is_empty() { "null".to_owned() } else { format!("[{}]", users.join(",")) };
    json(StatusCode::OK, format!("{{\"users\":{list}}}\n"))
}

fn roles(tree: &Tree) -> Response {
    let accounts = Accounts(tree);
    let roles = accounts.roles().into_iter().filter_map(|name| accounts.role(&name).ok());
    let roles: Vec<String> = roles.map(|role| text(role.to_json())).collect();
    json(StatusCode::OK, format!("{{\"roles\":[{}]}}\n", roles.join(",")))
}

async fn user(
    access: &Arc<Access>,
    method: &Method,
    name: &str,
    sent: Body,
    notes: &Notes,
) -> Answer {
    let member = &access.member;
    match *method {
        Method::GET => {
            let now = tree(member);
            let accounts = Accounts(&now);
            let user = accounts.user(name)?;
            for role in user.roles.iter().flatten() {
                accounts.role(role)?;
            }
            Ok(json(StatusCode::OK, with_roles(accounts, &user) + "\n"))
        }
        Method::PUT => {
            let sent: SentUser = body(sent).await?;
            notes.add(|record| sent.describe(&mut record.subject));
            put_a_user(access, name, sent).await
        }
        _ => {
            Accounts(&tree(member)).check_delete_user(name)?;
            let missing = AccountError::NoUserToDelete(name.to_owned());
            change(member, delete_user(name), Code::KeyNotFound, missing).await?;
            Ok(json(StatusCode::OK, ""))
        }
    }
}

async fn put_a_user(access: &Arc<Access>, name: &str, sent: SentUser) -> Answer {
    let SentUser { user, password, roles, grant, revoke } = sent;
    if user != name {
        return Err(HandlerError::Request("User JSON name does not match the name in the URL"));
    }
    let [roles, grant, revoke] = [roles, grant, revoke].map(Option::unwrap_or_default);
    let is_update = !grant.is_empty() || !revoke.is_empty();
    if is_update && !roles.is_empty() {
        return Err(HandlerError::Request("User JSON contains both roles and grant/revoke"));
    }
    let member = &access.member;
    let known = Accounts(&newest(member).await?).user(name);
    let hash = match password.is_empty() {
        true => None,
        false => {
            let hash = access.hash_v2(password).await;
            Some(hash.map_err(|error| HandlerError::Failed(error.message().to_owned()))?)
        }
    };
    let (user, exists, status) = match known {
        Err(missing) if is_update => return Err(missing.into()),
        Ok(user) if is_update || roles.is_empty() => {
            (user.changed(hash, &grant, &revoke)?, true, StatusCode::OK)
        }
        // Propose a creation even if the lookup above found the user. The entry fails at apply if
        // the user exists by then.
        _ => {
            let status = if roles.is_empty() { StatusCode::CREATED } else { StatusCode::OK };
            let roles = (!roles.is_empty()).then_some(roles);
            (User::new(name, hash, roles)?, false, status)
        }
    };
    let (code, refusal) = match exists {
        true => (Code::KeyNotFound, AccountError::NoUser(name.to_owned())),
        false => (Code::KeyExists, AccountError::UserExists(name.to_owned())),
    };
    change(member, put_user(&user, exists), code, refusal).await?;
    let shown = User { password: String::new(), ..user };
    Ok(json(status, text(shown.to_json()) + "\n"))
}

async fn role(
    member: &Arc<Member>,
    method: &Method,
    name: &str,
    sent: Body,
    notes: &Notes,
) -> Answer {
    match *method {
        Method::GET => {
            let role = Accounts(&tree(member)).role(name)?;
            Ok(json(StatusCode::OK, text(role.to_json()) + "\n"))
        }
        Method::PUT => {
            let sent: SentRole = body(sent).await?;
            notes.add(|record| sent.describe(&mut record.subject));
            put_a_role(member, name, sent).await
        }
        _ if name == ROOT => Err(AccountError::RootRole.into()),
        _ => {
            let missing = AccountError::NoRoleToDelete(name.to_owned());
            change(member, delete_role(name), Code::KeyNotFound, missing).await?;
            Ok(json(StatusCode::OK, ""))
        }
    }
}

async fn put_a_role(member: &Arc<Member>, name: &str, sent: SentRole) -> Answer {
    let SentRole { role, permissions, grant, revoke } = sent;
    if role != name {
        return Err(HandlerError::Request("Role JSON name does not match the name in the URL"));
    }
    let is_update = [&grant, &revoke].into_iter().flatten().any(has_patterns);
    if is_update && has_patterns(&permissions) {
        return Err(HandlerError::Request("Role JSON contains both permissions and grant/revoke"));
    }
    if name == ROOT {
        return Err(AccountError::RootRole.into());
    }
    let (role, status) = if is_update {
        let known = Accounts(&newest(member).await?).role(name)?;
        (known.changed(grant.as_ref(), revoke.as_ref())?, StatusCode::OK)
    } else {
        (Role { name: name.to_owned(), permissions }, StatusCode::CREATED)
    };
    let (code, refusal) = match is_update {
        true => (Code::KeyNotFound, AccountError::NoRole(name.to_owned())),
        false => (Code::KeyExists, AccountError::RoleExists(name.to_owned())),
    };
    change(member, put_role(&role, is_update), code, refusal).await?;
    Ok(json(status, text(role.to_json()) + "\n"))
}
