//! `etcdserverpb.Maintenance`. The section "Maintenance" of docs/internals/etcd/api.md specifies
//! each call.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::{TryStreamExt, stream};
use prost::Message as _;
use quorate_core::admission::Cost;
use quorate_core::admission::top::Usage;
use quorate_core::auth::access::{AccessRequest, RequiredPermission};
use quorate_core::cluster::downgrade;
use quorate_core::cluster::membership::Version;
use quorate_core::command::Command;
use quorate_core::mvcc::hash::hash_all;
use quorate_core::types::MemberId;
use quorate_proto::PROBE_DISKS;
use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::downgrade_request::DowngradeAction;
use quorate_proto::membershippb::DowngradeInfoSetRequest;
use quorate_telemetry::metrics::{InFlight, Method};
use tokio::sync::mpsc;
use tonic::{Code, Request, Response, Status};

use super::applied_response::propose;
use super::call::{RequestContext, open_stream, unary};
use super::deadline::{self, Deadline};
use super::response_stream::{AbortableStream, MeteredStream, Responses, leaderless};
use super::snapshot::Snapshots;
use crate::access::Access;
use crate::admission::labels_of;
use crate::admission::memory_budget::Account;
use crate::auth::identity::Principal;
use crate::member::Member;
use crate::member::quorum_wait::AWAITS_QUORUM;
use crate::runtime::spawn::{blocking, task};
use crate::status;

#[derive(Clone)]
pub struct Maintenance {
    access: Arc<Access>,
    snapshots: Arc<Snapshots>,
}

/// Read at most this many chunks of a snapshot ahead of the client.
const CHUNKS_AHEAD: usize = 8;

/// `MoveLeader` gives up this long before the client's deadline, so that the client gets the
/// specific error and not a generic timeout.
const DEADLINE_MARGIN: Duration = Duration::from_millis(2);

impl Maintenance {
    /// `snap_dir` is a directory on the data disk for the temporary files of snapshots.
    pub fn new(access: Arc<Access>, snap_dir: PathBuf) -> Self {
        Maintenance { access, snapshots: Snapshots::new(snap_dir) }
    }

    async fn alarm(
        self,
        request: pb::AlarmRequest,
        principal: Principal,
    ) -> Result<pb::AlarmResponse, Status> {
        if pb::alarm_request::AlarmAction::try_from(request.action).is_err() {
            let text = format!("alarm action {} is not known", request.action);
            return Err(Status::invalid_argument(text));
        }
        propose(&self.access, &principal, Command::Alarm(request)).await
    }

    fn status(&self) -> Result<pb::StatusResponse, Status> {
        let member = &self.access.member;
        let now = member.published();
        let leader = member.leader();
        let storage_error = |error: engine_api::EngineError| member.engine_error(&error);
        let mut errors = Vec::new();
        if leader.is_none() {
            errors.push("etcdserver: no leader".to_string());
        }
        errors.extend(member.awaits_quorum().then(|| AWAITS_QUORUM.to_owned()));
        errors.extend(member.stall());
        errors.extend(now.is_in_doubt().then(|| status::may_differ().message().to_owned()));
        errors.extend(now.alarms.list(None).into_iter().map(|alarm| {
            let kind = alarm.alarm().as_str_name();
            // This is protobuf's text format, which omits fields that are 0.
            match alarm.member_id {
                0 => format!("alarm:{kind}"),
                id => format!("memberID:{id} alarm:{kind}"),
            }
        }));
        let space = now.engine.space().map_err(storage_error)?;
        Ok(pb::StatusResponse {
            header: member.header_of(&now),
            version: quorate_core::cluster::membership::ETCD_VERSION.to_string(),
            db_size: space.size as i64,
            leader: leader.map_or(0, |id| id.0),
            raft_index: member.committed().0,
            raft_term: now.term.0,
            raft_applied_index: now.applied.0,
            errors,
            db_size_in_use: space.after_reclaim as i64,
            is_learner: now.members.is_learner(),
            storage_version: member.storage_version().map_or(String::new(), |v| v.to_string()),
            db_size_quota: member.limits().quota_reported,
            downgrade_info: Some(pb::DowngradeInfo {
                enabled: now.members.downgrade.is_some(),
                target_version: now.members.downgrade.map_or(String::new(), |v| v.to_string()),
            }),
        })
    }

    /// Runs `work` on a thread that may block.
    async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Member) -> Result<T, Status> + Send + 'static,
    ) -> Result<T, Status> {
        let member = self.access.member.clone();
        let done = blocking(move || work(&member)).await;
        done.map_err(|_| status::stopped())?
    }

    async fn hash(self) -> Result<pb::HashResponse, Status> {
        self.access.member.checkpoint().await?;
        self.blocking(|member| {
            let started = Instant::now();
            let storage_error = |error: engine_api::EngineError| member.engine_error(&error);
            let now = member.now();
            let _reading = InFlight::new(member.metrics().db_open_read_txns.clone());
            let view = now.engine.view().map_err(storage_error)?;
            let hash = hash_all(&*view).map_err(storage_error)?;
            member.metrics().hash_seconds.record(started.elapsed());
            Ok(pb::HashResponse { header: member.current_header(), hash })
        })
        .await
    }

    async fn hash_kv(self, request: pb::HashKvRequest) -> Result<pb::HashKvResponse, Status> {
        self.blocking(move |member| {
            let started = Instant::now();
            let (hashed, header) = member.hash_kv(request.revision).map_err(status::of)?;
            member.metrics().hash_rev_seconds.record(started.elapsed());
            Ok(pb::HashKvResponse {
                header,
                hash: hashed.hash,
                compact_revision: hashed.compact_revision,
                hash_revision: hashed.revision,
            })
        })
        .await
    }

    async fn move_leader(
        self,
        request: pb::MoveLeaderRequest,
        timeout: Option<Duration>,
    ) -> Result<pb::MoveLeaderResponse, Status> {
        let member = &self.access.member;
        if !member.is_leading() {
            return Err(status::not_leader());
        }
        let target = MemberId(request.target_id);
        match member.published().members.get(target) {
            Some(member) if !member.is_learner => {}
            _ => return Err(status::bad_leader_transferee()),
        }
        let deadline = async {
            match timeout {
                Some(timeout) => tokio::time::sleep(timeout.saturating_sub(DEADLINE_MARGIN)).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            moved = member.transfer_leader(target) => moved?,
            () = member.stopped() => return Err(status::stopped()),
            () = deadline => return Err(status::timeout_leader_transfer()),
        }
        Ok(pb::MoveLeaderResponse::default())
    }

    /// Parses `version`, and checks that the cluster can be downgraded to it now.
    async fn downgrade_target(&self, version: &str) -> Result<Version, Status> {
        let member = &self.access.member;
        let target = downgrade::target(version).map_err(status::of)?;
        member.read_index().await?;
        let now = member.now();
        downgrade::check(&now.members, target, now.v2_keys()).map_err(status::of)?;
        Ok(target)
    }

    async fn downgrade(
        self,
        request: pb::DowngradeRequest,
        principal: Principal,
    ) -> Result<pb::DowngradeResponse, Status> {
        let member = &self.access.member;
        let action =
            DowngradeAction::try_from(request.action).map_err(|_| status::unknown_method())?;
        let set = match action {
            DowngradeAction::Validate => {
                self.downgrade_target(&request.version).await?;
                None
            }
            DowngradeAction::Enable => {
                let target =
                    self.downgrade_target(&request.version).await.inspect_err(|status| {
                        tracing::warn!(error = status.message(), "reject downgrade request")
                    })?;
                Some(DowngradeInfoSetRequest { enabled: true, ver: target.to_string() })
            }
            DowngradeAction::Cancel => {
                member.read_index().await?;
                let is_under_way = member.published().members.downgrade.is_some();
                if !is_under_way {
                    // As in etcd, the error is only logged, and the call succeeds.
                    let error = "etcdserver: no inflight downgrade job";
                    tracing::warn!(error, "failed to cancel downgrade");
                }
                is_under_way.then(DowngradeInfoSetRequest::default)
            }
        };
        if let Some(set) = set {
            member.propose(&principal, Command::DowngradeInfoSet(set)).await?;
        }
        let version = member.published().members.cluster_version;
        Ok(pb::DowngradeResponse {
            header: member.current_header(),
            version: version.map_or(String::new(), |v| format!("{}.{}", v.major, v.minor)),
        })
    }
}

#[async_trait::async_trait]
impl pb::maintenance_server::Maintenance for Maintenance {
    async fn alarm(
        &self,
        request: Request<pb::AlarmRequest>,
    ) -> Result<Response<pb::AlarmResponse>, Status> {
        let run = |r, principal| Maintenance::alarm(self.clone(), r, principal);
        unary(&self.access, Method::Alarm, |_| false, request, run).await
    }

    async fn status(
        &self,
        request: Request<pb::StatusRequest>,
    ) -> Result<Response<pb::StatusResponse>, Status> {
        let wants_probe = request.metadata().contains_key(PROBE_DISKS);
        let run = |_, principal| async move {
            let member = &self.access.member;
            if wants_probe {
                // The probe writes to the disks, so it needs a user even if the status is open.
                self.access.permit(&principal, AccessRequest::Scope)?;
            }
            let failure = if wants_probe { member.probe_disks().await.err() } else { None };
            let mut status = Maintenance::status(self)?;
            status.errors.extend(failure);
            Ok(status)
        };
        unary(&self.access, Method::Status, |_| true, request, run).await
    }

    async fn defragment(
        &self,
        request: Request<pb::DefragmentRequest>,
    ) -> Result<Response<pb::DefragmentResponse>, Status> {
        let run = |_, _| async {
            self.access.member.defragment_after_compaction().await?;
            Ok(pb::DefragmentResponse::default())
        };
        unary(&self.access, Method::Defragment, |_| false, request, run).await
    }

    async fn hash(
        &self,
        request: Request<pb::HashRequest>,
    ) -> Result<Response<pb::HashResponse>, Status> {
        let run = |_, _| Maintenance::hash(self.clone());
        unary(&self.access, Method::Hash, |_| false, request, run).await
    }

    async fn hash_kv(
        &self,
        request: Request<pb::HashKvRequest>,
    ) -> Result<Response<pb::HashKvResponse>, Status> {
        let run = |r, _| Maintenance::hash_kv(self.clone(), r);
        unary(&self.access, Method::HashKv, |_| false, request, run).await
    }

    type SnapshotStream = Responses<pb::SnapshotResponse>;

    async fn snapshot(
        &self,
        request: Request<pb::SnapshotRequest>,
    ) -> Result<Response<Self::SnapshotStream>, Status> {
        let (call, principal, _) =
            open_stream(&self.access, Method::Snapshot, &request, true).await?;
        let leaderless = leaderless(&self.access.member, request.metadata());
        let deadline = Deadline::of(request.metadata());
        call.received(request.get_ref().encoded_len());
        let wanted = match request.extensions().get::<Arc<Account>>() {
            None => None,
            Some(account) => match self.snapshots.want(account.id()) {
                None => {
                    call.finish(Code::ResourceExhausted);
                    return Err(status::budget_exceeded());
                }
                wanted => wanted,
            },
        };
        let (sender, receiver) = mpsc::channel(CHUNKS_AHEAD);
        let sending = self.snapshots.clone().send(self.access.member.clone(), sender.clone());
        task(async move {
            let _wanted = wanted;
            if let Err(status) = sending.await {
                // Sending fails only if the client has disconnected.
                drop(sender.send(Err(status)).await);
            }
        });
        let access = self.access.clone();
        let proof = access.proof(RequestContext::of(&request).credentials());
        let replies = stream::unfold(receiver, |mut receiver| async move {
            receiver.recv().await.map(|item| (item, receiver))
        });
        let replies = replies.and_then(move |chunk| {
            std::future::ready(
                access.check_proof(&proof, &RequiredPermission::Root).map(|()| chunk),
            )
        });
        let member = self.access.member.clone();
        let labels = labels_of(request.extensions().get(), b"").with_user(principal.user());
        member.record_usage(&labels, Usage::request(0));
        let replies = replies.inspect_ok(move |chunk: &pb::SnapshotResponse| {
            member.record_usage(
                &labels,
                Usage::more(Cost { keys: 0, bytes: chunk.blob.len() as u64 }),
            );
        });
        let replies = AbortableStream::new(Box::pin(replies), leaderless);
        Ok(Response::new(Box::pin(MeteredStream::new(replies, deadline, call))))
    }

    async fn move_leader(
        &self,
        request: Request<pb::MoveLeaderRequest>,
    ) -> Result<Response<pb::MoveLeaderResponse>, Status> {
        let timeout = deadline::timeout(request.metadata());
        let run = |r, _| Maintenance::move_leader(self.clone(), r, timeout);
        unary(&self.access, Method::MoveLeader, |_| false, request, run).await
    }

    async fn downgrade(
        &self,
        request: Request<pb::DowngradeRequest>,
    ) -> Result<Response<pb::DowngradeResponse>, Status> {
        let run = |r, principal| Maintenance::downgrade(self.clone(), r, principal);
        unary(&self.access, Method::Downgrade, |_| false, request, run).await
    }
}
