//! Computes digests of this member's data. `peer/compare` compares them with the digests of the
//! other members.

use std::sync::Arc;
use std::time::Duration;

use engine_shared::ONE_AT_A_TIME;
use quorate_core::compare::{Digests, Part, Slice};
use quorate_core::types::Index;
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};

use super::Member;
use crate::actors::applier::StateAt;
use crate::runtime::spawn::blocking;

/// How long a digest request waits for this member to apply the requested raft index.
const APPLY_WAIT: Duration = Duration::from_secs(1);
const APPLY_POLL: Duration = Duration::from_millis(10);

/// Why a member cannot return a digest. None of these suggests corruption.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NoDigest {
    /// The member has not applied the requested entry in time.
    Behind,
    /// The member has already applied entries after the requested one.
    Passed {
        applied: u64,
    },
    /// The member's compact revision is above the slice's `floor`.
    Compacted,
    /// The slice has too many rows. The member can hash them only up to revision `to`.
    TooLong {
        to: i64,
    },
    Unavailable,
}

impl Member {
    /// Returns the digests of all state except the keys, as of entry `index`.
    pub async fn state_digests(&self, index: Index) -> Result<Digests, NoDigest> {
        let (reply, state) = oneshot::channel();
        let asking = async {
            self.actors.applier.send(StateAt { index, reply }).await.ok()?;
            state.await.ok()
        };
        match timeout(APPLY_WAIT, asking).await {
            Ok(Some(Ok(state))) => {
                blocking(move || state.digests()).await.map_err(|_| NoDigest::Unavailable)
            }
            Ok(Some(Err(applied))) => Err(NoDigest::Passed { applied: applied.0 }),
            Ok(None) => Err(NoDigest::Unavailable),
            Err(_) => Err(NoDigest::Behind),
        }
    }

    /// Computes [`Slice::digest`] once entry `index` is applied.
    pub async fn slice_digest(
        self: &Arc<Self>,
        index: Index,
        slice: Slice,
        budget: usize,
    ) -> Result<(Digests, i64), NoDigest> {
        let deadline = Instant::now() + APPLY_WAIT;
        while self.published().applied < index {
            if Instant::now() >= deadline {
                return Err(NoDigest::Behind);
            }
            sleep(APPLY_POLL).await;
        }
        let this = self.clone();
        let hashing = blocking(move || {
            let _turn = ONE_AT_A_TIME.lock();
            this.read(|now, values| {
                let view = values.view()?;
                // Check the compact revision after opening the view. A compaction is published
                // before it deletes anything, so no deletion that the view reflects is missed.
                if this.published().store.compact_revision() > slice.floor {
                    return Ok(None);
                }
                slice.digest(&now.store, view, budget).map(Some)
            })
        });
        let Ok(Ok(hashed)) = hashing.await else { return Err(NoDigest::Unavailable) };
        let (digest, to) = hashed.ok_or(NoDigest::Compacted)?;
        Ok((Digests::from([(Part::Keys, digest)]), to))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::shared::tests::Bench;

    fn digest(bench: &Bench, slice: Slice, budget: usize) -> (u32, i64) {
        bench.shared.read(|now, values| slice.digest(&now.store, values.view()?, budget)).unwrap()
    }

    fn with_puts(keys: [&str; 5]) -> Bench {
        let mut bench = Bench::new();
        for key in keys {
            bench.put(key);
        }
        bench
    }

    #[test]
    fn a_slice_does_not_depend_on_commits_compactions_or_later_writes() {
        let slice = Slice { from: 0, to: 6, floor: 4 };
        let mut bench = with_puts(["a", "b", "a", "a", "a"]);
        let expected = digest(&bench, slice, usize::MAX);
        for revision in [2, 3, 4] {
            bench.put("b");
            bench.compact(revision);
            assert_eq!(digest(&bench, slice, usize::MAX), expected);
        }
        for other in [["a", "c", "a", "a", "a"], ["a", "b", "a", "a", "c"]] {
            assert_ne!(digest(&with_puts(other), slice, usize::MAX), expected);
        }
        assert_eq!(digest(&bench, slice, 1), digest(&bench, Slice { to: 3, ..slice }, usize::MAX));
    }
}
