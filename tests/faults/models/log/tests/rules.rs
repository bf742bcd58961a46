//! With any one rule off, the checker finds a counterexample.
//!
//! Each counterexample is then replayed. If the rule is outside the raft node, real nodes follow it
//! to its end, which shows that they need the rule too. If the rule is inside the node, they must
//! depart from it, which shows that they have the rule, and that the replay can fail.

use super::cases::*;
use super::replay::{assert_follows, replay};
use crate::check;
use crate::log::properties::*;
use crate::log::{Bounds, LogModel, Reader, Rule};

fn nodes_follow(rule: Rule, bounds: Bounds, violated: &'static str) {
    let model = LogModel { bounds, off: Some(rule) };
    assert_follows(&model, &check::fails(&format!("log without {rule:?}"), model, violated));
}

fn nodes_depart(rule: Rule, bounds: Bounds, violated: &'static str, differs: &str) {
    let model = LogModel { bounds, off: Some(rule) };
    let path = check::fails(&format!("log without {rule:?}"), model, violated);
    let (difference, _) = replay(&model, &path).expect_err("real nodes lack the rule");
    assert_eq!(difference.what, differs, "{}", difference.values);
}

#[test]
fn a_torn_append_needs_the_implied_commit() {
    nodes_depart(Rule::ImpliedCommit, TORN_CHANGES, LEADER_COMPLETE, "commit index");
}

#[test]
fn an_interrupted_force_must_be_dropped() {
    nodes_follow(Rule::DropUnfinishedChanges, INTERRUPTED_FORCE, COMMITS_AGREE);
}

#[test]
fn a_lost_wal_needs_a_barrier() {
    nodes_follow(Rule::Barrier, LOST_WAL, LEADER_COMPLETE);
}

#[test]
fn a_new_wal_needs_a_vote() {
    nodes_follow(Rule::NewWalHasVoted, LOST_WAL, ONE_VOTE);
}

#[test]
fn an_engine_repair_must_keep_entries_term_and_vote() {
    nodes_follow(Rule::RepairKeepsEntries, LOST_ENGINE, LEADER_COMPLETE);
    nodes_follow(Rule::RepairKeepsTerm, LOST_ENGINE, ONE_LEADER);
    nodes_follow(Rule::RepairKeepsVote, LOST_ENGINE, ONE_LEADER);
}

#[test]
fn a_retry_needs_proof_of_the_loss() {
    nodes_depart(Rule::RetryNeedsStamp, DELAYED_WRITE, WRITE_ONCE, "stamp");
    nodes_follow(Rule::RetryAfterReplies, DELAYED_WRITE, WRITE_ONCE);
    nodes_follow(Rule::NoRetryAfterSnapshot, HIDDEN_WRITE, WRITE_ONCE);
}

#[test]
fn files_and_reports_must_wait_for_the_wal() {
    nodes_follow(Rule::EngineWaitsForWal, STALLED_DISK, ENGINE_BEHIND);
    nodes_follow(Rule::ReportWaitsForWal, STALLED_DISK, REPORT_BEHIND);
    nodes_follow(Rule::TimesWaitForWal, STALLED_DISK, TIMES_BEHIND);
}

#[test]
fn some_entries_must_wait_for_the_wal() {
    nodes_depart(Rule::ChangeWaitsForWal, STALLED_CHANGE, CHANGE_LASTS, "applied index");
    nodes_depart(Rule::EntriesWaitForSnapshot, STALLED_DISK, NO_GAP, "applied index");
}

#[test]
fn a_read_index_from_any_member_needs_the_term_check() {
    nodes_depart(Rule::ReadChecksTerm, READ, READ_FRESH, "answered read");
}

/// A follower's own leader, and any leader that it relays to, has at least the term that the
/// follower had when its read began. So in the product the term check is a second safeguard.
#[test]
fn a_read_index_from_the_own_leader_is_fresh_without_it() {
    let bounds = Bounds { reader: Reader::AsksItsLeader, ..READ };
    let model = LogModel { bounds, off: Some(Rule::ReadChecksTerm) };
    check::holds("log without ReadChecksTerm, asking the own leader", model);
}
