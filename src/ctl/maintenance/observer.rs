//! Polls a cluster until the relevant members have been healthy for long enough.

use std::collections::BTreeSet;
use std::time::Duration;

use clap::Args;
use quorate_health::doctor::GRACE;
use quorate_health::verdict::{Answer, Claim, Goal, Verdict, Window};
use quorate_health::{Cluster, State};
use quorate_health::{NoSurvey, Target};
use tokio::time::{Instant, sleep, sleep_until};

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
    /// How long members must stay sound; a lost connection can take 5s to detect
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
    patience: Duration,
    window: Window,
    began: Instant,
    warned: BTreeSet<String>,
}

/// Why a goal was not reached in time.
pub struct Unmet(pub Vec<String>);

impl Unmet {
    pub fn into_failure(self, what: &str, limit: Duration) -> Failure {
        refusal(format!("{what} after {}: {}", GoDuration::from(limit), self.0.join("; ")))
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
            warned: BTreeSet::new(),
        })
    }

    /// Surveys the cluster once. Retries for up to `limit` while no endpoint responds.
    pub async fn survey(&self, limit: Duration) -> Result<Cluster, Failure> {
        let began = Instant::now();
        loop {
            match self.target.survey(self.patience, GRACE).await {
                Ok(cluster) => return Ok(cluster),
                Err(NoSurvey { message, hint, is_denied })
                    if is_denied || began.elapsed() >= limit =>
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

    /// Restarts the stability window. Called when the cluster is changed, which invalidates earlier
    /// surveys.
    pub fn start_over(&mut self) {
        self.window = Window::new(self.stable_for);
    }

    /// Waits until `goal` has held for a full stability window, which has to start within `limit`.
    /// A survey counts only if `check` accepts it. Returns the last survey.
    pub async fn wait(
        &mut self,
        goal: &Goal,
        limit: Duration,
        check: impl Fn(&Cluster) -> Result<(), String>,
    ) -> Result<Cluster, Unmet> {
        let period = (self.stable_for / 4).clamp(PERIOD_MIN, PERIOD_MAX);
        let (mut now, mut last_printed) = (self.began.elapsed(), (Instant::now(), String::new()));
        let deadline = now.saturating_add(limit);
        loop {
            let found = self.target.survey(self.patience, Duration::ZERO).await;
            let found = found.map_err(|error| error.message).and_then(|it| check(&it).map(|()| it));
            match &found {
                Ok(cluster) => self.window.add(now, cluster),
                Err(reason) => self.window.interrupt(reason.clone()),
            }
            match (self.window.answer(goal), found) {
                (Answer::Yes, Ok(cluster)) => return Ok(cluster),
                (Answer::NotYet { since }, _) if since > deadline => {
                    let reason = "the leader has changed, or a member was not sound all the time";
                    return Err(Unmet(vec![reason.to_owned()]));
                }
                (Answer::No(reasons), _) if now >= deadline => {
                    return Err(Unmet(reasons.iter().map(|it| printable(it)).collect()));
                }
                (Answer::No(reasons), found) => {
                    // A member answers nobody until it has its snapshot.
                    let transfers = Vec::from_iter(found.iter().flat_map(Cluster::transfers));
                    let reasons = if transfers.is_empty() { reasons } else { transfers };
                    let text = printable(&reasons.join("; "));
                    if last_printed.0.elapsed() >= TELL_EVERY && last_printed.1 != text {
                        tell(format_args!("waiting: {text}"));
                        last_printed = (Instant::now(), text);
                    }
                }
                _ => {}
            }
            sleep_until(self.began + now + period).await;
            now = self.began.elapsed();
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
