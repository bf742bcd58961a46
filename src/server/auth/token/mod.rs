//! Auth tokens, which users present instead of a password once they have logged in.
//!
//! Each thread caches the tokens that it has verified, so checking a token costs one thread-local
//! map lookup. Revoking a token invalidates the caches of all threads.

mod jwt;
mod simple;

use std::cell::RefCell;
use std::hash::BuildHasherDefault;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use quorate_config::AuthToken;
use quorate_core::apply::TokenChange;
use quorate_core::auth::AuthStore;
use quorate_core::auth::password::Stamp;
use quorate_core::types::{Index, Uptime};
use rustc_hash::FxHasher;

use crate::actors::applier::TokenSink;

pub use jwt::KeyError;
use jwt::{Claims, Jwt};
use simple::{SimpleTokens, TokenEntry};

/// The clocks by which tokens expire.
pub trait Clock: Send + Sync {
    /// Time since an arbitrary moment, for tokens in memory.
    fn uptime(&self) -> Uptime;
    /// Milliseconds since 1970, for tokens that other machines verify.
    fn unix_ms(&self) -> u64;
}

/// The machine's clocks.
pub struct SystemClock(Instant);

impl Default for SystemClock {
    fn default() -> Self {
        SystemClock(Instant::now())
    }
}

impl Clock for SystemClock {
    fn uptime(&self) -> Uptime {
        Uptime(self.0.elapsed().as_millis() as u64)
    }

    fn unix_ms(&self) -> u64 {
        SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as u64)
    }
}

/// The user that a credential stands for.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Bearer {
    pub user: Arc<str>,
    /// The auth revision at which the token was issued. `None` stands for the current revision.
    pub revision: Option<u64>,
    /// Identifies the password that a signed token is bound to. `None` for other credentials, and
    /// for tokens from other issuers.
    pub stamp: Option<Stamp>,
    /// Whether a signed token was issued before this process started. A restore may then have
    /// discarded its auth revision, and the same number may stand for other passwords now.
    pub is_from_earlier_run: bool,
}

impl Bearer {
    /// A user whose credential has no revision and no password of its own.
    pub fn named(user: &str) -> Bearer {
        Bearer { user: user.into(), revision: None, stamp: None, is_from_earlier_run: false }
    }

    /// Whether the token is bound to a password that is no longer its user's password in `store`.
    pub fn is_revoked(&self, store: &AuthStore) -> bool {
        // No store has the auth revision 0.
        let revision = self.revision.filter(|_| !self.is_from_earlier_run).unwrap_or(0);
        self.stamp.is_some_and(|stamp| !store.has_password(&self.user, stamp, revision))
    }
}

/// A token that was issued after a successful password check.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Issue {
    /// The prefix of a simple token. Members complete the token when they apply the login.
    Prefix(String),
    /// A complete, signed token.
    Signed(String),
}

/// Why no token can be made.
#[derive(thiserror::Error, Clone, Copy, PartialEq, Eq, Debug)]
pub enum IssueError {
    #[error("no token provider is configured")]
    NoProvider,
    #[error("the key to sign tokens with is not configured")]
    VerifyOnly,
    #[error("the random source or the key failed")]
    Failed,
}

enum Provider {
    None,
    Simple(SimpleTokens),
    Jwt(Box<Jwt>),
}

pub struct Tokens {
    provider: Provider,
    clock: Box<dyn Clock>,
    started_unix_ms: u64,
    /// The generation of the per-thread token caches. It changes when a token is revoked, and no
    /// two `Tokens` share a generation.
    generation: AtomicU64,
}

/// The source of unique generation numbers.
static GENERATIONS: AtomicU64 = AtomicU64::new(1);

/// The maximum number of tokens in a thread's cache. A full cache is cleared.
const REMEMBERED_MAX: usize = 4096;

enum TokenKind {
    Simple(Arc<TokenEntry>),
    Jwt(Claims),
}

struct CachedToken {
    bearer: Bearer,
    known: TokenKind,
}

type Map<V> = std::collections::HashMap<Box<str>, V, BuildHasherDefault<FxHasher>>;

#[derive(Default)]
struct TokenCache {
    generation: u64,
    // Only valid tokens are inserted, so an attacker cannot choose keys that collide.
    tokens: Map<CachedToken>,
}

thread_local! {
    static REMEMBERED: RefCell<TokenCache> = RefCell::default();
}

fn next_generation() -> u64 {
    GENERATIONS.fetch_add(1, Ordering::Relaxed)
}

impl Tokens {
    /// Creates the configured token provider. `ttl` applies to simple tokens.
    ///
    /// # Errors
    /// Fails if a JWT key is missing or unusable.
    pub fn new(config: &AuthToken, ttl: Duration, clock: Box<dyn Clock>) -> Result<Self, KeyError> {
        let provider = match config {
            AuthToken::None => Provider::None,
            AuthToken::Simple => Provider::Simple(SimpleTokens::new(ttl)),
            AuthToken::Jwt(options) => Provider::Jwt(Box::new(Jwt::open(options)?)),
        };
        let (started_unix_ms, generation) = (clock.unix_ms(), AtomicU64::new(next_generation()));
        Ok(Tokens { provider, clock, started_unix_ms, generation })
    }

    /// Returns the user of `token`, or `None` if the token is invalid. This renews the TTL of a
    /// simple token. The result is cached, so the caller must check [`Bearer::is_revoked`].
    pub fn find(&self, token: &str) -> Option<Bearer> {
        // The generation is read first, so that a token that is revoked concurrently cannot be
        // cached under the next generation.
        let generation = self.generation.load(Ordering::Acquire);
        let remembered = REMEMBERED.with_borrow_mut(|remembered| {
            if remembered.generation != generation {
                remembered.generation = generation;
                remembered.tokens.clear();
            }
            let found = remembered.tokens.get(token)?;
            if self.holds(&found.known) {
                return Some(Ok(found.bearer.clone()));
            }
            remembered.tokens.remove(token).map(|ended| Err(ended.known))
        });
        let known = match remembered {
            Some(Ok(bearer)) => return Some(bearer),
            Some(Err(ended)) => {
                self.forget_ended(token, &ended);
                return None;
            }
            None => match &self.provider {
                Provider::None => return None,
                Provider::Simple(simple) => TokenKind::Simple(simple.get(token)?),
                Provider::Jwt(jwt) => TokenKind::Jwt(jwt.verify(token)?),
            },
        };
        if !self.holds(&known) {
            self.forget_ended(token, &known);
            return None;
        }
        // Each thread keeps its own copy of the name: the reference count of a shared name would be
        // contended.
        let bearer = match &known {
            TokenKind::Simple(stored) => Bearer::named(&stored.user),
            TokenKind::Jwt(claims) => Bearer {
                user: claims.user.clone(),
                revision: Some(claims.revision),
                stamp: claims.stamp,
                is_from_earlier_run: claims.issued_unix_ms < self.started_unix_ms,
            },
        };
        REMEMBERED.with_borrow_mut(|remembered| {
            if remembered.tokens.len() >= REMEMBERED_MAX {
                remembered.tokens.clear();
            }
            remembered.tokens.insert(token.into(), CachedToken { bearer: bearer.clone(), known });
        });
        Some(bearer)
    }

    /// Returns whether a token is currently valid. This also renews the TTL of a simple token.
    fn holds(&self, known: &TokenKind) -> bool {
        match (known, &self.provider) {
            (TokenKind::Simple(stored), Provider::Simple(simple)) => {
                simple.renew(stored, self.clock.uptime())
            }
            (TokenKind::Jwt(claims), _) => claims.hold(self.clock.unix_ms() / 1000),
            (TokenKind::Simple(_), _) => false,
        }
    }

    fn forget_ended(&self, token: &str, known: &TokenKind) {
        if let (Provider::Simple(simple), TokenKind::Simple(stored)) = (&self.provider, known) {
            simple.forget(token, stored);
        }
    }

    /// Returns the raft log index at the end of a simple token: the index of its login entry, or
    /// the one before. Returns `None` for other tokens.
    pub fn named_index(&self, token: &str) -> Option<Index> {
        match &self.provider {
            Provider::Simple(_) => simple::index(token),
            Provider::None | Provider::Jwt(_) => None,
        }
    }

    /// Issues a token for `user`, whose password, identified by `stamp`, was verified at auth
    /// revision `revision`.
    pub fn issue(&self, user: &str, revision: u64, stamp: Stamp) -> Result<Issue, IssueError> {
        match &self.provider {
            Provider::None => Err(IssueError::NoProvider),
            Provider::Simple(_) => simple::prefix().map(Issue::Prefix),
            Provider::Jwt(jwt) => {
                jwt.sign(user, revision, stamp, self.clock.unix_ms()).map(Issue::Signed)
            }
        }
    }
}

impl TokenSink for Tokens {
    fn changed(&self, change: &TokenChange) {
        let Provider::Simple(simple) = &self.provider else { return };
        match change {
            TokenChange::Assigned { username, token } => {
                return simple.assign(username, token, self.clock.uptime());
            }
            TokenChange::Ended { username } => simple.retain(&|user| user != username),
            TokenChange::AllEnded => simple.retain(&|_| false),
        }
        // The generation changes last, so a thread that has just looked up a revoked token caches
        // it only under the old generation.
        self.generation.store(next_generation(), Ordering::Release);
    }

    fn replaced(&self, lasts: &dyn Fn(&str) -> bool) {
        if let Provider::Simple(simple) = &self.provider {
            simple.retain(lasts);
            self.generation.store(next_generation(), Ordering::Release);
        }
    }
}

#[cfg(test)]
pub mod tests;
