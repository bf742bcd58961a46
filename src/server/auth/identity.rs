//! The identity of a caller: the credentials that it presents, and the user that they authenticate.

use std::sync::Arc;

use http::{HeaderName, header};
use quorate_core::auth::AuthStore;
use quorate_core::auth::access::Caller;
use tonic::Extensions;
use tonic::metadata::MetadataMap;

use super::token::Bearer;

/// The identity in a client's verified certificate. The listener adds it to the extensions of every
/// HTTP request on that connection, but only with `client-cert-auth`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ClientCert {
    /// The subject's Common Name, which is the caller's user name unless the client presents a
    /// token. `None` if the name is missing or empty, in which case the client is a nameless user
    /// without permissions.
    pub common_name: Option<String>,
}

/// A request extension of a call that the member makes to itself, for a user whose login it has
/// checked before. The call gets this user's current permissions, whatever has become of the token.
#[derive(Clone, Debug)]
pub struct VerifiedUser(pub Arc<str>);

/// The metadata key that marks a call from the JSON gateway or from `--proxy`. The certificate of
/// such a call is theirs, not the user's.
pub static FROM_GATEWAY: HeaderName = HeaderName::from_static("grpcgateway-accept");

static TOKEN: HeaderName = HeaderName::from_static("token");

/// The credentials of a call. `T` is a string type: borrowed for a unary call, owned for a stream.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Credentials<T> {
    /// The token that the call presents, valid or not.
    token: Option<T>,
    /// The name in the client's certificate; empty if the certificate has no name.
    name: Option<T>,
    /// See [`VerifiedUser`].
    verified: Option<T>,
}

impl<'a> Credentials<&'a str> {
    /// The credentials in the metadata and extensions of a request.
    pub fn of(metadata: &'a MetadataMap, extensions: &'a Extensions) -> Self {
        let metadata = metadata.as_ref();
        let shown = metadata.get(&TOKEN).or_else(|| metadata.get(header::AUTHORIZATION));
        let token = shown.map(|value| {
            // A header that is not valid text counts as an invalid token, not as a missing one.
            let text = value.to_str().unwrap_or_default();
            text.strip_prefix("Bearer ").unwrap_or(text)
        });
        let cert = extensions.get::<ClientCert>().filter(|_| !metadata.contains_key(&FROM_GATEWAY));
        // A certificate without a name is still a credential. As in etcd, such a caller is refused
        // for a missing permission, and not for a missing user name.
        let name = cert.map(|cert| cert.common_name.as_deref().unwrap_or_default());
        let verified = extensions.get().map(|VerifiedUser(user)| &**user);
        Credentials { token, name, verified }
    }

    /// Returns the credentials of a call that another member has forwarded, with the client's token
    /// if there was one.
    pub fn handed_on(token: Option<&'a str>) -> Self {
        let token = token.map(|token| token.strip_prefix("Bearer ").unwrap_or(token));
        Credentials { token, name: None, verified: None }
    }

    /// The token that the call presents, valid or not.
    pub fn token(&self) -> Option<&'a str> {
        self.token
    }

    /// The name in the client's certificate, which may be empty.
    pub fn name(&self) -> Option<&'a str> {
        self.name
    }

    /// The user whose login needs no further check.
    pub fn verified(&self) -> Option<&'a str> {
        self.verified
    }

    /// A copy for a stream, which needs the credentials for each of its requests.
    pub fn to_owned(self) -> Credentials<String> {
        let [token, name, verified] =
            [self.token, self.name, self.verified].map(|text| text.map(Into::into));
        Credentials { token, name, verified }
    }
}

impl Credentials<String> {
    /// The credentials for a single request.
    pub fn borrowed(&self) -> Credentials<&str> {
        let Credentials { token, name, verified } = self;
        Credentials {
            token: token.as_deref(),
            name: name.as_deref(),
            verified: verified.as_deref(),
        }
    }
}

/// The caller of a request whose credentials were checked.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Principal {
    /// `None` for a caller without a credential, and for all callers while authentication is off.
    bearer: Option<Bearer>,
}

impl Principal {
    /// A caller without a credential, and every caller while authentication is off.
    pub const NOBODY: Principal = Principal { bearer: None };

    /// The caller that a valid credential stands for.
    pub fn of(bearer: Bearer) -> Principal {
        Principal { bearer: Some(bearer) }
    }

    /// The user's name. `None` without a credential.
    pub fn user(&self) -> Option<&str> {
        self.bearer.as_ref().map(|bearer| &*bearer.user)
    }

    /// Whether there is no credential.
    pub fn is_nobody(&self) -> bool {
        self.bearer.is_none()
    }

    /// Returns the `Caller` to check against `store`. A credential without a revision gets the
    /// store's current revision.
    pub fn at(&self, store: &AuthStore) -> Caller {
        match &self.bearer {
            None => Caller::NOBODY,
            Some(bearer) => Caller {
                username: bearer.user.to_string(),
                revision: bearer.revision.unwrap_or(store.revision()),
            },
        }
    }
}
