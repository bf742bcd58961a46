//! Recognises the calls that an older etcd checked less strictly.

use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::alarm_request::AlarmAction;
use quorate_proto::etcdserverpb::request_op::Request as Op;

use crate::auth::access::{
    AccessRequest, KeyOperation, Keys, Operation, RequiredPermission, TxnChecks, txn_need,
};

/// A kind of call that etcd has come to refuse in more cases.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Call {
    MemberList,
    Status,
    AlarmList,
    AlarmChange,
    LeaseGrant,
    /// Of a lease whose keys the caller may write.
    LeaseRevoke,
    KeepAlive,
    TimeToLive,
    TimeToLiveWithKeys,
    LeaseList,
    Compact,
    /// `MoveLeader` or `Downgrade`.
    Steering,
    /// A transaction that is permitted but for the transactions within it.
    NestedTxn,
    /// A transaction that is permitted but for the `prev_kv` or the lease of its puts.
    TxnPut,
    /// A watch from a key on, by a caller who may read that key.
    OpenWatch,
    UnknownSort,
    NegativeWatch,
    EmptyGrant,
    LooseJson,
}

impl Call {
    /// The kind of a call as far as permissions go. `permits` tells whether the caller has a
    /// permission.
    pub fn of(
        asked: AccessRequest<'_>,
        permits: impl Fn(&RequiredPermission<'_>) -> bool,
    ) -> Option<Call> {
        let may = |operation, keys| {
            permits(&RequiredPermission::Keys(
                [KeyOperation { operation, keys }].into_iter().collect(),
            ))
        };
        Some(match asked {
            AccessRequest::MemberList => Call::MemberList,
            AccessRequest::Status => Call::Status,
            AccessRequest::Alarm(alarm) if alarm.action == AlarmAction::Get as i32 => {
                Call::AlarmList
            }
            AccessRequest::Alarm(_) => Call::AlarmChange,
            AccessRequest::LeaseGrant => Call::LeaseGrant,
            AccessRequest::LeaseRevoke(id) if may(Operation::Write, Keys::Attached(id)) => {
                Call::LeaseRevoke
            }
            AccessRequest::LeaseKeepAlive(_) => Call::KeepAlive,
            AccessRequest::LeaseTimeToLive { keys: false, .. } => Call::TimeToLive,
            AccessRequest::LeaseTimeToLive { keys: true, .. } => Call::TimeToLiveWithKeys,
            AccessRequest::LeaseLeases => Call::LeaseList,
            AccessRequest::Compact => Call::Compact,
            AccessRequest::MoveLeader | AccessRequest::Downgrade => Call::Steering,
            AccessRequest::WatchCreate(pb::WatchCreateRequest { key, range_end, .. })
                if **range_end == [0]
                    && may(Operation::Read, Keys::Range { key, range_end: &[] }) =>
            {
                Call::OpenWatch
            }
            AccessRequest::Txn(txn) => {
                let passes =
                    |nested| permits(&txn_need(txn, TxnChecks { nested, whole_puts: false }));
                if has_put_with_more(txn) && passes(true) {
                    Call::TxnPut
                } else if ops(txn).any(|op| matches!(op, Op::RequestTxn(_))) && passes(false) {
                    Call::NestedTxn
                } else {
                    return None;
                }
            }
            _ => return None,
        })
    }
}

fn ops(txn: &pb::TxnRequest) -> impl Iterator<Item = &Op> {
    txn.success.iter().chain(&txn.failure).filter_map(|op| op.request.as_ref())
}

/// Whether a put needs more than the permission to write its key.
fn has_put_with_more(txn: &pb::TxnRequest) -> bool {
    ops(txn).any(|op| match op {
        Op::RequestPut(put) => put.prev_kv || put.lease != 0,
        Op::RequestTxn(nested) => has_put_with_more(nested),
        Op::RequestRange(_) | Op::RequestDeleteRange(_) => false,
    })
}
