//! Users, roles and role permissions, as replicated through the raft log
//! (docs/internals/etcd/api.md, "Users and roles").
//!
//! They can be changed while authentication is off, so a cluster can prepare them first. Each
//! change raises the auth revision by 1 and leaves the revision of the keys alone.
//!
//! A user's permissions are the union of its roles' permissions. They are precomputed for each
//! role, so a check costs one search for each role of the user. [`access`] decides who may do what.
//!
//! **Invariant**: a change is fully validated before any part of it is applied, so a refused
//! request changes neither the store nor the batch.

pub mod access;
mod inverted_ranges;
pub mod password;
mod ranges;

use std::sync::Arc;

use bytes::Bytes;
use engine_api::{Batch, Table};
use imbl::shared_ptr::DefaultSharedPtr;
use imbl::{GenericHashMap, OrdMap};
use prost::Message;
use quorate_proto::authpb::{Permission, Role, User, permission};
use quorate_proto::etcdserverpb as pb;

use rustc_hash::FxBuildHasher;

use crate::lenient::{self, escaped, unescaped};
use password::{Salt, Stamp};
use ranges::{RangePermissions, RolePermissions};

/// The user and the role that may do anything. Authentication cannot be switched on without this
/// user in this role.
pub const ROOT: &str = "root";

/// The key in the `auth` bucket of the enabled flag: one byte, 0 or 1.
pub const ENABLED: &[u8] = b"authEnabled";
/// The key in the `auth` bucket of the auth revision: a big-endian u64.
pub const REVISION: &[u8] = b"authRevision";

/// A range end that stands for the end of all keys.
const OPEN_END: &[u8] = b"\0";

/// Why a request about users and roles is refused.
#[derive(thiserror::Error, Clone, Copy, PartialEq, Eq, Debug)]
pub enum AuthError {
    #[error("authentication is not enabled")]
    NotEnabled,
    #[error("user root does not exist")]
    RootUserNotExist,
    #[error("user root does not have role root")]
    RootRoleNotExist,
    #[error("user name is empty")]
    UserEmpty,
    #[error("user exists already")]
    UserAlreadyExist,
    #[error("user does not exist")]
    UserNotFound,
    /// The user has no password. etcd also returns this error if the hash in the raft log is not
    /// valid base64.
    #[error("user cannot have this password")]
    NoPasswordUser,
    #[error("role name is empty")]
    RoleEmpty,
    #[error("role exists already")]
    RoleAlreadyExist,
    #[error("role does not exist")]
    RoleNotFound,
    #[error("role is not granted to the user")]
    RoleNotGranted,
    #[error("no permission is given")]
    PermissionNotGiven,
    #[error("permission is not granted to the role")]
    PermissionNotGranted,
    /// The user does not exist, or the password is wrong. The error does not say which.
    #[error("user name or password is wrong")]
    AuthFailed,
    #[error("permission is denied")]
    PermissionDenied,
    /// Users or roles have changed since the credential was checked.
    #[error("the credential is older than the last change of users and roles")]
    OldRevision,
    /// The change would remove the root user or role while authentication is on, or a permission's
    /// range contains no key.
    #[error("change of users or roles is not allowed")]
    InvalidManagement,
}

/// All users and roles. A clone shares its memory, so the applier can publish a clone after each
/// change.
#[derive(Clone, PartialEq, Debug)]
pub struct AuthStore {
    enabled: bool,
    revision: u64,
    users: OrdMap<String, Arc<User>>,
    roles: OrdMap<String, Arc<Role>>,
    /// The merged permissions of each role, derived from `roles`.
    merged: OrdMap<String, Arc<RolePermissions>>,
    /// The permissions of each user, which refer to those in `merged`.
    permitted: GenericHashMap<String, Arc<RangePermissions>, FxBuildHasher, DefaultSharedPtr>,
}

impl Default for AuthStore {
    fn default() -> Self {
        AuthStore {
            enabled: false,
            revision: 1,
            users: OrdMap::new(),
            roles: OrdMap::new(),
            merged: OrdMap::new(),
            permitted: GenericHashMap::default(),
        }
    }
}

impl AuthStore {
    /// Whether authentication is on.
    pub fn enabled(&self) -> bool {
        self.enabled
    }

    /// The auth revision, which starts at 1.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Restores the state from the `auth` bucket. Call this after restoring all users and roles. A
    /// revision of 0 means that the bucket has none.
    pub fn restore_state(&mut self, enabled: bool, revision: u64) {
        self.enabled = enabled;
        self.revision = revision.max(1);
        self.update_permitted(|_| true);
    }

    /// Adds a user read from the bucket.
    ///
    /// # Errors
    /// If the value is not a `User`.
    pub fn restore_user(&mut self, value: &[u8]) -> Result<(), String> {
        let user: User = lenient::decode(&Bytes::copy_from_slice(value)).ok_or("not a user")?;
        self.users.insert(escaped(&user.name), Arc::new(user));
        Ok(())
    }

    /// Adds a role read from the bucket.
    ///
    /// # Errors
    /// If the value is not a `Role`.
    pub fn restore_role(&mut self, value: &[u8]) -> Result<(), String> {
        let role: Role = lenient::decode(&Bytes::copy_from_slice(value)).ok_or("not a role")?;
        self.insert_role(escaped(&role.name), role);
        Ok(())
    }

    /// Checks that authentication can be switched on: user root must exist and have role root.
    ///
    /// # Errors
    /// `RootUserNotExist`, `RootRoleNotExist`.
    pub fn check_enable(&self) -> Result<(), AuthError> {
        let root = self.users.get(ROOT).ok_or(AuthError::RootUserNotExist)?;
        if !root.roles.iter().any(|role| role == ROOT) {
            return Err(AuthError::RootRoleNotExist);
        }
        Ok(())
    }

    /// Switches authentication on, unless it is on already. The auth revision does not change.
    ///
    /// # Errors
    /// `RootUserNotExist`, `RootRoleNotExist`.
    pub fn enable(&mut self, batch: &mut Batch) -> Result<(), AuthError> {
        if !self.enabled {
            self.check_enable()?;
            self.enabled = true;
            batch.put(Table::Auth, ENABLED, &[1][..]);
        }
        Ok(())
    }

    /// Switches authentication off; returns false if it is off already.
    pub fn disable(&mut self, batch: &mut Batch) -> bool {
        let disabled = std::mem::take(&mut self.enabled);
        if disabled {
            batch.put(Table::Auth, ENABLED, &[0][..]);
            self.count_up(batch);
        }
        disabled
    }

    /// Whether a user may get a token. The caller has checked the password before.
    ///
    /// # Errors
    /// `NotEnabled`, `AuthFailed`.
    pub fn check_login(&self, user: &str) -> Result<(), AuthError> {
        if !self.enabled {
            return Err(AuthError::NotEnabled);
        }
        match self.users.get(user) {
            Some(user) if !has_no_password(user) => Ok(()),
            _ => Err(AuthError::AuthFailed),
        }
    }

    /// The stored hash of the user's password, as text.
    ///
    /// # Errors
    /// `NotEnabled`, `AuthFailed` for an unknown user, `NoPasswordUser`.
    pub fn password_of(&self, user: &str) -> Result<&Bytes, AuthError> {
        if !self.enabled {
            return Err(AuthError::NotEnabled);
        }
        match self.users.get(user) {
            None => Err(AuthError::AuthFailed),
            Some(user) if has_no_password(user) => Err(AuthError::NoPasswordUser),
            Some(user) => Ok(&user.password),
        }
    }

    /// Whether the tokens issued to `user` under this store stay valid under the store `under`,
    /// whose history is unknown. They become invalid if the user is deleted or has a different
    /// password.
    pub fn tokens_last(&self, user: &str, under: &AuthStore) -> bool {
        let password = |store: &AuthStore| store.users.get(user).map(|user| user.password.clone());
        under.enabled && password(self).is_some_and(|old| password(under) == Some(old))
    }

    /// Whether `user` still has the password that had `stamp` at `revision`.
    ///
    /// If the auth revision is unchanged, the stamps are not compared. Each etcd 3.4 member
    /// generated its own salt, so members migrated from that data have different stamps for the
    /// same password.
    pub fn has_password(&self, user: &str, stamp: Stamp, revision: u64) -> bool {
        revision == self.revision
            || self.users.get(user).is_some_and(|user| Stamp::of(&user.password) == stamp)
    }

    /// Adds a user. A plaintext password, which members before 3.5 propose, is hashed with `salt`.
    ///
    /// # Errors
    /// `UserEmpty`, `UserAlreadyExist`, `NoPasswordUser`.
    pub fn user_add(
        &mut self,
        request: &pb::AuthUserAddRequest,
        salt: &Salt,
        batch: &mut Batch,
    ) -> Result<(), AuthError> {
        if request.name.is_empty() {
            return Err(AuthError::UserEmpty);
        }
        if self.users.contains_key(&request.name) {
            return Err(AuthError::UserAlreadyExist);
        }
        // The options are stored even if none is set, because etcd reads them without checking that
        // they exist.
        let options = request.options.unwrap_or_default();
        let password = if options.no_password {
            Bytes::new()
        } else {
            password::chosen(&request.password, &request.hashed_password, salt)?
        };
        let user = User {
            name: stored(&request.name),
            password,
            roles: Vec::new(),
            options: Some(options),
        };
        self.put_user(&request.name, user, batch);
        self.count_up(batch);
        Ok(())
    }

    /// Removes a user.
    ///
    /// # Errors
    /// `InvalidManagement`, `UserNotFound`.
    pub fn user_delete(&mut self, user: &str, batch: &mut Batch) -> Result<(), AuthError> {
        if self.enabled && user == ROOT {
            return Err(AuthError::InvalidManagement);
        }
        self.users.remove(user).ok_or(AuthError::UserNotFound)?;
        self.permitted.remove(user);
        batch.delete(Table::AuthUsers, stored(user));
        self.count_up(batch);
        Ok(())
    }

    /// Changes the password of a user. A user without a password stays without one, but the auth
    /// revision still increases.
    ///
    /// # Errors
    /// `UserNotFound`, `NoPasswordUser`.
    pub fn user_change_password(
        &mut self,
        request: &pb::AuthUserChangePasswordRequest,
        salt: &Salt,
        batch: &mut Batch,
    ) -> Result<(), AuthError> {
        let mut user = self.user(&request.name)?.clone();
        user.password = if has_no_password(&user) {
            Bytes::new()
        } else {
            password::chosen(&request.password, &request.hashed_password, salt)?
        };
        self.put_user(&request.name, user, batch);
        self.count_up(batch);
        Ok(())
    }

    /// Grants a role to a user; does nothing if the user already has it. Role root need not exist
    /// in the store.
    ///
    /// # Errors
    /// `UserNotFound`, `RoleNotFound`.
    pub fn user_grant_role(
        &mut self,
        user: &str,
        role: &str,
        batch: &mut Batch,
    ) -> Result<(), AuthError> {
        let mut changed = self.user(user)?.clone();
        if role != ROOT {
            self.role(role)?;
        }
        let Err(at) = changed.roles.binary_search_by(|held| unescaped(held).cmp(&unescaped(role)))
        else {
            return Ok(());
        };
        changed.roles.insert(at, role.to_string());
        self.put_user(user, changed, batch);
        self.count_up(batch);
        Ok(())
    }

    /// Revokes a role from a user.
    ///
    /// # Errors
    /// `InvalidManagement`, `UserNotFound`, `RoleNotGranted`.
    pub fn user_revoke_role(
        &mut self,
        user: &str,
        role: &str,
        batch: &mut Batch,
    ) -> Result<(), AuthError> {
        if self.enabled && user == ROOT && role == ROOT {
            return Err(AuthError::InvalidManagement);
        }
        let changed = without_role(self.user(user)?, role).ok_or(AuthError::RoleNotGranted)?;
        self.put_user(user, changed, batch);
        self.count_up(batch);
        Ok(())
    }

    /// The roles of a user, in order.
    ///
    /// # Errors
    /// `UserNotFound`.
    pub fn user_roles(&self, user: &str) -> Result<Vec<String>, AuthError> {
        Ok(self.user(user)?.roles.clone())
    }

    /// The names of all users, in order.
    pub fn user_names(&self) -> Vec<String> {
        self.users.keys().cloned().collect()
    }

    /// Adds a role that permits nothing.
    ///
    /// # Errors
    /// `RoleEmpty`, `RoleAlreadyExist`.
    pub fn role_add(&mut self, role: &str, batch: &mut Batch) -> Result<(), AuthError> {
        if role.is_empty() {
            return Err(AuthError::RoleEmpty);
        }
        if self.roles.contains_key(role) {
            return Err(AuthError::RoleAlreadyExist);
        }
        let added = Role { name: stored(role), key_permission: Vec::new() };
        self.put_role(role, added, batch);
        self.count_up(batch);
        Ok(())
    }

    /// Deletes a role, and revokes it from all users.
    ///
    /// # Errors
    /// `InvalidManagement`, `RoleNotFound`.
    pub fn role_delete(&mut self, role: &str, batch: &mut Batch) -> Result<(), AuthError> {
        if self.enabled && role == ROOT {
            return Err(AuthError::InvalidManagement);
        }
        self.roles.remove(role).ok_or(AuthError::RoleNotFound)?;
        self.merged.remove(role);
        batch.delete(Table::AuthRoles, stored(role));
        let holders = self.users.iter();
        let changed: Vec<(String, User)> = holders
            .filter_map(|(name, user)| Some((name.clone(), without_role(user, role)?)))
            .collect();
        for (name, user) in changed {
            self.put_user(&name, user, batch);
        }
        self.count_up(batch);
        Ok(())
    }

    /// The permissions of a role, by key. Role root permits everything, whatever it was granted.
    ///
    /// # Errors
    /// `RoleNotFound`.
    pub fn role_permissions(&self, role: &str) -> Result<Vec<Permission>, AuthError> {
        let found = self.role(role)?;
        if role == ROOT {
            return Ok(vec![Permission {
                perm_type: permission::Type::Readwrite as i32,
                key: Bytes::new(),
                range_end: OPEN_END.into(),
            }]);
        }
        Ok(found.key_permission.clone())
    }

    /// The names of all roles, in order.
    pub fn role_names(&self) -> Vec<String> {
        self.roles.keys().cloned().collect()
    }

    /// Grants a role read or write access, or both, to a key range. If the role already has a
    /// permission for that range, replaces its type. The range may be empty, as in older releases
    /// of etcd: see [`is_empty_grant`].
    ///
    /// # Errors
    /// `PermissionNotGiven`, `RoleNotFound`.
    pub fn role_grant_permission(
        &mut self,
        request: &pb::AuthRoleGrantPermissionRequest,
        batch: &mut Batch,
    ) -> Result<(), AuthError> {
        let given = request.perm.as_ref().ok_or(AuthError::PermissionNotGiven)?;
        let mut role = self.role(&request.name)?.clone();
        let held = &mut role.key_permission;
        // If several ranges begin with this key, etcd compares only the first of them. So a later
        // range is stored a second time. Members must store the same data, so Quorate does the
        // same.
        let first = held.partition_point(|held| held.key < given.key);
        match held.get_mut(first) {
            Some(same) if same.key == given.key && same.range_end == given.range_end => {
                same.perm_type = given.perm_type;
            }
            _ => {
                let after = held.partition_point(|held| held.key <= given.key);
                held.insert(after, given.clone());
            }
        }
        self.put_role(&request.name, role, batch);
        self.count_up(batch);
        Ok(())
    }

    /// Whether the role would keep wider access to the range than `request` grants, because
    /// [`AuthStore::role_grant_permission`] would not replace an existing permission. Such a grant
    /// must not be proposed.
    pub fn grant_leaves_wider(&self, request: &pb::AuthRoleGrantPermissionRequest) -> bool {
        let (Some(given), Ok(role)) = (&request.perm, self.role(&request.name)) else {
            return false;
        };
        let mut not_replaced =
            role.key_permission.iter().filter(|held| held.key == given.key).skip(1);
        given.perm_type != permission::Type::Readwrite as i32
            && not_replaced
                .any(|held| held.range_end == given.range_end && held.perm_type != given.perm_type)
    }

    /// Removes the permission for exactly this range from a role.
    ///
    /// # Errors
    /// `RoleNotFound`, `PermissionNotGranted`.
    pub fn role_revoke_permission(
        &mut self,
        request: &pb::AuthRoleRevokePermissionRequest,
        batch: &mut Batch,
    ) -> Result<(), AuthError> {
        let mut role = self.role(&request.role)?.clone();
        let before = role.key_permission.len();
        role.key_permission
            .retain(|held| held.key != request.key || held.range_end != request.range_end);
        if role.key_permission.len() == before {
            return Err(AuthError::PermissionNotGranted);
        }
        self.put_role(&request.role, role, batch);
        self.count_up(batch);
        Ok(())
    }

    fn user(&self, name: &str) -> Result<&User, AuthError> {
        self.users.get(name).map(|user| &**user).ok_or(AuthError::UserNotFound)
    }

    fn role(&self, name: &str) -> Result<&Role, AuthError> {
        self.roles.get(name).map(|role| &**role).ok_or(AuthError::RoleNotFound)
    }

    fn put_user(&mut self, name: &str, user: User, batch: &mut Batch) {
        batch.put(Table::AuthUsers, stored(name), encode_user(&user));
        let permitted = Arc::new(self.permitted_by(&user.roles));
        self.permitted.insert(name.to_string(), permitted);
        self.users.insert(name.to_string(), Arc::new(user));
    }

    fn put_role(&mut self, name: &str, role: Role, batch: &mut Batch) {
        batch.put(Table::AuthRoles, stored(name), role.encode_to_vec());
        self.insert_role(name.to_string(), role);
        self.update_permitted(|user| user.roles.iter().any(|held| held == name));
    }

    fn insert_role(&mut self, name: String, role: Role) {
        self.merged.insert(name.clone(), Arc::new(RolePermissions::merge(&role.key_permission)));
        self.roles.insert(name, Arc::new(role));
    }

    /// The permissions of these roles. Role root need not exist in the store.
    fn permitted_by(&self, roles: &[String]) -> RangePermissions {
        RangePermissions {
            everything: roles.iter().any(|role| role == ROOT),
            roles: roles.iter().filter_map(|role| self.merged.get(role).cloned()).collect(),
        }
    }

    /// Updates the permissions of the users that `in_question` selects.
    fn update_permitted(&mut self, in_question: impl Fn(&User) -> bool) {
        for (name, user) in self.users.iter().filter(|(_, user)| in_question(user)) {
            self.permitted.insert(name.clone(), Arc::new(self.permitted_by(&user.roles)));
        }
    }

    fn count_up(&mut self, batch: &mut Batch) {
        self.revision += 1;
        batch.put(Table::Auth, REVISION, self.revision.to_be_bytes().to_vec());
    }
}

/// A name as etcd stores it.
fn stored(name: &str) -> Bytes {
    unescaped(name).into_owned().into()
}

/// Encodes a user, with the names of its roles as etcd stores them.
fn encode_user(user: &User) -> Vec<u8> {
    const ROLES_TAG: u32 = 3;
    let mut row = User { roles: Vec::new(), options: None, ..user.clone() }.encode_to_vec();
    for role in &user.roles {
        prost::encoding::bytes::encode(ROLES_TAG, &stored(role), &mut row);
    }
    row.extend(User { options: user.options, ..User::default() }.encode_to_vec());
    row
}

fn has_no_password(user: &User) -> bool {
    user.options.is_some_and(|options| options.no_password)
}

/// The user without the role; `None` if the user does not have the role.
fn without_role(user: &User, role: &str) -> Option<User> {
    let mut changed = user.clone();
    changed.roles.retain(|held| held != role);
    (changed.roles.len() < user.roles.len()).then_some(changed)
}

/// Whether a grant has a permission whose range contains no key.
pub fn is_empty_grant(grant: &pb::AuthRoleGrantPermissionRequest) -> bool {
    grant.perm.as_ref().is_some_and(|Permission { key, range_end, .. }| {
        key.is_empty() || !(range_end.is_empty() || range_end == OPEN_END || key < range_end)
    })
}

#[cfg(test)]
mod tests;
