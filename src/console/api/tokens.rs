//! The tokens that the console gives to its page: the cluster's token, with the name of its user.
//!
//! A simple token does not include the name, and a user's roles can only be read by name. The name
//! grants no rights, because the cluster authorises by its own token. It does select a share of the
//! console (`shares.rs`), and for that it has to carry this process's signature.

use aws_lc_rs::hmac;
use aws_lc_rs::rand::SystemRandom;
use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use http::HeaderValue;
use http::request::Parts;
use quorate_client::ServerError;
use quorate_health::user_of_jwt;

use super::logouts::{Logouts, logged_out};
use super::shares::Owner;
use crate::error::{Code, Error};
use crate::host::{Host, Visitor};

#[derive(Clone)]
pub struct Tokens {
    key: hmac::Key,
    logouts: Logouts,
}

fn signed(name: &str, token: &str) -> String {
    format!("{name}:{token}")
}

impl Tokens {
    pub fn new() -> Self {
        let key = hmac::Key::generate(hmac::HMAC_SHA256, &SystemRandom::new());
        Tokens { key: key.expect("the system gives random numbers"), logouts: Logouts::default() }
    }

    /// Returns the page's token for a `user` who has just received `token` from the cluster.
    pub fn issue(&self, user: &str, token: &str) -> String {
        // Two logins within a second can get the same signed token.
        self.logouts.remove(token.as_bytes());
        let name = BASE64_URL_SAFE_NO_PAD.encode(user);
        let signature = hmac::sign(&self.key, signed(&name, token).as_bytes());
        format!("{name}.{}:{token}", BASE64_URL_SAFE_NO_PAD.encode(signature))
    }

    /// Ends the visitor's session, in every page that has its token.
    pub fn log_out(&self, visitor: &Visitor, owner: &Owner) {
        if let Some(token) = &visitor.access.token {
            self.logouts.add(owner, token.as_bytes());
        }
    }

    /// Completes when the visitor logs out.
    pub async fn until_logout(&self, visitor: &Visitor) -> Error {
        match &visitor.access.token {
            Some(token) => self.logouts.wait_for(token.as_bytes()).await,
            None => std::future::pending().await,
        }
        logged_out()
    }

    /// Returns the visitor who sent a request. `shown` is a token from [`Tokens::issue`], perhaps
    /// of another console, or a raw token of the cluster.
    pub fn visitor(
        &self,
        host: &dyn Host,
        head: &Parts,
        shown: Option<&str>,
    ) -> Result<(Visitor, Owner), Error> {
        let Some(shown) = shown else {
            let visitor = host.visitor(head, None);
            let owner = visitor.access.user.clone().map_or(Owner::Nobody, Owner::User);
            return Ok((visitor, owner));
        };
        let (label, token) = shown.split_once(':').unwrap_or(("", shown));
        let (name, signature) = label.split_once('.').unwrap_or((label, ""));
        let is_signed = BASE64_URL_SAFE_NO_PAD.decode(signature).is_ok_and(|signature| {
            hmac::verify(&self.key, signed(name, token).as_bytes(), &signature).is_ok()
        });
        // The cluster would strip a second `Bearer `, behind which a logout is not found.
        let is_plain = !token.is_empty() && !token.contains(char::is_whitespace);
        let token = HeaderValue::from_str(token).ok().filter(|_| is_plain);
        let token = token.ok_or_else(|| {
            Error::known(ServerError::InvalidAuthToken, Code::Login, "invalid auth token")
        })?;
        if self.logouts.has(token.as_bytes()) {
            return Err(logged_out());
        }
        let name =
            BASE64_URL_SAFE_NO_PAD.decode(name).ok().and_then(|it| String::from_utf8(it).ok());
        let owner = name.clone().filter(|_| is_signed).map_or(Owner::Unnamed, Owner::User);
        let user = name.filter(|name| !name.is_empty()).or_else(|| user_of_jwt(&token));
        let mut visitor = host.visitor(head, Some(token));
        visitor.access.user = user;
        Ok((visitor, owner))
    }
}
