//! Tests that damage does not spread to other members, even before a scrub has found it. `table.rs`
//! explains how to run the full matrix.

use std::fmt;

use quorate_proto::etcdserverpb as pb;

use self::Case::*;
use super::faults::{self, at_each, wal_files};
use super::table::{self, ENGINES, Row, Subject, put_key};
use super::{A, B, C, WAITING, all_agree, ctl, direct, filled, key, restart_with, value};
use crate::kit::rig::cluster::{Cluster, Initial, Member};
use crate::kit::scenario::{cannot_serve, fill};
use crate::kit::server::{op, span};

#[derive(Clone, Copy, PartialEq, Debug)]
enum Case {
    SnapshotWithSmallValue,
    SnapshotWithLongValue,
    Backup,
    Defragmentation,
    BranchOfTransaction,
    EarlyEndOfLease,
    PutsLostToZeros,
    PutsLostToCut,
    PutsLostToWipeAsNew,
    PutsLostToWipeAsExisting,
    PutsLostToRollback,
    /// A copy of a running member's directory often has both faults.
    PutsLostToRollbackWithDamagedEngine,
}

impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self:?}")
    }
}

/// Damages a row of the running leader B that is in no cache.
async fn damage_leader(subject: &mut Subject, fault: fn(&Member)) {
    subject.flush().await;
    restart_with(&mut subject.cluster, B, |_| ()).await;
    subject.flush().await;
    subject.defragment().unwrap();
    subject.cluster.let_lead(B).await;
    let ballast = pb::RangeRequest { serializable: true, ..span("!fill/", "!fill0") };
    for _ in 0..3 {
        subject.cluster.client(B).range(ballast.clone()).await.unwrap();
    }
    fault(subject.victim());
}

/// Only A and B have the last puts. B loses them, and comes back together with C.
async fn lose_puts(subject: &mut Subject, case: Case) {
    if matches!(case, PutsLostToRollback | PutsLostToRollbackWithDamagedEngine) {
        restart_with(&mut subject.cluster, B, faults::keep_copy).await;
        subject.put_more().await;
        // Only a peer's ledger can reveal the rollback, so C must hear from a later run of B.
        subject.cluster.wait_serving(B).await;
        restart_with(&mut subject.cluster, B, |_| ()).await;
        subject.cluster.let_lead(B).await;
        all_agree(&subject.cluster).await;
        super::rollback::c_records_progress(&subject.cluster, B).await;
    }
    subject.cluster.terminate(C).await;
    subject.put_more().await;
    subject.cluster.kill(A);
    subject.cluster.kill(B);

    let (member, eleventh) = (subject.victim(), put_key(subject.puts - 30));
    match case {
        PutsLostToZeros => at_each(&wal_files(member), eleventh.as_bytes(), faults::zero),
        PutsLostToCut => at_each(&wal_files(member), eleventh.as_bytes(), faults::cut),
        PutsLostToWipeAsNew | PutsLostToWipeAsExisting => faults::wipe(member),
        _ => faults::roll_back(member),
    }
    match case {
        PutsLostToRollbackWithDamagedEngine => faults::flip_value(member),
        PutsLostToWipeAsExisting => subject.cluster.members[B].initial = Initial::Existing,
        _ => {}
    }
    subject.cluster.run_until(C, "serving peer traffic").await;
    subject.cluster.run_until(B, WAITING).await;
    cannot_serve(&subject.cluster, C).await;
    subject.cluster.run(A);
}

impl Row for Case {
    async fn cluster(engine: &str) -> Cluster {
        let mut options = direct(engine).with(&[
            "--scrub-interval=0",
            "--snapshot-count=50",
            "--snapshot-catchup-entries=5",
        ]);
        if engine != "lmdb" {
            options = options.with(&["--engine-options=cache-bytes=1048576"]);
        }
        let cluster = filled(3, options).await;
        // More than the cache, in values that are short enough for redb's pages.
        fill(&cluster.client(A), 1000, 1900).await;
        cluster
    }

    fn applies_to(&self, _: &str) -> bool {
        true
    }

    fn is_sampled(&self, engine: &str) -> bool {
        ENGINES[*self as usize % ENGINES.len()] == engine
    }

    async fn run(&self, subject: &mut Subject) -> String {
        match self {
            SnapshotWithSmallValue | SnapshotWithLongValue => {
                subject.cluster.terminate(C).await;
                // With its restart, B forgets the entries that C lacks.
                fill(&subject.cluster.client(A), 120, 7000).await;
                let is_long = *self == SnapshotWithLongValue;
                damage_leader(
                    subject,
                    if is_long { faults::flip_long_value } else { faults::flip_value },
                )
                .await;
                subject.cluster.run(C);
                subject.cluster.wait_serving(C).await;
            }
            Backup => {
                damage_leader(subject, faults::flip_value).await;
                let path = subject.cluster.path().join("backup.db");
                ctl(subject.victim(), &["snapshot", "save", path.to_str().unwrap()]).unwrap_err();
                assert!(!path.exists());
            }
            Defragmentation => {
                damage_leader(subject, faults::flip_value).await;
                subject.defragment().unwrap_err();
            }
            BranchOfTransaction => {
                damage_leader(subject, faults::flip_value).await;
                let is_right = pb::Compare {
                    key: key(150).into(),
                    target: pb::compare::CompareTarget::Value as i32,
                    target_union: Some(pb::compare::TargetUnion::Value(value(150).into())),
                    ..Default::default()
                };
                let (success, failure) =
                    (vec![op::put("branch", "right")], vec![op::put("branch", "wrong")]);
                let txn = pb::TxnRequest { compare: vec![is_right], success, failure };
                let answer = subject.cluster.client(B).txn(txn).await;
                assert!(!answer.is_ok_and(|answer| !answer.succeeded));
            }
            EarlyEndOfLease => {
                subject.flush().await;
                restart_with(&mut subject.cluster, B, faults::flip_ttl).await;
                subject.cluster.let_lead(B).await;
            }
            _ => {
                lose_puts(subject, *self).await;
                subject.wait_repaired().await;
                return "no; waits for the third member".to_owned();
            }
        }
        format!("no; {}", subject.wait_repaired().await)
    }
}

#[test]
fn damage_does_not_spread() {
    needs::require!(Slow);
    table::run(&[
        SnapshotWithSmallValue,
        SnapshotWithLongValue,
        Backup,
        Defragmentation,
        BranchOfTransaction,
        EarlyEndOfLease,
        PutsLostToZeros,
        PutsLostToCut,
        PutsLostToWipeAsNew,
        PutsLostToWipeAsExisting,
        PutsLostToRollback,
        PutsLostToRollbackWithDamagedEngine,
    ]);
}
