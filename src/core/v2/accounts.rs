//! Users and roles of the v2 API, which are stored in the tree below `/2`, and their permissions.
//!
//! They protect only the v2 API, and are separate from the users and roles of the v3 API. The
//! member that receives a request checks it against its own tree; nothing is checked when an entry
//! is applied. A change of users or roles takes one [`V2Request`] or several, and the directories
//! that [`directories`] creates have to exist first.

use std::collections::BTreeSet;

use serde::Deserialize;

use super::json;
use super::path::Path;
use super::time::Timestamp;
use super::tree::Tree;
use crate::command::V2Request;

/// The user that must exist before authentication can be enabled, and the role that permits
/// everything.
pub const ROOT: &str = "root";
/// The role of requests without a user.
pub const GUEST: &str = "guest";

/// Why a call about users or roles is refused. The messages are etcd's.
#[derive(thiserror::Error, Clone, PartialEq, Eq, Debug)]
pub enum AccountError {
    #[error("auth: User {0} does not exist.")]
    NoUser(String),
    #[error("auth: User {0} does not exist")]
    NoUserToDelete(String),
    #[error("auth: Role {0} does not exist.")]
    NoRole(String),
    #[error("auth: Role {0} doesn't exist.")]
    NoRoleToDelete(String),
    #[error("auth: User {0} already exists.")]
    UserExists(String),
    #[error("auth: Role {0} already exists.")]
    RoleExists(String),
    #[error("auth: Cannot create user {0} with an empty password")]
    EmptyPassword(String),
    #[error("auth: Granting duplicate role {role} for user {user}")]
    RoleGranted { user: String, role: String },
    #[error("auth: Revoking ungranted role {role} for user {user}")]
    RoleNotGranted { user: String, role: String },
    #[error("auth: Granting duplicate {kind} permission {pattern}")]
    PatternGranted { kind: &'static str, pattern: String },
    #[error("auth: User not updated. Use grant/revoke/password to update the user.")]
    UserUnchanged,
    #[error("auth: Role not updated. Use grant/revoke to update the role.")]
    RoleUnchanged,
    #[error("auth: Cannot modify role root: is root role.")]
    RootRole,
    #[error("auth: Cannot delete root user while auth is enabled.")]
    RootUser,
    #[error("auth: No root user available, please create one")]
    NoRootUser,
    #[error("auth: already enabled")]
    Enabled,
    #[error("auth: already disabled")]
    Disabled,
}

impl AccountError {
    /// The status of the HTTP response.
    pub const fn status(&self) -> u16 {
        match self {
            AccountError::NoUser(_)
            | AccountError::NoUserToDelete(_)
            | AccountError::NoRole(_)
            | AccountError::NoRoleToDelete(_) => 404,
            AccountError::EmptyPassword(_)
            | AccountError::UserUnchanged
            | AccountError::RoleUnchanged => 400,
            AccountError::RootRole | AccountError::RootUser => 403,
            AccountError::UserExists(_)
            | AccountError::RoleExists(_)
            | AccountError::RoleGranted { .. }
            | AccountError::RoleNotGranted { .. }
            | AccountError::PatternGranted { .. }
            | AccountError::NoRootUser
            | AccountError::Enabled
            | AccountError::Disabled => 409,
        }
    }
}

/// A user as it is stored.
#[derive(Clone, PartialEq, Eq, Default, Deserialize, Debug)]
pub struct User {
    #[serde(rename = "user")]
    pub name: String,
    /// A bcrypt hash of cost 10; empty where a reply leaves it out.
    #[serde(default)]
    pub password: String,
    /// `None` until the user has been given a role; etcd distinguishes this from an empty list.
    #[serde(default)]
    pub roles: Option<Vec<String>>,
}

impl User {
    /// Creates a user with the bcrypt `hash` of a password. User `root` gets role `root`.
    ///
    /// # Errors
    /// If there is no password.
    pub fn new(
        name: &str,
        hash: Option<String>,
        roles: Option<Vec<String>>,
    ) -> Result<User, AccountError> {
        let password = hash.ok_or_else(|| AccountError::EmptyPassword(name.to_owned()))?;
        Ok(User { name: name.to_owned(), password, roles }.with_root_role())
    }

    /// Returns the user with a new password `hash`, if given, and with roles granted and then
    /// revoked.
    ///
    /// # Errors
    /// If the user already has a granted role or lacks a revoked one, or nothing changes.
    pub fn changed(
        &self,
        hash: Option<String>,
        grant: &[String],
        revoke: &[String],
    ) -> Result<User, AccountError> {
        let mut roles: BTreeSet<&String> = self.roles.iter().flatten().collect();
        let names = |role: &String| (self.name.clone(), role.clone());
        for role in grant {
            if !roles.insert(role) {
                let (user, role) = names(role);
                return Err(AccountError::RoleGranted { user, role });
            }
        }
        for role in revoke {
            if !roles.remove(role) {
                let (user, role) = names(role);
                return Err(AccountError::RoleNotGranted { user, role });
            }
        }
        let changed = User {
            name: self.name.clone(),
            password: hash.unwrap_or_else(|| self.password.clone()),
            roles: Some(roles.into_iter().cloned().collect()),
        };
        if changed == *self { Err(AccountError::UserUnchanged) } else { Ok(changed) }
    }

    /// Returns the stored JSON. With an empty `password`, this is also the body of a reply.
    pub fn to_json(&self) -> Vec<u8> {
        let mut out = vec![b'{'];
        json::text(&mut out, "user", self.name.as_bytes());
        if !self.password.is_empty() {
            json::text(&mut out, "password", self.password.as_bytes());
        }
        list(&mut out, "roles", self.roles.as_deref());
        json::close(&mut out, b'}');
        out
    }

    /// Gives user `root` its role, whatever is stored.
    fn with_root_role(mut self) -> Self {
        if self.name == ROOT && !self.has_role(ROOT) {
            self.roles.get_or_insert_default().push(ROOT.to_owned());
        }
        self
    }

    fn has_role(&self, role: &str) -> bool {
        self.roles.iter().flatten().any(|has| has == role)
    }
}

/// A role's permission patterns. Each is an exact path, or a prefix followed by `*`. `None` and an
/// empty list differ only in what clients see.
#[derive(Clone, PartialEq, Eq, Default, Deserialize, Debug)]
#[serde(default)]
pub struct Patterns {
    pub read: Option<Vec<String>>,
    pub write: Option<Vec<String>>,
}

/// The JSON wrapper around a role's patterns.
#[derive(Clone, PartialEq, Eq, Default, Deserialize, Debug)]
#[serde(default)]
pub struct Permissions {
    pub kv: Patterns,
}

/// A role as it is stored.
#[derive(Clone, PartialEq, Eq, Default, Deserialize, Debug)]
pub struct Role {
    #[serde(rename = "role")]
    pub name: String,
    #[serde(default)]
    pub permissions: Permissions,
}

impl Role {
    /// A role that permits everything: `root` always, `guest` until somebody changes it.
    pub fn unlimited(name: &str) -> Self {
        let all = Some(vec!["/*".to_owned()]);
        let kv = Patterns { read: all.clone(), write: all };
        Role { name: name.to_owned(), permissions: Permissions { kv } }
    }

    /// Returns the role with patterns granted and then revoked. A revoked pattern need not exist.
    ///
    /// # Errors
    /// If the role already has a granted pattern, or nothing changes, or the role is `root`.
    pub fn changed(
        &self,
        grant: Option<&Permissions>,
        revoke: Option<&Permissions>,
    ) -> Result<Role, AccountError> {
        if self.name == ROOT {
            return Err(AccountError::RootRole);
        }
        let mut role = self.clone();
        let kv = &mut role.permissions.kv;
        if let Some(Permissions { kv: granted }) = grant {
            for (kind, has, gets) in
                [("read", &mut kv.read, &granted.read), ("write", &mut kv.write, &granted.write)]
            {
                let mut all: BTreeSet<String> = has.take().into_iter().flatten().collect();
                for pattern in gets.iter().flatten() {
                    if !all.insert(pattern.clone()) {
                        return Err(AccountError::PatternGranted {
                            kind,
                            pattern: pattern.clone(),
                        });
                    }
                }
                *has = Some(all.into_iter().collect());
            }
        }
        if let Some(Permissions { kv: revoked }) = revoke {
            for (has, loses) in [(&mut kv.read, &revoked.read), (&mut kv.write, &revoked.write)] {
                let mut all: BTreeSet<String> = has.take().into_iter().flatten().collect();
                for pattern in loses.iter().flatten() {
                    all.remove(pattern);
                }
                *has = Some(all.into_iter().collect());
            }
        }
        if role == *self { Err(AccountError::RoleUnchanged) } else { Ok(role) }
    }

    /// The JSON that is stored, which is also the body of a reply.
    pub fn to_json(&self) -> Vec<u8> {
        let mut out = vec![b'{'];
        json::text(&mut out, "role", self.name.as_bytes());
        out.extend_from_slice(br#""permissions":{"kv":{"#);
        list(&mut out, "read", self.permissions.kv.read.as_deref());
        list(&mut out, "write", self.permissions.kv.write.as_deref());
        json::close(&mut out, b'}');
        out.extend_from_slice(b"}}");
        out
    }

    fn permits(&self, need: RequiredPermission<'_>) -> bool {
        let Patterns { read, write } = &self.permissions.kv;
        let patterns = if need.write { write } else { read };
        self.name == ROOT
            || patterns.iter().flatten().any(|pattern| match pattern.strip_suffix('*') {
                Some(begin) => need.key.starts_with(begin.as_bytes()),
                None => !need.recursive && !pattern.is_empty() && need.key == pattern.as_bytes(),
            })
    }
}

fn list(out: &mut Vec<u8>, field: &str, texts: Option<&[String]>) {
    json::name(out, field);
    match texts {
        None => out.extend_from_slice(b"null"),
        Some(texts) => {
            out.push(b'[');
            for text in texts {
                json::string(out, text.as_bytes());
                out.push(b',');
            }
            json::close(out, b']');
        }
    }
    out.push(b',');
}

/// The permission that a request for keys needs.
#[derive(Clone, Copy, Debug)]
pub struct RequiredPermission<'a> {
    /// The path after `/v2/keys` as it was sent, including any trailing `/`.
    pub key: &'a [u8],
    pub write: bool,
    pub recursive: bool,
}

/// The users and roles in a tree.
#[derive(Clone, Copy, Debug)]
pub struct Accounts<'a>(pub &'a Tree);

impl Accounts<'_> {
    /// Whether [`directories`] have been created.
    pub fn have_directories(self) -> bool {
        self.0.find(&Path::new("/2/enabled")).is_ok()
    }

    /// Whether v2 authentication is enabled.
    pub fn are_enabled(self) -> bool {
        self.read("enabled").unwrap_or(false)
    }

    /// The user with this name.
    ///
    /// # Errors
    /// If there is no such user.
    pub fn user(self, name: &str) -> Result<User, AccountError> {
        let user: Option<User> = self.read(&format!("users/{name}"));
        user.map(User::with_root_role).ok_or_else(|| AccountError::NoUser(name.to_owned()))
    }

    /// The role with this name; `root` is always there.
    ///
    /// # Errors
    /// If there is no such role.
    pub fn role(self, name: &str) -> Result<Role, AccountError> {
        if name == ROOT {
            return Ok(Role::unlimited(ROOT));
        }
        self.read(&format!("roles/{name}")).ok_or_else(|| AccountError::NoRole(name.to_owned()))
    }

    /// The names of all users, ascending.
    pub fn users(self) -> Vec<String> {
        self.names("users")
    }

    /// The names of all roles, ascending, with `root`.
    pub fn roles(self) -> Vec<String> {
        let mut names = self.names("roles");
        names.push(ROOT.to_owned());
        names.sort();
        names
    }

    /// Whether a request is permitted. A request without a `user` has the guest role.
    pub fn permit(self, user: Option<&User>, need: RequiredPermission<'_>) -> bool {
        if !self.are_enabled() {
            return true;
        }
        let permits = |role: &str, need| self.role(role).is_ok_and(|role| role.permits(need));
        match user {
            Some(user) => user.roles.iter().flatten().any(|role| permits(role, need)),
            // For guests, etcd ignores whether a request is recursive.
            None => permits(GUEST, RequiredPermission { recursive: false, ..need }),
        }
    }

    /// Whether a request may see and change users and roles, or change members.
    pub fn permit_administration(self, user: Option<&User>) -> bool {
        !self.are_enabled() || user.is_some_and(|user| user.has_role(ROOT))
    }

    /// Checks that authentication can be enabled. Returns `true` if the role `guest` has to be
    /// created first, with [`Role::unlimited`].
    ///
    /// # Errors
    /// If authentication is already enabled, or user `root` does not exist.
    pub fn check_enable(self) -> Result<bool, AccountError> {
        if self.are_enabled() {
            return Err(AccountError::Enabled);
        }
        self.user(ROOT).map_err(|_| AccountError::NoRootUser)?;
        Ok(self.role(GUEST).is_err())
    }

    /// Checks that authentication can be disabled.
    ///
    /// # Errors
    /// If authentication is already disabled.
    pub fn check_disable(self) -> Result<(), AccountError> {
        if self.are_enabled() { Ok(()) } else { Err(AccountError::Disabled) }
    }

    /// Checks that a user may be deleted. The user need not exist.
    ///
    /// # Errors
    /// If the user is `root` and authentication is enabled, because then nobody could administer.
    pub fn check_delete_user(self, name: &str) -> Result<(), AccountError> {
        if name == ROOT && self.are_enabled() { Err(AccountError::RootUser) } else { Ok(()) }
    }

    /// Reads a value below `/2`. Returns `None` if it is missing or does not parse.
    fn read<T: for<'a> Deserialize<'a>>(self, at: &str) -> Option<T> {
        let node = self.0.find(&Path::new(format!("/2/{at}"))).ok()?;
        serde_json::from_slice(node.value.as_deref()?).ok()
    }

    fn names(self, directory: &str) -> Vec<String> {
        // Remaining TTLs do not matter here, so any time will do.
        let listing = self.0.get(&Path::new(format!("/2/{directory}")), false, Timestamp(0));
        listing
            .map(|listing| listing.nodes().map(|node| node.path.name()).collect())
            .unwrap_or_default()
    }
}

/// Returns the requests that create the directories for users and roles. They must be proposed in
/// order, before any other account request. Another member may have been faster, so `KeyExists` is
/// not a failure.
pub fn directories() -> [V2Request; 4] {
    let directory = |path| V2Request { dir: true, ..put(path, Vec::new(), false) };
    let enabled = put("/2/enabled", b"false".to_vec(), false);
    [directory("/2"), directory("/2/users"), directory("/2/roles"), enabled]
}

/// The request that turns authentication on or off.
pub fn put_enabled(enabled: bool) -> V2Request {
    put("/2/enabled", enabled.to_string().into(), true)
}

/// The request that stores a user. `exists` is true for an update, and false for a creation.
pub fn put_user(user: &User, exists: bool) -> V2Request {
    put(&format!("/2/users/{}", user.name), user.to_json(), exists)
}

/// The request that stores a role. `exists` is true for an update, and false for a creation.
pub fn put_role(role: &Role, exists: bool) -> V2Request {
    put(&format!("/2/roles/{}", role.name), role.to_json(), exists)
}

/// The request that removes a user.
pub fn delete_user(name: &str) -> V2Request {
    delete(format!("/2/users/{name}"))
}

/// The request that removes a role.
pub fn delete_role(name: &str) -> V2Request {
    delete(format!("/2/roles/{name}"))
}

fn put(path: &str, value: Vec<u8>, exists: bool) -> V2Request {
    V2Request {
        method: "PUT".to_owned(),
        path: path.to_owned().into(),
        value: value.into(),
        prev_exist: Some(exists),
        ..V2Request::default()
    }
}

fn delete(path: String) -> V2Request {
    let prev_exist = Some(true);
    V2Request { method: "DELETE".to_owned(), path: path.into(), prev_exist, ..V2Request::default() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::v2::{Code, Store};

    fn apply(store: &mut Store, request: &V2Request) -> Option<Code> {
        store.apply(request, Timestamp(0)).err().map(|error| error.code)
    }

    fn texts(texts: &[&str]) -> Vec<String> {
        texts.iter().map(|text| (*text).to_owned()).collect()
    }

    fn user(name: &str, roles: &[&str]) -> User {
        User { name: name.to_owned(), password: "hash".to_owned(), roles: Some(texts(roles)) }
    }

    fn role(name: &str, read: &[&str], write: &[&str]) -> Role {
        let kv = Patterns { read: Some(texts(read)), write: Some(texts(write)) };
        Role { name: name.to_owned(), permissions: Permissions { kv } }
    }

    /// Builds a store with authentication on, user `root`, and user `ann`, who has role `r1` and a
    /// role that does not exist.
    fn protected() -> Store {
        let mut store = Store::new();
        assert_eq!(Accounts(store.tree()).check_enable(), Err(AccountError::NoRootUser));
        for request in directories() {
            assert_eq!(apply(&mut store, &request), None);
            assert_eq!(apply(&mut store, &request), Some(Code::KeyExists));
        }
        assert_eq!(store.tree().index(), 4);
        let root = User::new(ROOT, Some("hash".to_owned()), None).unwrap();
        assert_eq!(root, user(ROOT, &[ROOT]));
        let requests = [
            put_user(&root, false),
            put_user(&user("ann", &["gone", "r1"]), false),
            put_role(&role("r1", &["/r1/*"], &["/r1/a", "/r1/b/*"]), false),
        ];
        for request in &requests {
            assert_eq!(apply(&mut store, request), None);
        }
        assert_eq!(Accounts(store.tree()).check_enable(), Ok(true));
        assert_eq!(apply(&mut store, &put_role(&role(GUEST, &["/free/*"], &[]), false)), None);
        assert_eq!(Accounts(store.tree()).check_enable(), Ok(false));
        assert!(
            Accounts(store.tree())
                .permit(None, RequiredPermission { key: b"/x", write: true, recursive: true })
        );
        assert_eq!(apply(&mut store, &put_enabled(true)), None);
        assert_eq!(Accounts(store.tree()).check_enable(), Err(AccountError::Enabled));
        assert_eq!(Accounts(store.tree()).check_delete_user(ROOT), Err(AccountError::RootUser));
        store
    }

    #[test]
    fn patterns_decide() {
        let store = protected();
        let accounts = Accounts(store.tree());
        let [root, ann] = [ROOT, "ann"].map(|name| accounts.user(name).unwrap());
        assert_eq!(accounts.user("bob"), Err(AccountError::NoUser("bob".to_owned())));
        // Who, key, write, recursive, permitted.
        let cases = [
            (Some(&root), "", true, true, true),
            (Some(&ann), "/r1/x", false, false, true),
            (Some(&ann), "/r1/x", false, true, true),
            (Some(&ann), "/r1", false, false, false),
            (Some(&ann), "/r1/", false, false, true),
            (Some(&ann), "/r1/a", true, false, true),
            (Some(&ann), "/r1/a", true, true, false),
            (Some(&ann), "/r1/b/c", true, true, true),
            (Some(&ann), "/r1/c", true, false, false),
            (None, "/free/x", false, true, true),
            (None, "/free/x", true, false, false),
            (None, "/r1/x", false, false, false),
        ];
        for (at, (who, key, write, recursive, permitted)) in cases.into_iter().enumerate() {
            let need = RequiredPermission { key: key.as_bytes(), write, recursive };
            assert_eq!(accounts.permit(who, need), permitted, "case {at}");
        }
        assert!(accounts.permit_administration(Some(&root)));
        assert!(
            !accounts.permit_administration(Some(&ann)) && !accounts.permit_administration(None)
        );
        assert_eq!(accounts.users(), ["ann", "root"]);
        assert_eq!(accounts.roles(), ["guest", "r1", "root"]);
    }

    #[test]
    fn users_change() {
        let ann = user("ann", &["b"]);
        let changed = ann.changed(None, &texts(&["c", "a"]), &texts(&["b"])).unwrap();
        assert_eq!(changed, user("ann", &["a", "c"]));
        assert_eq!(ann.changed(Some("new".to_owned()), &[], &[]).unwrap().password, "new");
        assert_eq!(ann.changed(None, &[], &[]), Err(AccountError::UserUnchanged));
        let refused = ann.changed(None, &texts(&["b"]), &[]).unwrap_err();
        assert_eq!(refused.to_string(), "auth: Granting duplicate role b for user ann");
        let refused = ann.changed(None, &[], &texts(&["x"])).unwrap_err();
        assert_eq!(refused.to_string(), "auth: Revoking ungranted role x for user ann");
        // A user without roles gets an empty list, which counts as a change.
        let new = User { roles: None, password: String::new(), ..ann };
        assert_eq!(new.to_json(), br#"{"user":"ann","roles":null}"#);
        assert_eq!(new.changed(None, &[], &[]).unwrap().to_json(), br#"{"user":"ann","roles":[]}"#);
    }

    #[test]
    fn roles_change() {
        let has = role("r", &["/b"], &[]);
        let grant = role("", &["/a"], &["/w"]).permissions;
        let revoke = role("", &["/b", "/absent"], &[]).permissions;
        let changed = has.changed(Some(&grant), Some(&revoke)).unwrap();
        assert_eq!(changed, role("r", &["/a"], &["/w"]));
        let stored = br#"{"role":"r","permissions":{"kv":{"read":["/a"],"write":["/w"]}}}"#;
        assert_eq!(changed.to_json(), stored);
        let refused = changed.changed(Some(&grant), None).unwrap_err();
        assert_eq!(refused.to_string(), "auth: Granting duplicate read permission /a");
        assert_eq!(has.changed(None, None), Err(AccountError::RoleUnchanged));
        assert_eq!(Role::unlimited(ROOT).changed(Some(&grant), None), Err(AccountError::RootRole));
    }

    #[test]
    fn accounts_go_and_refuse() {
        let mut store = protected();
        assert_eq!(apply(&mut store, &delete_user("ann")), None);
        assert_eq!(apply(&mut store, &delete_user("ann")), Some(Code::KeyNotFound));
        assert_eq!(apply(&mut store, &delete_role(GUEST)), None);
        let need = RequiredPermission { key: b"/free/x", write: false, recursive: false };
        assert!(!Accounts(store.tree()).permit(None, need));
        assert_eq!(apply(&mut store, &put_enabled(false)), None);
        assert!(Accounts(store.tree()).permit(None, need));
        assert_eq!(Accounts(store.tree()).check_delete_user(ROOT), Ok(()));
        let refused = Accounts(store.tree()).check_disable().unwrap_err();
        assert_eq!(
            (refused.to_string().as_str(), refused.status()),
            ("auth: already disabled", 409)
        );
        let refused = User::new("bob", None, None).unwrap_err();
        assert_eq!(refused.to_string(), "auth: Cannot create user bob with an empty password");
    }
}
