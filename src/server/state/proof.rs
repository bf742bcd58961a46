//! What a stream or a waiting call keeps of its credentials, to find out whether they still count.
//!
//! It keeps no token, because it may last longer than a token does. It keeps the password behind
//! the token instead, and so ends with that password.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;
use quorate_core::auth::{AuthError, AuthStore};

/// How a caller has proved who it is.
#[derive(Clone, Debug)]
pub enum Proof {
    None,
    /// By the name in a certificate. A revoked certificate closes its connection instead.
    Name(Arc<str>),
    /// The same while authentication was off. If the name is no user's, the client may have a
    /// password, which it has not needed so far.
    EarlyName(Arc<str>),
    /// By a token, while the user's password had this hash.
    Password {
        user: Arc<str>,
        hash: Option<Bytes>,
    },
}

impl Proof {
    /// The proof of a token that is valid in `auth`.
    pub fn of_token(user: Arc<str>, auth: &AuthStore) -> Proof {
        Proof::Password { hash: auth.password_of(&user).ok().cloned(), user }
    }

    /// The user's name, which is empty without a proof.
    pub fn user(&self) -> &str {
        match self {
            Proof::None => "",
            Proof::Name(user) | Proof::EarlyName(user) | Proof::Password { user, .. } => user,
        }
    }

    /// Whether the caller still counts as its user. That says nothing about permissions.
    pub fn holds(&self, auth: &AuthStore) -> bool {
        match self {
            _ if !auth.enabled() => true,
            Proof::None => false,
            Proof::Name(_) => true,
            Proof::EarlyName(user) => auth.password_of(user) != Err(AuthError::AuthFailed),
            Proof::Password { user, hash } => auth.password_of(user).ok() == hash.as_ref(),
        }
    }
}

/// The new logins of one connection, for its watches whose proof has ended. Only the users that a
/// watch has asked for are recorded, so other connections' calls do no work.
#[derive(Default)]
pub struct NewLogins {
    is_awaited: AtomicBool,
    /// A user has `None` while its login is awaited.
    by_user: Mutex<BTreeMap<Box<str>, Option<Proof>>>,
}

impl NewLogins {
    /// Whether the connection's calls have to [show](NewLogins::show) their proof.
    pub fn is_awaited(&self) -> bool {
        self.is_awaited.load(Ordering::Relaxed)
    }

    /// Returns a proof of `user` that holds, or else begins to await one.
    pub fn ask(&self, user: &str, auth: &AuthStore) -> Option<Proof> {
        let mut by_user = self.by_user.lock();
        let shown = by_user.entry(user.into()).or_default();
        shown.take_if(|proof| !proof.holds(auth));
        self.is_awaited.fetch_or(shown.is_none(), Ordering::Relaxed);
        shown.clone()
    }

    /// Records the proof of a call on this connection, if it is awaited.
    pub fn show(&self, proof: Proof) {
        let mut by_user = self.by_user.lock();
        if let Some(shown) = by_user.get_mut(proof.user()) {
            *shown = Some(proof);
            self.is_awaited.store(by_user.values().any(Option::is_none), Ordering::Relaxed);
        }
    }
}
