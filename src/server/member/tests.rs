//! Tests of proposing, and a `Member` fixture for the tests of services.

use std::sync::atomic::Ordering;

use engine_memory::Memory;
use quorate_core::apply::StateMachine;
use quorate_core::cluster::membership::{MemberRecord, Membership, Version};
use quorate_core::command::Command;
use quorate_core::types::{ClusterId, LeaseId, MemberId};
use quorate_proto::raftpb;

use super::propose::{APPLY_LAG_MAX, PRIORITY_LAG_MAX};
use super::*;
use crate::actors::transport;
use crate::actors::transport::tests::FakeRaft;
use crate::runtime::spawn::Mailbox;

/// A member whose actors never run, so requests get no reply.
pub struct Silent {
    pub member: Arc<Member>,
    pub raft: Mailbox<RaftActor>,
    /// Receives the requests that the transport actors send to raft.
    pub requests: FakeRaft,
    pub leases: Mailbox<LeaseManager>,
    _mailboxes: (Mailbox<Applier>, Mailbox<WatchHub>, Mailbox<Compactor>),
}

/// Fails every request to the leader.
struct Leaderless;

impl Leader for Leaderless {
    fn renew(&self, _: LeaseId, _: Instant) -> LeaderFuture<'_, i64> {
        Box::pin(async { Err(NoAnswer::NoLeader) })
    }

    fn time_to_live(
        &self,
        _: pb::LeaseTimeToLiveRequest,
        _: Instant,
    ) -> LeaderFuture<'_, Option<pb::LeaseTimeToLiveResponse>> {
        Box::pin(async { Err(NoAnswer::NoLeader) })
    }

    fn has_caught_up(
        &self,
        _: MemberId,
        _: Instant,
    ) -> LeaderFuture<'_, Result<bool, ChangeError>> {
        Box::pin(async { Err(NoAnswer::NoLeader) })
    }

    fn promote<'a>(
        &'a self,
        _: MemberId,
        _: Option<&'a str>,
        _: Instant,
    ) -> LeaderFuture<'a, Result<Vec<MemberRecord>, ChangeError>> {
        Box::pin(async { Err(NoAnswer::NoLeader) })
    }
}

/// Returns a silent member with an empty store.
pub fn silent(request_timeout: Duration) -> Silent {
    let members = Membership::new(ClusterId(1), MemberId(1), 1);
    let machine = StateMachine::new(members, 2, Version::parse("3.7.1").unwrap());
    silent_over(&machine, request_timeout)
}

/// Returns a silent member with the state of `machine`.
pub fn silent_over(machine: &StateMachine, request_timeout: Duration) -> Silent {
    silent_beside(machine, request_timeout, |_| Box::new(Leaderless))
}

/// Like [`silent_over`], with a custom client for the leader.
pub fn silent_beside(
    machine: &StateMachine,
    request_timeout: Duration,
    leader: impl FnOnce(&Arc<Shared>) -> Box<dyn Leader>,
) -> Silent {
    let published = PublishedState::of(machine, Arc::new(Memory::new()), None);
    let local = machine.members.local;
    let shared = Arc::new(Shared::new(machine.members.cluster_id, local, published));
    let raft = Mailbox::new(16);
    let leases = Mailbox::<LeaseManager>::new(16);
    let requests = FakeRaft::default();
    let metrics = &*Box::leak(Box::new(Metrics::new()));
    let mailboxes = (Mailbox::new(16), Mailbox::new(16), Mailbox::new(16));
    let deps = Dependencies {
        leader: leader(&shared),
        shared,
        actors: Actors {
            raft: raft.addr(),
            applier: mailboxes.0.addr(),
            leases: leases.addr(),
            watch: mailboxes.1.addr(),
            compactor: mailboxes.2.addr(),
            timekeeper: Mailbox::new(1).addr(),
        },
        exit: Exit::new().0,
        volumes: None,
        metrics,
        transports: Transports::new(transport::Dependencies {
            raft: requests.recipient(),
            leases: leases.addr().recipient(),
            read_timeout: request_timeout,
            metrics,
        }),
    };
    let limits = RequestLimits {
        request_bytes_max: 1000,
        txn_ops_max: 128,
        quota: Quota::OFF,
        quota_reported: -1,
        request_timeout,
        election: Duration::from_millis(50),
        heartbeat: Duration::from_secs(60),
        strict_reconfig: true,
        fast_failover: true,
        fast_keep_alive: true,
        priority_revoke: true,
        recheck_watches: true,
        member_list_without_login: false,
        status_without_login: false,
        warning_unary: Duration::from_secs(1),
        warning_apply: Duration::from_secs(1),
    };
    Silent { member: Member::new(deps, limits), raft, requests, leases, _mailboxes: mailboxes }
}

fn put(bytes: usize) -> Command {
    Command::Put(pb::PutRequest {
        key: "k".into(),
        value: vec![0; bytes].into(),
        ..Default::default()
    })
}

fn pending(member: &Member) -> String {
    let page = member.metrics.render();
    let mut lines = page.lines();
    let line = lines.find(|line| line.starts_with("etcd_server_proposals_pending "));
    line.expect("the gauge is on the page").to_string()
}

#[test]
fn above_the_apply_lag_a_proposal_is_refused_at_once() {
    actix::System::new().block_on(async {
        let silent = silent(Duration::from_millis(20));
        let member = &silent.member;
        member.shared.raft.leader.store(1, Ordering::Release);
        let committed = &member.shared.raft.committed;
        committed.store(APPLY_LAG_MAX, Ordering::Release);
        // A timeout shows that the proposal was accepted.
        assert!(matches!(member.propose_own(put(1)).await, Err(RequestError::TimedOut)));
        committed.store(APPLY_LAG_MAX + 1, Ordering::Release);
        let refused = member.propose_own(put(1)).await;
        assert!(matches!(refused, Err(RequestError::TooManyRequests)));
        // Lease revokes have a higher limit.
        let revoke = || Command::LeaseRevoke(pb::LeaseRevokeRequest { id: 1 });
        assert!(matches!(member.propose_own(revoke()).await, Err(RequestError::TimedOut)));
        committed.store(PRIORITY_LAG_MAX + 1, Ordering::Release);
        let refused = member.propose_own(revoke()).await;
        assert!(matches!(refused, Err(RequestError::TooManyRequests)));
        assert!(silent.raft.addr().connected());
    });
}

#[test]
fn a_fenced_member_refuses_only_refusable_callers() {
    actix::System::new().block_on(async {
        let silent = silent(Duration::from_millis(20));
        let member = &silent.member;
        member.shared.raft.leader.store(1, Ordering::Release);
        member.shared.set_fenced(true);
        refusable(true, async {
            assert!(matches!(member.propose_own(put(1)).await, Err(RequestError::NotServing)));
            assert!(matches!(member.read_index().await, Err(RequestError::NotServing)));
            let change = member.change_conf(raftpb::ConfChange::default(), Box::new(|| Ok(())));
            assert!(matches!(change.await, Err(RequestError::NotServing)));
        })
        .await;
        assert!(silent.requests.take().await.is_empty());
        assert!(matches!(member.propose_own(put(1)).await, Err(RequestError::TimedOut)));
        assert!(matches!(member.read_index().await, Err(RequestError::TimedOut)));
    });
}

#[test]
fn a_waiting_read_is_refused_when_the_member_stops_serving() {
    actix::System::new().block_on(async {
        let silent = silent(launcher::TIMEOUT);
        let member = &silent.member;
        let cut_off = async { member.shared.set_isolated(true) };
        let (read, _) = tokio::join!(biased; refusable(true, member.read_index()), cut_off);
        assert!(matches!(read, Err(RequestError::NotServing)));
    });
}

#[test]
fn a_read_that_arrives_during_a_failing_round_waits_for_the_next_one() {
    actix::System::new().block_on(async {
        tokio::time::pause();
        let silent = silent(Duration::from_secs(7));
        let began = Instant::now();
        let fails_at = async |second| {
            tokio::time::sleep(Duration::from_secs(second)).await;
            assert!(matches!(silent.member.read_index().await, Err(RequestError::TimedOut)));
            began.elapsed().as_secs()
        };
        let failed = futures_util::future::join_all([0, 1, 6, 8, 30].map(fails_at)).await;
        assert_eq!(failed, [7, 14, 14, 21, 37]);
    });
}

/// After a refusal, the client would repeat the entire call, including the proposal.
#[test]
fn a_call_is_not_refused_after_its_first_proposal() {
    actix::System::new().block_on(refusable(true, async {
        let silent = silent(Duration::from_millis(20));
        let member = &silent.member;
        member.shared.raft.leader.store(1, Ordering::Release);
        assert!(matches!(member.propose_own(put(1)).await, Err(RequestError::TimedOut)));
        member.shared.set_fenced(true);
        assert!(matches!(member.read_index().await, Err(RequestError::TimedOut)));
    }));
}

#[test]
fn a_proposal_is_pending_until_its_caller_has_gone() {
    actix::System::new().block_on(async {
        let silent = silent(launcher::TIMEOUT);
        let member = silent.member.clone();
        let caller = actix::spawn(async move { member.propose_own(put(1)).await.map(|_| ()) });
        tokio::task::yield_now().await;
        assert_eq!(pending(&silent.member), "etcd_server_proposals_pending 1");
        caller.abort();
        assert!(caller.await.unwrap_err().is_cancelled());
        assert_eq!(pending(&silent.member), "etcd_server_proposals_pending 0");
        let refused = silent.member.propose_own(put(2000)).await;
        assert!(matches!(refused, Err(RequestError::TooLarge)));
        assert_eq!(pending(&silent.member), "etcd_server_proposals_pending 0");
    });
}

#[test]
fn a_second_voter_is_not_proposed_before_the_cluster_has_a_version() {
    actix::System::new().block_on(async {
        tokio::time::pause();
        // Raft's mailbox is dropped here, so any proposal fails with `Stopped`.
        let mut member = silent(Duration::from_secs(7)).member;
        Arc::get_mut(&mut member).unwrap().limits.strict_reconfig = false;
        member.shared.raft.leader.store(1, Ordering::Release);
        let add = || member.add_member(vec!["http://b:2380".to_owned()], false);
        assert!(matches!(add().await, Err(ChangeError::Request(RequestError::TimedOut))));
        let mut decided = PublishedState::clone(&member.now());
        Arc::make_mut(&mut decided.members).cluster_version = Version::parse("3.7.0");
        member.shared.published.store(Arc::new(decided));
        let added = add().await;
        assert!(matches!(added, Err(ChangeError::Request(RequestError::Stopped))), "{added:?}");
    });
}
