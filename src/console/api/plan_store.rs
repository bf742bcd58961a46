//! Keeps the plans that visitors were shown. After a compaction, a plan may hold the last copy of
//! its values, so it cannot be made again when it is confirmed.

use std::sync::Arc;
use std::time::Duration;

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use http::HeaderValue;
use parking_lot::Mutex;
use quorate_inspect::Plan;
use tokio::task::AbortHandle;

use crate::error::{Code, Error};
use crate::host::Visitor;

const LIFETIME: Duration = Duration::from_secs(30 * 60);
const PLANS_MAX: usize = 256;
const PLANS_PER_OWNER_MAX: usize = 16;

/// The name that comes with a token is not verified, so the token has to match too.
#[derive(PartialEq)]
pub struct Owner(Option<HeaderValue>, Option<String>);

impl From<&Visitor> for Owner {
    fn from(visitor: &Visitor) -> Self {
        Owner(visitor.token.clone(), visitor.user.clone())
    }
}

struct Kept {
    /// Random, because without authentication all visitors are the same owner.
    id: String,
    owner: Owner,
    plan: Arc<Plan>,
    bytes: usize,
    expiry: AbortHandle,
}

impl Drop for Kept {
    fn drop(&mut self) {
        self.expiry.abort();
    }
}

#[derive(Default)]
pub struct PlanStore {
    /// The oldest first.
    kept: Arc<Mutex<Vec<Kept>>>,
    /// Held while a plan is made or written, so that at most one lies outside the store's bound.
    pub turn: tokio::sync::Mutex<()>,
}

impl PlanStore {
    /// Keeps a plan, and returns its ID. To stay within `capacity` bytes it drops the owner's
    /// oldest plans, but never those of others.
    pub fn insert(&self, owner: Owner, plan: Arc<Plan>, capacity: usize) -> Result<String, Error> {
        let mut random = [0; 16];
        aws_lc_rs::rand::fill(&mut random)
            .map_err(|_| Error::new(Code::Failed, "the system gives no random numbers"))?;
        let (id, bytes) = (BASE64_URL_SAFE_NO_PAD.encode(random), plan.memory());
        let mut kept = self.kept.lock();
        let (own, others): (Vec<&Kept>, Vec<&Kept>) = kept.iter().partition(|it| it.owner == owner);
        let has_room = |own: &[&Kept]| {
            own.len() < PLANS_PER_OWNER_MAX
                && own.len() + others.len() < PLANS_MAX
                && own.iter().chain(&others).map(|it| it.bytes).sum::<usize>() + bytes <= capacity
        };
        let Some(surplus) = (0..=own.len()).find(|&dropped| has_room(&own[dropped..])) else {
            return Err(Error::new(
                Code::Unavailable,
                "the plans of other visitors fill the console",
            )
            .hint("Run the command in a terminal, or try again later."));
        };
        kept.extract_if(.., |it| it.owner == owner).take(surplus).for_each(drop);
        let (store, expired) = (Arc::downgrade(&self.kept), id.clone());
        let expiry = tokio::spawn(async move {
            tokio::time::sleep(LIFETIME).await;
            if let Some(kept) = store.upgrade() {
                kept.lock().retain(|it| it.id != expired);
            }
        });
        kept.push(Kept { id: id.clone(), owner, plan, bytes, expiry: expiry.abort_handle() });
        Ok(id)
    }

    pub fn get(&self, owner: Owner, id: &str) -> Result<Arc<Plan>, Error> {
        let kept = self.kept.lock();
        let found = kept.iter().find(|it| it.id == id && it.owner == owner);
        found.map(|it| it.plan.clone()).ok_or_else(|| {
            Error::new(Code::NotFound, "this plan has expired, is written, or is of another login")
                .hint("Plan again.")
        })
    }

    pub fn remove(&self, owner: Owner, id: &str) {
        self.kept.lock().retain(|it| it.id != id || it.owner != owner);
    }
}

#[cfg(test)]
mod tests {
    use quorate_inspect::Change;

    use super::*;

    fn owner(token: &'static str) -> Owner {
        Owner(Some(HeaderValue::from_static(token)), Some("alice".into()))
    }

    fn plan(bytes: usize) -> Arc<Plan> {
        let mut plan = Plan::default();
        plan.changes.push(Change { key: vec![0; bytes].into(), before: None, after: None });
        Arc::new(plan)
    }

    #[tokio::test(start_paused = true)]
    async fn plans_are_private_and_bounded_in_bytes_number_and_time() {
        let store = PlanStore::default();
        let insert = |token, bytes| store.insert(owner(token), plan(bytes), 100_000);
        let has = |token, id: &str| store.get(owner(token), id).is_ok();
        let [theirs, first, second] = ["a", "b", "b"].map(|token| insert(token, 40_000).unwrap());
        store.remove(owner("b"), &theirs);
        assert_eq!(insert("b", 70_000).unwrap_err().code, Code::Unavailable);
        assert!(has("a", &theirs) && !has("b", &theirs) && !has("b", &first) && has("b", &second));
        for _ in 0..PLANS_PER_OWNER_MAX {
            insert("b", 0).unwrap();
        }
        assert!(has("a", &theirs) && !has("b", &second));
        tokio::time::sleep(LIFETIME + Duration::from_secs(1)).await;
        assert!(store.kept.lock().is_empty());
    }
}
