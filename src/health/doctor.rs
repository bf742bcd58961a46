//! The report of `quorate ctl doctor`: the health verdict, the problems, two optional expensive
//! checks, and a list of what could not be checked.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_client::{Method, methods};
use quorate_inspect::{Directory, Keys, UsageRequest};
use quorate_proto::{etcdserverpb as pb, quoratepb};
use serde::Serialize;

use crate::access::Access;
use crate::connections::Server;
use crate::error::{Code, Error};
use crate::lock::{Holding, Lock};
use crate::problems::{MIB, critical, of_limits, warning};
pub use crate::problems::{Problem, Severity};
use crate::roster::{Listed, Roster, in_time};
use crate::trends::FSYNCS_MIN;
use crate::verdict::{Claim, Health, Verdict, no_quorum};
use crate::{Cluster, GivenEndpoint, Member, Silence, leader, refusals, settled};

const PREFIXES_SHOWN: usize = 10;
/// Free space in a database file is only mentioned above this size.
const FREE_PAGES_BYTES_MIN: i64 = 16 << 20;
/// How long members may disagree, to allow for an election or for connecting to a peer that has
/// just started.
pub const GRACE: Duration = Duration::from_secs(3);

/// The expensive checks that the user requested.
#[derive(Clone, Copy)]
pub struct Checks {
    pub hash: bool,
    pub prefixes: bool,
    /// The timeout for a member to compute its hash.
    pub timeout: Duration,
}

#[derive(Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Report {
    pub health: Health,
    pub endpoints: Vec<EndpointSummary>,
    pub members: Vec<MemberSummary>,
    /// The worst first.
    pub problems: Vec<Problem>,
    /// Findings that need no action.
    pub notes: Vec<String>,
    /// `None` if no member is known to run Quorate.
    pub way_back: Option<WayBack>,
    /// The parts of the maintenance lock that are held.
    pub lock: Vec<Holding>,
    pub largest_prefixes: Vec<Prefix>,
    pub unchecked: Vec<Unchecked>,
}

#[derive(Serialize)]
pub struct EndpointSummary {
    pub address: String,
    /// The member that responded at this address, or why none did.
    pub answer: String,
    /// Whether that member waits for disk space, so that commands would hang there.
    #[serde(skip)]
    pub waits: bool,
}

#[derive(Serialize)]
pub struct MemberSummary {
    pub name: String,
    pub role: &'static str,
    pub program: Option<String>,
}

/// Whether a rollback is possible, and which etcd version can use the members' directories without
/// a downgrade.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub struct WayBack {
    /// Whether a member or a downgrade keeps the cluster version from rising.
    pub open: bool,
    pub cluster_version: String,
    pub text: String,
}

#[derive(Serialize)]
pub struct Prefix {
    /// The prefix, with bytes other than printable ASCII escaped.
    pub prefix: String,
    pub keys: u64,
    pub bytes: u64,
}

#[derive(Serialize)]
pub struct Unchecked {
    pub check: String,
    pub reason: String,
}

pub(crate) async fn examine(mut access: Access, checks: Checks) -> Report {
    let (roster, mut cluster) = match settled(&access, GRACE).await {
        Ok(found) => found,
        Err(error) => return without_members(&access, error).await,
    };
    let mut report = Report::default();
    report.add_endpoints(&cluster);
    for member in &cluster.members {
        report.add_member(&cluster, member);
    }
    if cluster.members.iter().all(|member| member.status.is_none()) {
        let advice = "See the reasons below. The user may need the role root.";
        report.problems.push(critical("No member tells its status", advice));
    }
    report.skip(
        "recent changes in fsyncs, elections and compaction",
        "these rules judge the whole time since a member's start; use the alerts",
    );
    report.add_backup(&cluster);
    report.add_way_back(&cluster);
    report.add_risks(&cluster);
    report.notes.extend(of_limits(&cluster).1);
    report.add_refusals(&access, &roster, &cluster).await;
    report.add_lock(&access, &cluster).await;
    access.patience = checks.timeout;
    let mut unequal_hashes = None;
    if checks.hash {
        let known = report.problems.len();
        report.compare_hashes(&access, &roster, &cluster).await;
        unequal_hashes = report.problems.get(known).map(|problem| problem.title.clone());
    } else {
        report.skip("equal data on all members", "needs --hash, which pauses the writes of etcd");
    }
    if checks.prefixes {
        access.serializable = cluster.leader.is_none();
        cluster.live_bytes = report.add_prefixes(&access, &cluster).await;
        cluster.judge();
    } else {
        report.skip("the largest prefixes", "needs --prefixes, which reads all data");
    }
    report.health = cluster.health;
    if let Some(title) = unequal_hashes {
        report.health.refute_equal_data(&title);
    }
    report.problems.splice(0..0, cluster.problems);
    report.problems.sort_by_key(|problem| problem.severity);
    report
}

/// Builds a report from `/metrics` when the members cannot be listed. A login needs a quorum, but
/// `/metrics` needs no login.
async fn without_members(access: &Access, error: Error) -> Report {
    let (voters, learners) = tokio::join!(leader::commit_indexes(access), leader::learners(access));
    let problem = if error.is_from_proxy {
        warning(&error.message, error.hint.clone().unwrap_or_default())
    } else if voters.is_empty() && !learners.is_empty() {
        critical(
            format!("Only a learner answers: {}", learners.join(", ")),
            "Add a voter to --endpoints. If all voters are lost for good, stop the learner, and \
             found a new cluster from its directory with `quorate utl snapshot restore DIR \
             --data-dir NEW`: see docs/operations/second-site.md.",
        )
    } else if leader::is_leaderless(access).await {
        no_quorum("Most of the voters", voters.into_iter())
    } else if matches!(error.code, Code::Login | Code::Denied) {
        critical("The cluster refuses these credentials", "Use --user or --cert of a root user.")
    } else {
        let hint = error.hint.as_deref().unwrap_or("Check that the members run.");
        let advice = format!(
            "{}. {hint} A member that has restarted may be silent while it waits for a quorum: \
             start the others. If they are lost for good, see docs/operations/recovery.md.",
            error.message
        );
        critical("No member answers", advice)
    };
    let address = |server: &Server| Some(server.client.endpoints().next()?.to_string());
    let answer = "it lists no members";
    let silent = |address| EndpointSummary { address, answer: answer.to_owned(), waits: false };
    let mut report = Report {
        health: Health::without_answers(&problem.title),
        endpoints: access.servers.iter().filter_map(address).map(silent).collect(),
        problems: vec![problem],
        ..Report::default()
    };
    report.skip("everything else, and all members outside --endpoints", error.message);
    report
}

impl Report {
    fn skip(&mut self, check: impl Into<String>, reason: impl Into<String>) {
        self.unchecked.push(Unchecked { check: check.into(), reason: reason.into() });
    }

    fn add_endpoints(&mut self, cluster: &Cluster) {
        for GivenEndpoint { address, member, answer, name, .. } in &cluster.endpoints {
            let name = name.clone().or(member.map(|id| cluster.name_of(id))).unwrap_or_default();
            let answer = match answer {
                Ok(view) => format!("{name} of cluster {}", view.cluster),
                Err(Silence::Learner) => "a learner".to_owned(),
                Err(Silence::Failure(why)) => why.clone(),
            };
            let waits =
                member.and_then(|id| cluster.member(id)).is_some_and(Member::waits_for_space);
            self.endpoints.push(EndpointSummary { address: address.clone(), answer, waits });
        }
    }

    /// Adds notes on conditions that are harmless for now, but make a later stop or data loss
    /// costly.
    fn add_risks(&mut self, cluster: &Cluster) {
        if cluster.voters().count() == 2 {
            let note = "The cluster has two voters, so it stops with either. Add a third.";
            self.notes.push(note.to_owned());
        }
        let founds =
            |it: &&Member| it.metrics.as_ref().is_some_and(|it| it.signs.would_found_alone);
        let founders = Vec::from_iter(cluster.members.iter().filter(founds).map(Member::called));
        if cluster.members.len() > 1 && !founders.is_empty() {
            self.notes.push(format!(
                "In an empty data directory, {} would found a second cluster while the others are \
                 down. Set --allow-new-cluster=false there.",
                founders.join(", ")
            ));
        }
    }

    fn add_member(&mut self, cluster: &Cluster, member: &Member) {
        let name = member.called();
        let voter = if cluster.leader == Some(member.id) { "leader" } else { "voter" };
        let role = if member.learner { "learner" } else { voter };
        let api = || Some(format!("etcd or Quorate, API {}", member.api_version()?));
        let program = member.program().or_else(api);
        self.members.push(MemberSummary { name: name.clone(), role, program });
        let why = member.note.as_deref().unwrap_or_default();
        let Some(status) = &member.status else {
            return self.skip(format!("everything on {name}"), why);
        };
        let free = status.db_size - status.db_size_in_use;
        if free > status.db_size_in_use.max(FREE_PAGES_BYTES_MIN) {
            self.notes.push(format!(
                "The file of {name} is mostly free pages ({} of {} MiB), which later writes use. \
                 `quorate ctl defrag` returns them to the disk.",
                free >> 20,
                status.db_size >> 20
            ));
        }
        if status.quota.is_none() {
            self.skip(format!("the quota of {name}"), "it reports none");
        }
        let Some(metrics) = &member.metrics else {
            let checks = "compaction, fsyncs, elections, version, certificates, limits and backup";
            return self.skip(format!("{checks} of {name}"), why);
        };
        if let Some((live, stored)) = metrics.compressed() {
            self.notes.push(format!(
                "{name} stores {:.1} MiB of data in {:.1} MiB, by compression. The quota counts \
                 the first figure.",
                live / MIB,
                stored / MIB
            ));
        }
        if metrics.histograms.get("walFsync").is_none_or(|fsyncs| fsyncs.count < FSYNCS_MIN) {
            self.skip(format!("the fsyncs of {name}"), "too few since its start");
        }
        for (check, gauge) in [("compaction", "compactRevision"), ("elections", "startTime")] {
            if !metrics.gauges.contains_key(gauge) {
                self.skip(format!("{check} on {name}"), "it lacks the metric");
            }
        }
        for (side, urls) in [("client", &member.client_urls), ("peer", &member.peer_urls)] {
            let is_known = metrics.certificates.iter().any(|certificate| certificate.side == side);
            if !is_known && urls.iter().any(|url| url.starts_with("https://")) {
                let check = format!("the certificate of {name} for the {side} side");
                self.skip(check, "it has no metric for its expiry");
            }
        }
    }

    /// Names the clients that were refused a call which an older etcd allows.
    async fn add_refusals(&mut self, access: &Access, roster: &Roster, cluster: &Cluster) {
        let mut found = Vec::new();
        for (listed, member) in roster.members.iter().zip(&cluster.members) {
            if !member.metrics.as_ref().is_some_and(|it| it.signs.has_refusals) {
                continue;
            }
            let (name, request) = (member.called(), quoratepb::ListRefusalsRequest {});
            let asked = listed.ask(
                access,
                |server| server.client.call(methods::LIST_REFUSALS, &request),
                |reply| reply.header,
            );
            match asked.await {
                Ok((reply, _)) => {
                    found.extend(reply.refusals.into_iter().map(|it| (name.clone(), it)));
                }
                Err(error) => self.skip(
                    format!("the clients that {name} has refused what an older etcd allows"),
                    format!("{}. Ask as a user with the role root, or read its log", error.message),
                ),
            }
        }
        let (problems, notes) = refusals::judge(found);
        self.problems.extend(problems);
        self.notes.extend(notes);
    }

    async fn add_lock(&mut self, access: &Access, cluster: &Cluster) {
        let is_healthy = |member: &Member| cluster.health.counts_on(member.id);
        let healthy =
            cluster.voters().filter(|voter| is_healthy(voter) && cluster.leader.is_some());
        let Some(server) = healthy.filter_map(|voter| voter.server.as_ref()).next() else {
            return self.skip("the maintenance lock", "no voter can read it");
        };
        match in_time(access, Lock::read(&server.client, cluster, is_healthy)).await {
            Ok(lock) => self.lock = lock.command.into_iter().chain(lock.reservations).collect(),
            Err(error) => self.skip("the maintenance lock", error.message),
        }
    }

    fn add_backup(&mut self, cluster: &Cluster) {
        match crate::backup::of(cluster).next() {
            Some(_) => self.notes.extend(crate::backup::note(cluster)),
            None => self.skip("the backup", "no member that answers is Quorate with --backup-to"),
        }
    }

    fn add_way_back(&mut self, cluster: &Cluster) {
        let known = || cluster.members.iter().filter_map(|it| Some((it, it.metrics.as_ref()?)));
        let names = |wanted: &dyn Fn(&Member, &super::Metrics) -> bool| {
            let found = known().filter(|(member, metrics)| wanted(member, metrics));
            Vec::from_iter(found.map(|(member, _)| member.called())).join(", ")
        };
        if cluster.members.iter().all(|it| it.program().is_some() && !it.runs_quorate()) {
            return;
        }
        if known().count() < cluster.members.len() && !known().any(|(_, it)| it.signs.holds_version)
        {
            return self
                .skip("the way back to etcd", "a member without metrics may hold the version");
        }
        let Some(version) = cluster.version().map(str::to_owned) else {
            return self.skip("the way back to etcd", "the cluster has no version yet");
        };
        let runs_it = |member: &Member| {
            member.status.as_ref().is_some_and(|it| it.version.starts_with(&format!("{version}.")))
        };
        let holders = names(&|_, metrics| metrics.signs.holds_version);
        let etcds = names(&|member, metrics| metrics.product == "etcd" && runs_it(member));
        let is_newest = known().any(|(member, it)| it.product != "etcd" && runs_it(member));
        let is_downgrading =
            known().any(|(member, _)| member.status.as_ref().is_some_and(|it| it.is_downgrading));
        let has_v2_keys = known().any(|(_, metrics)| metrics.signs.has_v2_keys);
        let mut text = if is_newest && has_v2_keys {
            format!(
                "The cluster version is {version}, and the store has keys of the v2 API, which \
                 etcd {version} refuses. No etcd can take the data back until they are deleted."
            )
        } else if is_newest {
            format!(
                "The cluster version is {version}. etcd {version} can take the data back, but an \
                 older etcd needs a downgrade."
            )
        } else if is_downgrading {
            format!("The way back to etcd {version} is open: a downgrade is under way.")
        } else if !holders.is_empty() {
            format!("The way back to etcd {version} is open: the version is held by {holders}.")
        } else if !etcds.is_empty() {
            format!(
                "The way back to etcd {version} is open only while etcd runs on {etcds}. To keep \
                 it, remove --hold-cluster-version=false from the other members."
            )
        } else {
            format!("The way back to etcd {version} is closing: no member holds the version.")
        };
        let others = names(&|_, it| it.product != "etcd" && !it.signs.holds_version);
        if !holders.is_empty() && !others.is_empty() {
            text += &format!(" It is not held by {others}.");
        }
        let converted = names(&|_, it| it.engine.as_ref().is_some_and(|engine| engine != "bbolt"));
        if !converted.is_empty() {
            text += &format!(" etcd reads only the engine bbolt, so convert {converted} first.");
        }
        if !holders.is_empty() {
            text += &under_the_hold(&version);
        }
        let is_kept = is_downgrading || !(holders.is_empty() && etcds.is_empty());
        let open = is_kept && !(is_newest && has_v2_keys);
        self.way_back = Some(WayBack { open, cluster_version: version, text });
    }

    /// Compares the members' hashes. They are requested one at a time, so that the other members
    /// keep applying writes.
    async fn compare_hashes(&mut self, access: &Access, roster: &Roster, cluster: &Cluster) {
        let proof = cluster.health.proofs.iter().find(|proof| proof.claim == Claim::Revisions);
        if proof.is_some_and(|proof| proof.verdict == Verdict::Refuted) {
            let reason = "the members differ, and may still be equal at their lowest revision";
            return self.skip("the hashes", reason);
        }
        let statuses = cluster.inside().map(|(_, status)| status);
        if statuses.clone().count() < 2 {
            return self.skip("equal data on all members", "it takes two members that answer");
        }
        let revision = statuses.map(|status| status.revision).min().unwrap_or_default();
        // Hashes can be compared only at equal compact revisions.
        let mut groups = BTreeMap::<i64, Vec<(String, u32)>>::new();
        let members = roster.members.iter().zip(&cluster.members);
        let is_inside = |member: &Member| cluster.inside().any(|(it, _)| it.id == member.id);
        for (listed, member) in members.filter(|(_, member)| is_inside(member)) {
            match hash_of(access, listed, revision).await {
                Ok(reply) => {
                    let group = groups.entry(reply.compact_revision).or_default();
                    group.push((member.called(), reply.hash));
                }
                Err(error) => self.skip(format!("the hash of {}", member.called()), error.message),
            }
        }
        groups.values().for_each(|hashes| self.judge_hashes(revision, hashes));
    }

    fn judge_hashes(&mut self, revision: i64, hashes: &[(String, u32)]) {
        let listed = Vec::from_iter(hashes.iter().map(|(name, hash)| format!("{name} {hash}")));
        let listed = listed.join(", ");
        if let [(name, _)] = hashes {
            let reason = "no other member has answered with the same compact revision";
            self.skip(format!("the hash of {name}"), reason);
        } else if hashes.iter().all(|(_, hash)| *hash == hashes[0].1) {
            self.notes.push(format!("The hashes are equal at revision {revision}: {listed}."));
        } else {
            self.problems.push(critical(
                format!("Members hold different data at revision {revision}: {listed}"),
                "Save a snapshot from each side. Then replace the members whose hash differs from \
                 that of the majority.",
            ));
        }
    }

    /// Adds the largest prefixes to the report. Returns the bytes of all current keys and values,
    /// if this user may read them all.
    async fn add_prefixes(&mut self, access: &Access, cluster: &Cluster) -> Option<u64> {
        let request = UsageRequest {
            keys: Keys::Prefix(Default::default()),
            delimiter: "/".into(),
            // This depth reaches `/registry/pods/`.
            depth: 3,
            limit: PREFIXES_SHOWN as u32,
            ..UsageRequest::default()
        };
        let usage = match access.inspector().usage(&request).await {
            Ok(usage) => usage,
            Err(error) => {
                self.skip("the largest prefixes", error.to_string());
                return None;
            }
        };
        if usage.restricted {
            self.skip("some prefixes", "this user may not read them");
        }
        let prefixes = &mut self.largest_prefixes;
        add_deepest(&usage.total, prefixes);
        prefixes.sort_by_key(|prefix| std::cmp::Reverse(prefix.bytes));
        prefixes.truncate(PREFIXES_SHOWN);
        let quota = cluster.members.iter().filter_map(|it| it.status.as_ref()?.quota).min();
        if let (Some(Prefix { prefix, bytes, .. }), Some(quota)) = (prefixes.first(), quota)
            && !prefix.is_empty()
            && *bytes > quota as u64 / 4
        {
            let percent = 100.0 * *bytes as f64 / quota as f64;
            let problem = warning(
                format!("The prefix \"{prefix}\" takes {percent:.0} % of the space quota"),
                "Its old revisions come on top. Delete the keys that are not needed, or raise \
                 --quota-backend-bytes.",
            );
            self.problems.push(problem.command("du --largest"));
        }
        (!usage.restricted).then_some(usage.total.bytes)
    }
}

/// Calls `HashKV` once: at one of the member's URLs, and without a retry.
async fn hash_of(
    access: &Access,
    listed: &Listed,
    revision: i64,
) -> Result<pb::HashKvResponse, Error> {
    let asked = listed.ask(
        access,
        |server| server.client.call(methods::STATUS, &pb::StatusRequest {}),
        |status| status.header,
    );
    let once = Method::new(methods::HASH_KV.path());
    Ok(asked.await?.1.client.call(once, &pb::HashKvRequest { revision }).await?)
}

/// Says what the hold of the cluster version `version` restricts, and how it ends.
fn under_the_hold(version: &str) -> String {
    let at_this_version = match version {
        "3.4" => {
            "With no etcd left, new passwords are refused, unless --hold-cluster-version=true lets \
             them enter the WAL in clear. "
        }
        "3.5" => "",
        _ => "The cluster does not begin to serve the v2 API. ",
    };
    format!(
        " Under the hold, at most 1,000 leases expire in a second, and a transaction may not put a \
         key that it has deleted by an open-ended range. {at_this_version}To end the hold, \
         restart each member with --hold-cluster-version=false."
    )
}

/// Adds a directory to `found`, or recursively its children if they account for most of its size.
fn add_deepest(directory: &Directory, found: &mut Vec<Prefix>) {
    let Directory { prefix, keys, bytes, children, .. } = directory;
    if children.iter().map(|child| child.bytes).sum::<u64>() > bytes / 2 {
        children.iter().for_each(|child| add_deepest(child, found));
    } else {
        found.push(Prefix {
            prefix: prefix.escape_ascii().to_string(),
            keys: *keys,
            bytes: *bytes,
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hash_counts_only_beside_another() {
        let judged = |hashes: &[u32]| {
            let mut report = Report::default();
            report.judge_hashes(9, &Vec::from_iter(hashes.iter().map(|it| ("m".to_owned(), *it))));
            (report.problems.len(), report.notes.len(), report.unchecked.len())
        };
        assert_eq!(judged(&[1, 1, 2]), (1, 0, 0));
        assert_eq!(judged(&[1, 1]), (0, 1, 0));
        assert_eq!(judged(&[1]), (0, 0, 1));
    }
}
