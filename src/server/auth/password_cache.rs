//! Remembers which passwords were right, for clients that show a password with each request.
//!
//! A password is remembered as a keyed hash over it and the stored bcrypt hash. The key is random and never leaves the
//! process. When the user gets another password, the stored hash changes, so the old keyed hash fits nothing any more.

use aws_lc_rs::hmac;
use parking_lot::Mutex;
use rustc_hash::FxHashSet;

/// Most passwords that are remembered, 32 bytes each. A cluster has fewer users of the v2 API.
const REMEMBERED_MAX: usize = 4096;

/// The keyed hash of a password.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct PasswordMac([u8; 32]);

/// The passwords that were right.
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
    /// The value to remember for the password `clear`, if it is right for `hash`.
    pub fn mac(&self, clear: &str, hash: &str) -> PasswordMac {
        let mut context = hmac::Context::with_key(&self.key);
        // The length keeps the two texts apart.
        context.update(&hash.len().to_le_bytes());
        context.update(hash.as_bytes());
        context.update(clear.as_bytes());
        let tag = context.sign();
        PasswordMac(tag.as_ref().try_into().expect("SHA-256 has 32 bytes"))
    }

    pub fn has(&self, mac: &PasswordMac) -> bool {
        self.macs.lock().contains(mac)
    }

    /// Remembers a password that was right.
    pub fn add(&self, mac: PasswordMac) {
        let mut macs = self.macs.lock();
        if macs.len() >= REMEMBERED_MAX {
            // Most are of passwords that have been replaced. The others are compared once more.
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
        password_cache.add(password_cache.mac("secret", "$2a$10$x"));
        assert!(password_cache.has(&password_cache.mac("secret", "$2a$10$x")));
        for (clear, hash) in [("secret", "$2a$10$y"), ("other", "$2a$10$x"), ("xsecret", "$2a$10$")]
        {
            assert!(!password_cache.has(&password_cache.mac(clear, hash)), "{clear} {hash}");
        }
        let elsewhere = PasswordCache::default();
        elsewhere.add(password_cache.mac("secret", "$2a$10$x"));
        assert!(!elsewhere.has(&elsewhere.mac("secret", "$2a$10$x")), "each process has its key");
    }

    #[test]
    fn the_memory_is_bounded() {
        let password_cache = PasswordCache::default();
        for number in 0..=REMEMBERED_MAX {
            password_cache.add(password_cache.mac("secret", &number.to_string()));
        }
        assert_eq!(password_cache.macs.lock().len(), 1);
    }
}
