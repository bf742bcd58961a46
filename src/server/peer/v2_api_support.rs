//! Negotiates the v2 API between members: whether each one applies v2 requests, and which index
//! their v2 trees count from.
//!
//! etcd up to 3.5 applies v2 requests. etcd from 3.6 on, and the first release of this server, exit
//! on such an entry, and again at each restart. Three rules keep those members alive, and the trees
//! of all members equal:
//!
//! - A cluster does not start using the API until all members have confirmed that they apply it
//!   ([`Agreement`]). The check is repeated when the membership changes, and a returning member
//!   confirms again with each stream that it dials.
//! - Even after an agreement, a member that does not apply v2 requests is sent no message with such
//!   an entry, and no snapshot with v2 keys. A stream is tied to the process that dialled it, whose
//!   support is known. Before a POST, the sender queries the process at the other end of the same
//!   connection ([`check`]).
//! - While there are v2 keys, such a member is refused when it connects ([`require`]), so that the
//!   operator sees the problem in that member's own log.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use futures_util::future::join_all;
use http::{HeaderMap, Method, StatusCode, header};
use quorate_config::Url;
use quorate_core::cluster::membership::{MemberRecord, Version};
use quorate_core::command::V2Request;
use quorate_core::types::MemberId;
use quorate_core::v2;
use quorate_proto::raftpb::Message as RaftMessage;
use quorate_telemetry::logging::rate_limit::Seldom;
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;
use tokio::time::Instant;

use super::client::Dialer;
use super::cluster_info::{self, Versions};
use super::context::PeerContext;
use super::pipeline::{Connection, PostError};
use super::raft_routes::parse_version;
use crate::api::http::response::{method_not_allowed, text_error};
use crate::member::Member;
use crate::state::liveness::V2Support;

/// The path on the peer port that serves a [`Count`]. Other servers do not have it.
pub const PATH: &str = "/quorate/v2";
/// A member that sends this header applies v2 requests, regardless of its version.
pub const HEADER: &str = "X-Quorate-V2";
/// The reason that is logged when messages are withheld from a member.
pub const WHY_HELD_BACK: &str = "the member does not apply requests of the v2 API, which this cluster uses: upgrade it, or \
                                 delete all keys of the v2 API";
/// The first etcd release that does not apply v2 requests.
const FIRST_WITHOUT: Version = Version { major: 3, minor: 6, patch: 0 };
/// How long a refusal is cached before the members are queried again.
const ASK_AGAIN: Duration = Duration::from_secs(1);

/// The index of a member's v2 tree, and its status.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct Count {
    pub index: u64,
    /// See [`v2::PublishedTree::is_counted`].
    pub counted: bool,
    /// See [`v2::PublishedTree::has_begun`].
    pub begun: bool,
}

impl Count {
    fn of(now: &v2::PublishedTree) -> Self {
        Count { index: now.tree().index(), counted: now.is_counted(), begun: now.has_begun() }
    }
}

/// Serves [`PATH`].
pub async fn page(State(member): State<Arc<Member>>, method: Method) -> Response {
    if method != Method::GET {
        return method_not_allowed("GET");
    }
    let count = Count::of(&member.published().v2);
    let json = serde_json::to_string(&count).expect("numbers are always JSON");
    ([(header::CONTENT_TYPE, "application/json")], json).into_response()
}

/// Refuses raft requests from a member that does not apply the v2 API, if this cluster has keys of
/// this API.
pub async fn require(State(member): State<Arc<Member>>, request: Request, next: Next) -> Response {
    if applies(request.headers()) || !member.published().v2.tree().is_used() {
        return next.run(request).await;
    }
    static WARNINGS: Seldom = Seldom::every(Duration::from_secs(60));
    if WARNINGS.is_due() {
        tracing::warn!(
            "local-member-id" = %member.id(),
            "remote-peer-id" = ?request.headers().get("X-Server-From"),
            "remote-peer-server-version" = ?request.headers().get("X-Server-Version"),
            reason = WHY_HELD_BACK,
            "rejected a member"
        );
    }
    text_error(StatusCode::PRECONDITION_FAILED, "incompatible version")
}

/// Whether the sender of a request applies the v2 API.
pub fn applies(headers: &HeaderMap) -> bool {
    let version = headers.get("X-Server-Version").and_then(|version| version.to_str().ok());
    headers.contains_key(HEADER)
        || version.and_then(parse_version).is_none_or(|version| version < FIRST_WITHOUT)
}

/// Whether an entry in a message is a request of the v2 API.
pub fn has_requests(message: &RaftMessage) -> bool {
    message.entries.iter().any(|entry| V2Request::is_in(&entry.data))
}

/// Removes the messages that contain v2 requests, and returns them.
pub fn take_requests(messages: &mut Vec<RaftMessage>) -> Vec<RaftMessage> {
    messages.extract_if(.., |message| has_requests(message)).collect()
}

/// Checks that the process at the other end of a connection applies v2 requests. The result is
/// cached per connection.
///
/// # Errors
/// Fails with `HeldBack` if it does not, or with `Http` if the query fails.
pub async fn check(
    connection: &mut Connection,
    net: &PeerContext,
    url: &Url,
) -> Result<(), PostError> {
    let applies = match connection.applies_v2 {
        Some(applies) => applies,
        None => {
            let (status, _) = connection.get(net, url, PATH).await?;
            let applies = status == StatusCode::OK || {
                let (_, body) = connection.get(net, url, "/version").await?;
                let versions = serde_json::from_slice::<Versions>(&body).unwrap_or_default();
                parse_version(&versions.server).is_some_and(|version| version < FIRST_WITHOUT)
            };
            connection.applies_v2 = Some(applies);
            applies
        }
    };
    if applies { Ok(()) } else { Err(PostError::HeldBack) }
}

/// Another member's support for the v2 API, as far as a query has shown.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum PeerStatus {
    /// A Quorate member, with the index of its tree.
    Counts(Count),
    /// etcd up to 3.5, whose index always counts every change.
    Etcd,
    DoesNotApply,
    Nothing,
}

async fn ask(dialer: &Dialer, record: &MemberRecord) -> PeerStatus {
    let id = MemberId(record.id);
    let urls: Vec<Url> = record.peer_urls.iter().filter_map(|url| Url::parse(url).ok()).collect();
    match cluster_info::v2_count(dialer, id, &urls).await {
        None => return PeerStatus::Nothing,
        Some(Some(count)) => return PeerStatus::Counts(count),
        Some(None) => {}
    }
    let versions = cluster_info::versions(dialer, id, &urls).await;
    match versions.and_then(|versions| parse_version(&versions.server)) {
        None => PeerStatus::Nothing,
        Some(version) if version < FIRST_WITHOUT => PeerStatus::Etcd,
        Some(_) => PeerStatus::DoesNotApply,
    }
}

fn names(ids: &[MemberId]) -> String {
    ids.iter().map(MemberId::to_string).collect::<Vec<_>>().join(", ")
}

/// Fails if any member does not apply v2 requests. Members whose support is unknown cause a failure
/// only while the API is unused, because after that they have already survived its entries.
fn judge(support: &V2Support, is_used: bool) -> Result<(), String> {
    if !support.refusing.is_empty() {
        return Err(format!(
            "members that do not apply the v2 API: {}; upgrade them, or start members without --enable-v2",
            names(&support.refusing)
        ));
    }
    if !support.silent.is_empty() && !is_used {
        return Err(format!(
            "members that do not tell whether they apply the v2 API: {}",
            names(&support.silent)
        ));
    }
    Ok(())
}

/// Returns the new index that all v2 trees must adopt before clients may write, or `None` if no
/// renumbering is needed.
fn number(local: Count, others: &[(MemberId, PeerStatus)]) -> Result<Option<u64>, String> {
    let who = |wanted: fn(&PeerStatus) -> bool| {
        let found = others.iter().filter(|(_, status)| wanted(status));
        found.map(|(id, _)| *id).collect::<Vec<_>>()
    };
    let counts = others.iter().filter_map(|(_, status)| match status {
        PeerStatus::Counts(count) => Some(*count),
        _ => None,
    });
    let counts: Vec<Count> = counts.chain([local]).collect();
    if counts.iter().all(|count| count.counted) {
        return Ok(None);
    }
    if counts.iter().any(|count| count.begun) {
        let behind = who(|status| matches!(status, PeerStatus::Counts(count) if !count.counted));
        return Err(format!(
            "members have missed writes of the v2 API: {}; if this lasts, remove them from the cluster and add them \
             again with empty directories",
            if local.counted { names(&behind) } else { "this member".to_owned() }
        ));
    }
    let etcd = who(|status| *status == PeerStatus::Etcd);
    if !etcd.is_empty() {
        return Err(format!(
            "members of etcd ({}) count changes since the cluster was founded, and others do not know that number: \
             change all members to Quorate first",
            names(&etcd)
        ));
    }
    Ok(Some(counts.iter().map(|count| count.index).max().unwrap_or(0) + 1))
}

/// Decides whether this cluster may use the v2 API.
pub struct Agreement {
    member: Arc<Member>,
    dialer: Dialer,
    /// Whether the v2 trees of all members are known to use the same index numbering.
    is_numbered: AtomicBool,
    /// The last refusal.
    refusal: Mutex<Option<(Instant, String)>>,
}

impl Agreement {
    /// Creates the agreement. The members are not queried until the first request.
    pub fn new(member: Arc<Member>, dialer: Dialer) -> Self {
        Agreement { member, dialer, is_numbered: AtomicBool::new(false), refusal: Mutex::default() }
    }

    /// The result, if it is known without asking other members.
    fn known(&self) -> Option<Result<(), String>> {
        let now = self.member.published();
        if let Some(target) = now.members.downgrade.filter(|target| *target >= FIRST_WITHOUT) {
            return Some(Err(format!(
                "the cluster is being downgraded to {target}, which does not have the v2 API; `etcdctl downgrade cancel` \
                 ends the downgrade"
            )));
        }
        if !now.v2.is_used()
            && let Some(held) = now.members.cluster_version.filter(|it| *it >= FIRST_WITHOUT)
            && self.member.is_version_held()
        {
            return Some(Err(format!(
                "the cluster version is held for etcd {held}, which does not have the v2 API; \
                 set --hold-cluster-version=false on all members first"
            )));
        }
        if now.v2.is_astray() {
            return Some(Err("this member has missed writes of the v2 API; remove it from the cluster and add it again \
                             with an empty directory"
                .to_owned()));
        }
        let support = self.member.v2_support();
        let is_numbered = now.v2.has_begun() || self.is_numbered.load(Ordering::Acquire);
        let knows_all = support.silent.is_empty() || now.v2.is_used();
        let is_enough = !support.refusing.is_empty() || knows_all && is_numbered;
        is_enough.then(|| judge(&support, now.v2.is_used()))
    }

    /// Checks that all members apply v2 requests, according to their latest reports. Members that
    /// have not reported are queried.
    ///
    /// # Errors
    /// The error lists the members that do not apply v2 requests, or explains why their support is
    /// unknown.
    pub async fn check(&self) -> Result<(), String> {
        if let Some(known) = self.known() {
            return known;
        }
        let mut refusal = self.refusal.lock().await;
        if let Some(known) = self.known() {
            return known;
        }
        if let Some((_, why)) = refusal.as_ref().filter(|(at, _)| at.elapsed() < ASK_AGAIN) {
            return Err(why.clone());
        }
        let reached = self.reach().await;
        if let Err(why) = &reached {
            tracing::warn!(reason = why, "the v2 API is not served yet");
            *refusal = Some((Instant::now(), why.clone()));
        }
        reached
    }

    async fn reach(&self) -> Result<(), String> {
        // The read index ensures that any earlier agreement has been applied on this member.
        self.member.read_index().await.map_err(|error| error.to_string())?;
        if let Some(known) = self.known() {
            return known;
        }
        let now = self.member.now();
        let others = now.members.members().filter(|record| record.id != self.member.id().0);
        let dialer = &self.dialer;
        let asking =
            others.map(|record| async move { (MemberId(record.id), ask(dialer, record).await) });
        let statuses = join_all(asking).await;
        for (id, status) in &statuses {
            if *status != PeerStatus::Nothing {
                self.member.heard_v2(*id, *status != PeerStatus::DoesNotApply);
            }
        }
        judge(&self.member.v2_support(), now.v2.is_used())?;
        if !now.v2.has_begun()
            && let Some(index) = number(Count::of(&now.v2), &statuses)?
        {
            if self.member.is_version_held() {
                return Err("the v2 API needs a new index, which etcd would not apply; set \
                            --hold-cluster-version=false on all members first"
                    .to_owned());
            }
            let request = v2::renumber(index);
            self.member.propose_v2(request).await.map_err(|error| error.to_string())?;
        }
        self.is_numbered.store(true, Ordering::Release);
        Ok(())
    }
}

/// Exposes [`Agreement::check`] to the API layer, which does not depend on the peer network.
impl crate::api::v2::Admission for Agreement {
    fn check(&self) -> futures_util::future::BoxFuture<'_, Result<(), String>> {
        Box::pin(Agreement::check(self))
    }

    fn is_open(&self) -> bool {
        matches!(self.known(), Some(Ok(())))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_members_have_to_apply_it() {
        let (ids, none) = (vec![MemberId(0xab), MemberId(0xcd)], vec![]);
        let support = |refusing: &Vec<_>, silent: &Vec<_>| V2Support {
            refusing: refusing.clone(),
            silent: silent.clone(),
        };
        assert_eq!(judge(&support(&none, &none), false), Ok(()));
        assert_eq!(judge(&support(&none, &ids), true), Ok(()));
        for (support, is_used, text) in [
            (support(&ids, &none), true, "do not apply the v2 API: ab, cd;"),
            (support(&none, &ids), false, "do not tell whether they apply the v2 API: ab, cd"),
        ] {
            let why = judge(&support, is_used).unwrap_err();
            assert!(why.contains(text), "{why}");
        }
    }

    #[test]
    fn all_members_have_to_count_alike() {
        let count = |index, counted| Count { index, counted, begun: false };
        let from_peer = |status| (MemberId(0xab), status);
        let (same, other) = (
            from_peer(PeerStatus::Counts(count(9, true))),
            from_peer(PeerStatus::Counts(count(9, false))),
        );
        let begun = from_peer(PeerStatus::Counts(Count { begun: true, ..count(9, true) }));
        let etcd = from_peer(PeerStatus::Etcd);
        assert_eq!(number(count(5, true), &[]), Ok(None));
        assert_eq!(number(count(5, true), &[same, etcd, begun]), Ok(None));
        assert_eq!(number(count(5, false), &[]), Ok(Some(6)));
        assert_eq!(number(count(5, true), &[same, other]), Ok(Some(10)));
        for (local, others, text) in [
            (count(5, true), [other, etcd], "members of etcd (ab)"),
            (count(5, true), [other, begun], "missed writes of the v2 API: ab;"),
            (count(5, false), [same, begun], "missed writes of the v2 API: this member;"),
        ] {
            let why = number(local, &others).unwrap_err();
            assert!(why.contains(text), "{why}");
        }
    }

    #[test]
    fn a_member_applies_it_by_its_version_or_its_word() {
        let cases = [
            (vec![("X-Server-Version", "3.5.30")], true),
            (vec![("X-Server-Version", "3.6.0")], false),
            (vec![("X-Server-Version", "3.7.1"), (HEADER, "true")], true),
            (vec![], true),
        ];
        for (given, expected) in cases {
            let mut headers = HeaderMap::new();
            for (name, value) in &given {
                let name: http::HeaderName = name.parse().unwrap();
                headers.insert(name, value.parse().unwrap());
            }
            assert_eq!(applies(&headers), expected, "{given:?}");
        }
    }
}
