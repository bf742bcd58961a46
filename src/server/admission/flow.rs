//! Maps a request to its flow (user and connection) in the fair queues.

use std::hash::BuildHasher as _;

use quorate_core::admission::Flow;
use rustc_hash::FxBuildHasher;

use super::memory_budget::Account;
use crate::auth::identity::Principal;

/// Returns the flow of a v3 call. While authentication is off, all callers count as one user.
pub fn flow_of(principal: &Principal, account: Option<&Account>) -> Flow {
    flow_of_user(principal.user(), account)
}

/// The flow of a user whose credentials were checked.
pub fn flow_of_user(user: Option<&str>, account: Option<&Account>) -> Flow {
    Flow {
        user: user.map_or(0, |name| FxBuildHasher.hash_one(name)),
        connection: account.map_or(u64::MAX, Account::id),
    }
}
