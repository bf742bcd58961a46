//! Speeds up a member's first election after startup by advancing its election ticks.

use std::sync::Arc;
use std::time::{Duration, Instant};

use actix::Addr;
use quorate_config::Raft;
use quorate_config::duration::GoDuration;
use quorate_server::actors::raft::{AdvanceTicks, RaftActor};
use quorate_server::member::Member;

/// How often a starting member checks how many peers it can reach.
const REACHABLE_POLL: Duration = Duration::from_millis(50);

/// Skips most of the first election timeout once more than one peer is reachable. The remainder is
/// long enough to hear from an existing leader. Does nothing for a sole member, which campaigns by
/// itself, or for a member that has a leader.
pub(super) async fn advance_ticks(member: Arc<Member>, actor: Addr<RaftActor>, raft: Raft) {
    let election_ticks = raft.election_ticks();
    if !raft.initial_election_tick_advance {
        tracing::info!("election-ticks" = election_ticks, "skipping initial election tick advance");
        return;
    }
    let deadline = Instant::now() + raft.read_timeout;
    let mut has_logged = false;
    while Instant::now() < deadline {
        tokio::time::sleep(REACHABLE_POLL).await;
        if member.now().members.members().len() == 1 || member.leader().is_some() {
            return;
        }
        if !std::mem::replace(&mut has_logged, true) {
            tracing::info!(
                "election-ticks" = election_ticks,
                "starting initial election tick advance"
            );
        }
        let active = member.reachable();
        if active > 1 {
            let ticks = election_ticks.saturating_sub(2);
            tracing::info!(
                "local-member-id" = %member.id(),
                "forward-ticks" = ticks,
                "forward-duration" = %GoDuration::from(tick_time(&raft, ticks)),
                "election-ticks" = election_ticks,
                "election-timeout" = %GoDuration::from(tick_time(&raft, election_ticks)),
                "active-remote-members" = active,
                "initialized peer connections; fast-forwarding election ticks"
            );
            actor.do_send(AdvanceTicks(usize::try_from(ticks).unwrap_or(usize::MAX)));
            return;
        }
    }
}

fn tick_time(raft: &Raft, ticks: u64) -> Duration {
    Duration::from_millis(raft.heartbeat_ms.saturating_mul(ticks))
}
