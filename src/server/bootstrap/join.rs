//! Joins a running cluster. The member and cluster IDs come from that cluster, to which this member
//! has already been added (docs/internals/etcd/peers.md, "Joining a cluster").

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use quorate_config::duration::GoDuration;
use quorate_config::{Config, Url, url};
use quorate_core::cluster::membership::Version;
use quorate_core::repair::lineage::Lineage;
use quorate_core::types::MemberId;
use quorate_proto::raftpb;
use quorate_storage::initial_log::InitialLog;
use tokio::task::JoinSet;

use super::{BootstrapError, prior_run};
use crate::peer::client::Dialer;
use crate::peer::cluster_info::{self, RemoteCluster, Versions};

/// The timeout for fetching the member list from another member.
pub const MEMBERS_TIMEOUT: Duration = Duration::from_secs(10);
/// The oldest cluster version that can be joined.
const OLDEST: Version = Version { major: 3, minor: 0, patch: 0 };

/// A difference between a cluster and its description in the configuration.
#[derive(thiserror::Error, Clone, PartialEq, Eq, Debug)]
pub enum MatchError {
    #[error("member count is unequal")]
    Count,
    #[error(
        "PeerURLs: no match found for existing member ({id}, [{}]), last resolver error ({error})",
        urls.join(" ")
    )]
    NoMatch { id: MemberId, urls: Vec<String>, error: String },
}

/// Resolves host names, retrying until a deadline that all lookups share.
pub struct RetryingResolver<'a> {
    pub lookup: &'a dyn Fn(&str) -> io::Result<IpAddr>,
    pub deadline: Instant,
    pub pause: Duration,
}

impl RetryingResolver<'_> {
    /// Returns `url` with its host name replaced by an IP address. `localhost` and unix socket URLs
    /// are unchanged.
    fn resolve(&self, url: &Url) -> Result<Url, String> {
        if url.scheme().is_unix() || url.host_name() == "localhost" {
            return Ok(url.clone());
        }
        loop {
            match url.ip().map_or_else(|| (self.lookup)(url.host_name()), Ok) {
                Ok(ip) => return Ok(Url::new(url.scheme(), &ip.to_string(), url.port())),
                Err(error) if Instant::now() + self.pause >= self.deadline => {
                    return Err(format!("failed to resolve {:?} ({error})", url.as_str()));
                }
                Err(error) => {
                    tracing::warn!(
                        url = url.as_str(),
                        host = url.host(),
                        "retry-interval" = %GoDuration::from(self.pause),
                        %error,
                        "failed to resolve URL Host"
                    );
                    std::thread::sleep(self.pause);
                }
            }
        }
    }

    fn resolve_all(&self, urls: &[Url]) -> Result<Vec<Url>, String> {
        let mut resolved =
            urls.iter().map(|url| self.resolve(url)).collect::<Result<Vec<_>, _>>()?;
        resolved.sort();
        Ok(resolved)
    }

    /// Checks that both lists resolve to the same addresses. The error describes the difference.
    fn same(&self, a: &[Url], b: &[Url]) -> Result<(), String> {
        let quoted = |urls: &[Url]| {
            let quoted: Vec<_> = urls.iter().map(|url| format!("{:?}", url.as_str())).collect();
            quoted.join(" ")
        };
        if a.len() != b.len() {
            return Err(format!("len([{}]) != len([{}])", quoted(a), quoted(b)));
        }
        let (a, b) = (self.resolve_all(a)?, self.resolve_all(b)?);
        match a.iter().zip(&b).find(|(a, b)| a != b) {
            Some((a, b)) => Err(format!("resolved urls: {:?} != {:?}", a.as_str(), b.as_str())),
            None => Ok(()),
        }
    }
}

/// Matches our `initial` members to the members of `existing` by peer URLs, and returns the ID for
/// each name. URLs are compared as strings first, to avoid needless DNS lookups.
///
/// Unlike etcd, `initial` may also list members that are not added yet, if it spells the URLs of
/// the others as the cluster does. So the pods of a StatefulSet can share a list, and join in turn.
pub fn adopt<'a>(
    initial: &'a BTreeMap<String, Vec<Url>>,
    existing: &RemoteCluster,
    names: &RetryingResolver<'_>,
) -> Result<BTreeMap<&'a str, MemberId>, MatchError> {
    if existing.members.len() > initial.len() {
        return Err(MatchError::Count);
    }
    let mut left: BTreeMap<&str, &[Url]> =
        initial.iter().map(|(name, urls)| (name.as_str(), urls.as_slice())).collect();
    let mut adopted = BTreeMap::new();
    let mut unlike = Vec::new();
    for member in &existing.members {
        let id = MemberId(member.id);
        let no_match = |error| MatchError::NoMatch { id, urls: member.peer_urls.clone(), error };
        let urls: Result<Vec<Url>, _> = member.peer_urls.iter().map(|u| Url::parse(u)).collect();
        let mut urls = urls.map_err(|error| no_match(error.to_string()))?;
        urls.sort();
        let found = left.iter().find(|(_, ours)| ***ours == *urls).map(|(name, _)| *name);
        match found {
            Some(name) => {
                left.remove(name);
                adopted.insert(name, id);
            }
            None => unlike.push((id, member, urls)),
        }
    }
    if existing.members.len() < initial.len() && (adopted.is_empty() || !unlike.is_empty()) {
        return Err(MatchError::Count);
    }
    for (id, member, urls) in unlike {
        let mut last = "every member of the initial cluster is another one".to_owned();
        let found = left.iter().find_map(|(name, ours)| match names.same(&urls, ours) {
            Ok(()) => Some(*name),
            Err(error) => {
                last = error;
                None
            }
        });
        let Some(name) = found else {
            let urls = member.peer_urls.clone();
            return Err(MatchError::NoMatch { id, urls, error: last });
        };
        left.remove(name);
        adopted.insert(name, id);
    }
    Ok(adopted)
}

/// Returns whether a member of version `own` may join a cluster whose members have reported the
/// versions in `reported`. The cluster version must not be above `own`. During a downgrade, it must
/// instead be the minor version just above `own`.
pub fn compatible(
    reported: &[(MemberId, Option<Versions>)],
    own: Version,
    downgrading: bool,
) -> bool {
    let newest = Version { minor: own.minor + u32::from(downgrading), patch: 0, ..own };
    let oldest = if downgrading { newest } else { OLDEST };
    let mut answered = false;
    for (id, versions) in reported {
        let Some(versions) = versions else { continue };
        let Some(cluster) = Version::parse(&versions.cluster) else {
            tracing::warn!(
                "remote-member-id" = %id,
                "remote-member-cluster-version" = versions.cluster,
                "failed to parse cluster version of remote member"
            );
            continue;
        };
        if cluster < oldest {
            tracing::warn!(
                "remote-member-id" = %id,
                "remote-member-cluster-version" = %cluster,
                "minimum-cluster-version-supported" = %oldest,
                "cluster version of remote member is not compatible; too low"
            );
            return false;
        }
        if cluster > newest {
            tracing::warn!(
                "remote-member-id" = %id,
                "remote-member-cluster-version" = %cluster,
                "maximum-cluster-version-supported" = %newest,
                "cluster version of remote member is not compatible; too high"
            );
            return false;
        }
        answered = true;
    }
    answered
}

/// Returns the sorted peer URLs of all members except `own`.
pub fn others(initial: &BTreeMap<String, Vec<Url>>, own: &str) -> Vec<Url> {
    let others = initial.iter().filter(|(name, _)| *name != own);
    let mut urls: Vec<Url> = others.flat_map(|(_, urls)| urls).cloned().collect();
    urls.sort();
    urls
}

/// Fetches this member's identity from the cluster that `config` describes.
/// [`super::check_first_start`] must have passed.
///
/// # Errors
/// Returns a [`BootstrapError`] with etcd's error text.
pub async fn join(
    config: &Config,
    dialer: &Dialer,
    own_version: Version,
    lookup: &dyn Fn(&str) -> io::Result<IpAddr>,
) -> Result<InitialLog, BootstrapError> {
    let initial = &config.cluster.initial;
    let own_name = config.member.name.as_str();
    let others = others(initial, own_name);
    let existing = cluster_info::cluster(&dialer.within(MEMBERS_TIMEOUT), &others, true)
        .await
        .map_err(BootstrapError::NoCluster)?;
    let names = RetryingResolver {
        lookup,
        deadline: Instant::now() + super::RESOLVE_TIMEOUT,
        pause: super::RESOLVE_PAUSE,
    };
    let own = adopt(initial, &existing, &names).and_then(|adopted| {
        adopted.get(own_name).copied().ok_or_else(|| {
            let urls = quorate_flags::shell::word(&url::join(&config.cluster.advertise_peer_urls));
            let own_name = quorate_flags::shell::word(own_name);
            tracing::warn!(
                "cluster-id" = %existing.id,
                hint = format!("run `etcdctl member add {own_name} --learner --peer-urls={urls}`"),
                "this member has not been added to the cluster"
            );
            MatchError::Count
        })
    });
    let own = own.map_err(|error| {
        // For a wiped member, the mismatch may only mean that the cluster has changed since its
        // flags were written.
        match prior_run::has_run_at(&existing, &config.cluster.advertise_peer_urls) {
            Some(own) => BootstrapError::AlreadyBootstrapped(own),
            None => BootstrapError::Mismatch { existing: existing.to_string(), error },
        }
    })?;
    if prior_run::has_run(&existing, own) {
        return Err(BootstrapError::AlreadyBootstrapped(own));
    }
    let remotes: Vec<(MemberId, Vec<Url>)> = existing
        .members
        .iter()
        .filter(|member| member.id != own.0)
        .map(|member| {
            let urls = member.peer_urls.iter().map(|url| Url::parse(url));
            (MemberId(member.id), urls.collect::<Result<_, _>>().expect("adopted by its URLs"))
        })
        .collect();
    check_versions(&dialer.within(config.raft.request_timeout()), &remotes, own_version).await?;
    let learners = existing.members.iter().filter(|member| member.is_learner).count();
    if i64::try_from(learners).unwrap_or(i64::MAX) > config.cluster.max_learners {
        return Err(BootstrapError::TooManyLearners);
    }
    // The member that responded may lag behind, so all the others are queried too.
    let answers = prior_run::check(dialer, &others, |running| {
        prior_run::has_run(running, own).then_some(own)
    })
    .await?;
    // Find the lineage to adopt. etcd peers report none, and former members are ignored because
    // they do not list this member.
    let lists_own = |it: &&RemoteCluster| {
        it.id == existing.id && it.members.iter().any(|member| member.id == own.0)
    };
    let mut lists: Vec<_> = [&existing].into_iter().chain(&answers).filter(lists_own).collect();
    // Peers that have served are preferred, because a member restored from the wrong backup has
    // never had a quorum.
    let has_served =
        |it: &&RemoteCluster| it.members.iter().any(|member| !member.client_urls.is_empty());
    if lists.iter().any(has_served) {
        lists.retain(has_served);
    }
    let mut lineages = lists.iter().filter_map(|it| it.lineage);
    Ok(InitialLog {
        lineage: lineages.find(|lineage| *lineage != Lineage::default()).unwrap_or_default(),
        member_id: own,
        cluster_id: existing.id,
        entries: Vec::new(),
        hard_state: raftpb::HardState::default(),
        remotes,
    })
}

async fn check_versions(
    dialer: &Dialer,
    remotes: &[(MemberId, Vec<Url>)],
    own: Version,
) -> Result<(), BootstrapError> {
    let mut asking = JoinSet::new();
    for (id, urls) in remotes.iter().cloned() {
        let dialer = dialer.clone();
        asking.spawn(async move { (id, cluster_info::versions(&dialer, id, &urls).await) });
    }
    let mut reported = asking.join_all().await;
    reported.sort_by_key(|(id, _)| *id);
    // The downgrade status is read linearizably, so one member's response is enough.
    let mut downgrading = false;
    for (id, urls) in remotes {
        if let Some(answer) = cluster_info::downgrading(dialer, *id, urls).await {
            downgrading = answer;
            break;
        }
    }
    if compatible(&reported, own, downgrading) { Ok(()) } else { Err(BootstrapError::Incompatible) }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use quorate_core::cluster::membership::MemberRecord;
    use quorate_core::types::ClusterId;

    use super::*;

    fn initial(members: &[(&str, &[&str])]) -> BTreeMap<String, Vec<Url>> {
        let urls = |urls: &[&str]| urls.iter().map(|url| Url::parse(url).unwrap()).collect();
        members.iter().map(|(name, list)| ((*name).to_owned(), urls(list))).collect()
    }

    fn existing(members: &[(u64, &[&str])]) -> RemoteCluster {
        let member = |(id, urls): &(u64, &[&str])| MemberRecord {
            id: *id,
            peer_urls: urls.iter().map(ToString::to_string).collect(),
            ..MemberRecord::default()
        };
        RemoteCluster {
            id: ClusterId(1),
            members: members.iter().map(member).collect(),
            founding_revision: None,
            lineage: None,
        }
    }

    fn adopted(
        ours: &[(&str, &[&str])],
        theirs: &[(u64, &[&str])],
    ) -> (Result<Vec<(String, u64)>, String>, Vec<String>) {
        let asked = RefCell::new(Vec::new());
        let lookup = |host: &str| {
            asked.borrow_mut().push(host.to_owned());
            match host {
                "x.test" => Ok(IpAddr::from([10, 0, 0, 1])),
                _ => Err(io::Error::other("no such host")),
            }
        };
        let names = RetryingResolver {
            lookup: &lookup,
            deadline: Instant::now(),
            pause: Duration::from_millis(1),
        };
        let ours = initial(ours);
        let result = adopt(&ours, &existing(theirs), &names)
            .map(|ids| ids.into_iter().map(|(name, id)| (name.to_owned(), id.0)).collect())
            .map_err(|error| error.to_string());
        (result, asked.into_inner())
    }

    #[test]
    fn members_are_known_by_their_urls_whatever_their_order() {
        let ours: &[(&str, &[&str])] =
            &[("a", &["http://10.0.0.1:1", "http://10.0.0.1:2"]), ("b", &["http://10.0.0.2:1"])];
        let (ids, asked) = adopted(
            ours,
            &[(7, &["http://10.0.0.2:1"]), (9, &["http://10.0.0.1:2", "http://10.0.0.1:1"])],
        );
        assert_eq!(ids.unwrap(), [("a".to_owned(), 9), ("b".to_owned(), 7)]);
        assert_eq!(asked, Vec::<String>::new());
    }

    #[test]
    fn a_name_is_looked_up_only_where_the_texts_differ() {
        let ours: &[(&str, &[&str])] =
            &[("a", &["http://x.test:1"]), ("b", &["http://unknown.test:1"])];
        let theirs: &[(u64, &[&str])] =
            &[(7, &["http://10.0.0.1:1"]), (9, &["http://unknown.test:1"])];
        let (ids, asked) = adopted(ours, theirs);
        assert_eq!(ids.unwrap(), [("a".to_owned(), 7), ("b".to_owned(), 9)]);
        assert_eq!(asked, ["x.test"]);
        // IPv6 addresses have several spellings.
        let (ids, _) = adopted(&[("a", &["http://[0:0::1]:1"])], &[(7, &["http://[::1]:1"])]);
        assert_eq!(ids.unwrap(), [("a".to_owned(), 7)]);
    }

    #[test]
    fn the_list_may_have_members_that_are_not_added_yet() {
        let ours: &[(&str, &[&str])] =
            &[("a", &["http://a:1"]), ("b", &["http://b:1"]), ("c", &["http://c:1"])];
        let (ids, asked) = adopted(ours, &[(7, &["http://c:1"]), (8, &["http://a:1"])]);
        assert_eq!((ids.unwrap(), asked), (vec![("a".to_owned(), 8), ("c".to_owned(), 7)], vec![]));
        let (ids, _) = adopted(ours, &[(7, &["http://d:1"]), (8, &["http://a:1"])]);
        assert_eq!(ids.unwrap_err(), "member count is unequal");
    }

    #[test]
    fn another_cluster_is_refused_with_the_member_that_does_not_fit() {
        for (ours, theirs, text) in [
            (&[("a", &["http://10.0.0.1:1"][..])][..], &[][..], "member count is unequal"),
            (
                &[("a", &["http://10.0.0.1:1"])],
                &[(0xabc, &["http://10.0.0.9:1"][..])],
                "PeerURLs: no match found for existing member (abc, [http://10.0.0.9:1]), last \
                 resolver error (resolved urls: \"http://10.0.0.9:1\" != \"http://10.0.0.1:1\")",
            ),
            (
                &[("a", &["http://10.0.0.1:1"])],
                &[(1, &["http://10.0.0.1:1", "http://10.0.0.1:2"])],
                "PeerURLs: no match found for existing member (1, [http://10.0.0.1:1 \
                 http://10.0.0.1:2]), last resolver error (len([\"http://10.0.0.1:1\" \
                 \"http://10.0.0.1:2\"]) != len([\"http://10.0.0.1:1\"]))",
            ),
            (
                &[("a", &["http://y.test:1"])],
                &[(1, &["http://10.0.0.1:1"])],
                "PeerURLs: no match found for existing member (1, [http://10.0.0.1:1]), last \
                 resolver error (failed to resolve \"http://y.test:1\" (no such host))",
            ),
            (
                &[("a", &["http://10.0.0.1:1"])],
                &[(1, &["ftp://10.0.0.1:1"])],
                "PeerURLs: no match found for existing member (1, [ftp://10.0.0.1:1]), last \
                 resolver error (URL scheme must be http, https, unix, or unixs: \
                 ftp://10.0.0.1:1)",
            ),
        ] {
            assert_eq!(adopted(ours, theirs).0.unwrap_err(), text);
        }
    }

    #[test]
    fn versions_must_lie_in_the_range_that_can_be_joined() {
        let own = Version::parse("3.7.1").unwrap();
        let reports_of = |versions: &[Option<&str>]| -> Vec<(MemberId, Option<Versions>)> {
            let with_cluster =
                |text: &&str| Versions { cluster: (*text).to_owned(), ..Versions::default() };
            (1..).map(MemberId).zip(versions.iter().map(|v| v.as_ref().map(with_cluster))).collect()
        };
        for (versions, downgrading, expected) in [
            (&[Some("3.7.0"), None][..], false, true),
            (&[Some("3.0.0")], false, true),
            (&[Some("2.3.0")], false, false),
            (&[Some("3.8.0")], false, false),
            (&[Some("4.0.0")], false, false),
            (&[Some("3.6.0"), Some("3.8.0")], false, false),
            (&[Some("not_decided"), Some("3.5.0")], false, true),
            // At least one member has to answer with a version.
            (&[Some("not_decided")], false, false),
            (&[None, None], false, false),
            (&[], false, false),
            (&[Some("3.8.0")], true, true),
            (&[Some("3.7.0")], true, false),
            (&[Some("3.9.0")], true, false),
        ] {
            assert_eq!(
                compatible(&reports_of(versions), own, downgrading),
                expected,
                "{versions:?}"
            );
        }
    }

    #[test]
    fn all_but_the_own_urls_are_asked_in_order() {
        let initial = initial(&[
            ("a", &["http://c:1"]),
            ("b", &["http://b:1"]),
            ("c", &["http://a:1", "http://d:1"]),
        ]);
        let urls: Vec<String> =
            others(&initial, "b").iter().map(|url| url.as_str().to_owned()).collect();
        assert_eq!(urls, ["http://a:1", "http://c:1", "http://d:1"]);
    }
}
