//! `member replace`. The command derives the next step from the member list. That list cannot tell
//! an interrupted run from a wrong name, so a lease notes that a run with these words has begun.

use std::time::Duration;

use clap::Args;
use quorate_client::{ClientError, ServerError, methods};
use quorate_health::lock::{Holding, REPLACE, leases};
use quorate_health::verdict::Goal;
use quorate_health::{Cluster, Id, Member, State};
use quorate_proto::etcdserverpb as pb;
use tokio::time::{Instant, timeout};

use super::lock::CommandLock;
use super::observer::{Observer, ObserverArgs};
use super::{
    check_root, keeps_version, limits, lookup, move_leader, older_version, refusal, say,
    unknown_member, voter_endpoints,
};
use crate::failure::Failure;
use crate::globals::Globals;
use crate::member::{join_settings, urls};
use crate::output::{line, tell};
use crate::program::printable;
use crate::signal::interrupted;
use crate::values::duration;

/// How long a failed membership change is retried. Servers refuse a change while a peer connection
/// is less than 5 s old.
const RETRY_FOR: Duration = Duration::from_secs(30);
/// How long after a run the same command can go on from it.
const NOTED_FOR: Duration = Duration::from_secs(24 * 3600);

#[derive(Args, Debug)]
pub struct ReplaceArgs {
    words: Vec<String>,
    /// Comma-separated peer URLs of the new member
    #[arg(long, value_name = "string", default_value = "")]
    peer_urls: String,
    /// Remove the old member first, because it is permanently lost
    #[arg(long)]
    gone: bool,
    /// Timeout for each step, including the wait for the new member to start
    #[arg(long, value_name = "duration", value_parser = duration, default_value = "10m")]
    wait: Duration,
    #[command(flatten)]
    observer: ObserverArgs,
}

/// The member to replace, and its replacement.
struct Plan<'a> {
    /// `None` if the old member was removed before this run.
    old: Option<Id>,
    new_name: &'a str,
    peer_urls: Vec<String>,
    is_gone: bool,
    /// The lease that notes the beginning of this replacement.
    note: i64,
}

#[derive(Clone, Copy, PartialEq)]
enum Step {
    Add,
    Promote(Id),
    Remove(Id),
    Finish,
}

fn plain(urls: &[String]) -> Vec<String> {
    let mut urls = Vec::from_iter(urls.iter().map(|it| it.trim_end_matches('/').to_lowercase()));
    urls.sort();
    urls
}

fn has_urls(member: &Member, urls: &[String]) -> bool {
    plain(&member.peer_urls) == plain(urls)
}

impl<'a> Plan<'a> {
    fn of(
        cluster: &Cluster,
        old: &str,
        new_name: &'a str,
        peer_urls: Vec<String>,
        is_gone: bool,
    ) -> Result<Self, Failure> {
        let there = cluster.members.iter().find(|member| has_urls(member, &peer_urls));
        let elsewhere = cluster.members.iter().filter(|member| !has_urls(member, &peer_urls));
        // A voter at the new peer URLs is taken for the old member only if no other member has that
        // name.
        let old_there = lookup(there.filter(|it| !it.learner).into_iter(), old)?;
        let found = lookup(elsewhere, old)?.or(old_there);
        let is_lost_too =
            |it: &&Member| it.state == State::Down && found.is_some_and(|old| old.id != it.id);
        if let Some(other) = cluster.voters().find(is_lost_too).filter(|_| is_gone) {
            return Err(refusal(format!("{} is down too", other.called()))
                .hint("start it, or if it is lost for good, `member remove` it first"));
        }
        let at = plain(&peer_urls).join(",");
        let note = leases::id(&format!("{new_name} at {at} replaces {}", old.trim()));
        let plan = Plan { old: found.map(|it| it.id), new_name, peer_urls, is_gone, note };
        match (found, plan.new_member(cluster)) {
            (Some(old), _) if old.learner => Err(refusal(format!("{} is a learner", old.called()))
                .hint("`member remove` and `member add --learner` replace it without any risk")),
            (Some(old), _) if has_urls(old, &plan.peer_urls) && !is_gone => {
                Err(refusal(format!("{} has these peer URLs itself", old.called())).hint(
                    "if it is the replacement, nothing is left to do; otherwise stop it, and give --gone",
                ))
            }
            (_, Some(new)) if !new.name.is_empty() && new.name != new_name => {
                Err(refusal(format!("the member at these peer URLs is named {:?}", new.name)))
            }
            (None, None) if !is_gone => Err(unknown_member(cluster, old)),
            _ => Ok(plan),
        }
    }

    /// If only an earlier run can explain the member list, returns the refusal for the case that
    /// there was none. `old` is the word for the old member.
    fn needs_earlier_run(&self, cluster: &Cluster, old: &str) -> Option<Failure> {
        match (self.old.and_then(|id| cluster.member(id)), self.new_member(cluster)) {
            (Some(old), Some(new)) if !new.learner => {
                let (new, old) = (new.called(), old.called());
                let why = format!("{new} is a voter already, so only {old} would be removed");
                Some(refusal(why).hint("if that is what you want, use `member remove`"))
            }
            (Some(_), _) => None,
            (None, _) => {
                let unknown = unknown_member(cluster, old);
                let hint = format!(
                    "{}. If it was removed in another way, `member add --learner` and `member \
                     promote` add {}",
                    unknown.hint.as_deref().unwrap_or_default(),
                    self.new_name
                );
                Some(unknown.hint(hint))
            }
        }
    }

    fn new_member<'c>(&self, cluster: &'c Cluster) -> Option<&'c Member> {
        cluster.members.iter().find(|it| Some(it.id) != self.old && has_urls(it, &self.peer_urls))
    }

    /// Returns the next step, and the members that do not have to be healthy for it.
    fn next(&self, cluster: &Cluster) -> Result<(Step, Vec<Id>), Failure> {
        let (old, new) = (self.old.and_then(|id| cluster.member(id)), self.new_member(cluster));
        let is_third = |it: &&Member| Some(it.id) != self.old && !has_urls(it, &self.peer_urls);
        for other in cluster.members.iter().filter(is_third) {
            if other.learner {
                return Err(refusal(format!("{} is a learner already", other.called()))
                    .hint("promote or remove it first"));
            } else if other.name == self.new_name {
                return Err(refusal(format!(
                    "{:?} is the name of a member at other peer URLs",
                    other.name
                )));
            }
        }
        Ok(match (old, new) {
            (Some(old), _) if self.is_gone && old.state != State::Down => {
                return Err(refusal(format!("{} answers, or its peers are connected to it", old.called()))
                    .hint("--gone is for a member that is lost; without it, the old member is removed last"));
            }
            (Some(old), new) if self.is_gone => {
                let learner = new.filter(|new| new.learner).map(|new| new.id);
                (Step::Remove(old.id), learner.into_iter().chain([old.id]).collect())
            }
            (Some(old), None) if old.state == State::Down => {
                return Err(refusal(format!("{} is down", old.called()))
                    .hint("start it, or if it is lost for good, give --gone"));
            }
            (_, None) => (Step::Add, Vec::new()),
            (_, Some(new)) if new.learner => (Step::Promote(new.id), Vec::new()),
            (Some(old), Some(_)) => (Step::Remove(old.id), vec![old.id]),
            (None, Some(_)) => (Step::Finish, Vec::new()),
        })
    }

    fn print_settings(&self, cluster: &Cluster, new: Id) -> Result<(), Failure> {
        say(format!("Start {} on an empty data directory, with these settings:", self.new_name))?;
        // Entries with the same name would be merged into one member, so a namesake is renamed.
        // That is safe, because the new member matches its peers by URL.
        let namesake = format!("{}-old", self.new_name);
        let members = cluster.members.iter().map(|member| {
            let own = if member.name == self.new_name { &namesake } else { &member.name };
            let name = if member.id == new { self.new_name } else { own };
            (name.as_bytes(), &member.peer_urls[..])
        });
        let mut settings =
            join_settings(self.new_name.as_bytes(), &self.peer_urls.join(","), members);
        if cluster.members.iter().any(Member::holds_version) {
            // An older version is held by default, and the flag would let passwords into the WAL.
            settings += match older_version(cluster) {
                Some(_) => "\nQUORATE_ENGINE=\"bbolt\"",
                None => "\nQUORATE_HOLD_CLUSTER_VERSION=\"true\"",
            };
        }
        line(format_args!("\n{settings}\n"))
    }
}

/// Refuses a removal after which the cluster version would rise.
fn check_hold(cluster: &Cluster, old: &Member) -> Result<(), Failure> {
    let rest = || cluster.members.iter().filter(|member| member.id != old.id);
    // A member that is down cannot report that it holds the version, but an older cluster version
    // implies a hold.
    let is_held = old.holds_version() || older_version(cluster).is_some();
    if is_held && rest().any(Member::runs_quorate) && !rest().any(|it| keeps_version(cluster, it)) {
        let name = old.called();
        return Err(refusal(format!("{name} is the last member that holds the cluster version")).hint(
            "start another member without --hold-cluster-version=false, or end the hold on purpose with `member remove`",
        ));
    }
    Ok(())
}

struct Replace<'a> {
    plan: Plan<'a>,
    wait: Duration,
    observer: Observer,
    lock: CommandLock,
}

pub async fn run(args: ReplaceArgs, globals: &Globals) -> Result<(), Failure> {
    let [old, new_name] = &args.words[..] else {
        return Err(Failure::arguments("replace command needs the old member and the new name"));
    };
    if new_name.is_empty() || new_name.contains([',', '=']) {
        return Err(Failure::arguments("the new name is empty, or has a comma or an equals sign"));
    }
    let peer_urls = urls(&args.peer_urls)?;
    let mut observer = Observer::new(args.observer, globals)?;
    let cluster = observer.survey(Duration::ZERO).await?;
    let plan = Plan::of(&cluster, old, new_name, peer_urls, args.gone)?;
    if let Some(refused) = plan.needs_earlier_run(&cluster, old)
        && leases::remaining(&observer.client(&cluster), plan.note).await?.is_none()
    {
        return Err(refused);
    }
    plan.next(&cluster)?;
    check_root(&observer, &cluster).await?;
    if plan.old.is_none() {
        say(format!("{old} is no member any more."))?;
    }
    let mut replace = Replace { plan, wait: args.wait, observer, lock: CommandLock::new(REPLACE) };
    let again = "the same command goes on from here";
    let done = tokio::select! {
        biased;
        signal = interrupted() => Err(signal?.failure()),
        done = replace.all(cluster) => done,
    };
    replace.lock.release().await;
    done.map_err(|failure| if failure.hint.is_none() { failure.hint(again) } else { failure })?;
    say(format!(
        "Done: {new_name} has replaced {old}. Update the endpoints of your clients, and never start \
         a member on the old directory again."
    ))
}

/// Whether the error is transient: after the next survey, the change may succeed or turn out to
/// have been applied.
fn is_passing(failed: &ClientError) -> bool {
    let code = quorate_proto::CODES.get(failed.error.code() as usize).copied();
    !matches!(code, Some("InvalidArgument" | "PermissionDenied" | "Unauthenticated"))
}

impl Replace<'_> {
    async fn all(&mut self, mut cluster: Cluster) -> Result<(), Failure> {
        let (mut announced, mut failing_since, mut blocked_since) = (None, None, None);
        self.lock.take(&mut self.observer, &cluster).await?;
        self.note_beginning(&cluster).await?;
        loop {
            self.lock.take(&mut self.observer, &cluster).await?;
            let (step, excused) = self.plan.next(&cluster)?;
            if announced.replace(step) != Some(step) {
                self.announce(step, &cluster)?;
            }
            cluster = self.wait_for(step, excused).await?;
            // The next step can change during the wait: a learner with `--auto-promote` promotes
            // itself.
            if self.plan.next(&cluster)?.0 != step {
                continue;
            }
            let is_last =
                step == Step::Finish || matches!(step, Step::Remove(_)) && !self.plan.is_gone;
            if let Some(new) = self.plan.new_member(&cluster).filter(|_| is_last) {
                // Limits stop no member, so only the loss of the lock holds them back.
                self.lock.of_others(&self.observer, &cluster).await?.ok();
                limits::pass_on(&mut self.observer, new).await?;
            }
            if step == Step::Finish {
                return Ok(());
            }
            // A member that is lost for good never ends its reservation.
            let counts = |it: &&Holding| {
                !(self.plan.is_gone && it.member_id.is_some() && it.member_id == self.plan.old)
            };
            let obstacles = match self.lock.of_others(&self.observer, &cluster).await? {
                Ok(held) => Vec::from_iter(held.iter().filter(counts).map(Holding::describe)),
                Err(trouble) => vec![trouble],
            };
            if !obstacles.is_empty() {
                if blocked_since.get_or_insert_with(Instant::now).elapsed() >= self.wait {
                    return Err(refusal(printable(&obstacles.join("; "))));
                }
                self.observer.tell_of_wait(&obstacles);
                continue;
            }
            blocked_since = None;
            match self.take(step, &cluster).await? {
                // Stop without another survey, because the removed member may have been the only
                // endpoint.
                Ok(true) if is_last => return Ok(()),
                Ok(_) => failing_since = None,
                Err(failed) => {
                    let since = *failing_since.get_or_insert_with(Instant::now);
                    if !is_passing(&failed) || since.elapsed() > RETRY_FOR {
                        return Err(failed.into());
                    }
                    tell(format_args!("waiting: {}", failed.error.message()));
                }
            }
            self.observer.start_over();
            cluster = self.observer.survey(self.wait).await?;
        }
    }

    async fn note_beginning(&mut self, cluster: &Cluster) -> Result<(), Failure> {
        let client = self.observer.client(cluster);
        if leases::remaining(&client, self.plan.note).await?.is_some() {
            // Without the renewal, the note only ends earlier.
            timeout(self.observer.patience, leases::renew(&client, self.plan.note)).await.ok();
            return Ok(());
        }
        match leases::grant(&client, self.plan.note, NOTED_FOR).await {
            Err(failed) if failed.error.is(ServerError::NoSpace) => self.observer.warn(
                "NOSPACE refuses the lease that notes this replace, so after an interruption you \
                 may have to finish it by hand"
                    .to_owned(),
            ),
            granted => Ok(granted.map(drop)?),
        }
    }

    fn announce(&self, step: Step, cluster: &Cluster) -> Result<(), Failure> {
        match step {
            Step::Promote(new) => {
                if cluster.member(new).is_some_and(|member| member.name.is_empty()) {
                    self.plan.print_settings(cluster, new)?;
                }
                say(format!("Waiting until {} runs and keeps up.", self.plan.new_name))
            }
            _ => say("Waiting until the members are healthy.".to_owned()),
        }
    }

    async fn wait_for(&mut self, step: Step, excused: Vec<Id>) -> Result<Cluster, Failure> {
        let gone = self.plan.old.filter(|_| self.plan.is_gone);
        let stays_down = |cluster: &Cluster| match gone.and_then(|id| cluster.member(id)) {
            Some(old) if old.state != State::Down => Err(format!("{} is back", old.called())),
            _ => Ok(()),
        };
        let healthy = self.observer.wait(&Goal::AllBut(excused), self.wait, stays_down).await;
        let cluster =
            healthy.map_err(|it| it.into_failure("not all members are healthy", self.wait))?;
        // Do not warn about the lost member in the step that removes it.
        if !(self.plan.is_gone && matches!(step, Step::Remove(_))) {
            self.observer.warn_of_doubts(&cluster)?;
        }
        Ok(cluster)
    }

    /// Performs `step`. The inner result is the server's error, or whether the step is complete.
    async fn take(
        &mut self,
        step: Step,
        cluster: &Cluster,
    ) -> Result<Result<bool, ClientError>, Failure> {
        let name = self.plan.new_name;
        let leaving = if let Step::Remove(old) = step { Some(old) } else { None };
        let client = self.observer.target.client_of(&voter_endpoints(cluster, leaving)?);
        let (answer, done) = match step {
            Step::Add => {
                let request = pb::MemberAddRequest {
                    peer_ur_ls: self.plan.peer_urls.clone(),
                    is_learner: true,
                };
                let added = client.call(methods::MEMBER_ADD, &request).await;
                (added.map(drop), format!("Added {name} as a learner."))
            }
            Step::Promote(Id(id)) => {
                let promoted =
                    client.call(methods::MEMBER_PROMOTE, &pb::MemberPromoteRequest { id }).await;
                (promoted.map(drop), format!("Promoted {name} to a voter."))
            }
            Step::Remove(id) => {
                let old = cluster.member(id).expect("the step was derived from this survey");
                check_hold(cluster, old)?;
                if let Some(successor) =
                    cluster.voters().find(|it| it.id != id && cluster.leader == Some(id))
                {
                    move_leader(&mut self.observer, old, successor).await?;
                    return Ok(Ok(false));
                }
                let request = pb::MemberRemoveRequest { id: id.0 };
                let removed = client.call(methods::MEMBER_REMOVE, &request).await;
                (removed.map(drop), format!("Removed {}.", old.called()))
            }
            Step::Finish => return Ok(Ok(true)),
        };
        if answer.is_ok() {
            say(done)?;
        }
        Ok(answer.map(|()| true))
    }
}
