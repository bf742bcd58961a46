//! The fields of requests and replies that the audit log shows. No other field is logged.

use std::any::Any;

use quorate_core::types::LeaseId;
use quorate_proto::etcdserverpb::request_op::Request;
use quorate_proto::etcdserverpb::response_op::Response;
use quorate_proto::{
    etcdserverpb as pb, health, quoratepb, v3electionpb as election, v3lockpb as lock,
};

use super::Revoked;
use crate::access::Access;
use crate::api::grpc::OversizedTxn;
use crate::api::grpc::range_stream::ChunkedRange;
use crate::audit::{Action, KeyOp, Op, Record, Subject, Txn};

/// A `match` on the type of a reply.
macro_rules! by_type {
    ($message:expr, $($type:ty => |$name:pat_param| $then:expr,)* else $otherwise:expr) => {
        $(if let Some($name) = $message.downcast_ref::<$type>() { $then } else)* { $otherwise }
    };
}

/// A request that can be described in the audit log. Every call requires this trait of its request
/// type, so a method that is missing below causes a compile error.
pub trait Audited: Any {
    /// Adds the request's keys and names to `subject`.
    fn describe(&self, access: &Access, subject: &mut Subject);
}

macro_rules! subjects {
    (|$access:ident, $subject:ident| $($type:ty => |$request:pat_param| $describe:expr;)*) => {$(
        impl Audited for $type {
            fn describe(&self, $access: &Access, $subject: &mut Subject) {
                // Most requests need only some of the arguments.
                let _ = ($access, &$subject);
                let $request = self;
                $describe;
            }
        }
    )*};
}

macro_rules! without_subject {
    ($($type:ty,)*) => {$(
        impl Audited for $type {
            fn describe(&self, _: &Access, _: &mut Subject) {}
        }
    )*};
}

subjects! { |access, it|
    pb::RangeRequest => |range| it.key(get(range));
    ChunkedRange => |ChunkedRange(range)| it.key(get(range));
    pb::PutRequest => |request| it.key(put(access, request));
    pb::DeleteRangeRequest => |request| it.key(delete(request));
    pb::TxnRequest => |request| it.ops.push(txn(access, request));
    OversizedTxn => |txn| it.undecoded(txn.entries());
    pb::CompactionRequest => |request| it.number("compact_revision", request.revision);
    pb::WatchCreateRequest => |watch| {
        it.key(KeyOp::new(Action::Watch, &watch.key, &watch.range_end))
    };

    pb::LeaseGrantRequest => |request| it.number("ttl", request.ttl);
    pb::LeaseKeepAliveRequest => |request| it.lease(request.id);
    pb::LeaseTimeToLiveRequest => |request| it.lease(request.id);
    pb::LeaseRevokeRequest => |request| {
        it.ending_lease(LeaseId(request.id), &access.member.published().leases)
    };

    // For a search, log the key range but not the search text, which may contain secrets.
    quoratepb::ScopeRequest => |request| span(it, request.span.as_ref());
    quoratepb::ListRequest => |request| span(it, request.span.as_ref());
    quoratepb::SizesRequest => |request| span(it, request.span.as_ref());
    quoratepb::VersionsRequest => |request| it.key(KeyOp::new(Action::Get, &request.key, b""));

    lock::LockRequest => |request| queued(it, Action::Put, &request.name, request.lease);
    lock::UnlockRequest => |request| queued(it, Action::Delete, &request.key, 0);
    election::CampaignRequest => |request| queued(it, Action::Put, &request.name, request.lease);
    election::LeaderRequest => |request| queued(it, Action::Get, &request.name, 0);
    election::ProclaimRequest => |request| leader(it, Action::Put, request.leader.as_ref());
    election::ResignRequest => |request| leader(it, Action::Delete, request.leader.as_ref());

    pb::AuthenticateRequest => |login| {
        // Log the name only if the user exists. An unknown name may be a password that was typed
        // into the wrong field.
        if access.member.published().auth.user_roles(&login.name).is_ok() {
            it.text("target_user", &login.name);
        }
    };
    pb::AuthUserAddRequest => |request| it.text("target_user", &request.name);
    pb::AuthUserGetRequest => |request| it.text("target_user", &request.name);
    pb::AuthUserDeleteRequest => |request| it.text("target_user", &request.name);
    pb::AuthUserChangePasswordRequest => |request| it.text("target_user", &request.name);
    pb::AuthUserGrantRoleRequest => |request| {
        it.text("target_user", &request.user);
        it.text("role", &request.role);
    };
    pb::AuthUserRevokeRoleRequest => |request| {
        it.text("target_user", &request.name);
        it.text("role", &request.role);
    };
    pb::AuthRoleAddRequest => |request| it.text("role", &request.name);
    pb::AuthRoleGetRequest => |request| it.text("role", &request.role);
    pb::AuthRoleDeleteRequest => |request| it.text("role", &request.role);
    pb::AuthRoleGrantPermissionRequest => |request| {
        if let Some(permission) = &request.perm {
            let mut op = KeyOp::new(Action::Grant, &permission.key, &permission.range_end);
            op.permission = Some(permission.perm_type().as_str_name());
            it.key(op);
        }
        it.text("role", &request.name);
    };
    pb::AuthRoleRevokePermissionRequest => |request| {
        it.key(KeyOp::new(Action::Revoke, &request.key, &request.range_end));
        it.text("role", &request.role);
    };

    pb::MemberAddRequest => |request| {
        it.peer_urls(request.peer_ur_ls.iter().map(String::as_str));
        it.flag("learner", request.is_learner);
    };
    pb::MemberUpdateRequest => |request| {
        it.member(request.id);
        it.peer_urls(request.peer_ur_ls.iter().map(String::as_str));
    };
    pb::MemberRemoveRequest => |request| it.member(request.id);
    pb::MemberPromoteRequest => |request| it.member(request.id);
    pb::MoveLeaderRequest => |request| it.member(request.target_id);
    pb::AlarmRequest => |request| {
        it.text("action", request.action().as_str_name());
        it.text("alarm", request.alarm().as_str_name());
        it.member(request.member_id);
    };
    pb::DowngradeRequest => |request| {
        it.text("action", request.action().as_str_name());
        it.text("version", &request.version);
    };

    quoratepb::AddLimitRequest => |request| {
        let settings = request.rule.iter().flat_map(|rule| &rule.settings);
        let settings = Vec::from_iter(settings.map(|it| format!("{}={}", it.key, it.value)));
        it.list("rule", settings.iter().map(String::as_str));
        it.number("ttl", (request.duration_ms / 1000) as i64);
    };
    quoratepb::RemoveLimitRequest => |request| {
        it.list("rule", [format!("name={}", request.name).as_str()])
    };
}

without_subject! {
    pb::LeaseLeasesRequest, pb::MemberListRequest, pb::StatusRequest, pb::DefragmentRequest,
    pb::HashRequest, pb::HashKvRequest, pb::SnapshotRequest, pb::AuthEnableRequest,
    pb::AuthDisableRequest, pb::AuthStatusRequest, pb::AuthUserListRequest, pb::AuthRoleListRequest,
    quoratepb::TopRequest, quoratepb::ListLimitsRequest, quoratepb::TryLimitsRequest,
    quoratepb::MetricsRequest, quoratepb::RevisionTimesRequest, health::HealthCheckRequest,
    health::HealthListRequest, quoratepb::ListClientsRequest, quoratepb::ListRefusalsRequest,
}

fn get(range: &pb::RangeRequest) -> KeyOp {
    KeyOp::new(Action::Get, &range.key, &range.range_end)
}

fn put(access: &Access, put: &pb::PutRequest) -> KeyOp {
    let mut op = KeyOp::new(Action::Put, &put.key, b"");
    op.lease = if put.ignore_lease {
        access.member.published().leases.lease_of(&put.key).map_or(0, |lease| lease.0)
    } else {
        put.lease
    };
    op
}

fn delete(delete: &pb::DeleteRangeRequest) -> KeyOp {
    KeyOp::new(Action::Delete, &delete.key, &delete.range_end)
}

/// Describes a transaction recursively. The decoders limit the nesting depth.
fn txn(access: &Access, request: &pb::TxnRequest) -> Op {
    let op = |op: &pb::RequestOp| match &op.request {
        Some(Request::RequestRange(range)) => Op::Key(get(range)),
        Some(Request::RequestPut(request)) => Op::Key(put(access, request)),
        Some(Request::RequestDeleteRange(request)) => Op::Key(delete(request)),
        Some(Request::RequestTxn(nested)) => txn(access, nested),
        // An empty operation gets a placeholder, so that operations and responses stay aligned.
        None => Op::Txn(Txn::default()),
    };
    let compare = |it: &pb::Compare| Op::Key(KeyOp::new(Action::Compare, &it.key, &it.range_end));
    Op::Txn(Txn {
        compares: request.compare.iter().map(compare).collect(),
        success: request.success.iter().map(op).collect(),
        failure: request.failure.iter().map(op).collect(),
    })
}

fn span(subject: &mut Subject, span: Option<&quoratepb::Span>) {
    let read = span.map(|span| KeyOp::new(Action::Get, &span.key, &span.range_end));
    subject.ops.extend(read.map(Op::Key));
}

/// Adds the key and the lease of a lock or an election.
fn queued(subject: &mut Subject, action: Action, key: &[u8], lease: i64) {
    subject.key(KeyOp::new(action, key, b""));
    subject.lease(lease);
}

fn leader(subject: &mut Subject, action: Action, leader: Option<&election::LeaderKey>) {
    if let Some(leader) = leader {
        queued(subject, action, &leader.key, leader.lease);
    }
}

/// Adds the fields that are known only from the response to `record`. Returns the revision in the
/// response's header, or `None` if the store's current revision is to be logged instead.
pub(super) fn note_reply(record: &mut Record, reply: &dyn Any) -> Option<i64> {
    let it = &mut record.subject;
    let header = by_type! { reply,
        pb::PutResponse => |reply| reply.header,
        pb::RangeResponse => |reply| reply.header,
        pb::TxnResponse => |reply| {
            it.flag("succeeded", reply.succeeded);
            if let [Op::Txn(txn)] = &mut it.ops[..] {
                keep_what_ran(txn, reply);
            }
            reply.header
        },
        pb::DeleteRangeResponse => |reply| {
            if let [Op::Key(op)] = &mut it.ops[..] {
                op.deleted = Some(reply.deleted);
            }
            reply.header
        },
        pb::LeaseGrantResponse => |reply| {
            it.lease(reply.id);
            reply.header
        },
        Revoked => |revoked| {
            it.ended_lease(&revoked.keys);
            revoked.response.header
        },
        lock::LockResponse => |reply| {
            it.ops = vec![Op::Key(KeyOp::new(Action::Put, &reply.key, b""))];
            reply.header
        },
        election::CampaignResponse => |reply| {
            if let Some(leader) = &reply.leader {
                it.ops = vec![Op::Key(KeyOp::new(Action::Put, &leader.key, b""))];
            }
            reply.header
        },
        lock::UnlockResponse => |reply| reply.header,
        election::ProclaimResponse => |reply| reply.header,
        election::ResignResponse => |reply| reply.header,
        pb::MemberAddResponse => |reply| {
            reply.member.iter().for_each(|member| it.member(member.id));
            None
        },
        pb::AuthenticateResponse => |_| {
            record.user = it.text_of("target_user").map(str::to_owned);
            None
        },
        else None
    };
    header.map(|header| header.revision)
}

fn keep_what_ran(txn: &mut Txn, reply: &pb::TxnResponse) {
    let (ran, skipped) = match reply.succeeded {
        true => (&mut txn.success, &mut txn.failure),
        false => (&mut txn.failure, &mut txn.success),
    };
    skipped.clear();
    for (op, response) in ran.iter_mut().zip(&reply.responses) {
        match (op, &response.response) {
            (Op::Key(op), Some(Response::ResponseDeleteRange(reply))) => {
                op.deleted = Some(reply.deleted);
            }
            (Op::Txn(nested), Some(Response::ResponseTxn(reply))) => keep_what_ran(nested, reply),
            _ => {}
        }
    }
}
