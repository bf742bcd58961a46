//! The corruption check: the leader compares the data hashes of all members.
//!
//! - in: only timers
//! - out: `Requests` (alarms, a read index) to actors/raft/mod.rs; hash queries to other members,
//!   through [`Peers`]
//!
//! `core/hash_check.rs` evaluates the hashes. A round of a check has no time limit, and the
//! interval until the next round is counted from its end.

use std::sync::Arc;
use std::time::Duration;

use actix::prelude::*;
use futures_util::future::{BoxFuture, join_all};
use quorate_config::duration::GoDuration;
use quorate_core::cluster::membership::{MemberRecord, Version};
use quorate_core::command::{Command, LoggedCommand};
use quorate_core::hash_check::{
    self, CompactionCheck, CompactionVerdict, InitialCheckResult, MemberHash, Mismatch,
    MismatchKind, NoHash, PeerAnswer, PeriodicVerdict, StartVerdict,
};
use quorate_core::mvcc::hash::KvHash;
use quorate_core::types::MemberId;
use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::alarm_request::AlarmAction;
use tokio::sync::oneshot;

use crate::actors::raft::Requests;
use crate::actors::request::{Proposal, ProposalResult};
use crate::runtime::spawn::blocking;
use crate::state::shared::Shared;

/// Queries to other members. Each has its own timeout, so callers need none.
pub trait Peers: Send + Sync + 'static {
    /// Fetches the peer's hash at `revision`.
    fn hash(
        &self,
        peer: &MemberRecord,
        revision: i64,
    ) -> BoxFuture<'static, Result<MemberHash, NoHash>>;

    /// Fetches the peer's server version. Returns `None` if the peer does not respond with a
    /// version.
    fn version(&self, peer: &MemberRecord) -> BoxFuture<'static, Option<Version>>;
}

/// The checks, and their intervals.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// The interval of the full hash check. `None` disables it.
    pub periodic: Option<Duration>,
    /// The interval of the compaction hash check. `None` disables it.
    pub compactions: Option<Duration>,
    /// The timeout for a read index request or an alarm proposal.
    pub request_timeout: Duration,
}

/// Compares the members' data, and remembers on which compactions all members agreed.
pub struct CorruptionChecker {
    deps: Dependencies,
    options: Options,
    check: CompactionCheck,
}

/// The parts of the member that the actor uses.
#[derive(Clone)]
pub struct Dependencies {
    pub shared: Arc<Shared>,
    pub raft: Recipient<Requests>,
    pub peers: Arc<dyn Peers>,
}

/// Why a round produced no result.
#[derive(thiserror::Error, Debug)]
enum RoundError {
    #[error("failed to hash: {0}")]
    Hash(String),
    #[error("no read index within the request timeout")]
    ReadIndex,
}

/// Computes this member's hash at its newest revision, on the blocking pool.
async fn own_hash(shared: &Arc<Shared>) -> Result<MemberHash, RoundError> {
    let shared = shared.clone();
    let hashing = blocking(move || shared.hash_kv(0));
    match hashing.await {
        Ok(Ok((hash, newest, _))) => Ok(MemberHash { hash, newest }),
        Ok(Err(error)) => Err(RoundError::Hash(error.to_string())),
        Err(_) => Err(RoundError::Hash("member is stopping".to_string())),
    }
}

fn voters(shared: &Shared) -> Vec<MemberId> {
    shared.published.load().members.voters()
}

/// Requests the hash at `revision` from all other members, concurrently.
async fn ask_all(shared: &Shared, peers: &dyn Peers, revision: i64) -> Vec<PeerAnswer> {
    let members = shared.published.load().members.clone();
    let others = members.members().filter(|member| member.id != shared.member_id.0);
    let asking = others.map(|member| async move {
        // After a restore, skip members that have not started yet. A member of the old cluster may
        // still answer at the same URL, and its different hash would stop the new cluster.
        let answer = if shared.lineage.restore.is_some() && member.client_urls.is_empty() {
            Err(NoHash::Unreachable("it has not run since the restore".to_owned()))
        } else {
            peers.hash(member, revision).await
        };
        PeerAnswer { id: MemberId(member.id), answer }
    });
    join_all(asking).await
}

/// Compares this member's data with its peers' data before the member serves.
///
/// # Errors
/// Fails if this member's data cannot be hashed, or if the hashes differ and this member is not in
/// the majority. The member must not start then.
pub async fn check_at_start(
    shared: &Arc<Shared>,
    peers: &dyn Peers,
    timeout: Duration,
) -> Result<(), String> {
    let local = shared.member_id;
    tracing::info!(
        "local-member-id" = %local,
        timeout = %GoDuration::from(timeout),
        "starting initial corruption check"
    );
    let own = own_hash(shared)
        .await
        .map_err(|error| format!("{local} failed to fetch hash ({error})"))?;
    let answers = ask_all(shared, peers, own.newest).await;
    let verdict = hash_check::start_verdict(local, &own, &answers, &voters(shared));
    for peer in answers {
        let Some(found) = hash_check::at_start(&own, &peer) else { continue };
        let text = match found {
            InitialCheckResult::Different => "found different hash values from remote peer",
            InitialCheckResult::OtherCompaction => {
                "found different compact revision values from remote peer"
            }
            InitialCheckResult::PeerBehind => "cannot fetch hash from slow remote peer",
            InitialCheckResult::LocalBehind => {
                "cannot fetch hash from remote peer; local member is behind"
            }
            InitialCheckResult::Silent => "failed to get hash from remote peer",
        };
        let theirs = peer.answer.ok();
        tracing::warn!(
            "local-member-id" = %local,
            "local-member-revision" = own.newest,
            "local-member-compact-revision" = own.hash.compact_revision,
            "local-member-hash" = own.hash.hash,
            "remote-peer-id" = %peer.id,
            "remote-peer-revision" = theirs.map(|hashed| hashed.newest),
            "remote-peer-compact-revision" = theirs.map(|hashed| hashed.hash.compact_revision),
            "remote-peer-hash" = theirs.map(|hashed| hashed.hash.hash),
            "{text}"
        );
    }
    let refused = |why| Err(format!("{local} found data inconsistency with peers: {why}"));
    match verdict {
        StartVerdict::Agreed => {}
        StartVerdict::InMajority => tracing::error!(
            "local-member-id" = %local,
            "the majority has this member's data; replace the peers with different hash values"
        ),
        StartVerdict::Outvoted => {
            return refused(
                "the majority has other data; remove this member, and add it again with an empty data directory",
            );
        }
        StartVerdict::Undecided => {
            return refused(
                "no hash has a majority, so the damaged member is unknown; keep all data directories, start \
                 the members with --feature-gates=InitialCorruptCheck=false while clients stay away, and \
                 compare them with `etcdctl endpoint hashkv --cluster`",
            );
        }
    }
    tracing::info!(
        "local-member-id" = %local,
        "initial corruption checking passed; no corruption"
    );
    Ok(())
}

/// Runs one round of the full hash check. Returns the verdict, and how many peers replied.
async fn periodic(
    deps: &Dependencies,
    options: Options,
) -> Result<(PeriodicVerdict, usize), RoundError> {
    let first = own_hash(&deps.shared).await?;
    let peers = ask_all(&deps.shared, &*deps.peers, first.newest).await;
    // After this read index, this member has all data that a peer had when it answered.
    let (reply, known) = oneshot::channel();
    deps.raft.do_send(Requests { proposals: Vec::new(), reads: vec![reply] });
    let known = tokio::time::timeout(options.request_timeout, known).await;
    if !matches!(known, Ok(Ok(()))) {
        return Err(RoundError::ReadIndex);
    }
    let second = own_hash(&deps.shared).await?;
    let verdict =
        hash_check::periodic(deps.shared.member_id, &first, &second, &peers, &voters(&deps.shared));
    Ok((verdict, peers.iter().filter(|peer| peer.answer.is_ok()).count()))
}

impl CorruptionChecker {
    /// Creates a checker that runs the checks enabled in `options`.
    pub fn new(deps: Dependencies, options: Options) -> Self {
        CorruptionChecker { deps, options, check: CompactionCheck::default() }
    }

    fn leading(&self) -> bool {
        self.deps.shared.is_leading()
    }

    fn periodic_in(&mut self, interval: Duration, ctx: &mut Context<Self>) {
        ctx.run_later(interval, move |this, ctx| {
            if !this.leading() {
                return this.periodic_in(interval, ctx);
            }
            let (deps, options) = (this.deps.clone(), this.options);
            let round = async move { periodic(&deps, options).await }.into_actor(this);
            ctx.spawn(round.map(move |result, this, ctx| {
                match result {
                    Ok((verdict, checked)) => {
                        this.act_on(&verdict, ctx);
                        tracing::info!(
                            "number-of-peers-checked" = checked,
                            "finished peer corruption check"
                        );
                    }
                    Err(error) => tracing::warn!(%error, "failed to check hash KV"),
                }
                this.periodic_in(interval, ctx);
            }));
        });
    }

    fn act_on(&self, verdict: &PeriodicVerdict, ctx: &mut Context<Self>) {
        for Mismatch { id, why } in &verdict.suspects {
            let text = match why {
                MismatchKind::OwnHashChanged => "found hash mismatch",
                MismatchKind::RevisionAhead => {
                    "revision from follower must be less than or equal to leader's"
                }
                MismatchKind::CompactRevisionAhead => {
                    "compact revision from follower must be less than or equal to leader's"
                }
                MismatchKind::HashDiffers => "same compact revision then hashes must match",
            };
            let suspected = verdict.alarm.contains(id).then(|| id.to_string());
            tracing::warn!("compared-member-id" = %id, "suspected-member-id" = suspected, "{text}");
        }
        for member in &verdict.alarm {
            self.alarm(*member, ctx);
        }
        if verdict.is_unanimous {
            self.disarm_alarms_of_removed(ctx);
        }
    }

    /// Clears the CORRUPT alarms of removed members. Call this only when all hashes match. Removing
    /// the member is not enough to clear its alarm: the damage may have spread through a snapshot,
    /// or a leader that does not decide by majority may have blamed a healthy member.
    fn disarm_alarms_of_removed(&self, ctx: &mut Context<Self>) {
        let now = self.deps.shared.published.load_full();
        for member in now.members.removed().filter(|id| now.alarms.has(*id, pb::AlarmType::Corrupt))
        {
            tracing::info!("member-id" = %member, "all hashes match, disarming CORRUPT alarm of a removed member");
            self.propose(AlarmAction::Deactivate, member, ctx);
        }
    }

    fn compactions_in(&mut self, interval: Duration, ctx: &mut Context<Self>) {
        ctx.run_later(interval, move |this, ctx| {
            if !this.leading() {
                return this.compactions_in(interval, ctx);
            }
            tracing::info!(
                "local-member-id" = %this.deps.shared.member_id,
                timeout = %GoDuration::from(this.options.request_timeout),
                "starting compact hash check"
            );
            let hashes = this.deps.shared.published.load().local.compaction_hashes.clone();
            let open = this.check.open(hashes.newest_first());
            this.compare_next(open.into_iter(), None, interval, ctx);
        });
    }

    /// Compares compaction hashes, newest first, until a comparison gives a verdict. `asked` holds
    /// this member's hash from the previous step, and the peers' replies to compare it with.
    fn compare_next(
        &mut self,
        mut open: std::vec::IntoIter<KvHash>,
        asked: Option<(KvHash, Vec<PeerAnswer>)>,
        interval: Duration,
        ctx: &mut Context<Self>,
    ) {
        let settled = asked.is_some_and(|(own, peers)| self.settle(&own, &peers, ctx));
        let next = open.next().filter(|_| !settled);
        let Some(own) = next else {
            tracing::info!("finished compaction hash check");
            return self.compactions_in(interval, ctx);
        };
        let deps = self.deps.clone();
        let asking = async move { ask_all(&deps.shared, &*deps.peers, own.revision).await };
        ctx.spawn(asking.into_actor(self).map(move |peers, this, ctx| {
            this.compare_next(open, Some((own, peers)), interval, ctx);
        }));
    }

    /// Evaluates the peers' hashes of a compaction. Returns true if there is a verdict, so that
    /// older compactions need no check.
    fn settle(&mut self, own: &KvHash, peers: &[PeerAnswer], ctx: &mut Context<Self>) -> bool {
        if peers.is_empty() {
            return false;
        }
        match self.check.compare(self.deps.shared.member_id, own, peers, &voters(&self.deps.shared))
        {
            CompactionVerdict::Agreed => {
                tracing::info!(
                    revision = own.revision,
                    "compact-revision" = own.compact_revision,
                    "successfully checked hash on whole cluster"
                );
                // If the full hash check is enabled, leave the alarms to it: it may have raised
                // them, and only a full hash can show that the damage is gone.
                let newest = self.deps.shared.published.load().store.compact_revision();
                if self.options.periodic.is_none() && own.revision == newest {
                    self.disarm_alarms_of_removed(ctx);
                }
                true
            }
            CompactionVerdict::Incomplete => {
                tracing::warn!(
                    revision = own.revision,
                    "compact-revision" = own.compact_revision,
                    "skipped revision in compaction hash check; was not able to check all peers"
                );
                false
            }
            CompactionVerdict::Different { groups, alarm } => {
                for (hash, members) in &groups {
                    tracing::error!(
                        revision = own.revision,
                        "compact-revision" = own.compact_revision,
                        hash,
                        members = ?members,
                        "detected compaction hash mismatch"
                    );
                }
                for member in alarm {
                    self.alarm(member, ctx);
                }
                true
            }
        }
    }

    /// Raises the CORRUPT alarm for a member (0 for the whole cluster), unless it is already
    /// active.
    fn alarm(&self, member: MemberId, ctx: &mut Context<Self>) {
        let (now, kind) = (self.deps.shared.published.load_full(), pb::AlarmType::Corrupt);
        // Raise no cluster-wide alarm while a member's alarm is active. The majority against that
        // member disappears whenever a healthy member restarts, which is not new damage.
        if now.alarms.has(member, kind) || member.0 == 0 && now.alarms.any(kind) {
            return;
        }
        match member.0 {
            0 => tracing::error!(
                "hashes differ and none has a majority, raising CORRUPT alarm for the cluster"
            ),
            _ => tracing::error!("suspected-member-id" = %member, "raising CORRUPT alarm"),
        }
        self.propose(AlarmAction::Activate, member, ctx);
    }

    fn propose(&self, action: AlarmAction, member: MemberId, ctx: &mut Context<Self>) {
        let id = self.deps.shared.next_id();
        let request = pb::AlarmRequest {
            action: action as i32,
            member_id: member.0,
            alarm: pb::AlarmType::Corrupt as i32,
        };
        let data = LoggedCommand::new(id, Command::Alarm(request)).encode();
        let (reply, raised) = oneshot::channel::<ProposalResult>();
        let proposals = vec![Proposal { id, data, reply: reply.into() }];
        self.deps.raft.do_send(Requests { proposals, reads: Vec::new() });
        let raised = tokio::time::timeout(self.options.request_timeout, raised);
        ctx.spawn(raised.into_actor(self).map(move |raised, _, _| {
            // On failure, the next round reaches the same verdict and retries.
            if !matches!(raised, Ok(Ok(Ok(_)))) {
                let verb = if action == AlarmAction::Activate { "raise" } else { "disarm" };
                tracing::warn!("suspected-member-id" = %member, "failed to {verb} corrupt alarm");
            }
        }));
    }
}

impl Actor for CorruptionChecker {
    type Context = Context<Self>;

    fn started(&mut self, ctx: &mut Self::Context) {
        if let Some(interval) = self.options.periodic {
            tracing::info!(
                "local-member-id" = %self.deps.shared.member_id,
                interval = %GoDuration::from(interval),
                "enabled corruption checking"
            );
            self.periodic_in(interval, ctx);
        }
        if let Some(interval) = self.options.compactions {
            tracing::info!(
                "local-member-id" = %self.deps.shared.member_id,
                interval = %GoDuration::from(interval),
                "enabled compaction hash checking"
            );
            self.compactions_in(interval, ctx);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;
    use std::sync::Mutex;
    use std::time::Instant;

    use launcher::TIMEOUT;
    use quorate_core::apply::Reply;
    use quorate_core::cluster::membership::Membership;
    use quorate_core::types::ClusterId;

    use super::*;
    use crate::actors::request::AppliedReply;
    use crate::state::shared::tests::Bench;

    const INTERVAL: Duration = Duration::from_millis(5);

    type Answers = HashMap<u64, Result<MemberHash, NoHash>>;

    /// Peers whose answers a test sets.
    #[derive(Default)]
    struct Fake {
        answers: Mutex<Answers>,
        /// The revisions whose hashes were requested.
        asked: Mutex<Vec<i64>>,
    }

    impl Peers for Fake {
        fn hash(
            &self,
            peer: &MemberRecord,
            revision: i64,
        ) -> BoxFuture<'static, Result<MemberHash, NoHash>> {
            self.asked.lock().unwrap().push(revision);
            let answer = self.answers.lock().unwrap().get(&peer.id).cloned();
            let answer = answer.unwrap_or(Err(NoHash::Unreachable("no answer".to_string())));
            Box::pin(std::future::ready(answer))
        }

        fn version(&self, _: &MemberRecord) -> BoxFuture<'static, Option<Version>> {
            Box::pin(std::future::ready(None))
        }
    }

    /// A raft actor that commits everything at once.
    struct Probe {
        alarms: Arc<Mutex<Vec<u64>>>,
        reads: Arc<Mutex<usize>>,
    }

    impl Actor for Probe {
        type Context = Context<Self>;
    }

    impl Handler<Requests> for Probe {
        type Result = ();

        fn handle(&mut self, requests: Requests, _: &mut Self::Context) {
            for proposal in requests.proposals {
                let logged = LoggedCommand::decode(proposal.data).unwrap();
                let Command::Alarm(alarm) = logged.command else { panic!("{logged:?}") };
                assert_eq!(alarm.alarm, pb::AlarmType::Corrupt as i32);
                assert_eq!(alarm.action, AlarmAction::Activate as i32);
                self.alarms.lock().unwrap().push(alarm.member_id);
                let answered = AppliedReply { reply: Reply::Done, term: Default::default() };
                proposal.reply.answer(Ok(answered));
            }
            for read in requests.reads {
                *self.reads.lock().unwrap() += 1;
                read.send(()).ok();
            }
        }
    }

    /// Returns the leader of a three-member cluster, with some keys, and its fake peers.
    fn leader() -> (Bench, Arc<Fake>) {
        let mut bench = Bench::new();
        bench.put("a");
        bench.put("b");
        let mut members = Membership::new(ClusterId(1), MemberId(1), 1);
        let record = |id| MemberRecord { id, ..MemberRecord::default() };
        members.restore((1..=3).map(record), []);
        let mut now = (**bench.shared.published.load()).clone();
        now.members = Arc::new(members);
        bench.shared.published.store(Arc::new(now));
        bench.shared.set_leader(bench.shared.member_id);
        (bench, Arc::default())
    }

    struct Run {
        fake: Arc<Fake>,
        alarms: Arc<Mutex<Vec<u64>>>,
        reads: Arc<Mutex<usize>>,
    }

    impl Run {
        /// Starts the checker in the current actix system.
        fn start(shared: &Arc<Shared>, fake: &Arc<Fake>, periodic: bool) -> Run {
            let (alarms, reads) = (Arc::default(), Arc::default());
            let probe = Probe { alarms: Arc::clone(&alarms), reads: Arc::clone(&reads) }.start();
            let deps = Dependencies {
                shared: shared.clone(),
                raft: probe.recipient(),
                peers: fake.clone(),
            };
            let options = Options {
                periodic: periodic.then_some(INTERVAL),
                compactions: (!periodic).then_some(INTERVAL),
                request_timeout: TIMEOUT,
            };
            CorruptionChecker::new(deps, options).start();
            Run { fake: fake.clone(), alarms, reads }
        }

        fn asked(&self) -> Vec<i64> {
            self.fake.asked.lock().unwrap().clone()
        }

        async fn until(&self, what: &str, reached: impl Fn(&Run) -> bool) {
            let deadline = Instant::now() + TIMEOUT;
            while !reached(self) {
                assert!(Instant::now() < deadline, "{what}: asked {:?}", self.asked());
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        }
    }

    fn own(shared: &Shared) -> MemberHash {
        let (hash, newest, _) = shared.hash_kv(0).unwrap();
        MemberHash { hash, newest }
    }

    fn other(hashed: MemberHash) -> MemberHash {
        let hash = KvHash { hash: !hashed.hash.hash, ..hashed.hash };
        MemberHash { hash, ..hashed }
    }

    #[test]
    fn an_outvoted_leader_alarms_itself() {
        actix::System::new().block_on(async {
            let (bench, fake) = leader();
            let own = own(&bench.shared);
            fake.answers.lock().unwrap().extend([(2, Ok(own)), (3, Ok(own))]);
            let run = Run::start(&bench.shared, &fake, true);
            run.until("three rounds", |run| run.asked().len() >= 6).await;
            assert!(run.alarms.lock().unwrap().is_empty());
            assert!(*run.reads.lock().unwrap() >= 2, "a read index in each round");
            assert!(run.asked().iter().all(|revision| *revision == own.newest));
            fake.answers.lock().unwrap().extend([(2, Ok(other(own))), (3, Ok(other(own)))]);
            run.until("an alarm", |run| !run.alarms.lock().unwrap().is_empty()).await;
            assert!(run.alarms.lock().unwrap().iter().all(|member| *member == 1));
        });
    }

    #[test]
    fn a_follower_asks_nobody() {
        actix::System::new().block_on(async {
            let (bench, fake) = leader();
            bench.shared.set_leader(MemberId(0));
            let runs = [true, false].map(|what| Run::start(&bench.shared, &fake, what));
            tokio::time::sleep(INTERVAL * 10).await;
            assert!(runs[0].asked().is_empty());
            bench.shared.set_leader(bench.shared.member_id);
            runs[0].until("a round", |run| !run.asked().is_empty()).await;
        });
    }

    #[test]
    fn compactions_are_compared_from_the_newest_until_one_is_settled() {
        actix::System::new().block_on(async {
            let (bench, fake) = leader();
            let at = |revision| KvHash { hash: 5, compact_revision: revision - 1, revision };
            for revision in [7, 8, 9] {
                bench.record_compaction_hash(at(revision));
            }
            let hashed = |hash| Ok(MemberHash { hash, newest: 20 });
            // The peers have no hash of the newest two compactions, and agree about the oldest.
            fake.answers.lock().unwrap().extend([(2, hashed(at(7))), (3, hashed(at(7)))]);
            let run = Run::start(&bench.shared, &fake, false);
            run.until("rounds", |run| run.asked().len() >= 10).await;
            // Both peers are queried for each compaction. The first round settles the oldest, so
            // later rounds skip it.
            assert_eq!(run.asked()[..10], [9, 9, 8, 8, 7, 7, 9, 9, 8, 8]);
            assert!(run.alarms.lock().unwrap().is_empty());
            let different = KvHash { hash: 6, ..at(9) };
            fake.answers.lock().unwrap().extend([(2, hashed(at(9))), (3, hashed(different))]);
            run.until("an alarm", |run| !run.alarms.lock().unwrap().is_empty()).await;
            assert!(run.alarms.lock().unwrap().iter().all(|member| *member == 3));
        });
    }

    #[test]
    fn a_member_with_other_data_than_the_majority_may_not_start() {
        actix::System::new().block_on(async {
            let (bench, fake) = leader();
            let own = own(&bench.shared);
            fake.answers.lock().unwrap().insert(2, Ok(own));
            assert_eq!(check_at_start(&bench.shared, &*fake, TIMEOUT).await, Ok(()));
            fake.answers.lock().unwrap().insert(3, Ok(other(own)));
            assert_eq!(check_at_start(&bench.shared, &*fake, TIMEOUT).await, Ok(()));
            for (answer, why) in
                [(Ok(other(own)), "the majority has"), (Err(NoHash::Future), "no hash has")]
            {
                fake.answers.lock().unwrap().insert(2, answer);
                let error = check_at_start(&bench.shared, &*fake, TIMEOUT).await.unwrap_err();
                let expected = format!("1 found data inconsistency with peers: {why}");
                assert!(error.starts_with(&expected), "{error}");
            }
            assert_eq!(fake.asked.lock().unwrap()[..], [own.newest; 8]);
        });
    }
}
