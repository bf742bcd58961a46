//! Polls a cluster until the relevant members have been healthy for long enough.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use clap::Args;
use quorate_client::Client;
use quorate_health::doctor::GRACE;
use quorate_health::verdict::{Answer, Claim, Goal, Verdict, Window};
use quorate_health::{Answering, Cluster, Id, Member, State};
use quorate_health::{NoSurvey, Target};
use tokio::time::{Instant, sleep};

use super::refusal;
use crate::failure::{Exit, Failure};
use crate::globals::Globals;
use crate::output::tell;
use crate::program::printable;
use crate::survey::{self, MetricsUrls};
use crate::values::{GoDuration, duration};

const PERIOD_MIN: Duration = Duration::from_millis(100);
const PERIOD_MAX: Duration = Duration::from_secs(1);
/// The minimum interval between two progress messages during a wait.
const TELL_EVERY: Duration = Duration::from_secs(5);

#[derive(Args, Debug)]
pub struct ObserverArgs {
    /// How long members must stay healthy; a lost connection can take 5s to detect
    #[arg(long, value_name = "duration", value_parser = duration, default_value = "10s")]
    stable_for: Duration,
    /// Also fail if any check cannot be confirmed, such as etcd's peer certificates or free space
    /// in the quota
    #[arg(long)]
    strict: bool,
    #[command(flatten)]
    metrics: MetricsUrls,
}

pub struct Observer {
    pub target: Target,
    pub stable_for: Duration,
    is_strict: bool,
    pub patience: Duration,
    window: Window,
    began: Instant,
    /// When the next survey is due, since `began`.
    due: Duration,
    /// The voters whose answers are timed until then.
    answering: Answering,
    warned: BTreeSet<String>,
    last_printed: (Instant, String),
    /// The members that every survey has to list, with their names.
    pinned: Option<BTreeMap<Id, String>>,
}

/// Why a goal was not reached.
pub struct Unmet {
    pub reasons: Vec<String>,
    /// Whether the wait has ended early, because the member list has changed.
    pub is_final: bool,
}

impl Unmet {
    fn late(reasons: Vec<String>) -> Self {
        Unmet { reasons, is_final: false }
    }

    pub fn into_failure(self, what: &str, limit: Duration) -> Failure {
        let reasons = self.reasons.join("; ");
        if self.is_final {
            let hint = "stop no other member until you know why; a member that was started with \
                        --force-new-cluster removes all others";
            return refusal(format!("the member list has changed: {reasons}")).hint(hint);
        }
        refusal(format!("{what} after {}: {reasons}", GoDuration::from(limit)))
    }
}

impl Observer {
    pub fn new(args: ObserverArgs, globals: &Globals) -> Result<Self, Failure> {
        globals.check_endpoints()?;
        Ok(Observer {
            target: survey::probing_target(globals, args.metrics)?,
            stable_for: args.stable_for,
            is_strict: args.strict,
            patience: globals.command_timeout,
            window: Window::new(args.stable_for),
            began: Instant::now(),
            due: Duration::ZERO,
            answering: Answering::default(),
            warned: BTreeSet::new(),
            last_printed: (Instant::now(), String::new()),
            pinned: None,
        })
    }

    /// Surveys the cluster once. Retries for up to `limit` while no endpoint responds.
    pub async fn survey(&mut self, limit: Duration) -> Result<Cluster, Failure> {
        let began = Instant::now();
        loop {
            match self.target.survey(self.patience, GRACE).await {
                Ok(cluster) => {
                    self.window.note_stalls(&cluster);
                    return Ok(cluster);
                }
                Err(NoSurvey { message, hint, is_denied, is_proxy })
                    if is_denied || is_proxy || began.elapsed() >= limit =>
                {
                    let exit = if is_denied { Exit::Connection } else { Exit::Error };
                    let hint =
                        if is_denied { Some("give --user or --cert".to_owned()) } else { hint };
                    return Err(Failure { hint, ..Failure::new(exit, printable(&message)) });
                }
                Err(_) => sleep(PERIOD_MAX).await,
            }
        }
    }

    /// Returns a client of the healthy voters. If there is none, it has the user's endpoints.
    pub fn client(&self, cluster: &Cluster) -> Client {
        let healthy = cluster.voters().filter(|voter| cluster.health.counts_on(voter.id));
        let endpoints = Vec::from_iter(healthy.filter_map(|voter| voter.endpoint.clone()));
        if endpoints.is_empty() { self.target.client() } else { self.target.client_of(&endpoints) }
    }

    /// Whether `member` has been healthy for a full stability window.
    pub fn is_healthy(&self, member: &Member) -> bool {
        self.window.is_healthy(member.id)
    }

    /// Makes every later wait fail at once if the members are not those of `cluster`.
    pub fn pin_members(&mut self, cluster: &Cluster) {
        self.pinned = Some(cluster.members.iter().map(|it| (it.id, it.called())).collect());
    }

    fn check_members(&self, cluster: &Cluster) -> Result<(), Unmet> {
        let Some(pinned) = &self.pinned else { return Ok(()) };
        let removed = pinned.iter().filter(|(id, _)| cluster.member(**id).is_none());
        let removed = removed.map(|(_, name)| format!("{name} was removed"));
        let added = cluster.members.iter().filter(|member| !pinned.contains_key(&member.id));
        let added = added.map(|member| format!("{} was added", member.called()));
        let reasons = Vec::from_iter(removed.chain(added).map(|it| printable(&it)));
        if reasons.is_empty() { Ok(()) } else { Err(Unmet { reasons, is_final: true }) }
    }

    fn period(&self) -> Duration {
        (self.stable_for / 4).clamp(PERIOD_MIN, PERIOD_MAX)
    }

    /// Says why the command waits, unless it has just done so.
    pub fn tell_of_wait(&mut self, reasons: &[String]) {
        let text = printable(&reasons.join("; "));
        if self.last_printed.0.elapsed() >= TELL_EVERY && self.last_printed.1 != text {
            tell(format_args!("waiting: {text}"));
            self.last_printed = (Instant::now(), text);
        }
    }

    /// Returns what was found within the window against members that have passed the last survey.
    pub fn lapses(&self) -> Vec<String> {
        self.window.lapses().iter().map(|reason| printable(reason)).collect()
    }

    /// Restarts the stability window. Called when the cluster is changed, which invalidates earlier
    /// surveys.
    pub fn start_over(&mut self) {
        self.window = Window::new(self.stable_for);
        (self.due, self.answering) = (Duration::ZERO, Answering::default());
        self.last_printed = (Instant::now(), String::new());
    }

    /// Waits until `goal` has held for a full stability window, which has to start within `limit`.
    /// A survey counts only if `check` accepts it. Returns the last survey.
    pub async fn wait(
        &mut self,
        goal: &Goal,
        limit: Duration,
        check: impl Fn(&Cluster) -> Result<(), String>,
    ) -> Result<Cluster, Unmet> {
        let mut deadline = None;
        loop {
            let pause = self.due.saturating_sub(self.began.elapsed());
            let now = self.began.elapsed() + pause;
            let deadline = *deadline.get_or_insert(now.saturating_add(limit));
            let found = self.target.survey_after(&self.answering, pause, self.patience).await;
            self.due = now + self.period();
            self.answering = found.as_ref().map(Answering::of).unwrap_or_default();
            found.iter().try_for_each(|cluster| self.check_members(cluster))?;
            let found = found.map_err(|error| error.message).and_then(|it| check(&it).map(|()| it));
            match &found {
                Ok(cluster) => self.window.add(now, cluster),
                Err(reason) => self.window.interrupt(reason.clone()),
            }
            match (self.window.answer(goal), found) {
                (Answer::Yes, Ok(cluster)) => return Ok(cluster),
                (Answer::NotYet { since }, _) if since > deadline => {
                    let reason = "the leader has changed, or a member was not healthy all the time";
                    return Err(Unmet::late([vec![reason.to_owned()], self.lapses()].concat()));
                }
                (Answer::No(reasons), _) if now >= deadline => {
                    return Err(Unmet::late(reasons.iter().map(|it| printable(it)).collect()));
                }
                (Answer::No(reasons), found) => {
                    // A member answers nobody until it has its snapshot.
                    let transfers = Vec::from_iter(found.iter().flat_map(Cluster::transfers));
                    self.tell_of_wait(if transfers.is_empty() { &reasons } else { &transfers });
                }
                _ => {}
            }
        }
    }

    /// Returns the health claims that are not proved, for a cluster that has reached its goal.
    pub fn doubts(cluster: &Cluster) -> Vec<String> {
        // If a member is not up, nearly every claim is unknown, and listing each one would be
        // noise.
        let is_whole = cluster.members.iter().all(|member| member.state == State::Up);
        let doubts = cluster.health.doubts().filter(|(proof, _)| {
            is_whole || proof.verdict == Verdict::Refuted || proof.claim == Claim::Answers
        });
        doubts.map(|(_, text)| printable(&text)).collect()
    }

    pub fn is_strict(&self) -> bool {
        self.is_strict
    }

    /// Prints a warning once.
    ///
    /// # Errors
    /// With `--strict`, which turns warnings into errors.
    pub fn warn(&mut self, warning: String) -> Result<(), Failure> {
        if self.is_strict {
            return Err(refusal(warning).hint("without --strict, this is only a warning"));
        }
        if self.warned.insert(warning.clone()) {
            tell(format_args!("warning: {}", printable(&warning)));
        }
        Ok(())
    }

    pub fn warn_of_doubts(&mut self, cluster: &Cluster) -> Result<(), Failure> {
        Observer::doubts(cluster).into_iter().try_for_each(|doubt| self.warn(doubt))
    }
}
