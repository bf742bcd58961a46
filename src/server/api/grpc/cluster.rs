//! `etcdserverpb.Cluster`: the member list and its changes.

use std::sync::Arc;

use quorate_core::auth::access::AccessRequest;
use quorate_core::cluster::membership::MemberRecord;
use quorate_core::types::MemberId;
use quorate_proto::etcdserverpb as pb;
use quorate_telemetry::metrics::Method;
use tonic::{Request, Response, Status};

use super::call::unary;
use crate::access::Access;
use crate::auth::identity::{Credentials, Principal};
use crate::member::peer_urls;

#[derive(Clone)]
pub struct Cluster(pub Arc<Access>);

fn shown(member: &MemberRecord) -> pb::Member {
    pb::Member {
        id: member.id,
        name: member.name.clone(),
        peer_ur_ls: member.peer_urls.clone(),
        client_ur_ls: member.client_urls.clone(),
        is_learner: member.is_learner,
    }
}

impl Cluster {
    async fn list(
        self,
        request: pb::MemberListRequest,
        principal: Principal,
    ) -> Result<pb::MemberListResponse, Status> {
        if request.linearizable {
            self.0.member.read_index().await?;
            // Check again, because entries applied during the wait may have removed the user.
            self.0.permit(&principal, AccessRequest::MemberList)?;
        }
        Ok(pb::MemberListResponse { header: self.header(), members: self.members() })
    }

    /// Returns a header with revision 0, because this service's responses carry no revision.
    fn header(&self) -> Option<pb::ResponseHeader> {
        self.0.member.header(0)
    }

    /// Returns the current members, sorted by ID.
    fn members(&self) -> Vec<pb::Member> {
        self.0.member.published().members.members().map(shown).collect()
    }

    async fn add(self, request: pb::MemberAddRequest) -> Result<pb::MemberAddResponse, Status> {
        let urls = peer_urls(&request.peer_ur_ls)?;
        let added = self.0.member.add_member(urls, request.is_learner).await?;
        let member = Some(shown(&added));
        Ok(pb::MemberAddResponse { header: self.header(), member, members: self.members() })
    }

    async fn remove(
        self,
        request: pb::MemberRemoveRequest,
    ) -> Result<pb::MemberRemoveResponse, Status> {
        self.0.member.remove_member(MemberId(request.id)).await?;
        Ok(pb::MemberRemoveResponse { header: self.header(), members: self.members() })
    }

    async fn update(
        self,
        request: pb::MemberUpdateRequest,
    ) -> Result<pb::MemberUpdateResponse, Status> {
        // As in etcd, an update keeps the order of its URLs.
        peer_urls(&request.peer_ur_ls)?;
        self.0.member.update_member(MemberId(request.id), request.peer_ur_ls).await?;
        Ok(pb::MemberUpdateResponse { header: self.header(), members: self.members() })
    }

    async fn promote(
        self,
        request: pb::MemberPromoteRequest,
        token: Option<&str>,
    ) -> Result<pb::MemberPromoteResponse, Status> {
        let members = self.0.member.promote_member(MemberId(request.id), token).await?;
        let members = members.iter().map(shown).collect();
        Ok(pb::MemberPromoteResponse { header: self.header(), members })
    }
}

#[async_trait::async_trait]
impl pb::cluster_server::Cluster for Cluster {
    async fn member_add(
        &self,
        request: Request<pb::MemberAddRequest>,
    ) -> Result<Response<pb::MemberAddResponse>, Status> {
        unary(&self.0, Method::MemberAdd, |_| false, request, |r, _| self.clone().add(r)).await
    }

    async fn member_remove(
        &self,
        request: Request<pb::MemberRemoveRequest>,
    ) -> Result<Response<pb::MemberRemoveResponse>, Status> {
        unary(&self.0, Method::MemberRemove, |_| false, request, |r, _| self.clone().remove(r))
            .await
    }

    async fn member_update(
        &self,
        request: Request<pb::MemberUpdateRequest>,
    ) -> Result<Response<pb::MemberUpdateResponse>, Status> {
        unary(&self.0, Method::MemberUpdate, |_| false, request, |r, _| self.clone().update(r))
            .await
    }

    async fn member_list(
        &self,
        request: Request<pb::MemberListRequest>,
    ) -> Result<Response<pb::MemberListResponse>, Status> {
        let run = |r, principal| self.clone().list(r, principal);
        unary(&self.0, Method::MemberList, |_| false, request, run).await
    }

    async fn member_promote(
        &self,
        request: Request<pb::MemberPromoteRequest>,
    ) -> Result<Response<pb::MemberPromoteResponse>, Status> {
        // Pass on the auth token. A follower forwards it with the request, so that the leader can
        // authorize the caller again.
        let credentials = Credentials::of(request.metadata(), request.extensions());
        let token = credentials.token().map(str::to_string);
        let run = async |r, _| self.clone().promote(r, token.as_deref()).await;
        unary(&self.0, Method::MemberPromote, |_| false, request, run).await
    }
}
