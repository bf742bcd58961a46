//! Finds the login of a watch stream, and whether its connection can show a new one.

use http::header::USER_AGENT;

use super::call::{InternalCall, RequestContext};
use super::failover::repeats_calls;
use crate::access::Access;
use crate::actors::watch::{AfterLogin, Login};
use crate::admission::memory_budget::Account;
use crate::auth::identity::{Credentials, FROM_GATEWAY};
use crate::state::proof::Proof;

/// The headers that proxies add. A proxy's connection carries the calls of many clients.
const PROXIED: [&str; 5] =
    ["forwarded", "via", "x-forwarded-for", "x-forwarded-proto", "x-real-ip"];

/// What the headers of a watch stream say about its login.
pub struct WatchLogin {
    /// Set if the member watches on behalf of a call, whose token may have expired since.
    of_outer_call: Option<Proof>,
    after: AfterLogin,
}

impl WatchLogin {
    pub fn of(origin: RequestContext<'_>) -> Self {
        let headers = origin.metadata.as_ref();
        // The gRPC proxy, the console and Quorate's other tools send no `user-agent`.
        let is_clients_own = headers.contains_key(USER_AGENT)
            && !headers.contains_key(&FROM_GATEWAY)
            && !PROXIED.iter().any(|name| headers.contains_key(*name))
            && origin.extensions.get::<InternalCall>().is_none();
        let account = origin.account().filter(|_| is_clients_own);
        let after = match account.map(|it| it.new_logins.get_or_init(Default::default).clone()) {
            None => AfterLogin::End,
            // etcd's proxy is such a client too, so the stream must not simply go on.
            Some(logins) if repeats_calls(origin) => AfterLogin::Reopen(logins),
            Some(logins) => AfterLogin::Resume(logins),
        };
        WatchLogin { of_outer_call: origin.extensions.get().cloned(), after }
    }

    /// The login of a watcher that has just been authorized with `credentials`.
    pub fn now(&self, access: &Access, credentials: Credentials<&str>) -> Login {
        let proof = self.of_outer_call.clone().unwrap_or_else(|| access.proof(credentials));
        Login::new(proof, self.after.clone())
    }
}

/// Shows the token of a call to the watches of its connection, if they wait for a new login.
#[inline]
pub fn show(access: &Access, account: Option<&Account>, credentials: Credentials<&str>) {
    if let Some(logins) = account.and_then(|account| account.new_logins.get())
        && logins.is_awaited()
        && let Some(proof) = access.fresh_proof(credentials)
    {
        logins.show(proof);
    }
}
