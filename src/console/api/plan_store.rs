//! Stores the plans that were shown to visitors. After a compaction, a plan may hold the last copy
//! of its values, so the plan cannot be recomputed on confirmation.

use std::sync::Arc;
use std::time::Duration;

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use parking_lot::Mutex;
use quorate_inspect::Plan;
use tokio::task::AbortHandle;

use super::shares::{Owner, Place, Pool};
use crate::error::{Code, Error};
use crate::host::Visitor;

const LIFETIME: Duration = Duration::from_secs(30 * 60);
const PLANS_MAX: usize = 256;
/// How many plans are built or applied at once, which takes memory outside the store. Each owner
/// has one turn, and a user may be two owners.
const TURNS_MAX: usize = 3;

struct Kept {
    /// The ID is random, because without authentication all visitors are the same user.
    id: String,
    /// The user is identified by name, because a token may expire while the plan is being
    /// reviewed.
    user: Option<String>,
    /// Whose share it takes.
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

pub struct PlanStore {
    /// The oldest first.
    kept: Arc<Mutex<Vec<Kept>>>,
    turns: Arc<Pool>,
}

impl Default for PlanStore {
    fn default() -> Self {
        PlanStore { kept: Arc::default(), turns: Arc::new(Pool::new(TURNS_MAX, |_| 1)) }
    }
}

impl PlanStore {
    pub fn of(&self, owner: Owner) -> Plans {
        Plans { kept: self.kept.clone(), turns: self.turns.clone(), owner }
    }
}

/// The store, for the request of one owner.
pub struct Plans {
    kept: Arc<Mutex<Vec<Kept>>>,
    turns: Arc<Pool>,
    pub owner: Owner,
}

impl Plans {
    /// Waits for the turn to build or apply a plan.
    pub async fn turn(&self) -> Place {
        self.turns.take(&self.owner).await
    }

    /// Stores a plan and returns its ID. If the store or the owner's share is full, it fails rather
    /// than evict a plan that somebody may be reviewing.
    pub fn insert(
        &self,
        user: Option<String>,
        plan: Arc<Plan>,
        capacity: usize,
    ) -> Result<String, Error> {
        let mut random = [0; 16];
        aws_lc_rs::rand::fill(&mut random)
            .map_err(|_| Error::new(Code::Failed, "the system gives no random numbers"))?;
        let (id, bytes) = (BASE64_URL_SAFE_NO_PAD.encode(random), plan.memory());
        let mut kept = self.kept.lock();
        let fits = |plans: Vec<&Kept>, count_max, bytes_max| {
            let used: usize = plans.iter().map(|it| it.bytes).sum();
            plans.len() < count_max && used + bytes <= bytes_max
        };
        let (owner, all) = (self.owner.clone(), kept.iter());
        let own = all.clone().filter(|it| it.owner == owner);
        if !fits(all.collect(), PLANS_MAX, capacity)
            || !fits(own.collect(), owner.share(PLANS_MAX), owner.share(capacity))
        {
            return Err(Error::new(Code::Unavailable, "the console has no room for another plan")
                .hint("Close other plans, or run the command in a terminal."));
        }
        let (store, expired) = (Arc::downgrade(&self.kept), id.clone());
        let expiry = tokio::spawn(async move {
            tokio::time::sleep(LIFETIME).await;
            if let Some(kept) = store.upgrade() {
                kept.lock().retain(|it| it.id != expired);
            }
        });
        kept.push(Kept { id: id.clone(), user, owner, plan, bytes, expiry: expiry.abort_handle() });
        Ok(id)
    }

    fn find(&self, user: Option<&str>, id: &str) -> Option<Arc<Plan>> {
        let kept = self.kept.lock();
        kept.iter().find(|it| it.id == id && it.user.as_deref() == user).map(|it| it.plan.clone())
    }

    /// Returns one of the visitor's plans. Access is checked with the cluster on each call, because
    /// the name that comes with a token is not verified, and roles can change.
    pub async fn get(&self, visitor: &Visitor, id: &str) -> Result<Arc<Plan>, Error> {
        let plan = self.find(visitor.access.user.as_deref(), id).ok_or_else(|| {
            Error::new(Code::NotFound, "this plan has expired, is written, or is another user's")
                .hint("Plan again.")
        })?;
        visitor.access.inspector().check_access(&plan).await?;
        Ok(plan)
    }

    /// Replaces a plan with one that is no larger.
    pub fn replace(&self, id: &str, plan: Plan) {
        if let Some(kept) = self.kept.lock().iter_mut().find(|it| it.id == id) {
            kept.bytes = plan.memory();
            kept.plan = Arc::new(plan);
        }
    }

    pub fn remove(&self, id: &str) {
        self.kept.lock().retain(|it| it.id != id);
    }
}

#[cfg(test)]
mod tests {
    use quorate_inspect::Change;

    use super::*;

    fn plan(bytes: usize) -> Arc<Plan> {
        let mut plan = Plan::default();
        plan.changes.push(Change { key: vec![0; bytes].into(), before: None, after: None });
        Arc::new(plan)
    }

    #[tokio::test(start_paused = true)]
    async fn plans_are_private_and_bounded_in_bytes_number_and_time() {
        let store = PlanStore::default().of(Owner::Nobody);
        let insert = |bytes: usize| store.insert(Some("a".into()), plan(bytes), 1_000_000);
        let first = insert(600_000).unwrap();
        assert_eq!(insert(600_000).unwrap_err().code, Code::Unavailable);
        for _ in 1..PLANS_MAX {
            insert(0).unwrap();
        }
        assert_eq!(insert(0).unwrap_err().code, Code::Unavailable);
        let found = [Some("a"), Some("b"), None].map(|user| store.find(user, &first).is_some());
        assert_eq!(found, [true, false, false]);
        tokio::time::sleep(LIFETIME + Duration::from_secs(1)).await;
        assert!(store.kept.lock().is_empty());
    }

    #[tokio::test]
    async fn one_user_leaves_bytes_plans_and_a_turn_for_another() {
        let store = PlanStore::default();
        let [team, root] = ["team", "root"].map(|name| store.of(Owner::User(name.into())));
        let unnamed = store.of(Owner::Unnamed);
        let insert = |plans: &Plans, bytes| plans.insert(None, plan(bytes), 1_000_000).is_ok();
        assert!(!insert(&team, 600_000) && insert(&team, 400_000) && insert(&unnamed, 200_000));
        let fill = |plans: &Plans| std::iter::repeat(plans).take_while(|it| insert(it, 0)).count();
        assert_eq!([fill(&team), fill(&unnamed)], [127, 63]);
        assert!(insert(&root, 200_000));
        let _turns = [team.turn().await, unnamed.turn().await, root.turn().await];
    }
}
