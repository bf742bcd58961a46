//! etcd's messages as JSON objects: each field by the name in its .proto file.

use prost::Message;
use quorate_proto::KeyValueBytes;
use quorate_proto::authpb::Permission;
use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::response_op::Response;
use quorate_proto::mvccpb::Event;

use super::json::{Members, Object};

impl Members for pb::ResponseHeader {
    fn members(&self, object: &mut Object<'_>) {
        object.number("cluster_id", self.cluster_id);
        object.number("member_id", self.member_id);
        object.number("revision", self.revision);
        object.number("raft_term", self.raft_term);
    }
}

impl Members for KeyValueBytes {
    fn members(&self, object: &mut Object<'_>) {
        object.pair(self);
    }
}

impl Members for Event {
    fn members(&self, object: &mut Object<'_>) {
        object.number("type", self.r#type);
        object.message("kv", self.kv.as_ref());
        object.message("prev_kv", self.prev_kv.as_ref());
    }
}

impl Members for pb::RangeResponse {
    fn members(&self, object: &mut Object<'_>) {
        object.message("header", self.header.as_ref());
        object.messages("kvs", &self.kvs);
        object.flag("more", self.more);
        object.number("count", self.count);
    }
}

impl Members for pb::PutResponse {
    fn members(&self, object: &mut Object<'_>) {
        object.message("header", self.header.as_ref());
        object.message("prev_kv", self.prev_kv.as_ref());
    }
}

impl Members for pb::DeleteRangeResponse {
    fn members(&self, object: &mut Object<'_>) {
        object.message("header", self.header.as_ref());
        object.number("deleted", self.deleted);
        object.messages("prev_kvs", &self.prev_kvs);
    }
}

impl Members for pb::TxnResponse {
    fn members(&self, object: &mut Object<'_>) {
        object.message("header", self.header.as_ref());
        object.flag("succeeded", self.succeeded);
        object.messages("responses", &self.responses);
    }
}

/// Go wraps the response to each operation in a `Response` object.
impl Members for pb::ResponseOp {
    fn members(&self, object: &mut Object<'_>) {
        object.field("Response", |page| {
            Object::write(page, |object| match &self.response {
                Some(Response::ResponseRange(range)) => {
                    object.message("response_range", Some(range));
                }
                Some(Response::ResponsePut(put)) => object.message("response_put", Some(put)),
                Some(Response::ResponseDeleteRange(deleted)) => {
                    object.message("response_delete_range", Some(deleted));
                }
                Some(Response::ResponseTxn(txn)) => object.message("response_txn", Some(txn)),
                None => {}
            });
        });
    }
}

impl Members for pb::Member {
    fn members(&self, object: &mut Object<'_>) {
        object.number("ID", self.id);
        object.text("name", &self.name);
        object.texts("peerURLs", &self.peer_ur_ls);
        object.texts("clientURLs", &self.client_ur_ls);
        object.flag("isLearner", self.is_learner);
    }
}

impl Members for pb::AlarmMember {
    fn members(&self, object: &mut Object<'_>) {
        object.number("memberID", self.member_id);
        object.number("alarm", self.alarm);
    }
}

impl Members for pb::AlarmResponse {
    fn members(&self, object: &mut Object<'_>) {
        object.message("header", self.header.as_ref());
        object.messages("alarms", &self.alarms);
    }
}

impl Members for pb::StatusResponse {
    fn members(&self, object: &mut Object<'_>) {
        object.message("header", self.header.as_ref());
        object.text("version", &self.version);
        object.number("dbSize", self.db_size);
        object.number("leader", self.leader);
        object.number("raftIndex", self.raft_index);
        object.number("raftTerm", self.raft_term);
        object.number("raftAppliedIndex", self.raft_applied_index);
        object.texts("errors", &self.errors);
        object.number("dbSizeInUse", self.db_size_in_use);
        object.flag("isLearner", self.is_learner);
        object.text("storageVersion", &self.storage_version);
        object.number("dbSizeQuota", self.db_size_quota);
        object.message("downgradeInfo", self.downgrade_info.as_ref());
    }
}

impl Members for pb::DowngradeInfo {
    fn members(&self, object: &mut Object<'_>) {
        object.flag("enabled", self.enabled);
        object.text("targetVersion", &self.target_version);
    }
}

impl Members for pb::HashKvResponse {
    fn members(&self, object: &mut Object<'_>) {
        object.message("header", self.header.as_ref());
        object.number("hash", self.hash);
        object.number("compact_revision", self.compact_revision);
        object.number("hash_revision", self.hash_revision);
    }
}

impl Members for pb::DowngradeResponse {
    fn members(&self, object: &mut Object<'_>) {
        object.message("header", self.header.as_ref());
        object.text("version", &self.version);
    }
}

impl Members for pb::AuthStatusResponse {
    fn members(&self, object: &mut Object<'_>) {
        object.message("header", self.header.as_ref());
        object.flag("enabled", self.enabled);
        object.number("authRevision", self.auth_revision);
    }
}

impl Members for Permission {
    fn members(&self, object: &mut Object<'_>) {
        object.number("permType", self.perm_type);
        object.bytes("key", &self.key);
        object.bytes("range_end", &self.range_end);
    }
}

impl Members for pb::AuthRoleGetResponse {
    fn members(&self, object: &mut Object<'_>) {
        object.message("header", self.header.as_ref());
        object.messages("perm", &self.perm);
    }
}

impl Members for pb::AuthRoleListResponse {
    fn members(&self, object: &mut Object<'_>) {
        object.message("header", self.header.as_ref());
        object.texts("roles", &self.roles);
    }
}

impl Members for pb::AuthUserGetResponse {
    fn members(&self, object: &mut Object<'_>) {
        object.message("header", self.header.as_ref());
        object.texts("roles", &self.roles);
    }
}

impl Members for pb::AuthUserListResponse {
    fn members(&self, object: &mut Object<'_>) {
        object.message("header", self.header.as_ref());
        object.texts("users", &self.users);
    }
}

/// A response that has only a header, and so just confirms that the request was executed.
pub trait Acknowledgement: Members + Message {
    fn header(&self) -> Option<&pb::ResponseHeader>;
}

macro_rules! acknowledgements {
    ($($message:ident)*) => {
        $(
            impl Members for pb::$message {
                fn members(&self, object: &mut Object<'_>) {
                    object.message("header", self.header.as_ref());
                }
            }

            impl Acknowledgement for pb::$message {
                fn header(&self) -> Option<&pb::ResponseHeader> {
                    self.header.as_ref()
                }
            }
        )*
    };
}

acknowledgements! {
    AuthRoleAddResponse AuthRoleDeleteResponse AuthRoleGrantPermissionResponse AuthRoleRevokePermissionResponse
    AuthUserAddResponse AuthUserChangePasswordResponse AuthUserDeleteResponse AuthUserGrantRoleResponse
    AuthUserRevokeRoleResponse LeaseRevokeResponse MoveLeaderResponse
}
