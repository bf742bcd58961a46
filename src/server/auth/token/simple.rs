//! Simple tokens: random strings kept in memory. Every member that has applied the login knows the
//! token.

use std::cmp::Reverse;
use std::hash::{BuildHasher, BuildHasherDefault};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::RwLock;
use quorate_core::types::{Index, Uptime};
use rustc_hash::FxHasher;

use super::{IssueError, Map};

/// Letters before the dot.
const PREFIX_LETTERS: usize = 16;
const LETTERS: &[u8; 52] = b"abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ";
/// The number of maps that share the tokens. A login locks only one of them.
const SHARDS: usize = 16;
/// The most tokens in a shard. A remembered password makes logins cheap, so bcrypt does not bound
/// their number.
const SHARD_TOKENS_MAX: usize = 8192;

/// A token's user and expiry.
pub(super) struct TokenEntry {
    pub user: Box<str>,
    /// The expiry, in milliseconds of uptime.
    ends: AtomicU64,
}

struct Shard {
    tokens: Map<Arc<TokenEntry>>,
    /// The time of the next sweep for expired tokens. Without sweeps, an expired token would be
    /// removed only when a client presents it.
    sweep_at: Uptime,
}

impl Shard {
    /// Ends a quarter of the tokens: the least recently used of the users that have the most.
    fn make_room(&mut self) {
        let by_use = self.tokens.iter().map(|(token, stored)| {
            (&stored.user, Reverse(stored.ends.load(Ordering::Acquire)), token)
        });
        let mut by_use = Vec::from_iter(by_use);
        by_use.sort_unstable();
        let by_rank = by_use.chunk_by(|a, b| a.0 == b.0).flat_map(|of_user| {
            of_user.iter().enumerate().map(|(rank, (_, ends, token))| (rank, *ends, *token))
        });
        let mut by_rank = Vec::from_iter(by_rank);
        by_rank.sort_unstable();
        let surplus = by_rank.iter().skip(SHARD_TOKENS_MAX / 4 * 3);
        for token in Vec::from_iter(surplus.map(|(.., token)| (*token).clone())) {
            self.tokens.remove(&token).expect("just seen").ends.store(0, Ordering::Release);
        }
    }
}

/// All simple tokens of a member.
pub(super) struct SimpleTokens {
    ttl_ms: u64,
    shards: Box<[RwLock<Shard>]>,
}

/// Generates the random prefix of a token.
pub(super) fn prefix() -> Result<String, IssueError> {
    let mut prefix = String::with_capacity(PREFIX_LETTERS);
    let mut random = [0; 2 * PREFIX_LETTERS];
    while prefix.len() < PREFIX_LETTERS {
        getrandom::fill(&mut random).map_err(|_| IssueError::Failed)?;
        // 208 is four times 52, so all letters are equally likely.
        let letters = random.iter().filter(|byte| **byte < 208);
        let letters = letters.map(|byte| char::from(LETTERS[usize::from(*byte) % LETTERS.len()]));
        prefix.extend(letters.take(PREFIX_LETTERS - prefix.len()));
    }
    Ok(prefix)
}

/// Returns the raft log index at the end of a token, or `None` if the string is not a simple token.
pub(super) fn index(token: &str) -> Option<Index> {
    let (_, index) = token.split_once('.')?;
    // `parse` accepts a plus sign, which would give one index two spellings.
    let digits = index.bytes().all(|byte| byte.is_ascii_digit());
    index.parse().ok().filter(|_| digits).map(Index)
}

impl SimpleTokens {
    pub fn new(ttl: Duration) -> Self {
        let shard = || RwLock::new(Shard { tokens: Map::default(), sweep_at: Uptime(0) });
        SimpleTokens {
            ttl_ms: ttl.as_millis() as u64,
            shards: (0..SHARDS).map(|_| shard()).collect(),
        }
    }

    fn shard(&self, token: &str) -> &RwLock<Shard> {
        let hash = BuildHasherDefault::<FxHasher>::default().hash_one(token);
        // Pick the shard with hash bits that the shard's map does not use to pick a bucket.
        &self.shards[(hash >> 32) as usize % self.shards.len()]
    }

    pub fn get(&self, token: &str) -> Option<Arc<TokenEntry>> {
        self.shard(token).read().tokens.get(token).cloned()
    }

    /// Renews a token's TTL. Returns false if the token has expired.
    pub fn renew(&self, stored: &TokenEntry, now: Uptime) -> bool {
        let ends = now.0 + self.ttl_ms;
        let renewed = stored.ends.try_update(Ordering::AcqRel, Ordering::Acquire, |was| {
            // Of all uses within a millisecond, only the first writes.
            (was > now.0 && was < ends).then_some(ends)
        });
        match renewed {
            Ok(_) => true,
            Err(was) => was > now.0,
        }
    }

    /// Removes a token that has expired. A thread that read the clock earlier cannot revive it.
    pub fn forget(&self, token: &str, stored: &Arc<TokenEntry>) {
        stored.ends.store(0, Ordering::Release);
        let mut shard = self.shard(token).write();
        if shard.tokens.get(token).is_some_and(|held| Arc::ptr_eq(held, stored)) {
            shard.tokens.remove(token);
        }
    }

    /// Registers a token from an applied login entry.
    pub fn assign(&self, user: &str, token: &str, now: Uptime) {
        // A member with a different token provider proposes logins without a prefix. Such a token
        // could be guessed.
        if token.split_once('.').is_none_or(|(prefix, _)| prefix.len() < PREFIX_LETTERS) {
            tracing::warn!(
                "user-name" = user,
                "a member with another auth-token has logged a user in; its token is not taken here"
            );
            return;
        }
        let ends = AtomicU64::new(now.0 + self.ttl_ms);
        let stored = Arc::new(TokenEntry { user: user.into(), ends });
        let mut shard = self.shard(token).write();
        if shard.sweep_at <= now {
            // With one sweep per TTL, a token stays in memory for at most twice its TTL.
            shard.sweep_at = Uptime(now.0 + self.ttl_ms);
            shard.tokens.retain(|_, stored| stored.ends.load(Ordering::Acquire) > now.0);
        }
        if shard.tokens.len() >= SHARD_TOKENS_MAX {
            shard.make_room();
        }
        shard.tokens.insert(token.into(), stored);
    }

    /// Revokes the tokens of all users for whom `lasts` is false.
    pub fn retain(&self, lasts: &dyn Fn(&str) -> bool) {
        for shard in &self.shards {
            shard.write().tokens.retain(|_, stored| lasts(&stored.user));
        }
    }

    #[cfg(test)]
    pub fn count(&self) -> usize {
        self.shards.iter().map(|shard| shard.read().tokens.len()).sum()
    }
}
