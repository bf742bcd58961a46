//! Tests of the lease manager.

use std::sync::atomic::Ordering;
use std::time::Instant;

use quorate_core::lease::REVOKES_IN_FLIGHT;
use quorate_core::raft::failover::Confirmation;

use super::*;
use crate::actors::test_support::{Rig, TIMEOUT, checkpoint, grant};
use crate::runtime::spawn::Mailbox;
use crate::state::shared::tests::Bench;

/// A lagging applier also sends `Promoted` for older terms.
#[test]
fn only_the_leader_of_the_present_term_keeps_the_deadlines() {
    actix::System::new().block_on(async {
        let shared = Bench::new().shared;
        shared.raft.term.store(2, Ordering::Release);
        let raft = Mailbox::<RaftActor>::new(16).addr();
        let (options, election) = (LessorOptions::default(), Duration::from_secs(1));
        let manager = LeaseManager::new(shared.clone(), raft, options, election, false).start();
        let id = LeaseId(1);
        manager.do_send(LeaseChanges(vec![LeaseChange::Granted { id, ttl: 60, remaining: 0 }]));
        let keeps = async || manager.send(GetTimeToLive(id)).await.expect("it runs").is_ok();
        for (leading, term, expected) in [(true, 1, false), (false, 2, false), (true, 2, true)] {
            shared.set_leader(if leading {
                shared.member_id
            } else {
                quorate_core::types::MemberId(0)
            });
            manager.do_send(Promoted(Term(term)));
            assert_eq!(keeps().await, expected, "term {term}, leading: {leading}");
        }
        manager.do_send(LeaderChanged { leading: false, term: Term(3) });
        assert!(!keeps().await, "after it was replaced");
    });
}

/// The checkpoint has to be cleared through raft before the lease gets its full TTL again.
#[test]
fn a_lease_with_a_checkpoint_is_kept_alive() {
    actix::System::new().block_on(async {
        let dir = tempfile::tempdir().unwrap();
        let mut rig = Rig::start(dir.path(), false);
        rig.found();
        rig.applied().await;
        rig.requests(vec![grant(5), checkpoint(5, 99)]);
        rig.remove_leader();
        rig.applied().await;
        rig.stand();
        let renewed = loop {
            let (reply, renewed) = oneshot::channel();
            rig.leases.do_send(Renewals(vec![(LeaseId(5), reply)]));
            let renewed = tokio::time::timeout(TIMEOUT, renewed).await;
            match renewed.expect("an answer in time").expect("the manager runs") {
                // The election is not over.
                RenewResult::NotPrimary => tokio::time::sleep(Duration::from_millis(1)).await,
                renewed => break renewed,
            }
        };
        assert_eq!(renewed, RenewResult::Ttl(100));
        let remaining = rig.shared.published.load().leases.get(LeaseId(5)).unwrap().remaining;
        assert_eq!(remaining, 0);
        rig.stop().await;
    });
}

/// Raft refuses proposals during a leadership transfer, which may fail. Here raft never
/// replies.
#[test]
fn a_keep_alive_does_not_depend_on_a_single_proposal() {
    actix::System::new().block_on(async {
        let shared = Bench::new().shared;
        shared.raft.term.store(1, Ordering::Release);
        shared.set_leader(shared.member_id);
        shared.confirm_for_ever();
        let raft = Mailbox::<RaftActor>::new(1024);
        let options = LessorOptions { retry_ms: 50, ..LessorOptions::default() };
        let election = Duration::from_millis(1);
        let manager =
            LeaseManager::new(shared.clone(), raft.addr(), options, election, false).start();
        let id = LeaseId(1);
        let granted = LeaseChange::Granted { id, ttl: 1000, remaining: 999 };
        manager.do_send(LeaseChanges(vec![granted]));
        manager.do_send(Promoted(Term(1)));
        let (reply, _renewed) = oneshot::channel();
        manager.do_send(Renewals(vec![(id, reply)]));
        let (first, started) = (shared.next_id(), Instant::now());
        // Each proposal uses up a request ID, and so does each iteration of this loop.
        for looks in 1.. {
            if shared.next_id() - first - looks > 1 {
                break;
            }
            assert!(started.elapsed() < TIMEOUT, "it was not tried again");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    });
}

/// A keep-alive holds its lease during the withdrawal, which here never succeeds.
#[test]
fn a_lease_expires_once_nobody_waits_for_its_withdrawal() {
    actix::System::new().block_on(async {
        let shared = Bench::new().shared;
        shared.raft.term.store(1, Ordering::Release);
        shared.set_leader(shared.member_id);
        shared.confirm_for_ever();
        let raft = Mailbox::<RaftActor>::new(1024);
        let options = LessorOptions { retry_ms: 50, ..LessorOptions::default() };
        let (id, ctx) = (LeaseId(1), &mut Context::new());
        let mut manager = LeaseManager::new(shared.clone(), raft.addr(), options, TIMEOUT, false);
        manager.lessor.granted(id, 2000, 1000, shared.now());
        manager.handle(Promoted(Term(1)), ctx);
        let (reply, renewed) = oneshot::channel();
        manager.renew(id, reply, ctx);
        let overdue = manager.lessor.deadline(id).unwrap();
        manager.clear_checkpoint_again(id, ctx);
        assert_eq!(manager.lessor.expired(overdue, 1), []);
        drop(renewed);
        manager.clear_checkpoint_again(id, ctx);
        assert_eq!(manager.lessor.expired(overdue.plus_ms(EXPIRY_TICK_MS), 1), [id]);
    });
}

/// Proposals that are truncated from the raft log never get a reply.
#[test]
fn revokes_that_are_never_answered_do_not_stop_expiry() {
    actix::System::new().block_on(async {
        let shared = Bench::new().shared;
        shared.raft.term.store(1, Ordering::Release);
        shared.set_leader(shared.member_id);
        // No raft actor runs: proposals stay in the mailbox.
        let raft = Mailbox::<RaftActor>::new(1024);
        let options = LessorOptions { retry_ms: 50, ..LessorOptions::default() };
        let election = Duration::from_millis(1);
        let manager =
            LeaseManager::new(shared.clone(), raft.addr(), options, election, false).start();
        let leases = 2 * REVOKES_IN_FLIGHT as i64;
        let granted = |id| LeaseChange::Granted { id: LeaseId(id), ttl: 1, remaining: 0 };
        manager.do_send(LeaseChanges((1..=leases).map(granted).collect()));
        manager.do_send(Promoted(Term(1)));
        let (first, started) = (shared.next_id(), Instant::now());
        // Each proposal uses up a request ID, and so does each iteration of this loop.
        for looks in 1.. {
            let proposals = shared.next_id() - first - looks;
            if proposals > leases as u64 {
                break;
            }
            let waited = started.elapsed();
            assert!(waited < TIMEOUT, "stuck after {proposals} revokes");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    });
}

/// The lease is unknown, which a deposed leader must not say either: its successor may have granted
/// it.
#[test]
fn a_keep_alive_waits_for_a_confirmation_of_its_own_term() {
    actix::System::new().block_on(async {
        let shared = Bench::new().shared;
        shared.raft.term.store(2, Ordering::Release);
        shared.set_leader(shared.member_id);
        let raft = Mailbox::<RaftActor>::new(16).addr();
        let options = LessorOptions { retry_ms: TIMEOUT.as_millis() as u64, ..Default::default() };
        let manager = LeaseManager::new(shared.clone(), raft, options, TIMEOUT, false).start();
        manager.do_send(Promoted(Term(2)));
        let ask = async |reply| manager.send(Renewals(vec![(LeaseId(1), reply)])).await.unwrap();

        shared.set_confirmation(Confirmation { term: Term(1), began: shared.now() });
        let (reply, mut renewed) = oneshot::channel();
        ask(reply).await;
        assert!(renewed.try_recv().is_err(), "answered without a confirmation");
        shared.set_confirmation(Confirmation { term: Term(2), began: shared.now() });
        assert_eq!(renewed.await, Ok(RenewResult::Gone));

        shared.set_confirmation(Confirmation::default());
        let (reply, mut renewed) = oneshot::channel();
        ask(reply).await;
        assert!(renewed.try_recv().is_err(), "answered without a confirmation");
        manager.do_send(LeaderChanged { leading: false, term: Term(3) });
        assert_eq!(renewed.await, Ok(RenewResult::NotPrimary));
    });
}

#[test]
fn a_batch_of_a_follower_waits_for_a_confirmation_too() {
    actix::System::new().block_on(async {
        let shared = Bench::new().shared;
        shared.raft.term.store(2, Ordering::Release);
        shared.set_leader(shared.member_id);
        let raft = Mailbox::<RaftActor>::new(16).addr();
        let options = LessorOptions { retry_ms: TIMEOUT.as_millis() as u64, ..Default::default() };
        let manager = LeaseManager::new(shared.clone(), raft, options, TIMEOUT, false).start();
        let id = LeaseId(1);
        manager.do_send(LeaseChanges(vec![LeaseChange::Granted { id, ttl: 600, remaining: 0 }]));
        manager.do_send(Promoted(Term(2)));
        let mut renewed = Box::pin(manager.send(TryRenew(vec![id])));
        // The manager handles its messages in order, so it has seen the batch after this one.
        manager.send(ListLeases).await.unwrap();
        assert!((&mut renewed).now_or_never().is_none(), "answered without a confirmation");
        manager.do_send(LeaderChanged { leading: false, term: Term(3) });
        assert_eq!(renewed.await.unwrap(), [None]);
    });
}
