//! Tests `quorate utl accept-rollback` on clusters whose members were all rolled back to copies
//! from different times.

use super::rollback::c_records_progress;
use super::*;
use crate::features::migration::doctor::doctor;
use crate::kit::process::files;
use crate::kit::rig;

/// A stopped cluster. The copy of member N has the keys up to `before-N`, and C knows that the
/// others had more.
async fn put_back() -> Cluster {
    let mut cluster = filled(3, direct("redb")).await;
    for node in [A, B, C] {
        put(&cluster, node, &format!("before-{node}")).await;
        cluster.wait_synced(node).await;
        cluster.kill(node);
        faults::keep_copy(&cluster.members[node]);
        if node != C {
            cluster.run(node);
            c_records_progress(&cluster, node).await;
        }
    }
    [A, B].into_iter().for_each(|node| cluster.kill(node));
    cluster.members.iter().for_each(faults::roll_back);
    cluster
}

fn accept(cluster: &Cluster, node: Node, from: Node) -> Result<(), String> {
    let (code, said) =
        utl(&cluster.members[node], &["accept-rollback", "--from", &cluster.members[from].name]);
    if code == Some(0) { Ok(()) } else { Err(said) }
}

async fn continues_from(cluster: &Cluster, source: Node) {
    all_agree(cluster).await;
    for node in [A, B, C] {
        assert_eq!(has(cluster, node, &format!("before-{node}")).await, node <= source);
        assert_eq!(repairs(&cluster.members[node]), usize::from(node != source));
    }
}

/// Whether `doctor` advises to check the hardware of a member.
fn suspects_hardware(cluster: &Cluster) -> bool {
    doctor(&cluster.client_ports(), "")["problems"].to_string().contains("repaired")
}

#[test]
fn the_refusal_names_the_command_which_waits_for_all_to_stop() {
    needs::require!(Slow);
    rig::run(async {
        let mut cluster = put_back().await;
        // Unless C answers them, A and B elect a leader, and their logs no longer end as the copies
        // did.
        cluster.run_until(C, "serving peer traffic").await;
        for node in [A, B] {
            let command =
                format!("`quorate utl accept-rollback {}`", cluster.members[node].data.display());
            cluster.run_until(node, &command).await;
        }
        [A, B].into_iter().for_each(|node| cluster.kill(node));
        let before = files(&cluster.members[A].data);
        assert!(accept(&cluster, A, A).unwrap_err().contains("stop all members first"));
        cluster.kill(C);
        assert!(
            utl(&cluster.members[A], &["accept-rollback", "--from=m9"])
                .1
                .contains("not exactly one")
        );
        let ends = [A, B, C].map(|node| {
            let (_, said) = utl(&cluster.members[node], &["accept-rollback", "-w", "json"]);
            let end: serde_json::Value =
                serde_json::from_str(said.lines().next().unwrap()).unwrap();
            ["lastTerm", "lastIndex"].map(|field| end[field].as_u64().unwrap())
        });
        assert!(ends[A] < ends[B] && ends[B] < ends[C], "{ends:?}");
        assert!(files(&cluster.members[A].data) == before, "a refusal has changed a file");

        // A mark does not let A take a copy that the operator has not named on it.
        accept(&cluster, B, B).unwrap();
        cluster.run(B);
        cluster.run_until(A, "was accepted, but not on this member").await;
        [A, B].into_iter().for_each(|node| cluster.kill(node));

        // C is forgotten.
        [A, B].into_iter().for_each(|node| accept(&cluster, node, B).unwrap());
        cluster.heal();
        continues_from(&cluster, B).await;
        assert!(!suspects_hardware(&cluster));
    });
}

/// The refusal advises a forced start as the last resort.
#[test]
fn an_old_log_under_a_newer_lineage_file_can_be_forced() {
    needs::require!(Slow);
    rig::run(async {
        let mut cluster = put_back().await;
        faults::keep_copy(&cluster.members[B]);
        accept(&cluster, B, B).unwrap();
        let file = cluster.members[B].data.join("member/lineage");
        let lineage = std::fs::read(&file).unwrap();
        faults::roll_back(&cluster.members[B]);
        std::fs::write(&file, lineage).unwrap();
        cluster.members[B].args.push("--force-new-cluster".to_owned());
        for _start in ["forced", "plain"] {
            cluster.run(B);
            assert!(has(&cluster, B, &format!("before-{B}")).await);
            cluster.kill(B);
            cluster.members[B].args.retain(|flag| flag != "--force-new-cluster");
        }
    });
}

#[test]
fn only_the_named_copy_raises_the_revision_and_a_forgotten_one_follows() {
    needs::require!(Slow);
    rig::run(async {
        let mut cluster = put_back().await;
        let from = cluster.members[A].name.clone();
        for node in [A, B] {
            let (code, said) = utl(&cluster.members[node], &["accept-rollback", "--from", &from]);
            assert_eq!(
                (code, said.contains("raises the revision")),
                (Some(0), node == A),
                "{said}"
            );
        }
        for _restart in 0..2 {
            cluster.heal();
            continues_from(&cluster, A).await;
            let client = cluster.client(C);
            assert_eq!(client.revision().await.unwrap() / 1_000_000_000, 1);
            assert_eq!(
                client.compact(1_000_000_000).await.unwrap_err().code(),
                tonic::Code::OutOfRange
            );
            [A, B, C].into_iter().for_each(|node| cluster.kill(node));
        }
    });
}

#[test]
fn newer_copies_wait_for_the_named_one_that_starts_last() {
    needs::require!(Slow);
    rig::run(async {
        let mut cluster = put_back().await;
        for node in [C, A, B] {
            accept(&cluster, node, A).unwrap();
        }
        cluster.run_until(C, WAITING).await;
        cluster.run_until(B, WAITING).await;
        cluster.run(A);
        continues_from(&cluster, A).await;
        assert!(!suspects_hardware(&cluster));
        [A, B, C].into_iter().for_each(|node| cluster.kill(node));
        cluster.heal();
        continues_from(&cluster, A).await;
    });
}

#[test]
fn the_operator_can_name_another_copy_until_a_member_starts() {
    needs::require!(Slow);
    rig::run(async {
        let mut cluster = put_back().await;
        let shown = utl(&cluster.members[A], &["accept-rollback"]);
        for (node, from) in [(B, B), (A, A), (A, A), (A, B), (C, B)] {
            accept(&cluster, node, from).unwrap();
        }
        assert_eq!(utl(&cluster.members[A], &["accept-rollback"]), shown);
        [A, B].into_iter().for_each(|node| cluster.run(node));
        all_agree(&cluster).await;
        cluster.run(C);
        continues_from(&cluster, B).await;
    });
}

/// Accepts the copy of C, lets A and B go on without C's knowledge, and puts B back once more. B
/// learns of that from A, and then only C runs beside it.
async fn put_back_again() -> Cluster {
    crate::kit::process::use_debug_build();
    let mut cluster = filled(3, direct("redb")).await;
    for node in [A, B, C] {
        cluster.wait_synced(node).await;
        cluster.kill(node);
    }
    faults::keep_copy(&cluster.members[B]);
    [A, B, C].into_iter().for_each(|node| accept(&cluster, node, C).unwrap());
    // B takes the copy, but cannot vote, so that C never sees a leader.
    cluster.members[B].failpoints = "raftBeforeSave=pause".into();
    cluster.run(C);
    cluster.run_until(B, REPAIRED).await;
    [B, C].into_iter().for_each(|node| cluster.kill(node));
    cluster.members[B].failpoints.clear();
    [A, B].into_iter().for_each(|node| cluster.run(node));
    put(&cluster, A, "new").await;

    cluster.kill(B);
    faults::roll_back(&cluster.members[B]);
    cluster.run_until(B, WAITING).await;
    [A, B].into_iter().for_each(|node| cluster.kill(node));
    b_refuses_the_copy_of_c(&mut cluster).await;
    cluster
}

/// Starts B and C, and waits until B says why it does not take the copy that C offers.
async fn b_refuses_the_copy_of_c(cluster: &mut Cluster) {
    cluster.run_until(C, "serving peer traffic").await;
    let from = cluster.members[B].log_text().len();
    cluster.run(B);
    let log = wait_for("the decision of B", || async {
        let log = cluster.members[B].log_text().split_off(from);
        let has_decided = log.contains(REPAIRED) || log.contains("the cluster has gone on since");
        has_decided.then_some(log).ok_or("B has not seen the copy".to_owned())
    })
    .await;
    assert!(!log.contains(REPAIRED), "B has taken a copy without a barrier");
    assert!(log.contains("Start the other members") && log.contains("on every other member"));
}

#[test]
fn a_second_rollback_waits_for_a_barrier_and_loses_no_write() {
    needs::require!(Slow);
    rig::run(async {
        let mut cluster = put_back_again().await;
        // The command on B alone does not make it forget what A has shown.
        [B, C].into_iter().for_each(|node| cluster.kill(node));
        accept(&cluster, B, C).unwrap();
        b_refuses_the_copy_of_c(&mut cluster).await;

        cluster.run(A);
        all_agree(&cluster).await;
        for node in [A, B, C] {
            assert!(has(&cluster, node, "new").await, "member {node} has lost the write");
        }
    });
}

#[test]
fn a_new_acceptance_ends_the_wait_of_a_second_rollback() {
    needs::require!(Slow);
    rig::run(async {
        // A is lost for good.
        let mut cluster = put_back_again().await;
        [B, C].into_iter().for_each(|node| cluster.kill(node));
        [B, C].into_iter().for_each(|node| accept(&cluster, node, C).unwrap());
        [B, C].into_iter().for_each(|node| cluster.run(node));
        all_agree(&cluster).await;
        assert!(!has(&cluster, B, "new").await);
    });
}

#[test]
fn no_checksum_finding_is_cleared() {
    needs::require!(Slow);
    rig::run(async {
        let mut cluster = put_back().await;
        let mark = cluster.members[A].data.join("member/damaged.wal");
        std::fs::write(&mark, "a CRC does not match").unwrap();
        faults::flip_entry(&cluster.members[B]);
        for node in [A, B] {
            assert!(accept(&cluster, node, node).unwrap_err().contains("this copy is damaged"));
        }
        for node in [A, B, C] {
            accept(&cluster, node, C).unwrap();
        }
        assert_eq!(std::fs::read_to_string(&mark).unwrap(), "a CRC does not match");
        cluster.heal();
        continues_from(&cluster, C).await;
        assert!(suspects_hardware(&cluster));

        // Damage that nothing has found yet.
        for node in [C, B, A] {
            cluster.terminate(node).await;
        }
        faults::flip_value(&cluster.members[C]);
        assert!(accept(&cluster, C, C).unwrap_err().contains("this copy is damaged"));
    });
}

/// The learner has the writes that the copy lacks, so the operator has to give them up.
#[test]
fn the_live_copy_of_a_voter_with_a_learner_serves_only_with_a_raised_revision() {
    needs::require!(Slow);
    rig::run(async {
        let mut cluster = filled(1, direct("redb")).await;
        let learner = super::wiped::grow(&mut cluster, true).await;
        cluster.kill(A);
        faults::keep_copy(&cluster.members[A]);
        cluster.run(A);
        put(&cluster, A, "lost").await;
        let seen = cluster.client(A).revision().await.unwrap();
        [learner, A].into_iter().for_each(|node| cluster.kill(node));
        let mark = cluster.members[A].data.join("member/wal").join(quorate_storage::wal::SYNC_MARK);
        let newer = std::fs::read(&mark).unwrap();
        faults::roll_back(&cluster.members[A]);
        std::fs::write(mark, newer).unwrap();

        cluster.run_until(A, "`quorate utl accept-rollback ").await;
        cluster.kill(A);
        [A, learner].into_iter().for_each(|node| accept(&cluster, node, A).unwrap());
        cluster.run(A);
        cluster.run_until(learner, "ready to serve client requests").await;
        assert!(!has(&cluster, A, "lost").await);
        put(&cluster, A, "later").await;
        let revision = cluster.client(A).revision().await.unwrap();
        assert!(revision > seen + 999_000_000, "{revision}");
        rig::wait_for("the learner", async || {
            let header = cluster.client(learner).status().await.unwrap().header.unwrap();
            (header.revision == revision).then_some(()).ok_or(header.revision.to_string())
        })
        .await;
        assert_eq!(repairs(&cluster.members[learner]), 1);
    });
}
