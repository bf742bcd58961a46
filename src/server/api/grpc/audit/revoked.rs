//! Carries the keys of a revoked lease to its audit record, because etcd's response does not list
//! them.

use std::any::Any;

use bytes::Bytes;
use quorate_core::apply::Reply;
use quorate_proto::etcdserverpb as pb;

use crate::api::grpc::applied_response::FromReply;
use crate::api::grpc::call::AnyMessage;

pub struct Revoked {
    pub response: pb::LeaseRevokeResponse,
    pub(super) keys: Vec<Bytes>,
}

impl FromReply for Revoked {
    fn from_reply(reply: Reply) -> Option<Self> {
        let Reply::LeaseRevoke(response, keys) = reply else { return None };
        Some(Revoked { response, keys })
    }

    fn header(&mut self) -> &mut Option<pb::ResponseHeader> {
        &mut self.response.header
    }
}

impl AnyMessage for Revoked {
    fn length(&self) -> usize {
        self.response.length()
    }

    fn message(&self) -> &dyn Any {
        self
    }
}
