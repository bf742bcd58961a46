//! Finds problems that need action although they refute no claim of `verdict/`. Thresholds and
//! advice follow docs/operations/alerts.md.

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;

use crate::Id;
use crate::metrics::{Certificate, InvalidCertificate, Signs};
use crate::{Cluster, Member, Metrics, limits, trends};

pub(super) const MIB: f64 = (1 << 20) as f64;
const DAY: f64 = 86400.0;
const CERTIFICATE_DAYS: f64 = 7.0;
/// A CA's expiry is reported earlier, because rotating it takes three rounds over all members and
/// clients.
const CA_DAYS: f64 = 30.0;
/// After a write has been pending for this long, a strict audit log refuses requests.
const AUDIT_PENDING_SECONDS: f64 = 5.0;
const LIMIT_SHARE: f64 = 0.85;
const REFUSAL_RECENT_SECONDS: f64 = 300.0;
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
    /// The first of `commands`.
    command: Option<Vec<String>>,
    /// The arguments of each `quorate ctl` to run, in order.
    pub commands: Vec<Vec<String>>,
}

impl Problem {
    pub(super) fn add_command(&mut self, words: &str) {
        self.add_words(words.split(' '));
    }

    /// Adds a command with words that a member has reported, and that may contain spaces.
    pub(super) fn add_words<'a>(&mut self, words: impl IntoIterator<Item = &'a str>) {
        self.commands.push(words.into_iter().map(str::to_owned).collect());
        self.command = self.commands.first().cloned();
    }

    pub(super) fn command(mut self, words: &str) -> Self {
        self.add_command(words);
        self
    }

    pub(super) fn of(self, member: &Member) -> Self {
        Problem { member: Some(member.id), ..self }
    }
}

pub(super) fn warning(title: impl Into<String>, advice: impl Into<String>) -> Problem {
    let (severity, title, advice) = (Severity::Warning, title.into(), advice.into());
    Problem { severity, member: None, title, advice, command: None, commands: Vec::new() }
}

pub(super) fn critical(title: impl Into<String>, advice: impl Into<String>) -> Problem {
    Problem { severity: Severity::Critical, ..warning(title, advice) }
}

/// Leaves a compaction only to the first problem that advises it, because a second one would fail.
pub(super) fn compact_once(problems: &mut [Problem]) {
    let mut is_first = true;
    for problem in problems {
        problem.commands.retain(|words| words[0] != "compaction" || std::mem::take(&mut is_first));
    }
}

pub(super) fn of(cluster: &Cluster) -> Vec<Problem> {
    let mut found = crate::backup::problems(cluster);
    found.extend(of_versions(cluster));
    found.extend(trends::of(cluster));
    found.extend(of_limits(cluster).0);
    for member in &cluster.members {
        let Some(metrics) = &member.metrics else { continue };
        let (name, now, mut own) = (member.called(), cluster.time as f64 / 1000.0, Vec::new());
        of_metrics(&name, metrics, now, &mut own);
        of_certificates(&name, metrics, now, &mut own);
        found.extend(own.into_iter().map(|problem| problem.of(member)));
    }
    found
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

/// Returns the problems, and notes on the rules that only do what they are for: those that warn,
/// and those that block.
pub(super) fn of_limits(cluster: &Cluster) -> (Vec<Problem>, Vec<String>) {
    let mut by_digest = BTreeMap::<u32, Vec<String>>::new();
    let (mut fullest, mut refusing) = (BTreeMap::<_, f64>::new(), BTreeSet::new());
    let since = cluster.time as f64 / 1000.0 - REFUSAL_RECENT_SECONDS;
    for member in &cluster.members {
        let Some(own) = member.metrics.as_ref().map(|it| &it.signs.limits) else { continue };
        by_digest.entry(own.digest).or_default().push(member.called());
        for ((rule, limit), used) in own.used.iter().filter(|(_, used)| **used >= LIMIT_SHARE) {
            let most = fullest.entry((rule, limit, own.warning.contains(rule))).or_default();
            *most = most.max(*used);
        }
        let recent = own.last_refusals.iter().filter(|(_, at)| **at > since).map(|(rule, _)| rule);
        let enforced = recent.filter(|rule| !own.warning.contains(*rule));
        refusing.extend(enforced.map(|rule| (rule, own.blocking.contains(rule))));
    }
    let (mut found, mut notes) = (Vec::new(), Vec::new());
    if let Some(title) = limits::difference(&by_digest) {
        let advice = "A client gets around a limit through a member that lacks it. The console's card \
                      on limits and the command below show who has which rule. Give all members the \
                      same --limits-file, and repeat `limit add` for a new one. etcd enforces none.";
        found.push(warning(title, advice).command("limit list"));
    }
    let advice = "See which prefix or client it is: in the console's cards on clients and limits, or \
                  with the command below. Stop that program or delete its keys, or else raise the \
                  limit.";
    for ((rule, limit, only_warns), used) in fullest {
        let title = format!("The rule {rule} is at {:.0} % of its {limit}", (100.0 * used).floor());
        match only_warns {
            true => notes.push(format!("{title}. It only warns, and refuses nothing.")),
            false => found.push(warning(title, advice).command("limit list")),
        }
    }
    for (rule, blocks) in refusing {
        let title = format!("The rule {rule} has refused requests in the last 5 minutes");
        match blocks {
            true => notes.push(format!(
                "{title}, because it is a block. Stop or repair that program before the block ends."
            )),
            false => found.push(warning(title, advice).command("limit list")),
        }
    }
    (found, notes)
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
    found.extend(of_audit_log(name, &metrics.signs, now));
    if let Some((disk, quota)) = metrics.signs.disk.zip(metrics.signs.physical_quota)
        && disk.data.size < quota
    {
        found.push(warning(
            format!("The disk of {name} is smaller than its quotas need"),
            format!(
                "It has {:.0} MiB, and the engine's files may grow to {:.0} MiB. Enlarge it, or \
                 lower --quota-backend-bytes and --quota-physical-bytes.",
                disk.data.size / MIB,
                quota / MIB
            ),
        ));
    }
    if metrics.engine.as_deref() == Some("memory") {
        found.push(warning(
            format!("{name} runs the memory engine"),
            "Its WAL grows without bound. Start it with --engine redb.",
        ));
    }
    let repaired = metrics.repair.as_ref().filter(|it| !it.in_progress).and_then(|it| it.last);
    if repaired.is_some_and(|last| now - last < REPAIR_RECENT_SECONDS) {
        found.push(warning(
            format!("{name} was repaired in the last hour"),
            "Unless you have replaced its volume, check disk and memory: journalctl -k, smartctl -a.",
        ));
    }
}

fn of_expiry(which: &str, days: f64, warning_days: f64, advice: &str) -> Option<Problem> {
    Some(match days {
        ..0.0 => critical(format!("{which} has expired"), advice),
        ..1.0 => critical(format!("{which} expires within a day"), advice),
        _ if days < warning_days => {
            warning(format!("{which} expires within {} days", days.ceil()), advice)
        }
        _ => return None,
    })
}

fn of_certificates(name: &str, metrics: &Metrics, now: f64, found: &mut Vec<Problem>) {
    let days = |certificate: &Certificate| (certificate.expires - now) / DAY;
    let own = |r#use: &str, side: &str| {
        format!("The {} certificate of {name} for the {side} side", r#use)
    };
    let rotate =
        "Write the new certificate and key in place of the old files. No restart is needed.";
    for it in &metrics.certificates {
        found.extend(of_expiry(&own(&it.r#use, &it.side), days(it), CERTIFICATE_DAYS, rotate));
    }
    for InvalidCertificate { side, r#use, reason } in &metrics.signs.invalid {
        let flaw = match reason.as_str() {
            "dates" if metrics.certificates.iter().any(|it| days(it) < 0.0) => continue,
            "dates" => "is not valid yet",
            "name" => "does not name the host of its advertised URLs",
            "usage" => "lacks the key usage for that",
            "signature" => "is signed with SHA-1 or MD5",
            "issuer" => "does not fit its own CA file",
            _ => "is invalid",
        };
        let advice = format!("New connections would refuse it, and its log says why. {rotate}");
        found.push(warning(format!("{} {flaw}", own(r#use, side)), advice));
    }
    if let Some(ca) = &metrics.signs.ca_expiry {
        let whose = if ca.r#use == "remote" { "a client of " } else { "" };
        let which = format!("A CA above the certificate of {whose}{name} on the {} side", ca.side);
        let advice = "All certificates below it end with it. Rotate the CA, as \
                      docs/operations/certificates.md describes.";
        found.extend(of_expiry(&which, days(ca), CA_DAYS, advice));
    }
    if let Some(remote) = &metrics.signs.remote_expiry {
        let which = format!("The certificate of a {} of {name}", remote.side);
        let advice = "The member's log names it: look for `expires soon`. Renew it, and let its \
                      owner connect again.";
        found.extend(of_expiry(&which, days(remote), CERTIFICATE_DAYS, advice));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_support::{NOW, healthy};

    /// Returns the problem titles of a three-member cluster whose first member has these `metrics`.
    fn titles(metrics: &str, change: impl FnOnce(&mut Cluster)) -> Vec<String> {
        let mut cluster = healthy(3, metrics);
        change(&mut cluster);
        cluster.judge();
        cluster.problems.into_iter().map(|problem| problem.title).collect()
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
        let disk = "quorate_disk_size_bytes{dir=\"data\"} 100\nquorate_disk_free_bytes{dir=\"data\"} 40\n\
             quorate_disk_snapshot_room_bytes 24\nquorate_disk_missing_bytes 0";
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
            (
                "quorate_backup_enabled 1\nquorate_backup_rival_histories 1",
                "A restore from the backup would ask which history is meant",
            ),
            ("quorate_tls_files_unusable 1", "m1 cannot read a changed TLS file"),
            ("quorate_engine_info{engine=\"memory\"} 1", "m1 runs the memory engine"),
            (&format!("{expiry} 1000100"), &format!("{certificate} expires within a day")),
            ("quorate_disk_stalled 1", "The WAL disk of m1 is stalled"),
            (
                "quorate_disk_stalled 1\nquorate_data_disk_stalled 1",
                "The data disk of m1 is stalled",
            ),
            ("quorate_wal_lag_seconds 0.2", "The WAL disk of m1 is 200 ms behind the quorum"),
            (&format!("{disk}\nquorate_disk_room_bytes 14"), "The disk of m1 is nearly full"),
            (
                &format!("{disk}\nquorate_disk_room_bytes 16\nquorate_quota_physical_bytes 101"),
                "The disk of m1 is smaller than its quotas need",
            ),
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
            (
                "quorate_tls_certificate_invalid{side=\"peer\",use=\"server\",reason=\"issuer\"} 1",
                &format!("{certificate} does not fit its own CA file"),
            ),
            (
                "quorate_tls_ca_expiry_timestamp_seconds{side=\"peer\",use=\"server\"} 3000000",
                "A CA above the certificate of m1 on the peer side expires within 24 days",
            ),
            (
                "quorate_tls_remote_certificate_expiry_timestamp_seconds{side=\"client\"} 1200000",
                "The certificate of a client of m1 expires within 3 days",
            ),
            (&format!("{expiry} 999999"), &format!("{certificate} has expired")),
            (&format!("{expiry} 1200000"), &format!("{certificate} expires within 3 days")),
        ] {
            assert_eq!(titles(metrics, |_| ()), [title]);
        }
    }

    #[test]
    fn limits_that_are_nearly_full_refuse_or_differ_are_problems() {
        let used = "quorate_limit_used_ratio{limit=\"max-bytes\",rule=\"pods\"}";
        let refusal = "quorate_limit_last_refusal_timestamp_seconds{rule=\"pods\"}";
        assert!(titles(&format!("{used} 0.84\n{refusal} {}", NOW - 301), |_| ()).is_empty());
        for (metrics, title) in [
            (&*format!("{used} 0.85"), "The rule pods is at 85 % of its max-bytes"),
            (
                &format!("{refusal} {NOW}"),
                "The rule pods has refused requests in the last 5 minutes",
            ),
            ("quorate_limit_file_unusable 1", "m1 cannot use its changed limits file"),
            (
                "quorate_limit_rules_digest 4.2e+09",
                "The members enforce different limits: none on m2, m3; some rules on m1",
            ),
        ] {
            assert_eq!(titles(metrics, |_| ()), [title]);
        }
    }

    #[test]
    fn a_rule_that_only_warns_or_blocks_is_a_note() {
        let counts = |modes: &[(&str, &str)]| {
            let info = |(rule, mode): &(&str, &str)| {
                format!("quorate_limit_rule_info{{mode=\"{mode}\",rule=\"{rule}\"}} 1\n")
            };
            let page = format!(
                "{}quorate_limit_used_ratio{{limit=\"max-keys\",rule=\"trial\"}} 2\n\
                 quorate_limit_last_refusal_timestamp_seconds{{rule=\"flood\"}} {NOW}",
                String::from_iter(modes.iter().map(info))
            );
            let (problems, notes) = of_limits(&healthy(3, &page));
            (problems.len(), notes.len())
        };
        assert_eq!(counts(&[]), (2, 0));
        assert_eq!(counts(&[("trial", "warn"), ("flood", "block")]), (0, 2));
        assert_eq!(counts(&[("trial", "warn"), ("trial", "enforce")]), (2, 0));
    }

    #[test]
    fn mixed_versions_are_a_problem_also_without_metrics() {
        let mixed = titles("", |cluster| {
            cluster.members[1].metrics = None;
            cluster.members[1].status.as_mut().unwrap().version = "3.5.18".to_owned();
        });
        assert_eq!(mixed, ["The members run different versions: Quorate 0.5.0, etcd 3.5.18"]);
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
                for member in &mut cluster.members {
                    let status = member.status.as_mut().unwrap();
                    (status.revision, status.db_size_in_use) = (500_000, 30);
                }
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
}
