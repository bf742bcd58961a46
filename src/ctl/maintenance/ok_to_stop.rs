//! `ok-to-stop`

use std::ffi::OsString;
use std::time::Duration;

use clap::Args;
use quorate_client::{ClientError, ServerError};
use quorate_health::verdict::Goal;
use quorate_health::{Cluster, Id};
use serde_json::json;
use tokio::time::Instant;

use super::exclusion::Exclusion;
use super::observer::{Observer, ObserverArgs};
use super::reservation::{Holder, Reservation};
use super::{MEMBER_ID, find, leases, say, trouble};
use crate::failure::{Exit, Failure};
use crate::globals::Globals;
use crate::output::{line, tell};
use crate::program::wants_json;
use crate::values::{GoDuration, duration};

const TAKEN: &str = "a roll, a replace or another ok-to-stop is running, and holds the lock";

#[derive(Args, Debug)]
pub struct OkToStopArgs {
    members: Vec<String>,
    /// Take the maintenance lock with the yes. It ends when the members have restarted and are
    /// sound, or after this time, such as 15m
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
    reservations: Vec<Reservation>,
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
    let (observer, began) = (Observer::new(args.observer, globals)?, Instant::now());
    let cluster = observer.survey(args.wait).await?;
    let named = words.iter().map(|word| find(&cluster, word)).collect::<Result<Vec<_>, _>>()?;
    let stable_for = GoDuration::from(observer.stable_for);
    if console::user_attended_stderr() {
        tell(format_args!("Watching the members for {stable_for}."));
    }
    let members = named.iter().map(|member| member.id).collect();
    let answer = Question { observer, members, lock }.answer(began, args.wait).await;

    let names = Vec::from_iter(named.iter().map(|member| member.called()));
    let (reasons, warnings, reservations) = match &answer {
        Ok(yes) => (&[][..], Observer::doubts(&yes.cluster), &yes.reservations[..]),
        Err(reasons) => (&reasons[..], Vec::new(), &[][..]),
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
            "Yes, {names} may stop: a quorum of other voters was sound for {stable_for}."
        ))?;
        yes.describe_lock(lock.unwrap_or_default())?;
    } else {
        say(format!("No, do not stop {}:", names.join(", ")))?;
        reasons.iter().try_for_each(|reason| say(format!("- {reason}")))?;
        tell(format_args!("For advice: {}", globals.command_line(&["doctor".to_owned()])));
    }
    if answer.is_ok() { Ok(()) } else { Err(Failure::silent(Exit::Error as u8)) }
}

impl Yes {
    fn describe_lock(&self, time: Duration) -> Result<(), Failure> {
        let time = GoDuration::from(time);
        for reservation in &self.reservations {
            let Some(member) = self.cluster.member(reservation.member) else { continue };
            let name = member.called();
            let end = match member.start_time() {
                Some(_) => format!("when {name} has restarted and is sound, or after {time}"),
                None => format!("only after {time}, because no restart of {name} could be seen"),
            };
            say(format!("The lock ends {end}; {}.", reservation.way_out(&name)))?;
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
                Err(reasons) if began.elapsed() < wait => self.observer.pause(&reasons).await,
                answer => return answer,
            }
        }
    }

    async fn wait_for_quorum(&mut self, limit: Duration) -> Result<Cluster, Vec<String>> {
        let goal = Goal::QuorumWithout(self.members.clone());
        let found = self.observer.wait(&goal, limit, |_| Ok(())).await;
        let cluster = found.map_err(|unmet| unmet.reasons)?;
        let doubts = Observer::doubts(&cluster);
        if self.observer.is_strict() && !doubts.is_empty() { Err(doubts) } else { Ok(cluster) }
    }

    /// Checks that the lock is free, and takes it if that was asked for.
    async fn check_lock(&mut self, cluster: Cluster) -> Answer {
        let client = self.observer.client(&cluster);
        let unread = |failed| vec![trouble("read", &failed)];
        // The exclusion is read first, because its holder leaves a reservation before it ends.
        if Exclusion::is_taken(&client).await.map_err(unread)? {
            return match self.turn_of_roll() {
                Some(own) if leases::remaining(&client, own).await.map_err(unread)?.is_some() => {
                    Ok(Yes { cluster, reservations: Vec::new() })
                }
                _ => Err(vec![TAKEN.to_owned()]),
            };
        }
        let mut exclusion = Exclusion::default();
        self.check_reservations(&exclusion, &cluster).await?;
        let Some(time) = self.lock else { return Ok(Yes { cluster, reservations: Vec::new() }) };
        exclusion.take(client).await.map_err(untaken)?;
        let answer = self.reserve(&exclusion, time).await;
        exclusion.release().await;
        answer
    }

    /// If a roll runs this command for the very member that it names, returns the lease with which
    /// that roll has reserved the member.
    fn turn_of_roll(&self) -> Option<i64> {
        let member = Id::parse(&std::env::var(MEMBER_ID).ok()?)?;
        let is_named = self.members.iter().all(|named| *named == member);
        is_named.then(|| Reservation { holder: Holder::Roll, member }.lease())
    }

    async fn check_reservations(
        &self,
        exclusion: &Exclusion,
        cluster: &Cluster,
    ) -> Result<(), Vec<String>> {
        let obstacles = exclusion.obstacles(&self.observer, cluster, |_| false).await;
        if obstacles.is_empty() { Ok(()) } else { Err(obstacles) }
    }

    async fn reserve(&mut self, exclusion: &Exclusion, time: Duration) -> Answer {
        // Another command may have had its yes since the last survey.
        let cluster = self.wait_for_quorum(Duration::ZERO).await?;
        self.check_reservations(exclusion, &cluster).await?;
        let client = self.observer.client(&cluster);
        let members = || cluster.members.iter().filter(|it| self.members.contains(&it.id));
        let of = |member| Reservation { holder: Holder::Operator, member };
        let made = async {
            for member in members() {
                if !exclusion.is_held() {
                    break;
                }
                of(member.id).make(&client, member, time).await.map_err(untaken)?;
            }
            match exclusion.is_held() {
                true => Ok(()),
                false => Err(vec!["the lock has expired while it was being taken".to_owned()]),
            }
        };
        if let Err(reasons) = made.await {
            // Without the exclusion, a reservation may already be that of another command.
            for member in members().filter(|_| exclusion.is_held()) {
                of(member.id).end(&client, member).await;
            }
            return Err(reasons);
        }
        let reservations = members().map(|member| of(member.id)).collect();
        Ok(Yes { cluster, reservations })
    }
}

fn untaken(failed: ClientError) -> Vec<String> {
    vec![if failed.error.is(ServerError::LeaseExists) {
        TAKEN.to_owned()
    } else if failed.error.is(ServerError::NoSpace) {
        "NOSPACE refuses the lease that is the lock. Free space first, or ask without --lock, and \
         see to it that nobody else stops a member"
            .to_owned()
    } else {
        trouble("taken", &failed)
    }]
}
