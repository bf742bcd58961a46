//! Divides what all visitors share, so that no user can take all of it.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Whose share a request counts against.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum Owner {
    /// No credentials. Such a request gets nothing that lasts, unless authentication is off.
    Nobody,
    /// A token whose user the console does not know. Any user can leave the name out, so all these
    /// tokens have one small share.
    Unnamed,
    /// A user that a certificate or a login at this console has shown.
    User(String),
}

impl Owner {
    /// How much of `total` this owner may keep. Even with unnamed tokens, a user leaves a quarter.
    pub fn share(&self, total: usize) -> usize {
        match self {
            Owner::Nobody => total,
            Owner::Unnamed => total / 4,
            Owner::User(_) => total / 2,
        }
    }
}

/// A number of places, of which each owner gets a share.
pub struct Pool {
    all: Arc<Semaphore>,
    share: fn(&Owner) -> usize,
    /// The owners that hold or await a place.
    owners: Mutex<HashMap<Owner, Weak<Semaphore>>>,
}

/// A place in a [`Pool`], which is free again when this is dropped.
pub struct Place {
    _permits: [OwnedSemaphorePermit; 2],
}

impl Pool {
    pub fn new(total: usize, share: fn(&Owner) -> usize) -> Self {
        Pool { all: Arc::new(Semaphore::new(total)), share, owners: Mutex::default() }
    }

    fn share_of(&self, owner: &Owner) -> Arc<Semaphore> {
        let mut owners = self.owners.lock();
        owners.retain(|_, share| share.strong_count() > 0);
        owners.get(owner).and_then(Weak::upgrade).unwrap_or_else(|| {
            let share = Arc::new(Semaphore::new((self.share)(owner)));
            owners.insert(owner.clone(), Arc::downgrade(&share));
            share
        })
    }

    pub fn try_take(&self, owner: &Owner) -> Option<Place> {
        let own = self.share_of(owner).try_acquire_owned().ok()?;
        Some(Place { _permits: [own, self.all.clone().try_acquire_owned().ok()?] })
    }

    /// Waits for a place. An owner whose share is taken waits apart from the others.
    pub async fn take(&self, owner: &Owner) -> Place {
        let own = self.share_of(owner).acquire_owned().await.expect("it is never closed");
        let any = self.all.clone().acquire_owned().await.expect("it is never closed");
        Place { _permits: [own, any] }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[tokio::test]
    async fn one_user_leaves_places_for_the_others() {
        let pool = Pool::new(8, |owner| owner.share(8));
        let [team, root] = ["team", "root"].map(|name| Owner::User(name.into()));
        let grab = |owner: &Owner| Vec::from_iter(std::iter::from_fn(|| pool.try_take(owner)));
        let held = [grab(&team), grab(&Owner::Unnamed)];
        assert_eq!(held.each_ref().map(Vec::len), [4, 2]);

        let mut waiting = Box::pin(pool.take(&team));
        assert!((&mut waiting).now_or_never().is_none());
        assert_eq!(grab(&root).len(), 2);
        drop(held);
        drop(waiting.await);
        assert_eq!(grab(&Owner::Nobody).len(), 8);
        assert_eq!(pool.owners.lock().len(), 1, "owners without a place are forgotten");
    }
}
