//! Remembers the tokens whose sessions have ended. The v3 API has no call that revokes a token, so
//! the console itself refuses them.

use std::collections::{HashMap, HashSet, VecDeque};

use aws_lc_rs::digest::{SHA256, digest};
use tokio::sync::watch;

use super::shares::Owner;
use crate::error::{Code, Error};

/// How many logouts of each owner are kept, so that nobody can displace those of another user.
const PER_OWNER: usize = 1024;

/// A token has any length that its sender likes.
type Digest = [u8; 32];

fn digest_of(token: &[u8]) -> Digest {
    digest(&SHA256, token).as_ref().try_into().expect("SHA-256 has 32 bytes")
}

pub fn logged_out() -> Error {
    Error::new(Code::Login, "this session has ended").hint("You have logged out.")
}

#[derive(Default)]
struct Ended {
    all: HashSet<Digest>,
    /// The oldest first.
    by_owner: HashMap<Owner, VecDeque<Digest>>,
}

#[derive(Clone, Default)]
pub struct Logouts(watch::Sender<Ended>);

impl Logouts {
    pub fn add(&self, owner: &Owner, token: &[u8]) {
        let digest = digest_of(token);
        self.0.send_modify(|Ended { all, by_owner }| {
            let own = by_owner.entry(owner.clone()).or_default();
            if all.insert(digest) {
                own.push_back(digest);
            }
            if own.len() > PER_OWNER
                && let Some(oldest) = own.pop_front()
            {
                all.remove(&oldest);
            }
        });
    }

    pub fn remove(&self, token: &[u8]) {
        let digest = digest_of(token);
        self.0.send_modify(|Ended { all, by_owner }| {
            if all.remove(&digest) {
                by_owner.values_mut().for_each(|own| own.retain(|it| *it != digest));
            }
        });
    }

    pub fn has(&self, token: &[u8]) -> bool {
        self.0.borrow().all.contains(&digest_of(token))
    }

    pub async fn wait_for(&self, token: &[u8]) {
        let (digest, mut changes) = (digest_of(token), self.0.subscribe());
        drop(changes.wait_for(|ended| ended.all.contains(&digest)).await);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_logout_lasts_until_its_token_is_issued_again_whatever_others_do() {
        let logouts = Logouts::default();
        logouts.add(&Owner::User("root".into()), b"root's");
        for invented in 0..=PER_OWNER {
            logouts.add(&Owner::Unnamed, &invented.to_be_bytes());
        }
        assert!(logouts.has(b"root's"));
        assert_eq!(logouts.0.borrow().all.len(), 1 + PER_OWNER);
        logouts.remove(b"root's");
        assert!(!logouts.has(b"root's"));
    }
}
