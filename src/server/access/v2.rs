//! Access control for the v2 API, which keeps its own users and roles in the v2 tree.

use std::net::IpAddr;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::header::AUTHORIZATION;
use http::request::Parts;
use quorate_core::v2::{self, Accounts, User};
use tonic::Status;

use super::Access;
use crate::audit::Notes;
use crate::auth::identity::ClientCert;

/// The sender of a request.
enum Sender {
    /// The request names no user.
    Guest,
    User(User),
    /// The name or the password is wrong. Holds the name if that user exists.
    Unknown(Option<String>),
}

impl Access {
    /// Returns whether a keys API request is permitted, and the user if the request is
    /// authenticated.
    ///
    /// # Errors
    /// Fails if too many password comparisons are queued.
    pub async fn permit_v2(
        &self,
        request: &Parts,
        address: Option<IpAddr>,
        needs: v2::RequiredPermission<'_>,
    ) -> Result<(bool, Option<User>), Status> {
        let now = self.member.now();
        let accounts = Accounts(now.v2.tree());
        self.member.count_v2_get(accounts.have_directories());
        if !accounts.are_enabled() {
            return Ok((true, None));
        }
        Ok(match self.sender(accounts, request, address).await? {
            Sender::Guest => (accounts.permit(None, needs), None),
            Sender::User(user) => (accounts.permit(Some(&user), needs), Some(user)),
            Sender::Unknown(_) => (false, None),
        })
    }

    /// Whether a request may read or change users, roles and members. A change is judged after a
    /// read index, as in `Access::confirm`.
    pub async fn permit_v2_administration(
        &self,
        request: &Parts,
        address: Option<IpAddr>,
    ) -> Result<bool, Status> {
        let is_enabled = Accounts(self.member.published().v2.tree()).are_enabled();
        let may_skip = request.uri.path().starts_with("/v2/members");
        if request.method != http::Method::GET && (!may_skip || self.may_miss_users(is_enabled)) {
            self.member.read_index().await?;
        }
        let now = self.member.now();
        let accounts = Accounts(now.v2.tree());
        if !accounts.are_enabled() {
            return Ok(true);
        }
        Ok(match self.sender(accounts, request, address).await? {
            Sender::User(user) => accounts.permit_administration(Some(&user)),
            Sender::Guest | Sender::Unknown(_) => false,
        })
    }

    /// Hashes a password into the form stored in the v2 tree.
    ///
    /// # Errors
    /// Fails if the password is too long, or if too many passwords are queued for hashing.
    pub async fn hash_v2(&self, clear: String) -> Result<String, Status> {
        self.passwords.hash_stored(clear).await
    }

    async fn sender(
        &self,
        accounts: Accounts<'_>,
        request: &Parts,
        address: Option<IpAddr>,
    ) -> Result<Sender, Status> {
        let sender = self.identify(accounts, request, address).await?;
        Notes::of(&request.extensions).add(|record| match &sender {
            Sender::User(user) => record.user = Some(user.name.clone()),
            Sender::Unknown(Some(claimed)) => record.subject.text("target_user", claimed),
            Sender::Unknown(None) | Sender::Guest => {}
        });
        Ok(sender)
    }

    async fn identify(
        &self,
        accounts: Accounts<'_>,
        request: &Parts,
        address: Option<IpAddr>,
    ) -> Result<Sender, Status> {
        // etcd treats an empty header as absent.
        let shown = request.headers.get(AUTHORIZATION).filter(|shown| !shown.is_empty());
        let Some(shown) = shown else {
            let certificate = request.extensions.get::<ClientCert>();
            let name = certificate.and_then(|certificate| certificate.common_name.as_deref());
            let user = name.and_then(|name| accounts.user(name).ok());
            return Ok(user.map_or(Sender::Guest, Sender::User));
        };
        let Some((name, password)) = basic(shown.as_bytes()) else {
            return Ok(Sender::Unknown(None));
        };
        let user = accounts.user(&name).ok();
        let hash = user.as_ref().map(|user| user.password.clone());
        let flow = self.login_flow(&name, address);
        let is_right = self.passwords.compare(flow, &password, hash).await?;
        Ok(match user {
            Some(user) if is_right => Sender::User(user),
            user => Sender::Unknown(user.map(|user| user.name)),
        })
    }
}

/// Parses the user name and password from an HTTP Basic authentication header.
fn basic(header: &[u8]) -> Option<(String, String)> {
    let (scheme, encoded) = header.split_at_checked(6)?;
    let decoded = STANDARD.decode(encoded).ok().filter(|_| scheme.eq_ignore_ascii_case(b"basic "));
    let text = String::from_utf8(decoded?).ok()?;
    let (name, password) = text.split_once(':')?;
    Some((name.to_owned(), password.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_end_at_the_first_colon() {
        let header = |text: &str| format!("basic {}", STANDARD.encode(text));
        let found = basic(header("ann:a:b").as_bytes());
        assert_eq!(found, Some(("ann".to_owned(), "a:b".to_owned())));
        for bad in ["", "Basic", "Basic !", "Bearer YTpi", &header("ann")] {
            assert_eq!(basic(bad.as_bytes()), None, "{bad}");
        }
    }
}
