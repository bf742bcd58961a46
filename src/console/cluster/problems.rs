//! What is wrong with a cluster, and what to do. Thresholds and advice follow docs/operations/alerts.md.

use serde::Serialize;

use super::metrics::Signs;
use super::{Alarm, Cluster, Member, Metrics, State, Status, trends};
use crate::json::Id;

const QUOTA_SHARE: f64 = 0.85;
/// From here on, a member refuses writes. Less may only be the time between two statuses.
const LAG_ENTRIES: u64 = 5000;
const DAY: f64 = 86400.0;
const CERTIFICATE_DAYS: f64 = 7.0;
const UNSHIPPED_SECONDS: f64 = 60.0;
const UNCHECKED_SECONDS: f64 = 3.0 * 3600.0;
/// From here on, a strict audit log refuses requests.
const AUDIT_PENDING_SECONDS: f64 = 5.0;
const REPAIR_RECENT_SECONDS: f64 = 3600.0;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Severity {
    Critical,
    Warning,
}

#[derive(Serialize)]
pub struct Problem {
    pub severity: Severity,
    member: Option<Id>,
    pub title: String,
    pub advice: String,
    /// Arguments of `quorate ctl`.
    pub command: Option<Vec<&'static str>>,
}

impl Problem {
    pub(super) fn command(self, words: &'static str) -> Self {
        Problem { command: Some(words.split(' ').collect()), ..self }
    }
}

pub(super) fn warning(title: impl Into<String>, advice: impl Into<String>) -> Problem {
    let (title, advice) = (title.into(), advice.into());
    Problem { severity: Severity::Warning, member: None, title, advice, command: None }
}

pub(super) fn critical(title: impl Into<String>, advice: impl Into<String>) -> Problem {
    Problem { severity: Severity::Critical, ..warning(title, advice) }
}

impl Member {
    pub(super) fn called(&self) -> String {
        if self.name.is_empty() { format!("Member {}", self.id) } else { self.name.clone() }
    }
}

/// The worst first.
pub(super) fn of(cluster: &Cluster) -> Vec<Problem> {
    let mut found = Vec::from_iter(of_quorum(cluster).into_iter().chain(of_backup(cluster)));
    found.extend(cluster.alarms.iter().map(|alarm| of_alarm(cluster, alarm)));
    found.extend(of_versions(cluster));
    found.extend(trends::of(cluster));
    for member in &cluster.members {
        let (name, mut own) = (member.called(), Vec::new());
        if member.state == State::Down {
            own.push(warning(
                format!("{name} is down"),
                "Read its log, and start it. If its machine is lost, remove the member and add a new one.",
            ));
        }
        if let Some(status) = &member.status {
            of_status(cluster, member, status, &mut own);
        }
        if let Some(metrics) = &member.metrics {
            of_metrics(&name, metrics, cluster.time as f64 / 1000.0, &mut own);
        }
        found.extend(own.into_iter().map(|problem| Problem { member: Some(member.id), ..problem }));
    }
    found.sort_by_key(|problem| problem.severity);
    found
}

fn of_quorum(cluster: &Cluster) -> Option<Problem> {
    let voters = || cluster.members.iter().filter(|member| !member.learner);
    let (all, down) = (voters().count(), voters().filter(|it| it.state == State::Down).count());
    let quorum = all / 2 + 1;
    let has_answers = cluster.members.iter().any(|member| member.status.is_some());
    if all - down < quorum || has_answers && cluster.leader.is_none() {
        let indexes = voters().filter_map(|it| Some((it.called(), it.status.as_ref()?.raft_index)));
        return Some(no_quorum(&format!("{quorum} of the {all} voters"), indexes));
    }
    (down > 0 && all - down == quorum).then(|| {
        critical(
            "One more failure stops the cluster",
            "Bring the missing members back before you restart or upgrade any other.",
        )
    })
}

/// `indexes` has the name and the commit index of each voter that answers.
pub(super) fn no_quorum(needed: &str, indexes: impl Iterator<Item = (String, u64)>) -> Problem {
    let survivor = indexes.max_by_key(|(_, index)| *index).map(|(name, index)| {
        format!(
            "recover from {name}, which has the highest raft index ({index}) of the voters that \
             answer: "
        )
    });
    critical(
        "The cluster has no quorum, or no leader",
        format!(
            "Writes and linearizable reads fail. {needed} have to run and reach each other. If \
             they are lost for good, {}see docs/operations/recovery.md.",
            survivor.unwrap_or_default()
        ),
    )
}

impl Member {
    /// Returns the program and its release, such as `etcd 3.5.18`.
    pub(super) fn program(&self) -> Option<String> {
        let (status, metrics) = (self.status.as_ref()?, self.metrics.as_ref()?);
        Some(match metrics.product {
            "etcd" => format!("etcd {}", status.version),
            _ => format!("Quorate {}", metrics.signs.release.as_deref().unwrap_or("up to 0.3.0")),
        })
    }
}

fn of_versions(cluster: &Cluster) -> Option<Problem> {
    let mut programs: Vec<_> = cluster.members.iter().filter_map(Member::program).collect();
    programs.sort();
    programs.dedup();
    (programs.len() > 1).then(|| {
        warning(
            format!("The members run different versions: {}", programs.join(", ")),
            "This is normal during an upgrade or a migration. Otherwise, upgrade the older members, \
             one at a time.",
        )
    })
}

fn of_alarm(cluster: &Cluster, Alarm { member, alarm }: &Alarm) -> Problem {
    let named = cluster.members.iter().find(|listed| listed.id == *member);
    let name = named.map_or_else(|| format!("member {member}"), Member::called);
    let problem = match alarm.as_str() {
        "NOSPACE" => critical(
            format!("The cluster refuses writes: {name} has no space"),
            "Delete keys that are not needed, compact, and defragment. Then disarm the alarm, unless the \
             member has done so itself.",
        )
        .command("alarm disarm"),
        "CORRUPT" => critical(
            format!("The data of {name} differs from that of the others"),
            "Save a snapshot from a member with the common hash. Then replace this member, and disarm the \
             alarm.",
        )
        .command("endpoint hashkv --cluster"),
        _ => critical(format!("{name} has raised the alarm {alarm}"), "Read its log.")
            .command("alarm list"),
    };
    Problem { member: named.map(|member| member.id), ..problem }
}

fn of_backup(cluster: &Cluster) -> Option<Problem> {
    let backups = || {
        let metrics = cluster.members.iter().filter_map(|member| member.metrics.as_ref());
        metrics.filter_map(|metrics| metrics.backup.as_ref()).filter(|backup| backup.enabled)
    };
    let age = backups().map(|backup| backup.unshipped_age_seconds).fold(0.0, f64::max);
    if age > UNSHIPPED_SECONDS {
        return Some(warning(
            format!("The backup is {age:.0} s behind"),
            "Newer writes would be lost with the cluster. Read the leader's log, and check that it can \
             write to the backup's location.",
        ));
    }
    let checked = backups().filter(|backup| backup.shipping).find_map(|backup| backup.last_check);
    if checked.is_some_and(|time| cluster.time as f64 / 1000.0 - time > UNCHECKED_SECONDS) {
        return Some(warning(
            "The backup has passed no check for hours",
            "It may not restore. Read the leader's log, and run `quorate utl backup verify --newest`.",
        ));
    }
    if backups().any(|backup| backup.flaws > 0.0) {
        return Some(warning(
            "An object of the backup was lost or damaged",
            "A new snapshot protects the newest state, and `quorate utl backup verify` shows which earlier \
             moments are lost. Find out what else changes the backup's location.",
        ));
    }
    backups().any(|backup| backup.gaps > 0.0).then(|| {
        warning(
            "The backup has a gap",
            "Moments within it cannot be restored; later ones can. `quorate utl backup list` shows it. \
             Find out why the backup's location was unreachable.",
        )
    })
}

fn of_status(cluster: &Cluster, member: &Member, status: &Status, found: &mut Vec<Problem>) {
    let name = member.called();
    if status.leader.is_none() && cluster.leader.is_some() {
        found.push(warning(
            format!("{name} has no leader"),
            "Check the network between it and the others, and their peer certificates.",
        ));
    }
    if status.lag > LAG_ENTRIES {
        found.push(warning(
            format!("{name} is {} entries behind", status.lag),
            "Its reads and watch events are late. Unless it has just started, check its CPU, disk and \
             network.",
        ));
    }
    let gauge = member.metrics.as_ref().and_then(|metrics| metrics.gauges.get("quotaUsedBytes"));
    let used = gauge.copied().unwrap_or(status.db_size as f64);
    let share = status.quota.map_or(0.0, |quota| used / quota as f64);
    if share > QUOTA_SHARE {
        found.push(
            warning(
                format!("{name} uses {:.0} % of its space quota", share * 100.0),
                "At 100 %, the cluster refuses writes. Delete keys that are not needed, compact and \
                 defragment, or raise --quota-backend-bytes.",
            )
            .command("du"),
        );
    }
}

fn of_audit_log(name: &str, signs: &Signs, now: f64) -> Option<Problem> {
    if signs.audit_pending_since.is_some_and(|since| now - since > AUDIT_PENDING_SECONDS) {
        return Some(critical(
            format!("{name} cannot write its audit log"),
            "It drops lines, or with --audit-log-strict refuses requests. Free or repair the disk \
             of --audit-log; no restart is needed.",
        ));
    }
    let advice = "The disk of --audit-log is or was full or too slow; the member's log says when. \
                  This notice stays until the member restarts.";
    if signs.audit_refused {
        return Some(warning(
            format!("{name} has refused requests that it could not audit"),
            advice,
        ));
    }
    signs.audit_dropped.then(|| warning(format!("The audit log of {name} lacks lines"), advice))
}

fn of_metrics(name: &str, metrics: &Metrics, now: f64, found: &mut Vec<Problem>) {
    let signs = &metrics.signs;
    found.extend(of_audit_log(name, signs, now));
    if signs.physical_share > QUOTA_SHARE {
        found.push(
            warning(
                format!("The files of {name} are close to --quota-physical-bytes"),
                "At the limit, the cluster refuses writes. Compact, and defragment.",
            )
            .command("defrag --cluster"),
        );
    }
    if signs.disk_stalled {
        found.push(critical(
            format!("The WAL disk of {name} is stalled"),
            "Look for disk errors and other load: journalctl -k, iostat -x 1.",
        ));
    }
    if signs.data_differs {
        found.push(critical(
            format!("{name} has found that members hold different data"),
            "Save a snapshot from each side, and see QuorateMembersDiffer in \
             docs/operations/alerts.md.",
        ));
    }
    if signs.tls_files_unusable {
        found.push(warning(
            format!("{name} cannot read a changed TLS file"),
            "Its log has the reason. Write the correct file; no restart is needed.",
        ));
    }
    if metrics.engine.as_deref() == Some("memory") {
        found.push(warning(
            format!("{name} runs the memory engine"),
            "Its WAL grows without bound. Start it with --engine redb.",
        ));
    }
    match &metrics.repair {
        Some(repair) if repair.in_progress => found.push(critical(
            format!("{name} has corrupt files"),
            "It repairs itself from a peer. If this lasts, its log says what the repair waits for.",
        )),
        Some(repair) if repair.last.is_some_and(|last| now - last < REPAIR_RECENT_SECONDS) => {
            found.push(warning(
                format!("{name} was repaired in the last hour"),
                "Unless you have replaced its volume, check disk and memory: journalctl -k, smartctl -a.",
            ));
        }
        _ => {}
    }
    for certificate in &metrics.certificates {
        let which = format!(
            "The {} certificate of {name} for the {} side",
            certificate.r#use, certificate.side
        );
        let advice =
            "Write the new certificate and key in place of the old files. No restart is needed.";
        match (certificate.expires - now) / DAY {
            ..0.0 => found.push(critical(format!("{which} has expired"), advice)),
            ..1.0 => found.push(critical(format!("{which} expires within a day"), advice)),
            days @ ..CERTIFICATE_DAYS => {
                found.push(warning(format!("{which} expires within {} days", days.ceil()), advice));
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: u64 = 1_000_000;

    /// The titles of the problems of three members, the first of which has this page of metrics.
    fn titles(metrics: &str, change: impl FnOnce(&mut Cluster)) -> Vec<String> {
        let member = |id| Member {
            id: Id(id),
            name: format!("m{id}"),
            peer_urls: Vec::new(),
            client_urls: Vec::new(),
            learner: false,
            state: State::Up,
            note: None,
            status: Some(Status { leader: Some(Id(1)), quota: Some(100), ..Status::default() }),
            metrics: (id == 1)
                .then(|| Metrics::read(&format!("quorate_db_live_bytes 0\n{metrics}"))),
        };
        let mut cluster = Cluster {
            id: Id(9),
            time: NOW * 1000,
            revision: 1,
            leader: Some(Id(1)),
            members: (1..=3).map(member).collect(),
            alarms: Default::default(),
            problems: Vec::new(),
        };
        change(&mut cluster);
        of(&cluster).into_iter().map(|problem| problem.title).collect()
    }

    #[test]
    fn each_sign_in_the_metrics_is_a_problem() {
        let expiry =
            "quorate_tls_certificate_expiry_timestamp_seconds{side=\"peer\",use=\"server\"}";
        let certificate = "The server certificate of m1 for the peer side";
        assert!(titles(&format!("{expiry} 2000000"), |_| ()).is_empty());
        assert!(titles("quorate_repair_last_timestamp_seconds 990000", |_| ()).is_empty());
        let pending = "quorate_audit_pending_since_timestamp_seconds";
        assert!(titles(&format!("{pending} 999999"), |_| ()).is_empty());
        for (metrics, title) in [
            (&*format!("{pending} 999990"), "m1 cannot write its audit log"),
            ("quorate_audit_lines_dropped_total 1", "The audit log of m1 lacks lines"),
            (
                "quorate_audit_requests_refused_total 1",
                "m1 has refused requests that it could not audit",
            ),
            ("quorate_db_live_bytes 90", "m1 uses 90 % of its space quota"),
            (
                "quorate_quota_physical_bytes 10\nquorate_db_physical_bytes 9",
                "The files of m1 are close to --quota-physical-bytes",
            ),
            ("quorate_tls_files_unusable 1", "m1 cannot read a changed TLS file"),
            ("quorate_engine_info{engine=\"memory\"} 1", "m1 runs the memory engine"),
            (&format!("{expiry} 1000100"), &format!("{certificate} expires within a day")),
            ("quorate_disk_stalled 1", "The WAL disk of m1 is stalled"),
            ("quorate_scrub_unrepaired 1", "m1 has corrupt files"),
            ("quorate_repair_last_timestamp_seconds 999000", "m1 was repaired in the last hour"),
            ("quorate_members_differ 1", "m1 has found that members hold different data"),
            (
                "quorate_backup_enabled 1\nquorate_backup_flaws_total 1",
                "An object of the backup was lost or damaged",
            ),
            (
                "quorate_backup_enabled 1\nquorate_backup_shipping 1\nquorate_backup_last_check_timestamp_seconds 9",
                "The backup has passed no check for hours",
            ),
            ("quorate_backup_enabled 1\nquorate_backup_gaps_total 1", "The backup has a gap"),
            (
                "quorate_backup_enabled 1\nquorate_backup_unshipped_age_seconds 90",
                "The backup is 90 s behind",
            ),
            (&format!("{expiry} 999999"), &format!("{certificate} has expired")),
            (&format!("{expiry} 1200000"), &format!("{certificate} expires within 3 days")),
        ] {
            assert_eq!(titles(metrics, |_| ()), [title]);
        }
    }

    #[test]
    fn only_voters_that_are_known_to_be_down_count_against_the_quorum() {
        let with = |states: [State; 2], learner| {
            titles("", |cluster| {
                cluster.members[2].learner = learner;
                cluster.members[1..]
                    .iter_mut()
                    .zip(states)
                    .for_each(|(it, state)| it.state = state);
            })
        };
        assert!(with([State::Unknown; 2], false).is_empty());
        assert_eq!(with([State::Up, State::Down], true), ["m3 is down"]);
        let one = with([State::Up, State::Down], false);
        assert_eq!(one, ["One more failure stops the cluster", "m3 is down"]);
        assert_eq!(with([State::Down; 2], false)[0], "The cluster has no quorum, or no leader");
    }

    #[test]
    fn lag_a_missing_leader_and_mixed_versions_are_problems() {
        let with = |change: fn(&mut Status)| {
            titles("", |cluster| change(cluster.members[1].status.as_mut().unwrap()))
        };
        assert_eq!(with(|status| status.lag = 6000), ["m2 is 6000 entries behind"]);
        assert_eq!(with(|status| status.leader = None), ["m2 has no leader"]);
        let mixed = titles("quorate_build_info{version=\"0.4.0\"} 1", |cluster| {
            cluster.members[1].metrics = Some(Metrics::read(""));
            cluster.members[1].status.as_mut().unwrap().version = "3.5.18".to_owned();
        });
        assert_eq!(mixed, ["The members run different versions: Quorate 0.4.0, etcd 3.5.18"]);
    }

    #[test]
    fn the_voter_with_the_highest_index_is_the_one_to_recover_from() {
        titles("", |cluster| {
            (cluster.leader, cluster.members[2].learner) = (None, true);
            for (member, index) in cluster.members.iter_mut().zip([8, 7, 9]) {
                member.status.as_mut().unwrap().raft_index = index;
            }
            assert!(of(cluster)[0].advice.contains("recover from m1, "));
        });
    }

    #[test]
    fn slow_fsyncs_and_frequent_elections_are_problems() {
        let fsyncs = |fast: u32, all: u32| {
            let name = "etcd_disk_wal_fsync_duration_seconds";
            titles(&format!("{name}_bucket{{le=\"0.128\"}} {fast}\n{name}_count {all}"), |_| ())
        };
        assert_eq!(fsyncs(980, 1000), ["The WAL fsyncs of m1 are slow: their p99 is above 128 ms"]);
        assert!(fsyncs(995, 1000).is_empty());
        assert!(fsyncs(9, 10).is_empty(), "too few to judge");

        let elections = |start: u64| {
            let seen = "etcd_server_leader_changes_seen_total 9";
            titles(&format!("{seen}\nprocess_start_time_seconds {start}"), |_| ())
        };
        let title = "Elections are frequent: m1 has seen 8 leader changes in 2 h";
        assert_eq!(elections(NOW - 7200), [title]);
        assert!(elections(0).is_empty());
    }

    #[test]
    fn a_history_that_is_not_compacted_is_a_problem() {
        let with = |compacted: u32, keys: u32, puts: u32| {
            let metrics = format!(
                "etcd_debugging_mvcc_compact_revision {compacted}\n\
                 etcd_debugging_mvcc_keys_total {keys}\n\
                 etcd_mvcc_put_total {puts}\n\
                 process_start_time_seconds 0"
            );
            titles(&metrics, |cluster| {
                cluster.revision = 500_000;
                cluster.members[0].status.as_mut().unwrap().db_size_in_use = 30;
            })
        };
        assert_eq!(
            with(0, 10, 0),
            ["The history has never been compacted: it has 500000 revisions"]
        );
        assert!(with(0, 490_000, 0).is_empty(), "nearly all revisions are current");
        let title = "Compaction seems to have stopped: the history has 400000 revisions";
        assert_eq!(with(100_000, 10, 450_000), [title]);
        assert!(with(100_000, 10, 90_000_000).is_empty(), "the writes of about an hour");
    }

    #[test]
    fn an_alarm_names_its_member() {
        let errors = ["memberID:2 alarm:NOSPACE ", "etcdserver: no leader", "alarm:CORRUPT"];
        let found = titles("", |cluster| {
            cluster.alarms.extend(errors.into_iter().filter_map(Alarm::parse))
        });
        let corrupt = "The data of member 0 differs from that of the others";
        assert_eq!(found, [corrupt, "The cluster refuses writes: m2 has no space"]);
    }
}
