//! `member roll`

use std::cell::RefCell;
use std::ffi::OsString;
use std::time::Duration;

use clap::Args;
use quorate_health::lock::{Holding, ROLL, leases};
use quorate_health::verdict::Goal;
use quorate_health::{Cluster, Id, Member, State};
use tokio::time::{Instant, timeout};

use super::lock::CommandLock;
use super::observer::{Observer, ObserverArgs};
use super::{MEMBER_ID, check_root, find, move_leader, older_version, refusal, say};
use crate::child::describe_exit;
use crate::child::single::Child;
use crate::failure::Failure;
use crate::globals::Globals;
use crate::output::tell;
use crate::program::printable;
use crate::signal::interrupted;
use crate::values::{GoDuration, duration};

const RESERVED_MIN: Duration = Duration::from_secs(60);
/// By how many seconds the start time of one process can differ between two surveys.
const SHIFT: f64 = 1.5;

#[derive(Args, Debug)]
pub struct RollArgs {
    #[arg(last = true)]
    command: Vec<OsString>,
    /// Start at this member, skipping those before it, and take over the lock that a stopped roll
    /// has left there. Requires --last
    #[arg(long, value_name = "string")]
    from: Option<String>,
    /// Member to restart last (default: the leader)
    #[arg(long, value_name = "string")]
    last: Option<String>,
    /// Allow rolling a cluster of one or two voters, which is unavailable during the restarts
    #[arg(long)]
    allow_downtime: bool,
    /// Timeout for the command, and separately for the member to catch up afterwards
    #[arg(long, value_name = "duration", value_parser = duration, default_value = "10m")]
    wait: Duration,
    #[command(flatten)]
    observer: ObserverArgs,
}

struct Roll<'a> {
    command: &'a [OsString],
    wait: Duration,
    allows_downtime: bool,
    observer: Observer,
    lock: CommandLock,
    /// The member of `--from`, and whether this roll has said that it takes over the lock there.
    resumes_at: Option<Id>,
    has_taken_over: bool,
    /// The members that remain to be restarted, in order.
    left: Vec<Id>,
    /// The command, while it runs.
    child: Option<Child>,
    /// Whether the command for the first of `left` has begun, and that member's reservation.
    has_begun: bool,
    reservation: Option<Holding>,
}

pub async fn run(args: RollArgs, globals: &Globals) -> Result<(), Failure> {
    if args.command.is_empty() {
        return Err(Failure::arguments("roll command needs a command behind --")
            .hint(r#"for example: -- sh -c 'ssh "$QUORATE_MEMBER" systemctl restart quorate'"#));
    }
    if args.from.is_some() && args.last.is_none() {
        return Err(Failure::arguments(
            "--from needs --last, because the order depends on the leader",
        )
        .hint("give both as the stopped roll has printed them"));
    }
    let mut observer = Observer::new(args.observer, globals)?;
    let cluster = observer.survey(Duration::ZERO).await?;
    check_size(&cluster, args.allow_downtime)?;
    check_names(&cluster)?;
    check_root(&observer, &cluster).await?;
    let id_of = |word: &Option<String>| word.as_ref().map(|it| find(&cluster, it).map(|it| it.id));
    let (from, last) = (id_of(&args.from).transpose()?, id_of(&args.last).transpose()?);
    let mut order = Vec::from_iter(&cluster.members);
    order.sort_by_key(|it| (Some(it.id) == last.or(cluster.leader), !it.learner));
    order.drain(..order.iter().position(|member| Some(member.id) == from).unwrap_or(0));
    let names = Vec::from_iter(order.iter().map(|member| member.called()));
    say(format!("Rolling {}, once all members are healthy.", names.join(", ")))?;
    for down in cluster.members.iter().filter(|member| member.state == State::Down) {
        tell(printable(&format!("{} is down: start it, or the roll cannot begin", down.called())));
    }
    observer.pin_members(&cluster);

    let mut roll = Roll {
        command: &args.command,
        wait: args.wait,
        allows_downtime: args.allow_downtime,
        observer,
        lock: CommandLock::new(ROLL),
        resumes_at: from,
        has_taken_over: false,
        left: order.iter().map(|it| it.id).collect(),
        child: None,
        has_begun: false,
        reservation: None,
    };
    let done = tokio::select! {
        biased;
        signal = interrupted() => Err(signal?.failure()),
        done = roll.all(&cluster) => done,
    };
    if let Some(child) = roll.child.take() {
        child.end().await;
    }
    roll.lock.release().await;
    done.map_err(|failure| {
        let hints = Vec::from_iter(failure.hint.clone().into_iter().chain(roll.advice(&cluster)));
        if hints.is_empty() { failure } else { failure.hint(hints.join("\n")) }
    })?;
    say("Done: all members are healthy.".to_owned())
}

fn check_size(cluster: &Cluster, allows_downtime: bool) -> Result<(), Failure> {
    if cluster.voters().count() >= 3 || allows_downtime {
        return Ok(());
    }
    Err(refusal("the cluster has fewer than three voters, so it stops with each of them")
        .hint("to roll it anyway, give --allow-downtime"))
}

/// The command finds a member's host by its name, so a shared one would restart the wrong member.
fn check_names(cluster: &Cluster) -> Result<(), Failure> {
    let Some((name, ids)) = cluster.shared_names().into_iter().next() else { return Ok(()) };
    Err(refusal(format!("several members are named {name:?}: {ids}")).hint(
        "give each its own --name, and restart it by hand after `ok-to-stop ID`; `member list` \
         shows their addresses",
    ))
}

/// Returns the member's name if it needs no shell quoting, otherwise its ID.
fn argument(cluster: &Cluster, id: Id) -> String {
    let name = cluster.member(id).map_or("", |member| &member.name);
    let is_plain = name.chars().all(|it| it.is_ascii_alphanumeric() || "._-".contains(it));
    let is_word = name.starts_with(|it: char| it.is_ascii_alphanumeric());
    if is_plain && is_word { name.to_owned() } else { id.to_string() }
}

fn variables(member: &Member) -> Vec<(&'static str, OsString)> {
    let url = member.peer_urls.first().and_then(|url| url.parse::<http::Uri>().ok());
    let host = url.as_ref().and_then(http::Uri::host).unwrap_or_default();
    vec![
        ("QUORATE_MEMBER", member.name.clone().into()),
        (MEMBER_ID, member.id.to_string().into()),
        ("QUORATE_MEMBER_HOST", host.trim_matches(['[', ']']).into()),
    ]
}

fn listed(cluster: &Cluster, id: Id) -> Result<&Member, Failure> {
    cluster.member(id).ok_or_else(|| refusal(format!("member {id} was removed meanwhile")))
}

fn describe(holding: &Holding) -> String {
    let is_stopped_roll = holding.member_id.is_some_and(|member| holding.is_of_roll_at(member));
    let resume = ". To go on with that roll, give the --from and --last that it has printed";
    holding.describe() + if is_stopped_roll { resume } else { "" }
}

impl Roll<'_> {
    async fn all(&mut self, first: &Cluster) -> Result<(), Failure> {
        self.lock.take(&mut self.observer, first).await?;
        let total = self.left.len();
        while let Some(&id) = self.left.first() {
            let before = self.prepare(id).await?;
            let member = listed(&before, id)?;
            let ttl = self.reserved_for();
            self.reservation = self.lock.reserve(&mut self.observer, &before, member, ttl).await?;
            let step = format!("[{}/{total}] {}", total + 1 - self.left.len(), member.called());
            say(format!("{step}: running the command."))?;
            self.observer.start_over();
            self.run_command(&before, member).await?;
            say(format!("{step}: waiting until it has restarted, and all members are healthy."))?;
            let after = self.wait_for_restart(&before, member).await?;
            self.end_turn(&after).await;
            let program = listed(&after, id)?.program().unwrap_or_default();
            say(format!("{step}: healthy, and runs {program}."))?;
            self.warn_of_lost_hold(&before, &after, id)?;
            self.left.remove(0);
        }
        Ok(())
    }

    /// Says what a roll that has stopped leaves behind, and how to go on.
    fn advice(&self, cluster: &Cluster) -> Vec<String> {
        let (Some(&id), Some(&last)) = (self.left.first(), self.left.last()) else {
            return Vec::new();
        };
        // With `--from`, a roll that has done nothing would take over the lock of another.
        if !self.has_begun && self.resumes_at.is_none() && self.left.len() == cluster.members.len()
        {
            return Vec::new();
        }
        let (from, last) = (argument(cluster, id), argument(cluster, last));
        let down = format!(
            "the command for {from} had begun: if {from} is down, start it first, because a roll \
             waits until all members are healthy"
        );
        let locked = self.reservation.as_ref().map(|reservation| {
            format!(
                "other maintenance is locked out until {from} has restarted and is healthy, or for \
                 up to {}; {}",
                GoDuration::from(self.reserved_for()),
                printable(&reservation.way_out())
            )
        });
        // The order depends on the leader, which may differ in the next run, so the hint also names
        // the last member.
        let resume = format!("to go on, run the command again with --from {from} --last {last}");
        self.has_begun.then_some(down).into_iter().chain(locked).chain([resume]).collect()
    }

    async fn wait_for_all(&mut self) -> Result<Cluster, Failure> {
        let healthy = self.observer.wait(&Goal::AllBut(Vec::new()), self.wait, |_| Ok(())).await;
        healthy.map_err(|unmet| unmet.into_failure("not all members are healthy", self.wait))
    }

    /// Waits until all members are healthy, and none is reserved. Only `--from` takes the place of
    /// a roll that has stopped at member `id`, because that roll's restart may still be ahead.
    async fn wait_for_turn(&mut self, id: Id) -> Result<Cluster, Failure> {
        let mut blocked_since = None;
        loop {
            let cluster = self.wait_for_all().await?;
            if self.lock.take(&mut self.observer, &cluster).await? {
                continue;
            }
            let obstacles = match self.lock.of_others(&self.observer, &cluster).await? {
                Ok(held) => match &held[..] {
                    [] => return Ok(cluster),
                    [first, ..]
                        if self.resumes_at == Some(id)
                            && held.iter().all(|it| it.is_of_roll_at(id)) =>
                    {
                        self.announce_takeover(first)?;
                        return Ok(cluster);
                    }
                    _ => Vec::from_iter(held.iter().map(describe)),
                },
                Err(trouble) => vec![trouble],
            };
            if blocked_since.get_or_insert_with(Instant::now).elapsed() >= self.wait {
                return Err(refusal(printable(&obstacles.join("; "))));
            }
            self.observer.tell_of_wait(&obstacles);
        }
    }

    fn announce_takeover(&mut self, earlier: &Holding) -> Result<(), Failure> {
        if std::mem::replace(&mut self.has_taken_over, true) {
            return Ok(());
        }
        let (who, name) = (earlier.who(), earlier.record.member.as_deref().unwrap_or_default());
        say(format!("Taking over the lock for {name} from {who}."))
    }

    /// Waits until member `id` can be restarted safely, and moves the leadership away from it.
    async fn prepare(&mut self, id: Id) -> Result<Cluster, Failure> {
        let mut cluster = self.wait_for_turn(id).await?;
        self.observer.warn_of_doubts(&cluster)?;
        if let Some(blind) = cluster.members.iter().find(|it| it.start_time().is_none()) {
            let (name, note) = (blind.called(), blind.note.as_deref().unwrap_or_default());
            return Err(refusal(format!("no restart of {name} could be seen: {note}")));
        }
        // Prefer a successor that has already been restarted, which avoids a second leadership
        // transfer.
        let others = cluster.voters().filter(|voter| voter.id != id);
        let successor = others.min_by_key(|voter| self.left.contains(&voter.id));
        if let Some(successor) = successor.filter(|_| cluster.leader == Some(id)) {
            move_leader(&mut self.observer, listed(&cluster, id)?, successor).await?;
            cluster = self.wait_for_turn(id).await?;
        }
        check_size(&cluster, self.allows_downtime)?;
        Ok(cluster)
    }

    /// The longest time from the start of the command to the member's return.
    fn reserved_for(&self) -> Duration {
        self.wait.saturating_mul(2).saturating_add(self.observer.stable_for).max(RESERVED_MIN)
    }

    async fn end_turn(&mut self, cluster: &Cluster) {
        // After a failure, a later command finds the reservation over, or it expires.
        if let Some(reservation) = self.reservation.take() {
            leases::revoke(&self.observer.client(cluster), reservation.lease()).await.ok();
            self.lock.tidy(&self.observer, cluster).await;
        }
        self.has_begun = false;
    }

    async fn run_command(&mut self, cluster: &Cluster, member: &Member) -> Result<(), Failure> {
        let child = match Child::start(self.command, variables(member)) {
            Ok(child) => child,
            Err(failure) => {
                self.end_turn(cluster).await;
                return Err(failure);
            }
        };
        self.has_begun = true;
        let name = member.called();
        let Ok(status) = timeout(self.wait, self.child.insert(child).exit()).await else {
            let limit = GoDuration::from(self.wait);
            return Err(refusal(format!("the command for {name} still runs after {limit}")).hint(
                "it was ended, but what it has started, here or on another host, may run on",
            ));
        };
        self.child = None;
        match status? {
            status if status.success() => Ok(()),
            status => {
                let status = describe_exit(status);
                Err(refusal(format!("the command for {name} has failed: {status}")))
            }
        }
    }

    async fn wait_for_restart(
        &mut self,
        before: &Cluster,
        member: &Member,
    ) -> Result<Cluster, Failure> {
        // The margin is needed because etcd's reported start time shifts with the clock. A real
        // restart exceeds it, since the old process ran for a full stability window.
        let margin = self.observer.stable_for.as_secs_f64().min(4.0) / 2.0;
        let is_later = |now: &Member, margin: f64| {
            let old = before.member(now.id).and_then(Member::start_time);
            old.zip(now.start_time()).is_some_and(|(old, new)| new > old + margin)
        };
        // What the other members were seen to do.
        let (name, strays) = (member.called(), RefCell::new(String::new()));
        let has_restarted = |cluster: &Cluster| {
            let others = cluster.members.iter().filter(|other| other.id != member.id);
            let seen = others.filter_map(|other| match other.state {
                State::Down => Some(format!("{} is down", other.called())),
                _ if is_later(other, SHIFT) => Some(format!("{} has restarted", other.called())),
                _ => None,
            });
            strays.replace(printable(&Vec::from_iter(seen).join(", ")));
            let now = cluster.member(member.id).ok_or(format!("{name} was removed"))?;
            let note = now.note.as_deref().unwrap_or_default();
            match now.start_time() {
                Some(_) if is_later(now, margin) => Ok(()),
                Some(_) if strays.borrow().is_empty() => {
                    Err(format!("{name} still runs its old process"))
                }
                Some(_) => {
                    Err(format!("{name} still runs its old process, but {}", strays.borrow()))
                }
                None => Err(format!("{name} is not back: {note}")),
            }
        };
        let healthy = self.observer.wait(&Goal::AllBut(Vec::new()), self.wait, has_restarted).await;
        let strays = strays.into_inner();
        let after = healthy.map_err(|unmet| {
            let failure = unmet.into_failure(&format!("the roll stops at {name}"), self.wait);
            let hint = match &failure.hint {
                Some(hint) => hint.clone(),
                None if strays.is_empty() => {
                    format!("stop no other member; repair {name}, or undo its change, by hand")
                }
                None => format!(
                    "stop no other member; {strays}, so check that the command acts on \
                     $QUORATE_MEMBER alone"
                ),
            };
            failure.hint(hint)
        })?;
        if !strays.is_empty() {
            self.observer.warn(format!("{strays} during the turn of {name}"))?;
        }
        Ok(after)
    }

    fn warn_of_lost_hold(
        &mut self,
        before: &Cluster,
        after: &Cluster,
        id: Id,
    ) -> Result<(), Failure> {
        let is_swap = !listed(before, id)?.runs_quorate() && listed(after, id)?.runs_quorate();
        let is_held = after.members.iter().any(Member::holds_version);
        match older_version(before).filter(|_| is_swap && !is_held) {
            Some(version) => self.observer.warn(format!(
                "Quorate runs with --hold-cluster-version=false, so the last swap raises the \
                 cluster version, and etcd {version} cannot take the data back"
            )),
            None => Ok(()),
        }
    }
}
