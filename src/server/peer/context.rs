//! The state shared by all parts of the peer network: this member's identity, its raft handle, and
//! the dialler.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use actix::prelude::*;
use arc_swap::ArcSwap;
use http::{HeaderMap, HeaderValue};
use quorate_config::{Url, url};
use quorate_core::cluster::membership::{ETCD_VERSION, Membership};
use quorate_core::raft::MSG_PROP;
use quorate_core::raft::failover::Announcement;
use quorate_core::repair::lineage::Claim;
use quorate_core::repair::progress::Report;
use quorate_core::repair::trust::Distrust;
use quorate_core::types::{ClusterId, MemberId};
use quorate_proto::raftpb::Message as RaftMessage;
use quorate_telemetry::logging::rate_limit::Seldom;
use quorate_telemetry::metrics::Metrics;
use tokio::sync::{mpsc, watch};

use super::client::Dialer;
use super::ledger::LedgerKeeper;
use super::processes::{self, ProcessId};
use super::raft_routes::{member_id, text_of};
use super::snapshot::Snapshots;
use super::{announcement, headers, v2_api_support};
use crate::actors::raft::{Link, SnapshotDone, Step, StepSnapshot, Unreachable};
use crate::runtime::exit::Exit;
use crate::state::liveness::Liveness;

/// The oldest version that this release can work with. Members send it to each other in a header.
pub const MIN_CLUSTER_VERSION: &str = "3.0.0";
/// The minimum interval between log lines about refused non-members, which retry at once until the
/// operator corrects their configuration.
const LOG_STRANGERS_EVERY: Duration = Duration::from_secs(60);
/// The retry delay when raft's mailbox is full.
const RETRY_FULL: Duration = Duration::from_millis(1);

/// The founders whose dials have confirmed that this member is new, each with its founding
/// revision.
pub type FounderDials = Arc<parking_lot::Mutex<BTreeMap<MemberId, i64>>>;

/// How the network behaves.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// A stream that is silent for this long is redialled. Three link heartbeats are sent within
    /// this time.
    pub read_timeout: Duration,
}

/// The addresses through which the network sends to the raft actor.
#[derive(Clone)]
pub struct RaftHandle {
    pub step: Recipient<Step>,
    pub step_snapshot: Recipient<StepSnapshot>,
    pub link: Recipient<Link>,
    pub unreachable: Recipient<Unreachable>,
    pub snapshot_done: Recipient<SnapshotDone>,
}

impl RaftHandle {
    /// Steps `messages`, waiting while raft's mailbox is full.
    pub async fn step(&self, messages: Vec<RaftMessage>) {
        let mut step = Step(messages);
        while let Err(SendError::Full(back)) = self.step.try_send(step) {
            step = back;
            tokio::time::sleep(RETRY_FULL).await;
        }
        // A closed mailbox belongs to a member that is stopping.
    }

    /// Like [`RaftHandle::step`], but does not wait on behalf of proposals. Without a leader they
    /// may wait for a long time, and would block the votes behind them. If raft's mailbox is full,
    /// proposals are queued in `proposals`, or dropped if that is full too.
    pub async fn step_from_stream(
        &self,
        messages: Vec<RaftMessage>,
        proposals: &mpsc::Sender<RaftMessage>,
    ) {
        let Err(SendError::Full(Step(messages))) = self.step.try_send(Step(messages)) else {
            return;
        };
        let (waiting, others): (Vec<_>, Vec<_>) =
            messages.into_iter().partition(|message| message.r#type == MSG_PROP);
        let forwarded = waiting.len();
        let dropped = waiting.into_iter().filter_map(|p| proposals.try_send(p).err()).count();
        if dropped > 0 {
            tracing::warn!(
                dropped,
                forwarded,
                "dropped forwarded proposals since the receiving buffer is full"
            );
        }
        if !others.is_empty() {
            self.step(others).await;
        }
    }
}

/// The part of the network that all peers and their connections share.
pub struct PeerContext {
    pub cluster_id: ClusterId,
    pub local: MemberId,
    pub process: ProcessId,
    pub announcement: Announcement,
    pub options: Options,
    pub dialer: Dialer,
    pub raft: RaftHandle,
    pub liveness: Arc<Liveness>,
    pub exit: Exit,
    pub metrics: &'static Metrics,
    /// The members as of the last applied change.
    pub members: ArcSwap<Membership>,
    pub snapshots: Snapshots,
    pub ledger_keeper: Option<Arc<LedgerKeeper>>,
    /// Rate-limits the log lines about refused members of other clusters or incompatible releases,
    /// which retry many times a second.
    pub strangers: Seldom,
    /// Rate-limits the log lines about messages withheld from a member that does not apply v2
    /// requests. Raft resends them with each heartbeat.
    pub held_back: Seldom,
    /// The first unknown member that dialled this member with the correct cluster ID and member ID.
    pub unknown_peer: OnceLock<MemberId>,
    pub founder_dials: FounderDials,
    /// The latest attempt to open a stream, from any cluster.
    pub last_dial: watch::Sender<Option<Dial>>,
    headers: Vec<(&'static str, HeaderValue)>,
    head_lines: String,
}

/// The identity that a peer claims when it dials. None of it is verified.
#[derive(Clone, Debug)]
pub struct Dial {
    pub from: MemberId,
    pub urls: Vec<Url>,
}

impl Dial {
    /// Diallers supply their own URLs, so the number must be bounded.
    const URLS_MAX: usize = 4;

    pub(super) fn of(headers: &HeaderMap) -> Option<Dial> {
        let urls = text_of(headers, "X-PeerURLs")?.split(',').take(Dial::URLS_MAX);
        Some(Dial {
            from: member_id(text_of(headers, "X-Server-From")?)?,
            urls: urls.filter_map(|url| Url::parse(url).ok()).collect(),
        })
    }
}

/// The parts that the network is connected to.
pub struct Dependencies {
    pub cluster_id: ClusterId,
    pub local: MemberId,
    pub process: ProcessId,
    pub announcement: Announcement,
    /// The advertised peer URLs.
    pub own_urls: Vec<Url>,
    pub dialer: Dialer,
    pub raft: RaftHandle,
    pub liveness: Arc<Liveness>,
    pub exit: Exit,
    pub metrics: &'static Metrics,
    pub snapshots: Snapshots,
    /// `None` for a network without a member, in a test.
    pub ledger_keeper: Option<Arc<LedgerKeeper>>,
    /// The members at start.
    pub members: Arc<Membership>,
}

impl PeerContext {
    /// The shared part of the network behind `deps`.
    pub fn new(deps: Dependencies, options: Options) -> Arc<Self> {
        let headers = [
            ("X-Server-From", deps.local.to_string()),
            ("X-Server-Version", ETCD_VERSION.to_string()),
            ("X-Min-Cluster-Version", MIN_CLUSTER_VERSION.to_string()),
            ("X-Etcd-Cluster-ID", deps.cluster_id.to_string()),
            ("X-PeerURLs", url::join(&deps.own_urls)),
            (v2_api_support::HEADER, "true".to_string()),
            (announcement::HEADER, headers::text(&deps.announcement)),
            (processes::HEADER, deps.process.to_string()),
        ];
        let lines = headers.iter().map(|(name, value)| format!("{name}: {value}\r\n"));
        let head_lines = lines.collect();
        let header = |value: &str| {
            HeaderValue::from_bytes(value.as_bytes()).expect("a URL has no control characters")
        };
        Arc::new(PeerContext {
            cluster_id: deps.cluster_id,
            local: deps.local,
            process: deps.process,
            announcement: deps.announcement,
            options,
            dialer: deps.dialer,
            raft: deps.raft,
            liveness: deps.liveness,
            exit: deps.exit,
            metrics: deps.metrics,
            members: ArcSwap::new(deps.members),
            snapshots: deps.snapshots,
            ledger_keeper: deps.ledger_keeper,
            strangers: Seldom::every(LOG_STRANGERS_EVERY),
            held_back: Seldom::every(LOG_STRANGERS_EVERY),
            unknown_peer: OnceLock::new(),
            last_dial: watch::Sender::new(None),
            founder_dials: Arc::default(),
            head_lines,
            headers: headers.map(|(name, value)| (name, header(&value))).into(),
        })
    }

    /// Returns the headers that identify this member, as raw HTTP header lines.
    pub fn head_lines(&self) -> &str {
        &self.head_lines
    }

    /// Adds the headers that identify this member to a request.
    pub fn introduce(&self, mut request: http::request::Builder) -> http::request::Builder {
        for (name, value) in &self.headers {
            request = request.header(*name, value);
        }
        request
    }

    /// Adds the lineage, and the last progress report of member `to`, to a request or response that
    /// carries raft messages for it.
    pub(super) fn add_ledger_headers(&self, to: MemberId, headers: &mut HeaderMap) {
        if let Some(keeper) = &self.ledger_keeper {
            keeper.add_headers(to, headers);
        }
    }

    /// See [`LedgerKeeper::check_sender`].
    pub(super) fn check_sender(
        &self,
        from: MemberId,
        claim: Claim,
        report: Option<Report>,
    ) -> Result<(), Distrust> {
        self.ledger_keeper
            .as_ref()
            .map_or(Ok(()), |keeper| keeper.check_sender(from, claim, report))
    }

    /// See [`LedgerKeeper::check_restore`].
    pub(super) fn check_restore(&self, from: MemberId, claim: Claim) -> Result<(), Distrust> {
        self.ledger_keeper.as_ref().map_or(Ok(()), |keeper| keeper.check_restore(from, claim))
    }

    /// Stops this member, because peer `by` reports that it was removed from the cluster. Returns
    /// false, without stopping, if `by` is not trusted.
    pub fn removed(&self, by: MemberId, error: &dyn std::error::Error) -> bool {
        if self.ledger_keeper.as_ref().is_some_and(|keeper| !keeper.believes_removal(by)) {
            return false;
        }
        tracing::warn!(
            "local-member-id" = %self.local,
            "remote-peer-id" = %by,
            %error,
            "this member was removed from the cluster"
        );
        self.exit.removed();
        true
    }

    /// Whether the removal of `id` was applied here.
    pub fn is_removed(&self, id: MemberId) -> bool {
        self.members.load().removed().any(|removed| removed == id)
    }
}
