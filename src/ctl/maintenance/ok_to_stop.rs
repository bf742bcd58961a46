//! `ok-to-stop`

use std::ffi::OsString;
use std::time::Duration;

use clap::Args;
use quorate_client::ServerError;
use quorate_health::lock::{Holder, Holding, Lock, NotHeld, OK_TO_STOP, leases};
use quorate_health::verdict::Goal;
use quorate_health::{Cluster, Id};
use serde_json::json;
use tokio::time::Instant;

use super::lock::{self, trouble};
use super::observer::{Observer, ObserverArgs};
use super::{MEMBER_ID, check_root, find, say};
use crate::failure::{Exit, Failure};
use crate::globals::Globals;
use crate::output::{line, tell};
use crate::program::{printable, wants_json};
use crate::values::{GoDuration, duration};

#[derive(Args, Debug)]
pub struct OkToStopArgs {
    members: Vec<String>,
    /// Take the maintenance lock with the yes. It ends when the members have restarted and are
    /// healthy, or after this time, such as 15m
    // An `OsString` keeps an empty value, which must not turn into a yes without the lock.
    #[arg(long, value_name = "duration")]
    lock: Option<OsString>,
    /// How long to keep checking until the members are safe to stop
    #[arg(long, value_name = "duration", value_parser = duration, default_value = "0s")]
    wait: Duration,
    #[command(flatten)]
    observer: ObserverArgs,
}

struct Question {
    observer: Observer,
    members: Vec<Id>,
    lock: Option<Duration>,
}

struct Yes {
    cluster: Cluster,
    /// Empty unless this command has taken the lock.
    reservations: Vec<Holding>,
    warnings: Vec<String>,
}

/// A yes, or the reasons against it.
type Answer = Result<Yes, Vec<String>>;

fn lock_time(text: &OsString) -> Result<Duration, Failure> {
    let time = text.to_str().and_then(|text| duration(text).ok());
    time.filter(|time| *time >= Duration::from_secs(1)).ok_or_else(|| {
        Failure::arguments(format!("--lock needs a time of at least 1s, such as 15m, not {text:?}"))
    })
}

pub async fn run(args: OkToStopArgs, globals: &Globals) -> Result<(), Failure> {
    let is_json = wants_json(globals)?;
    let words = Vec::from_iter(args.members.iter().flat_map(|word| word.split(',')));
    if words.is_empty() {
        return Err(Failure::arguments("ok-to-stop command needs the name or the ID of a member"));
    }
    let lock = args.lock.as_ref().map(lock_time).transpose()?;
    let (mut observer, began) = (Observer::new(args.observer, globals)?, Instant::now());
    let cluster = observer.survey(args.wait).await?;
    let named = words.iter().map(|word| find(&cluster, word)).collect::<Result<Vec<_>, _>>()?;
    if lock.is_some() {
        check_root(&observer, &cluster).await?;
    }
    let stable_for = GoDuration::from(observer.stable_for);
    let members = Vec::from_iter(named.iter().map(|member| member.id));
    let answer = if let Some(reason) = too_few_voters(&cluster, &members) {
        Err(vec![reason])
    } else {
        if console::user_attended_stderr() {
            tell(format_args!("Watching the members for {stable_for}."));
        }
        Question { observer, members, lock }.answer(began, args.wait).await
    };

    let names = Vec::from_iter(named.iter().map(|member| member.called()));
    let (reasons, warnings, reservations) = match &answer {
        Ok(yes) => (&[][..], &yes.warnings[..], &yes.reservations[..]),
        Err(reasons) => (&reasons[..], &[][..], &[][..]),
    };
    if is_json {
        let leases = Vec::from_iter(reservations.iter().map(|it| format!("{:016x}", it.lease())));
        line(json!({
            "ok": answer.is_ok(), "members": names, "reasons": reasons, "warnings": warnings,
            "leases": leases,
        }))?;
    } else if let Ok(yes) = &answer {
        warnings.iter().for_each(|warning| tell(format_args!("warning: {warning}")));
        let names = names.join(", ");
        say(format!(
            "Yes, {names} may stop: a quorum of other voters was healthy for {stable_for}."
        ))?;
        yes.describe_lock(lock.unwrap_or_default())?;
    } else {
        say(format!("No, do not stop {}:", names.join(", ")))?;
        reasons.iter().try_for_each(|reason| say(format!("- {reason}")))?;
        tell(format_args!("For advice: {}", globals.command_line(&["doctor".to_owned()])));
    }
    if answer.is_ok() { Ok(()) } else { Err(Failure::silent(Exit::Error as u8)) }
}

/// Returns the reason for a no that no wait can change.
fn too_few_voters(cluster: &Cluster, named: &[Id]) -> Option<String> {
    let (voters, quorum) = (cluster.voters().count(), cluster.quorum());
    let left = cluster.voters().filter(|voter| !named.contains(&voter.id)).count();
    (left < quorum).then(|| {
        format!(
            "the quorum is {quorum} of {voters} voters, and only {left} would be left, so the \
             cluster stops too. Add voters first, or plan for the downtime"
        )
    })
}

impl Yes {
    fn describe_lock(&self, time: Duration) -> Result<(), Failure> {
        let time = GoDuration::from(time);
        for reservation in &self.reservations {
            let Some(member) = reservation.member_id.and_then(|id| self.cluster.member(id)) else {
                continue;
            };
            let name = member.called();
            let end = match member.start_time() {
                Some(_) => format!("when {name} has restarted and is healthy, or after {time}"),
                None => format!("only after {time}, because no restart of {name} could be seen"),
            };
            say(format!("The lock ends {end}; {}.", reservation.way_out()))?;
        }
        Ok(())
    }
}

impl Question {
    async fn answer(mut self, began: Instant, wait: Duration) -> Answer {
        loop {
            let attempt = async {
                let cluster = self.wait_for_quorum(wait.saturating_sub(began.elapsed())).await?;
                self.check_lock(cluster).await
            };
            match attempt.await {
                Err(reasons) if began.elapsed() < wait => self.observer.tell_of_wait(&reasons),
                answer => return answer,
            }
        }
    }

    async fn wait_for_quorum(&mut self, limit: Duration) -> Result<Cluster, Vec<String>> {
        let goal = Goal::QuorumWithout(self.members.clone());
        let found = self.observer.wait(&goal, limit, |_| Ok(())).await;
        let cluster = found.map_err(|unmet| unmet.reasons)?;
        let doubts = self.doubts(&cluster);
        if self.observer.is_strict() && !doubts.is_empty() { Err(doubts) } else { Ok(cluster) }
    }

    fn doubts(&self, cluster: &Cluster) -> Vec<String> {
        [Observer::doubts(cluster), self.observer.lapses()].concat()
    }

    fn yes(&self, cluster: Cluster, reservations: Vec<Holding>) -> Yes {
        Yes { warnings: self.doubts(&cluster), cluster, reservations }
    }

    async fn read_lock(&self, cluster: &Cluster) -> Result<Lock, Vec<String>> {
        lock::read(&self.observer, cluster).await.map_err(|failed| vec![trouble("read", &failed)])
    }

    /// Checks that the lock is free, and takes it if that was asked for.
    async fn check_lock(&mut self, cluster: Cluster) -> Answer {
        let lock = self.read_lock(&cluster).await?;
        if self.is_turn_of_roll(&lock) {
            return Ok(self.yes(cluster, Vec::new()));
        }
        check_free(lock.command.iter().chain(&lock.reservations))?;
        let Some(time) = self.lock else { return Ok(self.yes(cluster, Vec::new())) };
        let client = self.observer.client(&cluster);
        let holder = match Holder::take(&self.observer.target, &client, &cluster, OK_TO_STOP).await
        {
            Ok(holder) => holder,
            Err(NotHeld::Lost) => {
                let lock = self.read_lock(&cluster).await?;
                check_free(lock.command.iter().chain(&lock.reservations))?;
                return Err(vec!["another command has just held the lock; ask again".to_owned()]);
            }
            Err(failed) => return Err(untaken(failed)),
        };
        let answer = self.reserve(&holder, time).await;
        holder.release(&client).await;
        answer
    }

    /// Whether a roll runs this command for the very member that it names.
    fn is_turn_of_roll(&self, lock: &Lock) -> bool {
        let member = std::env::var(MEMBER_ID).ok().and_then(|id| Id::parse(&id));
        member.is_some_and(|member| {
            lock.command.is_some()
                && self.members.iter().all(|named| *named == member)
                && lock.reservations.iter().any(|it| it.is_of_roll_at(member))
        })
    }

    async fn reserve(&mut self, holder: &Holder, time: Duration) -> Answer {
        // Another command may have had its yes since the last survey.
        let cluster = self.wait_for_quorum(Duration::ZERO).await?;
        let (lock, client) = (self.read_lock(&cluster).await?, self.observer.client(&cluster));
        holder.tidy(&client, &lock).await.map_err(untaken)?;
        check_free(lock.reservations.iter())?;
        let mut made = Vec::<Holding>::new();
        for member in cluster.members.iter().filter(|it| self.members.contains(&it.id)) {
            match holder.reserve(&client, member, time).await {
                Ok(reservation) => made.push(reservation),
                Err(not_held) => {
                    for reservation in made {
                        leases::revoke(&client, reservation.lease()).await.ok();
                    }
                    return Err(untaken(not_held));
                }
            }
        }
        Ok(self.yes(cluster, made))
    }
}

fn check_free<'a>(held: impl Iterator<Item = &'a Holding>) -> Result<(), Vec<String>> {
    let reasons = Vec::from_iter(held.map(|holding| printable(&holding.describe())));
    if reasons.is_empty() { Ok(()) } else { Err(reasons) }
}

fn untaken(not_held: NotHeld) -> Vec<String> {
    vec![match not_held {
        NotHeld::Lost => "the lock was revoked, or has expired, while it was taken".to_owned(),
        NotHeld::Failed(failed) if failed.error.is(ServerError::NoSpace) => {
            "NOSPACE refuses the lease that is the lock. Free space first, or ask without --lock, \
             and see to it that nobody else stops a member"
                .to_owned()
        }
        NotHeld::Failed(failed) => trouble("taken", &failed),
    }]
}
