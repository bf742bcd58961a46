//! Extracts the metrics that the console uses from a member's `/metrics`. No other metrics are
//! exposed to the user.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::Serialize;

use crate::Id;
use crate::backup::Backup;
use crate::exposition::Page;
use crate::traffic;

const COUNTERS: [(&str, &str); 11] = [
    ("puts", "etcd_mvcc_put_total"),
    ("deletes", "etcd_mvcc_delete_total"),
    ("ranges", "etcd_mvcc_range_total"),
    ("txns", "etcd_mvcc_txn_total"),
    ("proposals", "etcd_server_proposals_committed_total"),
    ("proposalsFailed", "etcd_server_proposals_failed_total"),
    ("watchEvents", "etcd_debugging_mvcc_events_total"),
    ("leaderChanges", "etcd_server_leader_changes_seen_total"),
    ("cpuSeconds", "process_cpu_seconds_total"),
    ("receivedBytes", "etcd_network_client_grpc_received_bytes_total"),
    ("sentBytes", "etcd_network_client_grpc_sent_bytes_total"),
];

/// If a name is listed twice, the later metric wins if the member exports it.
const GAUGES: [(&str, &str); 11] = [
    ("keys", "etcd_debugging_mvcc_keys_total"),
    ("watchers", "etcd_debugging_mvcc_watcher_total"),
    ("slowWatchers", "etcd_debugging_mvcc_slow_watcher_total"),
    ("proposalsPending", "etcd_server_proposals_pending"),
    ("memoryBytes", "process_resident_memory_bytes"),
    ("compactRevision", "etcd_debugging_mvcc_compact_revision"),
    ("startTime", "process_start_time_seconds"),
    ("quotaUsedBytes", "etcd_mvcc_db_total_size_in_bytes"),
    ("quotaUsedBytes", "quorate_db_live_bytes"),
    ("storedBytes", "quorate_db_stored_bytes"),
    ("admissionWaiting", "quorate_admission_waiting"),
];

/// File systems of equal size are distinct if their free space differs by more than this.
const APART_BYTES: f64 = (16 << 20) as f64;

const HISTOGRAMS: [(&str, &str); 4] = [
    ("walFsync", "etcd_disk_wal_fsync_duration_seconds"),
    ("commit", "etcd_disk_backend_commit_duration_seconds"),
    ("request", "etcd_server_request_duration_seconds"),
    ("peerRoundTrip", "etcd_network_peer_round_trip_time_seconds"),
];

#[derive(Default, Serialize)]
pub struct Metrics {
    pub(super) product: &'static str,
    pub(super) engine: Option<String>,
    pub(super) counters: BTreeMap<&'static str, f64>,
    pub(super) gauges: BTreeMap<&'static str, f64>,
    pub(super) histograms: BTreeMap<&'static str, Histogram>,
    pub(super) certificates: Vec<Certificate>,
    pub(super) backup: Option<Backup>,
    pub(super) repair: Option<Repair>,
    #[serde(skip)]
    pub(super) signs: Signs,
}

/// Metrics that the UI does not chart, but that the health checks use.
#[derive(Default)]
pub(super) struct Signs {
    pub member: Option<Id>,
    pub identity: Identity,
    pub configured_peer_urls: Vec<String>,
    /// Whether it has started as the only member, although its `--initial-cluster` names others.
    pub started_alone: bool,
    /// The election timeout.
    pub election: Option<Duration>,
    /// The peers that the member is connected to.
    pub connected: Vec<Id>,
    /// One of these peers counts as connected, but its heartbeats do not arrive.
    pub unheard: Vec<Id>,
    pub traffic: Option<traffic::Sample>,
    /// Whether the last test handshake with each peer succeeded. etcd does not report this.
    pub reconnectable: BTreeMap<Id, bool>,
    /// The certificates of this member that others would refuse.
    pub invalid: Vec<InvalidCertificate>,
    /// The CA that expires first, with the `use` and `side` of its chain.
    pub ca_expiry: Option<Certificate>,
    /// The certificate that expires first among those of recent clients and peers.
    pub remote_expiry: Option<Certificate>,
    pub quota: Option<f64>,
    pub is_quota_off: bool,
    /// The share of `--quota-physical-bytes` that is used.
    pub physical_share: f64,
    pub physical_quota: Option<f64>,
    /// `None` for etcd, which does not report it.
    pub disk: Option<Disk>,
    /// Whether either disk is stalled or full, and whether that of the engine is stalled.
    pub disk_stalled: bool,
    pub data_disk_stalled: bool,
    pub has_probed_disks: bool,
    pub wal_lag_seconds: f64,
    /// The number of committed entries that are not in the member's WAL yet.
    pub unsynced_entries: u64,
    pub data_differs: bool,
    pub tls_files_unusable: bool,
    pub config_file_unusable: bool,
    /// The keys of the configuration file whose changes wait for a restart.
    pub restart_pending: Vec<String>,
    /// The Unix time at which the current write to the audit log began.
    pub audit_pending_since: Option<f64>,
    pub audit_dropped: bool,
    pub audit_refused: bool,
    /// The Quorate release.
    pub release: Option<String>,
    /// Major and minor version, such as `3.5`.
    pub cluster_version: Option<String>,
    pub holds_version: bool,
    pub has_v2_keys: bool,
    /// Whether it has refused a call that an older etcd allows.
    pub has_refusals: bool,
    pub would_found_alone: bool,
    /// Whether it was started with `--force-new-cluster`.
    pub is_forced: bool,
    /// Whether its next start would obey that flag, whoever has joined.
    pub would_force: bool,
    pub limits: Limits,
    pub transfers: Vec<Transfer>,
}

/// The random IDs of processes. etcd has none.
#[derive(Default)]
pub(super) struct Identity {
    pub own: Option<Id>,
    /// The processes that act as each connected peer.
    pub peers: BTreeMap<Id, Vec<Option<Id>>>,
}

impl Identity {
    fn read(page: &Page<'_>) -> Self {
        let mut peers = BTreeMap::<_, Vec<_>>::new();
        for sample in page.named("quorate_peer_process_info") {
            let id = |label| Id::parse(sample.label(label)?);
            if let Some((peer, process)) = id("peer").zip(id("process")) {
                peers.entry(peer).or_default().push(Id::some(process.0));
            }
        }
        let own = page.named("quorate_process_info").first();
        Identity { own: own.and_then(|it| Id::parse(it.label("process")?)), peers }
    }
}

/// A snapshot that a member sends or receives.
pub(super) struct Transfer {
    /// `None` if the member receives it.
    pub to: Option<Id>,
    pub bytes: f64,
    pub size: f64,
}

impl Transfer {
    fn read(page: &Page<'_>) -> Vec<Self> {
        let sizes = page.named("quorate_snapshot_transfer_size_bytes").iter();
        let transfers = sizes.filter(|size| size.value > 0.0).filter_map(|size| {
            let (direction, peer) = (size.label("direction"), size.label("peer"));
            let mut all = page.named("quorate_snapshot_transfer_bytes").iter();
            let bytes =
                all.find(|it| it.label("direction") == direction && it.label("peer") == peer)?;
            let to = Id::parse(peer?).filter(|_| direction == Some("send"));
            Some(Transfer { to, bytes: bytes.value, size: size.value })
        });
        transfers.collect()
    }
}

/// The limits by prefix, user and address. etcd has none.
#[derive(Default)]
pub(super) struct Limits {
    /// A digest of the rules, or 0 if there are none.
    pub digest: u32,
    pub file_unusable: bool,
    /// The used share of each limit, keyed by rule and setting.
    pub used: BTreeMap<(String, String), f64>,
    /// The Unix time of the last refusal of each rule.
    pub last_refusals: BTreeMap<String, f64>,
    /// The rules that only warn, and those that block.
    pub warning: BTreeSet<String>,
    pub blocking: BTreeSet<String>,
}

impl Limits {
    fn read(page: &Page<'_>) -> Self {
        let used = page.named("quorate_limit_used_ratio").iter().filter_map(|it| {
            Some(((it.label("rule")?.to_owned(), it.label("limit")?.to_owned()), it.value))
        });
        let refusals = page.named("quorate_limit_last_refusal_timestamp_seconds").iter();
        let refusals = refusals.filter_map(|it| Some((it.label("rule")?.to_owned(), it.value)));
        // A temporary rule can share its name, and so its series, with a rule of the file.
        let only_in_mode = |mode| {
            let infos = page.named("quorate_limit_rule_info");
            let rules = |has_mode: bool| {
                let chosen = infos.iter().filter(|it| (it.label("mode") == Some(mode)) == has_mode);
                BTreeSet::from_iter(chosen.filter_map(|it| Some(it.label("rule")?.to_owned())))
            };
            &rules(true) - &rules(false)
        };
        Limits {
            digest: page.sum("quorate_limit_rules_digest").unwrap_or(0.0) as u32,
            file_unusable: page.sum("quorate_limit_file_unusable") == Some(1.0),
            used: used.collect(),
            last_refusals: refusals.collect(),
            warning: only_in_mode("warn"),
            blocking: only_in_mode("block"),
        }
    }
}

/// The file systems of a member.
#[derive(Clone, Copy)]
pub(super) struct Disk {
    pub data: Volume,
    /// `None` if the WAL is on the file system of the data.
    pub wal: Option<Volume>,
    /// How many bytes can be written before the member is short of space.
    pub room: f64,
    pub is_short: bool,
    /// Whether a write waits for space.
    pub is_waiting: bool,
    pub snapshot_room: f64,
    /// What a defragmentation would return, or `None` if it has no room.
    pub returnable: Option<f64>,
    /// What a short member has to gain.
    pub missing: f64,
    /// Whether it has given up a snapshot during this shortage.
    pub ends_snapshots: bool,
}

#[derive(Clone, Copy, PartialEq)]
pub(super) struct Volume {
    pub size: f64,
    pub free: f64,
    pub free_inodes: Option<f64>,
}

impl Disk {
    fn read(page: &Page<'_>) -> Option<Self> {
        let volume = |dir| {
            let of =
                |name| Some(page.named(name).iter().find(|it| it.label("dir") == Some(dir))?.value);
            Some(Volume {
                size: of("quorate_disk_size_bytes")?,
                free: of("quorate_disk_free_bytes")?,
                free_inodes: of("quorate_disk_free_inodes").filter(|inodes| *inodes >= 0.0),
            })
        };
        let data = volume("data")?;
        // The two figures of one file system can be from different moments.
        let is_apart =
            |wal: &Volume| wal.size != data.size || (wal.free - data.free).abs() > APART_BYTES;
        Some(Disk {
            data,
            wal: volume("wal").filter(is_apart),
            room: page.sum("quorate_disk_room_bytes").filter(|room| *room >= 0.0)?,
            snapshot_room: page.sum("quorate_disk_snapshot_room_bytes").filter(|it| *it >= 0.0)?,
            returnable: page.sum("quorate_disk_returnable_bytes").filter(|it| *it >= 0.0),
            missing: page.sum("quorate_disk_missing_bytes")?,
            ends_snapshots: page.sum("quorate_disk_ends_snapshots") == Some(1.0),
            is_short: page.sum("quorate_disk_short") == Some(1.0),
            is_waiting: page.sum("quorate_disk_waiting") == Some(1.0),
        })
    }
}

pub(super) struct InvalidCertificate {
    pub side: String,
    pub r#use: String,
    pub reason: String,
}

#[derive(Serialize)]
pub(super) struct Histogram {
    bounds: Vec<f64>,
    counts: Vec<f64>,
    pub count: f64,
}

impl Histogram {
    /// Returns the highest bucket bound that the p99 is known to exceed, or 0.
    pub fn p99_above(&self) -> f64 {
        let buckets = self.bounds.iter().zip(&self.counts);
        buckets.filter(|(_, count)| **count < 0.99 * self.count).fold(0.0, |_, (bound, _)| *bound)
    }
}

#[derive(Serialize)]
pub(super) struct Certificate {
    pub side: String,
    pub r#use: String,
    pub expires: f64,
}

#[derive(Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Repair {
    pub in_progress: bool,
    pub repairs: f64,
    pub last: Option<f64>,
    pub findings: f64,
    pub last_scrub: Option<f64>,
}

impl Metrics {
    /// Returns the live bytes and what they take in the engine, if that is less.
    pub(super) fn compressed(&self) -> Option<(f64, f64)> {
        let (live, stored) = (self.gauges.get("quotaUsedBytes")?, self.gauges.get("storedBytes")?);
        (stored < live).then_some((*live, *stored))
    }

    /// The bytes that compression saves.
    pub(super) fn saved_bytes(&self) -> f64 {
        self.compressed().map_or(0.0, |(live, stored)| live - stored)
    }

    pub fn read(text: &str) -> Self {
        let page = Page::parse(text);
        let sums = |names: &[(&'static str, &str)]| {
            let mut sums = BTreeMap::new();
            sums.extend(names.iter().filter_map(|&(name, metric)| Some((name, page.sum(metric)?))));
            sums
        };
        let number = |name| page.sum(name).unwrap_or(0.0);
        let positive = |name| page.sum(name).filter(|value| *value > 0.0);
        let is_set = |name| positive(name).is_some();
        let labels = |name, label: &'static str| {
            let set = page.named(name).iter().filter(|sample| sample.value > 0.0);
            set.filter_map(move |sample| sample.label(label))
        };
        let engine = labels("quorate_engine_info", "engine").next().map(str::to_owned);
        let is_quorate = page.sum("quorate_db_live_bytes").is_some();
        let expiries = |name| {
            page.named(name).iter().filter(|sample| sample.value > 0.0).map(|sample| {
                let label = |name| sample.label(name).unwrap_or_default().to_owned();
                Certificate { side: label("side"), r#use: label("use"), expires: sample.value }
            })
        };
        let first_expiry = |name| expiries(name).min_by(|a, b| a.expires.total_cmp(&b.expires));
        let invalid = page.named("quorate_tls_certificate_invalid").iter();
        let invalid = invalid.filter(|sample| sample.value > 0.0).map(|sample| {
            let label = |name| sample.label(name).unwrap_or_default().to_owned();
            InvalidCertificate { side: label("side"), r#use: label("use"), reason: label("reason") }
        });
        let reconnectable = page.named("quorate_peer_reconnectable").iter();
        let reconnectable =
            reconnectable.filter_map(|it| Some((Id::parse(it.label("To")?)?, it.value > 0.0)));
        let histograms = HISTOGRAMS.iter();
        Metrics {
            product: if is_quorate { "quorate" } else { "etcd" },
            engine,
            counters: sums(&COUNTERS),
            gauges: sums(&GAUGES),
            histograms: histograms
                .filter_map(|&(name, of)| Some((name, histogram(&page, of)?)))
                .collect(),
            certificates: expiries("quorate_tls_certificate_expiry_timestamp_seconds").collect(),
            backup: is_quorate.then(|| Backup::read(&page)),
            repair: is_quorate.then(|| Repair {
                in_progress: is_set("quorate_repair_in_progress")
                    || is_set("quorate_scrub_unrepaired"),
                repairs: number("quorate_repairs_total"),
                last: positive("quorate_repair_last_timestamp_seconds"),
                findings: number("quorate_scrub_findings_total"),
                last_scrub: positive("quorate_scrub_last_success_timestamp_seconds"),
            }),
            signs: Signs {
                member: labels("etcd_server_id", "server_id").find_map(Id::parse),
                identity: Identity::read(&page),
                configured_peer_urls: labels("quorate_configured_peer_url_info", "url")
                    .map(str::to_owned)
                    .collect(),
                started_alone: is_set("quorate_started_without_listed_peers"),
                election: positive("quorate_election_timeout_seconds")
                    .and_then(|seconds| Duration::try_from_secs_f64(seconds).ok()),
                connected: labels("etcd_network_active_peers", "Remote")
                    .filter_map(Id::parse)
                    .collect(),
                unheard: Vec::new(),
                traffic: Some(traffic::Sample::read(&page)),
                reconnectable: reconnectable.collect(),
                invalid: invalid.collect(),
                ca_expiry: first_expiry("quorate_tls_ca_expiry_timestamp_seconds"),
                remote_expiry: first_expiry(
                    "quorate_tls_remote_certificate_expiry_timestamp_seconds",
                ),
                quota: positive("etcd_server_quota_backend_bytes"),
                is_quota_off: number("etcd_server_quota_backend_bytes") < 0.0,
                physical_share: positive("quorate_quota_physical_bytes")
                    .map_or(0.0, |quota| number("quorate_db_physical_bytes") / quota),
                physical_quota: positive("quorate_quota_physical_bytes"),
                disk: Disk::read(&page),
                disk_stalled: is_set("quorate_disk_stalled"),
                data_disk_stalled: is_set("quorate_data_disk_stalled"),
                has_probed_disks: is_set("quorate_disk_probes_total"),
                wal_lag_seconds: number("quorate_wal_lag_seconds"),
                unsynced_entries: number("quorate_wal_unsynced_entries") as u64,
                data_differs: is_set("quorate_member_diverged") || is_set("quorate_members_differ"),
                tls_files_unusable: is_set("quorate_tls_files_unusable"),
                config_file_unusable: is_set("quorate_config_file_unusable"),
                restart_pending: labels("quorate_config_restart_pending", "key")
                    .map(str::to_owned)
                    .collect(),
                audit_pending_since: positive("quorate_audit_pending_since_timestamp_seconds"),
                audit_dropped: is_set("quorate_audit_lines_dropped_total"),
                audit_refused: is_set("quorate_audit_requests_refused_total"),
                release: labels("quorate_build_info", "version").next().map(str::to_owned),
                // etcd 3.4 also keeps the labels of earlier versions at 1.
                cluster_version: labels("etcd_cluster_version", "cluster_version")
                    .map(|version| Vec::from_iter(version.split('.').take(2)).join("."))
                    .max(),
                holds_version: is_set("quorate_cluster_version_held"),
                limits: Limits::read(&page),
                transfers: Transfer::read(&page),
                has_v2_keys: is_set("quorate_v2_has_keys"),
                has_refusals: page.sum("quorate_older_etcd_refusals_total") > Some(0.0),
                is_forced: is_set("quorate_started_with_force_new_cluster"),
                would_force: is_set("quorate_would_force_new_cluster"),
                would_found_alone: is_set("quorate_would_found_alone"),
            },
        }
    }
}

/// Reads a histogram, summed over all its labels.
fn histogram(page: &Page<'_>, name: &str) -> Option<Histogram> {
    let count = page.sum(&format!("{name}_count"))?;
    let samples = page.named(&format!("{name}_bucket")).iter();
    let buckets =
        samples.filter_map(|sample| Some((sample.label("le")?.parse().ok()?, sample.value)));
    let mut buckets: Vec<(f64, f64)> =
        buckets.filter(|(bound, _)| f64::is_finite(*bound)).collect();
    buckets.sort_by(|a, b| a.0.total_cmp(&b.0));
    let merged = buckets.chunk_by(|a, b| a.0 == b.0);
    let (bounds, counts) =
        merged.map(|same| (same[0].0, same.iter().map(|bucket| bucket.1).sum::<f64>())).unzip();
    Some(Histogram { bounds, counts, count })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_histogram_is_summed_over_its_labels() {
        let page = Page::parse(
            "h_bucket{t=\"a\",le=\"10\"} 2\nh_bucket{t=\"a\",le=\"2\"} 1\nh_bucket{t=\"a\",le=\"+Inf\"} 3\n\
             h_bucket{t=\"b\",le=\"2\"} 4\nh_bucket{t=\"b\",le=\"10\"} 4\nh_count{t=\"a\"} 3\nh_count{t=\"b\"} 4",
        );
        let wanted = json!({ "bounds": [2.0, 10.0], "counts": [5.0, 6.0], "count": 7.0 });
        assert_eq!(json!(histogram(&page, "h")), wanted);
    }

    #[test]
    fn the_backup_is_read_from_quorate_alone() {
        let text = "quorate_db_live_bytes 1\nquorate_backup_enabled 1\nquorate_backup_shipping 0\n\
                    quorate_backup_unshipped_age_seconds 2.5\nquorate_backup_gaps_total 3\n\
                    quorate_backup_last_snapshot_timestamp_seconds 0\nquorate_backup_failures_total 4";
        let wanted = json!({
            "enabled": true, "shipping": false, "unshippedAgeSeconds": 2.5, "lastSnapshot": null,
            "gaps": 3.0, "failures": 4.0, "lastCheck": null, "flaws": 0.0,
        });
        assert_eq!(json!(Metrics::read(text).backup), wanted);
        assert!(Metrics::read("etcd_mvcc_put_total 1").backup.is_none());
    }
}
