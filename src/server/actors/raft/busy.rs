//! Tests of requests on busy processors.

use super::alone::{
    acknowledge, last_index, lead_a_silent_member, proposed, push, with_member, write, written,
};
use super::pace::CROWD;
use super::*;
use crate::actors::rig::{self, PATIENCE, hang};
use crate::core::raft::MSG_APP_RESP;

/// Counts the processors as busy.
#[derive(Message)]
#[rtype(result = "()")]
struct BeBusy;

impl Handler<BeBusy> for RaftActor {
    type Result = ();

    fn handle(&mut self, _: BeBusy, _: &mut Self::Context) {
        self.spacing.be_busy();
    }
}

#[test]
fn a_leader_leaves_time_between_large_groups() {
    with_member(async |rig| {
        lead_a_silent_member(rig).await;
        acknowledge(rig).await;
        let raft = rig.raft.clone();
        raft.send(BeBusy).await.unwrap();
        tokio::time::pause();
        let (before, _answers) = write(rig, 100, CROWD).await;
        acknowledge(rig).await;
        let (wakes, _next) = push(rig, 200);
        assert!(!wakes, "proposed alone");
        assert_eq!(last_index(&raft).await, before);
        tokio::time::advance(spacing::SPACE).await;
        proposed(&raft, before + 1).await;
        acknowledge(rig).await;
        let (wakes, _next) = push(rig, 201);
        assert!(wakes, "few requests wait");
        tokio::time::resume();
    });
}

#[test]
fn a_follower_passes_requests_on_with_its_answers() {
    with_member(async |rig| {
        rig.found();
        rig.applied().await;
        rig.acted().await;
        rig.raft.send(BeBusy).await.unwrap();
        tokio::time::pause();
        let resume = hang(&rig.wal);
        rig.requests(vec![rig::put("k", "v"); CROWD]);
        last_index(&rig.raft).await;
        let (wakes, _answer) = push(rig, 100);
        assert!(!wakes, "passed on alone");
        let began = Instant::now();
        drop(resume);
        written(rig).await;
        let mut sent = Vec::new();
        while !sent.contains(&MSG_PROP) {
            let message = tokio::time::timeout(PATIENCE, rig.sent.recv()).await;
            sent.push(message.expect("passed on in time").expect("a network").r#type);
        }
        assert!(sent.contains(&MSG_APP_RESP), "the answer comes later: {sent:?}");
        assert_eq!(began.elapsed(), Duration::ZERO, "passed on later");
        tokio::time::resume();
    });
}
