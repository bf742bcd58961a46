//! What a client can see change between etcd 3.4 and the release that Quorate follows.
//!
//! The rows of `table.rs` drive the warnings of a rehearsal, the refusals that a member logs for
//! `doctor`, and the table in docs/operations/migration.md. `tests/compatibility/older` compares
//! them with real releases.

mod call;
mod harm;
mod rules;
mod table;

pub use self::call::Call;
pub use self::harm::Harm;
pub use self::rules::{FIRST_WITH_ALL, Rule};
pub use self::table::{CHANGES, MEMBER_LIST, STATUS};
use crate::cluster::membership::Version;

/// One change of etcd's behaviour.
#[derive(PartialEq, Eq, Debug)]
pub struct Change {
    /// The name in log lines and metrics.
    pub id: &'static str,
    /// The first release with the change, for each minor version that got it, ascending.
    pub since: &'static [Version],
    /// The behaviour from those releases on.
    pub what: &'static str,
    /// The programs that are known to depend on the earlier behaviour. May be empty.
    pub hits: &'static str,
    pub scope: Scope,
    pub decision: Decision,
}

/// The clusters in which a change can show.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Scope {
    All,
    /// Those with authentication.
    Auth,
    /// Those that serve the JSON gateway.
    Json,
}

/// What Quorate does about a change.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Decision {
    /// It gives one answer that serves old and new clients, as the text describes.
    ServesBoth(&'static str),
    /// It follows the change, which only adds to what old clients get.
    Harmless,
    /// It follows the change. A member notes the `refusals` that result from it.
    Follows { cure: &'static str, refusals: &'static [(Call, &'static [Reason])] },
}

/// Why a call is refused.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Reason {
    NoLogin,
    /// The token has expired, or is otherwise no longer valid.
    DeadToken,
    Denied,
    Malformed,
}

impl Reason {
    pub fn text(self) -> &'static str {
        match self {
            Reason::NoLogin => "no login",
            Reason::DeadToken => "a token that is no longer valid",
            Reason::Denied => "a missing permission",
            Reason::Malformed => "a malformed request",
        }
    }
}

/// Whether `release` lacks what came with the releases `since`.
fn predates(release: Version, since: &[Version]) -> bool {
    let is_patched = since.iter().any(|first| first.minor == release.minor && *first <= release);
    !is_patched && since.last().is_some_and(|last| release < *last)
}

impl Change {
    /// The change since which etcd refuses `call` for `reason`. `None` if it always has.
    pub fn that_refuses(call: Call, reason: Reason) -> Option<&'static Change> {
        CHANGES.iter().find(|change| match change.decision {
            Decision::Follows { refusals, .. } => {
                refusals.iter().any(|(it, reasons)| *it == call && reasons.contains(&reason))
            }
            Decision::ServesBoth(_) | Decision::Harmless => false,
        })
    }

    /// Whether `release` still has the earlier behaviour. A cluster version has the patch 0, and so
    /// stands for the first release of its minor version.
    pub fn is_later_than(&self, release: Version) -> bool {
        predates(release, self.since)
    }

    /// The releases that brought the change, such as `3.4.42, 3.5.28, 3.6.9`.
    pub fn releases(&self) -> String {
        Vec::from_iter(self.since.iter().map(Version::to_string)).join(", ")
    }

    /// What has changed, who is hit, and what to do. `None` if nobody has to do anything.
    pub fn advice(&self) -> Option<String> {
        let Decision::Follows { cure, .. } = self.decision else { return None };
        let hits = match self.hits {
            "" => String::new(),
            hits => format!(" This hits {hits}."),
        };
        Some(format!("Since etcd {}: {}{hits} {cure}", self.releases(), self.what))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_is_in_the_later_patches_of_each_minor_version_and_in_all_later_ones() {
        let lacks = |id: &str, release: &str| {
            let change = CHANGES.iter().find(|change| change.id == id).unwrap();
            change.is_later_than(Version::parse(release).unwrap())
        };
        for release in ["3.3.27", "3.4.41", "3.5.0", "3.5.27", "3.6.8"] {
            assert!(lacks(MEMBER_LIST, release), "{release}");
        }
        for release in ["3.4.42", "3.5.28", "3.5.33", "3.6.9", "3.7.0"] {
            assert!(!lacks(MEMBER_LIST, release), "{release}");
        }
        assert!(lacks("open-watch", "3.4.45") && lacks("open-watch", "3.7.0"));
        assert!(lacks("status", "3.5.27") && !lacks("status", "3.6.0"));
    }

    #[test]
    fn names_and_refusals_belong_to_one_row_and_releases_ascend() {
        for change in CHANGES {
            assert_eq!(CHANGES.iter().filter(|it| it.id == change.id).count(), 1);
            assert!(change.since.is_sorted() && !change.since.is_empty(), "{}", change.id);
            let Decision::Follows { refusals, .. } = change.decision else { continue };
            for (call, reasons) in refusals {
                assert!(reasons.iter().all(|it| Change::that_refuses(*call, *it) == Some(change)));
            }
        }
    }
}
