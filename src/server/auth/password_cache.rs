//! Caches successful password checks. v2 clients send a password with each request, and etcd's Go
//! client logs in for each stream that it opens.
//!
//! A password is cached as an HMAC of the password and its stored bcrypt hash. The key is random
//! and never leaves the process. A password change also changes the stored hash, so the old HMAC no
//! longer matches.

use aws_lc_rs::hmac;
use parking_lot::Mutex;
use rustc_hash::FxHashSet;

/// The maximum number of cached passwords, at 32 bytes each. A cluster has fewer users than
/// this.
const REMEMBERED_MAX: usize = 50_000;

/// The keyed hash of a password.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct PasswordMac([u8; 32]);

/// The HMACs of passwords that were verified successfully.
pub struct PasswordCache {
    key: hmac::Key,
    macs: Mutex<FxHashSet<PasswordMac>>,
}

impl Default for PasswordCache {
    fn default() -> Self {
        let mut key = [0; 32];
        getrandom::fill(&mut key).expect("the system has random numbers");
        PasswordCache { key: hmac::Key::new(hmac::HMAC_SHA256, &key), macs: Mutex::default() }
    }
}

impl PasswordCache {
    /// Returns the cache key for the password `clear` and the stored `hash`.
    pub fn mac(&self, clear: &[u8], hash: &str) -> PasswordMac {
        let mut context = hmac::Context::with_key(&self.key);
        // The length prefix makes the boundary between hash and password unambiguous.
        context.update(&hash.len().to_le_bytes());
        context.update(hash.as_bytes());
        context.update(clear);
        let tag = context.sign();
        PasswordMac(tag.as_ref().try_into().expect("SHA-256 has 32 bytes"))
    }

    pub fn has(&self, mac: &PasswordMac) -> bool {
        self.macs.lock().contains(mac)
    }

    /// Caches a verified password.
    pub fn add(&self, mac: PasswordMac) {
        let mut macs = self.macs.lock();
        if macs.len() >= REMEMBERED_MAX {
            // Most entries are for passwords that have since changed. The rest are simply verified
            // again.
            macs.clear();
        }
        macs.insert(mac);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_password_is_remembered_for_its_hash_alone() {
        let password_cache = PasswordCache::default();
        password_cache.add(password_cache.mac(b"secret", "$2a$10$x"));
        assert!(password_cache.has(&password_cache.mac(b"secret", "$2a$10$x")));
        for (clear, hash) in [("secret", "$2a$10$y"), ("other", "$2a$10$x"), ("xsecret", "$2a$10$")]
        {
            assert!(
                !password_cache.has(&password_cache.mac(clear.as_bytes(), hash)),
                "{clear} {hash}"
            );
        }
        let elsewhere = PasswordCache::default();
        elsewhere.add(password_cache.mac(b"secret", "$2a$10$x"));
        assert!(!elsewhere.has(&elsewhere.mac(b"secret", "$2a$10$x")), "each process has its key");
    }

    #[test]
    fn the_memory_is_bounded() {
        let password_cache = PasswordCache::default();
        for number in 0..=REMEMBERED_MAX {
            password_cache.add(password_cache.mac(b"secret", &number.to_string()));
        }
        assert_eq!(password_cache.macs.lock().len(), 1);
    }
}
