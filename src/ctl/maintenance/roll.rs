//! `member roll`

use std::ffi::OsString;
use std::time::Duration;

use clap::Args;
use quorate_health::verdict::Goal;
use quorate_health::{Cluster, Id, Member};
use tokio::time::timeout;

use super::exclusion::Exclusion;
use super::observer::{Observer, ObserverArgs};
use super::{check_root, find, move_leader, older_version, refusal, say};
use crate::child;
use crate::failure::Failure;
use crate::globals::Globals;
use crate::signal::interrupted;
use crate::values::{GoDuration, duration};

#[derive(Args, Debug)]
pub struct RollArgs {
    #[arg(last = true)]
    command: Vec<OsString>,
    /// Start at this member, skipping those before it. Requires --last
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
    exclusion: Exclusion,
    /// The members that remain to be restarted, in order.
    left: Vec<Id>,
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
    let observer = Observer::new(args.observer, globals)?;
    let cluster = observer.survey(Duration::ZERO).await?;
    check_size(&cluster, args.allow_downtime)?;
    check_root(&observer, &cluster).await?;
    let id_of = |word: &Option<String>| word.as_ref().map(|it| find(&cluster, it).map(|it| it.id));
    let (from, last) = (id_of(&args.from).transpose()?, id_of(&args.last).transpose()?);
    let mut order = Vec::from_iter(&cluster.members);
    order.sort_by_key(|it| (Some(it.id) == last.or(cluster.leader), !it.learner));
    order.drain(..order.iter().position(|member| Some(member.id) == from).unwrap_or(0));
    let names = Vec::from_iter(order.iter().map(|member| member.called()));
    say(format!("Rolling {}, once all members are sound.", names.join(", ")))?;

    let (left, exclusion) = (order.iter().map(|it| it.id).collect(), Exclusion::default());
    let mut roll = Roll {
        command: &args.command,
        wait: args.wait,
        allows_downtime: args.allow_downtime,
        observer,
        exclusion,
        left,
    };
    let done = tokio::select! {
        biased;
        signal = interrupted() => Err(signal?.failure()),
        done = roll.all(&cluster) => done,
    };
    roll.exclusion.release().await;
    done.map_err(|failure| {
        // The order depends on the leader, which may differ in the next run, so the hint also names
        // the last member.
        let word = |id: Option<&Id>| id.map(|id| argument(&cluster, *id)).unwrap_or_default();
        let (from, last) = (word(roll.left.first()), word(roll.left.last()));
        let resume = format!("to go on, run the command again with --from {from} --last {last}");
        let hints = Vec::from_iter(failure.hint.clone().into_iter().chain([resume]));
        failure.hint(hints.join("\n"))
    })?;
    say("Done: all members are sound.".to_owned())
}

fn check_size(cluster: &Cluster, allows_downtime: bool) -> Result<(), Failure> {
    if cluster.voters().count() >= 3 || allows_downtime {
        return Ok(());
    }
    Err(refusal("the cluster has fewer than three voters, so it stops with each of them")
        .hint("to roll it anyway, give --allow-downtime"))
}

/// Returns the member's name if it is unique and needs no shell quoting, otherwise its ID.
fn argument(cluster: &Cluster, id: Id) -> String {
    let name = cluster.member(id).map_or("", |member| &member.name);
    let is_plain = name.chars().all(|it| it.is_ascii_alphanumeric() || "._-".contains(it));
    let is_unique = cluster.members.iter().filter(|member| member.name == name).count() == 1;
    let is_word = name.starts_with(|it: char| it.is_ascii_alphanumeric());
    if is_plain && is_unique && is_word { name.to_owned() } else { id.to_string() }
}

fn variables(member: &Member) -> Vec<(&'static str, OsString)> {
    let url = member.peer_urls.first().and_then(|url| url.parse::<http::Uri>().ok());
    let host = url.as_ref().and_then(http::Uri::host).unwrap_or_default();
    vec![
        ("QUORATE_MEMBER", member.name.clone().into()),
        ("QUORATE_MEMBER_ID", member.id.to_string().into()),
        ("QUORATE_MEMBER_HOST", host.trim_matches(['[', ']']).into()),
    ]
}

fn listed(cluster: &Cluster, id: Id) -> Result<&Member, Failure> {
    cluster.member(id).ok_or_else(|| refusal(format!("member {id} was removed meanwhile")))
}

impl Roll<'_> {
    async fn all(&mut self, first: &Cluster) -> Result<(), Failure> {
        self.exclusion.hold(&mut self.observer, first).await?;
        let total = self.left.len();
        while let Some(&id) = self.left.first() {
            let before = self.prepare(id).await?;
            let member = listed(&before, id)?;
            let step = format!("[{}/{total}] {}", total + 1 - self.left.len(), member.called());
            say(format!("{step}: running the command."))?;
            self.observer.start_over();
            let running = timeout(self.wait, child::run(self.command, variables(member))).await;
            let status = running.map_err(|_| {
                let (name, limit) = (member.called(), GoDuration::from(self.wait));
                refusal(format!("the command for {name} still runs after {limit}"))
            })??;
            if !status.success() {
                let (name, status) = (member.called(), child::describe_exit(status));
                return Err(refusal(format!("the command for {name} has failed: {status}")));
            }
            say(format!("{step}: waiting until it has restarted, and all members are sound."))?;
            let after = self.wait_for_restart(member).await?;
            let program = listed(&after, id)?.program().unwrap_or_default();
            say(format!("{step}: sound, and runs {program}."))?;
            self.warn_of_lost_hold(&before, &after, id)?;
            self.left.remove(0);
        }
        Ok(())
    }

    async fn wait_for_all(&mut self) -> Result<Cluster, Failure> {
        let sound = self.observer.wait(&Goal::AllBut(Vec::new()), self.wait, |_| Ok(())).await;
        sound.map_err(|unmet| unmet.into_failure("not all members are sound", self.wait))
    }

    /// Waits until member `id` can be restarted safely, and moves the leadership away from it.
    async fn prepare(&mut self, id: Id) -> Result<Cluster, Failure> {
        let mut cluster = self.wait_for_all().await?;
        self.exclusion.hold(&mut self.observer, &cluster).await?;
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
        }
        // This returns after one survey, unless acquiring the lease or moving the leader has
        // restarted the stability window.
        cluster = self.wait_for_all().await?;
        check_size(&cluster, self.allows_downtime)?;
        Ok(cluster)
    }

    async fn wait_for_restart(&mut self, before: &Member) -> Result<Cluster, Failure> {
        // The margin is needed because etcd's reported start time shifts with the clock. A real
        // restart exceeds it, since the old process ran for a full stability window.
        let margin = self.observer.stable_for.as_secs_f64().min(4.0) / 2.0;
        let (name, old) = (before.called(), before.start_time().unwrap_or(f64::MAX));
        let has_restarted = |cluster: &Cluster| {
            let member = cluster.member(before.id).ok_or(format!("{name} was removed"))?;
            match member.start_time() {
                Some(new) if new > old + margin => Ok(()),
                Some(_) => Err(format!("{name} still runs its old process")),
                None => Err(format!(
                    "{name} is not back: {}",
                    member.note.as_deref().unwrap_or_default()
                )),
            }
        };
        let sound = self.observer.wait(&Goal::AllBut(Vec::new()), self.wait, has_restarted).await;
        sound.map_err(|unmet| {
            let failure = unmet.into_failure(&format!("the roll stops at {name}"), self.wait);
            failure
                .hint(format!("stop no other member; repair {name}, or undo its change, by hand"))
        })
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
                "Quorate runs without --hold-cluster-version, so the last swap raises the cluster \
                 version, and etcd {version} cannot take the data back"
            )),
            None => Ok(()),
        }
    }
}
