//! The rule keeper: decides which rules are in force (docs/limits.md).
//!
//! - in: `AddRule`, `RemoveRule`, `BeginTrial` and `EndTrial` from member/limits.rs; `UseFile` at a
//!   reload of the configuration file
//! - out: the policy to the shared limiter; `RulesChanged` to the watch hub; `CatchUp` to the
//!   prefix counter (`counter.rs`)
//!
//! Rules are not stored as keys, because they must be changeable under NOSPACE and without a
//! quorum. A change takes effect before it is saved, and this actor never blocks on the disk.

pub mod counter;
#[cfg(test)]
mod counter_tests;
mod file;
mod metrics;

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use actix::prelude::*;
use quorate_core::backup::UnixMs;
use quorate_core::limits::{RULES_MAX, Rule};
use quorate_storage::limits_file::{SavedRule, TemporaryLimitsFile};
use quorate_telemetry::metrics::Metrics;
use tokio::sync::Mutex;
use tokio::task::JoinHandle;

use self::counter::{CatchUp, PrefixCounter};
pub use self::file::LimitsFile;
use self::metrics::Gauges;
use super::watch::RulesChanged;
use crate::runtime::spawn::{blocking, task};
use crate::state::limiter::{ActiveRule, Origin, Policy};
use crate::state::shared::Shared;

/// The maximum interval between metric updates while there are rules.
const TICK: Duration = Duration::from_secs(1);
/// How long a caller waits for a change to be saved. This is below the default timeout of
/// `quorate ctl`.
const SAVE_TIMEOUT: Duration = Duration::from_secs(3);

/// Adds a temporary rule, replacing any temporary rule with the same name. On failure, the error
/// gives the reason.
#[derive(Message)]
#[rtype(result = "Result<Change, String>")]
pub struct AddRule {
    pub rule: Rule,
    pub duration: Duration,
}

/// Removes the temporary rule with this name.
#[derive(Message)]
#[rtype(result = "Result<Change, String>")]
pub struct RemoveRule(pub String);

/// The result of a change that has taken effect.
pub struct Change {
    /// Whether there was a temporary rule of that name.
    pub existed: bool,
    /// Why the change could not be saved, or `None` if it is on disk.
    pub save_error: Option<String>,
}

/// Starts a dry run, in which these rules only count what they would refuse, until the returned
/// trial is dropped. Returns `None` while another trial runs.
#[derive(Message)]
#[rtype(result = "Option<Trial>")]
pub struct BeginTrial(pub Vec<Rule>);

#[derive(Message)]
#[rtype(result = "()")]
struct EndTrial;

/// Replaces the limits file by another one, or by none.
#[derive(Message)]
#[rtype(result = "()")]
pub struct UseFile(pub Option<LimitsFile>);

/// The limits file has changed. The number tells it from the files that it has replaced.
#[derive(Message)]
#[rtype(result = "()")]
struct Reloaded(u64, Result<Vec<Rule>, String>);

pub struct Trial {
    pub rules: Vec<Arc<ActiveRule>>,
    keeper: Addr<RuleKeeper>,
}

impl Drop for Trial {
    fn drop(&mut self) {
        self.keeper.do_send(EndTrial);
    }
}

pub struct Dependencies {
    pub shared: Arc<Shared>,
    pub hub: Recipient<RulesChanged>,
    pub counter: Addr<PrefixCounter>,
    pub saved: TemporaryLimitsFile,
    pub metrics: &'static Metrics,
}

/// Owns the rules, and the file that persists the temporary ones.
pub struct RuleKeeper {
    deps: Dependencies,
    file: Option<LimitsFile>,
    /// The task that follows the file, and the number of files so far.
    follower: Option<JoinHandle<()>>,
    files: u64,
    file_error: Option<String>,
    rules: Vec<Arc<ActiveRule>>,
    has_trial: bool,
    gauges: Gauges,
    timer: Option<SpawnHandle>,
    /// Whether the last save has failed. The lock is held during a save.
    save_failed: Rc<Mutex<bool>>,
}

impl RuleKeeper {
    /// Activates the limits file's rules and the saved temporary rules, before any client is
    /// served. Percentages are relative to `quota`.
    pub fn new(deps: Dependencies, file: Option<LimitsFile>, quota: Option<u64>) -> Self {
        let mut keeper = RuleKeeper {
            gauges: Gauges::new(deps.metrics),
            deps,
            file: None,
            follower: None,
            files: 0,
            file_error: None,
            rules: Vec::new(),
            has_trial: false,
            timer: None,
            save_failed: Rc::default(),
        };
        if let Some(file) = &file {
            keeper.set_file_rules(file.rules().to_vec());
        }
        keeper.file = file;
        keeper.restore(quota);
        keeper.publish();
        keeper
    }

    /// Restores the saved temporary rules. Errors are only logged, because a damaged file must not
    /// prevent startup. `doctor` then shows that this member's rules differ.
    fn restore(&mut self, quota: Option<u64>) {
        let lost = |error: &dyn std::fmt::Display| {
            tracing::error!(%error, "cannot restore a temporary limit; add it again");
        };
        let now = self.deps.shared.unix_ms();
        let saved = self.deps.saved.read().inspect_err(|error| lost(error)).unwrap_or_default();
        for SavedRule { expires, settings } in saved.into_iter().take(RULES_MAX) {
            match Rule::parse(&Vec::from_iter(settings), quota) {
                Ok(rule) if expires > now => self.activate(rule, Origin::Temporary { expires }),
                Ok(_) => {}
                Err(error) => lost(&error),
            }
        }
    }

    fn uptime(&self) -> Duration {
        Duration::from_millis(self.deps.shared.now().0)
    }

    fn activate(&mut self, rule: Rule, origin: Origin) {
        if let Origin::Temporary { expires } = origin {
            let (settings, seconds) =
                (rule.settings(), (expires - self.deps.shared.unix_ms()) / 1000);
            tracing::info!(rule = rule.name, ?settings, seconds, "a temporary limit is in force");
        }
        self.rules.push(ActiveRule::new(rule, origin, self.uptime(), self.deps.metrics));
    }

    /// Replaces the rules from the limits file. An unchanged rule keeps its rate buckets and
    /// counters.
    fn set_file_rules(&mut self, rules: Vec<Rule>) {
        tracing::info!(rules = rules.len(), "loaded the limits file");
        let (before, others): (Vec<_>, Vec<_>) =
            self.rules.drain(..).partition(|active| active.origin == Origin::File);
        for rule in rules {
            match before.iter().find(|active| active.rule == rule) {
                Some(active) => self.rules.push(active.clone()),
                None => self.activate(rule, Origin::File),
            }
        }
        self.rules.extend(others);
    }

    fn follow(&mut self, file: Option<LimitsFile>, ctx: &Context<Self>) {
        self.follower.take().inspect(JoinHandle::abort);
        self.files += 1;
        let (keeper, number) = (ctx.address(), self.files);
        let changed = move |loaded| keeper.do_send(Reloaded(number, loaded));
        self.follower = file.map(|file| task(file.follow(changed)));
    }

    fn expiries(&self) -> impl Iterator<Item = UnixMs> {
        self.rules.iter().filter_map(|active| expiry(active))
    }

    /// Removes the temporary rule `name`, and returns whether it existed.
    fn remove_temporary(&mut self, name: &str) -> bool {
        let count = self.rules.len();
        self.rules.retain(|active| expiry(active).is_none() || active.rule.name != name);
        self.rules.len() < count
    }

    fn is_in_file(&self, name: &str) -> bool {
        self.rules.iter().any(|active| active.origin == Origin::File && active.rule.name == name)
    }

    fn publish(&mut self) {
        let limiter = &self.deps.shared.limiter;
        limiter.set_policy(Policy::new(self.rules.clone(), self.file_error.clone()));
        self.deps.hub.do_send(RulesChanged);
        self.deps.counter.do_send(CatchUp { revision: 0, reply: None });
        self.show_metrics();
    }

    fn show_metrics(&mut self) {
        let (shared, now) = (&self.deps.shared, self.uptime());
        self.gauges.show(&shared.limiter, now, shared.unix_ms());
    }

    fn changed(&mut self, ctx: &mut Context<Self>) {
        self.publish();
        self.set_timer(ctx);
    }

    fn set_timer(&mut self, ctx: &mut Context<Self>) {
        if let Some(timer) = self.timer.take() {
            ctx.cancel_future(timer);
        }
        let now = self.deps.shared.unix_ms();
        let left = self.expiries().map(|at| Duration::from_millis((at - now).max(1) as u64));
        if !self.rules.is_empty() || !self.save_failed.try_lock().is_ok_and(|failed| !*failed) {
            self.timer = Some(ctx.run_later(left.fold(TICK, Duration::min), Self::tick));
        }
    }

    fn tick(&mut self, ctx: &mut Context<Self>) {
        self.timer = None;
        let now = self.deps.shared.unix_ms();
        let is_over = |active: &mut Arc<ActiveRule>| expiry(active).is_some_and(|at| at <= now);
        let ended = Vec::from_iter(self.rules.extract_if(.., is_over));
        for active in &ended {
            tracing::info!(rule = active.rule.name, "a temporary limit has ended");
        }
        if ended.is_empty() {
            self.show_metrics()
        } else {
            self.publish()
        }
        if !ended.is_empty() || self.save_failed.try_lock().is_ok_and(|failed| *failed) {
            drop(self.save());
        }
        self.set_timer(ctx);
    }

    /// Starts saving the temporary rules. The future returns the reason if the save fails or times
    /// out.
    fn save(&self) -> impl Future<Output = Option<String>> + use<> {
        let (shared, file) = (self.deps.shared.clone(), self.deps.saved.clone());
        let (save_failed, (done, outcome)) =
            (self.save_failed.clone(), tokio::sync::oneshot::channel());
        task(async move {
            let mut failed = save_failed.lock().await;
            // Read the rules only under the lock, so that an earlier save never overwrites a later
            // one.
            let rules = shared.limiter.policy().rules().iter().filter_map(|it| saved(it)).collect();
            let error = match blocking(move || file.write(rules)).await {
                Ok(written) => written.err().map(|error| error.to_string()),
                Err(error) => Some(error.to_string()),
            };
            if let Some(error) = error.as_ref().filter(|_| !*failed) {
                tracing::warn!(
                    error,
                    "cannot save the temporary limits; a restart would undo their change"
                );
            }
            *failed = error.is_some();
            super::answer(done, error);
        });
        async move {
            let outcome =
                tokio::time::timeout(SAVE_TIMEOUT, outcome).await.ok().and_then(Result::ok);
            outcome.unwrap_or_else(|| Some("its disk has not answered in time".to_owned()))
        }
    }

    fn commit(
        &mut self,
        existed: bool,
        ctx: &mut Context<Self>,
    ) -> ResponseFuture<Result<Change, String>> {
        self.publish();
        let saving = self.save();
        // This tick also retries the save if it fails.
        self.timer.take().map(|timer| ctx.cancel_future(timer));
        self.timer = Some(ctx.run_later(Duration::from_millis(1), Self::tick));
        Box::pin(async move { Ok(Change { existed, save_error: saving.await }) })
    }
}

fn expiry(active: &ActiveRule) -> Option<UnixMs> {
    if let Origin::Temporary { expires } = active.origin { Some(expires) } else { None }
}

fn saved(active: &ActiveRule) -> Option<SavedRule> {
    let settings = active.rule.settings().iter();
    let settings = settings.map(|(key, value)| ((*key).to_owned(), value.clone()));
    Some(SavedRule { expires: expiry(active)?, settings: settings.collect() })
}

fn refused(why: String) -> ResponseFuture<Result<Change, String>> {
    Box::pin(std::future::ready(Err(why)))
}

impl Actor for RuleKeeper {
    type Context = Context<Self>;

    fn started(&mut self, ctx: &mut Context<Self>) {
        let file = self.file.take();
        self.follow(file, ctx);
        self.set_timer(ctx);
    }
}

impl Handler<UseFile> for RuleKeeper {
    type Result = ();

    fn handle(&mut self, UseFile(file): UseFile, ctx: &mut Context<Self>) {
        if file.is_some() || self.follower.is_some() {
            self.set_file_rules(file.iter().flat_map(LimitsFile::rules).cloned().collect());
            self.file_error = None;
            self.follow(file, ctx);
            self.changed(ctx);
        }
    }
}

impl Handler<AddRule> for RuleKeeper {
    type Result = ResponseFuture<Result<Change, String>>;

    fn handle(
        &mut self,
        AddRule { rule, duration }: AddRule,
        ctx: &mut Context<Self>,
    ) -> Self::Result {
        if self.is_in_file(&rule.name) {
            return refused(format!(
                "the limits file has a rule {}; choose another name",
                rule.name
            ));
        }
        let existed = self.remove_temporary(&rule.name);
        if self.expiries().count() >= RULES_MAX {
            return refused(format!(
                "a member takes at most {RULES_MAX} temporary rules; remove one"
            ));
        }
        let expires = self.deps.shared.unix_ms() + duration.as_millis() as UnixMs;
        self.activate(rule, Origin::Temporary { expires });
        self.commit(existed, ctx)
    }
}

impl Handler<RemoveRule> for RuleKeeper {
    type Result = ResponseFuture<Result<Change, String>>;

    fn handle(&mut self, RemoveRule(name): RemoveRule, ctx: &mut Context<Self>) -> Self::Result {
        let existed = self.remove_temporary(&name);
        if existed {
            tracing::info!(rule = name, "a temporary limit was removed");
        } else if self.is_in_file(&name) {
            return refused(format!("{name} is a rule of the limits file; remove it there"));
        }
        self.commit(existed, ctx)
    }
}

impl Handler<BeginTrial> for RuleKeeper {
    type Result = Option<Trial>;

    fn handle(&mut self, BeginTrial(rules): BeginTrial, ctx: &mut Context<Self>) -> Option<Trial> {
        if std::mem::replace(&mut self.has_trial, true) {
            return None;
        }
        let first = self.rules.len();
        rules.into_iter().for_each(|rule| self.activate(rule, Origin::Trial));
        self.changed(ctx);
        Some(Trial { rules: self.rules[first..].to_vec(), keeper: ctx.address() })
    }
}

impl Handler<EndTrial> for RuleKeeper {
    type Result = ();

    fn handle(&mut self, _: EndTrial, ctx: &mut Context<Self>) {
        self.has_trial = false;
        self.rules.retain(|active| active.origin != Origin::Trial);
        self.changed(ctx);
    }
}

impl Handler<Reloaded> for RuleKeeper {
    type Result = ();

    fn handle(&mut self, Reloaded(number, loaded): Reloaded, ctx: &mut Context<Self>) {
        if number != self.files {
            return;
        }
        self.file_error = loaded.map(|rules| self.set_file_rules(rules)).err();
        if let Some(error) = &self.file_error {
            tracing::error!(
                error,
                "cannot use the changed limits file; its earlier rules stay in force"
            );
        }
        self.changed(ctx);
    }
}
