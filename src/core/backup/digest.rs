//! The digests that a member records in its backup, and that a replay must reproduce.
//!
//! Every later release replays old segments, so these digests are part of the format.

use std::collections::BTreeMap;

use crate::compare::{Part, State};
use crate::event::Event;
use crate::v2::Tree;

/// Digests by the name of what they cover.
pub type StateDigests = BTreeMap<String, u32>;

/// The name of the digest of the v2 API.
pub const V2: &str = "v2";

/// Returns a digest of the keys, values and revisions that an entry has written. Because of these
/// per-entry digests, no digest has to scan all keys.
pub fn of_changes(events: &[Event]) -> u32 {
    events.iter().fold(0, |digest, event| crc32c::crc32c_append(digest, &event.kv.0))
}

/// Digests of leases, users, roles and the keys of the v2 API.
pub fn of_state(state: &State, v2: &Tree) -> StateDigests {
    let digests = state.digests();
    let parts = [
        ("revision", Part::Revision),
        ("leases", Part::Leases),
        ("auth", Part::Auth),
        ("users", Part::Users),
        ("roles", Part::Roles),
    ];
    let named = parts.map(|(name, part)| (name, digests[&part]));
    let all = named.into_iter().chain([(V2, v2.digest())]);
    all.map(|(name, digest)| (name.to_owned(), digest)).collect()
}

/// Returns the names of the recorded digests that are missing or different in `found`.
pub fn differences<'a>(recorded: &'a StateDigests, found: &StateDigests) -> Vec<&'a str> {
    let differing = recorded.iter().filter(|(name, digest)| found.get(*name) != Some(digest));
    differing.map(|(name, _)| name.as_str()).collect()
}
