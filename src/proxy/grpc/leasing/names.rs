//! Maps keys to their leasing keys. The leasing key of `k` is the prefix followed by `k`.

use bytes::Bytes;

use super::requests::Guard;
use crate::grpc::cache::{Keys, overlap};
use crate::grpc::namespace::Namespace;

pub struct Names {
    /// The range of all leasing keys, relative to the clients' namespace.
    leasing: Keys,
    /// The namespace that holds the leasing keys.
    below: Namespace,
    /// The prefix of the proxies' registration keys, which a proxy writes without checking for an
    /// owner.
    registered: Bytes,
}

impl Names {
    /// Places the leasing keys under `prefix`, inside the clients' namespace. `registered` is the
    /// prefix under which proxies register.
    pub fn new(namespace: &[u8], prefix: &[u8], registered: &[u8]) -> Self {
        let (_, end) = Namespace::new(prefix).range(&Bytes::new(), &Bytes::from_static(&[0]));
        Names {
            leasing: Keys { key: Bytes::copy_from_slice(prefix), end },
            below: Namespace::new(&[namespace, prefix].concat()),
            registered: Bytes::copy_from_slice(registered),
        }
    }

    /// Returns whether a client's key can have an owner.
    pub fn can_be_owned(&self, key: &Bytes) -> bool {
        let is_registered = !self.registered.is_empty() && key.starts_with(&self.registered);
        !key.starts_with(&self.leasing.key) && !is_registered
    }

    /// Returns the full name in the store of the leasing key for a client's key.
    pub fn leasing_key(&self, key: &Bytes) -> Bytes {
        self.below.key(key)
    }

    /// Returns the client's key that a leasing key belongs to.
    pub fn owned_key(&self, leasing_key: &Bytes) -> Option<Bytes> {
        self.below.own(leasing_key)
    }

    /// Returns the range of all leasing keys, by their full names in the store.
    pub fn all(&self) -> Keys {
        let (key, end) = self.below.range(&Bytes::new(), &Bytes::from_static(&[0]));
        Keys { key, end }
    }

    /// Returns the guard for a write to a client's key range. `since` applies only to a single key.
    pub fn guard(&self, written: &Keys, since: i64) -> Guard {
        if written.end.is_empty() {
            return Guard { key: self.leasing_key(&written.key), end: Bytes::new(), since };
        }
        let (key, end) = match overlap(written, &self.leasing) {
            false => self.below.range(&written.key, &written.end),
            // The write may delete leasing keys themselves, so it requires that no key has an
            // owner.
            true => (self.all().key, self.all().end),
        };
        Guard { key, end, since: 0 }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keys(key: &'static str, end: &'static str) -> Keys {
        Keys { key: key.into(), end: end.into() }
    }

    #[test]
    fn a_leasing_key_is_the_key_behind_the_prefix() {
        let names = Names::new(b"n/", b"lease/", b"proxies");
        assert_eq!(names.leasing_key(&"k".into()), "n/lease/k");
        assert_eq!(names.owned_key(&"n/lease/k".into()), Some("k".into()));
        assert_eq!(names.all(), keys("n/lease/", "n/lease0"));
        assert!(names.can_be_owned(&"k".into()));
        assert!(!names.can_be_owned(&"lease/k".into()));
        assert!(!names.can_be_owned(&"proxies/a".into()));
        assert!(Names::new(b"", b"l", b"").can_be_owned(&"k".into()));
    }

    #[test]
    fn a_range_is_guarded_with_all_its_leasing_keys() {
        let names = Names::new(b"", b"lease/", b"");
        let guard = |key: &'static str, end: &'static str, since| {
            let Guard { key, end, since } = names.guard(&keys(key, end), since);
            (Keys { key, end }, since)
        };
        assert_eq!(guard("k", "", 4), (keys("lease/k", ""), 4));
        assert_eq!(guard("m", "n", 4), (keys("lease/m", "lease/n"), 0));
        assert_eq!(guard("m", "\0", 0), (keys("lease/m", "lease0"), 0));
        assert_eq!(guard("a", "z", 0), (keys("lease/", "lease0"), 0), "leasing keys are in it");
    }
}
