//! Tests that writes avoid unnecessary engine reads. The applier is a single thread, so one write
//! that waits for the disk delays all others.

use std::sync::Arc;

use engine_memory::Memory;
use quorate_core::command::Command;
use quorate_core::types::LeaseId;
use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::compare::{CompareTarget, TargetUnion};
use quorate_proto::etcdserverpb::request_op::Request;

use crate::internals::mvcc::rig::Rig;

fn compare_and_swap(mod_revision: i64, write: Request) -> Command {
    let get = Request::RequestRange(pb::RangeRequest { key: "pod".into(), ..<_>::default() });
    Command::Txn(pb::TxnRequest {
        compare: vec![pb::Compare {
            key: "pod".into(),
            target: CompareTarget::Mod as i32,
            target_union: Some(TargetUnion::ModRevision(mod_revision)),
            ..<_>::default()
        }],
        success: vec![pb::RequestOp { request: Some(write) }],
        failure: vec![pb::RequestOp { request: Some(get) }],
    })
}

/// Applies a request over an engine without values, so that any read of one fails. Returns the
/// number of changes.
fn apply_without_values(rig: &mut Rig, command: Command, answered: bool) -> Option<usize> {
    rig.flush();
    rig.engine = Arc::new(Memory::new());
    let (outcome, effects) = rig.apply(command, answered);
    outcome.ok()??.result.is_ok().then_some(effects.events.len())
}

#[test]
fn a_compare_and_swap_reads_a_value_only_to_answer_a_conflict() {
    let rig = &mut Rig::new();
    for id in [1, 2] {
        rig.apply(Command::LeaseGrant(pb::LeaseGrantRequest { id, ttl: 60 }), true).0.unwrap();
    }
    let put =
        |lease| Request::RequestPut(pb::PutRequest { key: "pod".into(), lease, ..<_>::default() });
    let delete =
        Request::RequestDeleteRange(pb::DeleteRangeRequest { key: "pod".into(), ..<_>::default() });
    let steps = [
        (0, put(1), Some(1)),
        (2, put(2), Some(2)),
        (3, delete, None),
        (0, put(1), Some(1)),
        (5, put(0), None),
    ];
    for (mod_revision, write, lease) in steps {
        assert_eq!(apply_without_values(rig, compare_and_swap(mod_revision, write), true), Some(1));
        assert_eq!(rig.machine.leases.lease_of(b"pod"), lease.map(LeaseId));
    }
    assert_eq!(apply_without_values(rig, compare_and_swap(2, put(0)), false), Some(0));
    assert_eq!(apply_without_values(rig, compare_and_swap(2, put(0)), true), None);
}
