//! The credentials with which a client logs in.

use std::fmt;
use std::str::FromStr;

use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use http::HeaderValue;
use quorate_proto::etcdserverpb::AuthenticateRequest;
use serde::{Serialize, Serializer};

use super::frame::encoded;

/// A user name and password, parsed from `name:password`.
#[derive(Clone)]
pub struct Credentials {
    name: String,
    password: String,
}

/// A string that is not of the form `name:password`.
#[derive(thiserror::Error, Debug, PartialEq, Eq)]
#[error("want name:password")]
pub struct CredentialsError;

impl FromStr for Credentials {
    type Err = CredentialsError;

    /// The password is everything after the first colon. It never appears in an error message.
    fn from_str(text: &str) -> Result<Self, CredentialsError> {
        match text.split_once(':') {
            Some((name, password)) if !name.is_empty() => Ok(Credentials::new(name, password)),
            _ => Err(CredentialsError),
        }
    }
}

/// Omits the password. [`Serialize`] omits it from reports as well.
impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials").field("name", &self.name).finish_non_exhaustive()
    }
}

impl Serialize for Credentials {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&self.name)
    }
}

impl Credentials {
    pub fn new(name: impl Into<String>, password: impl Into<String>) -> Self {
        Credentials { name: name.into(), password: password.into() }
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the header value for HTTP Basic authentication.
    pub(super) fn basic(&self) -> HeaderValue {
        let code = BASE64_STANDARD.encode(format!("{}:{}", self.name, self.password));
        let mut value = HeaderValue::from_str(&format!("Basic {code}")).expect("base64 is ASCII");
        value.set_sensitive(true);
        value
    }

    /// Returns the framed `AuthenticateRequest`.
    pub fn frame(&self) -> Bytes {
        let Credentials { name, password } = self.clone();
        encoded(&AuthenticateRequest { name, password })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_password_may_have_colons_and_is_never_shown() {
        let user: Credentials = "alice:a:b".parse().unwrap();
        assert_eq!((&*user.name, &*user.password), ("alice", "a:b"));
        assert_eq!(format!("{user:?}"), "Credentials { name: \"alice\", .. }");
        for wrong in ["alice", ":secret", ""] {
            assert_eq!(wrong.parse::<Credentials>().unwrap_err().to_string(), "want name:password");
        }
    }
}
