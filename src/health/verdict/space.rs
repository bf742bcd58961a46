//! Checks for alarms and for space in the quota and on disk, and picks the remedy for a full
//! member.

use quorate_core::space::copy_size::stream_bytes;

use super::Evidence;
use crate::metrics::{Disk, Volume};
use crate::problems::{MIB, Problem, critical, warning};
use crate::{Alarm, Cluster, Member, Status};

const QUOTA_SHARE: f64 = 0.85;
/// Defragmentation alone is enough if it brings the usage below this share of the limit.
const ROOMY_SHARE: f64 = 0.7;
/// A disk with more available bytes than this never counts as nearly full, however large the disk
/// is.
const DISK_ROOM_BYTES: f64 = (1 << 30) as f64;
/// A member that is short of space has to free this much to recover, so shrinking a smaller
/// database does not help.
const SMALL_FILE_BYTES: f64 = 16.0 * MIB;
const FEW_INODES: f64 = 100.0;
const DATA_DISK: &str = "The disk of its data";
const WAL_DISK: &str = "The disk of its WAL (--wal-dir)";
/// Large stores need a longer timeout than the default of `ctl`.
const PATIENT: &str = "--command-timeout=10m";
const SHOW_USAGE: &str = "du --history --largest";

/// How full a member is. Each share is relative to the corresponding limit.
struct Usage {
    /// The used share of `--quota-backend-bytes`. etcd counts its file size, and Quorate its live
    /// bytes.
    quota_share: f64,
    physical_share: f64,
    /// The share of the file that is free pages.
    free_share: f64,
    /// The member's disk, if it is nearly full.
    full_disk: Option<Disk>,
    is_quorate: bool,
}

fn is_nearly_full(disk: &Disk) -> bool {
    let size = disk.wal.map_or(disk.data.size, |wal| wal.size.min(disk.data.size));
    let is_small = disk.room < DISK_ROOM_BYTES.min(size * (1.0 - QUOTA_SHARE));
    disk.is_short || is_small || lacks_inodes(disk).is_some()
}

/// Returns the name of a file system with few free inodes, and their number.
fn lacks_inodes(disk: &Disk) -> Option<(&'static str, f64)> {
    let few = |volume: Volume| volume.free_inodes.filter(|inodes| *inodes < FEW_INODES);
    let of_wal = disk.wal.and_then(few).map(|inodes| (WAL_DISK, inodes));
    few(disk.data).map(|inodes| (DATA_DISK, inodes)).or(of_wal)
}

/// Whether the disk of `member` has room for the copy of a defragmentation, as far as is known.
fn can_defragment((member, _): (&Member, &Status)) -> bool {
    let disk = member.metrics.as_ref().and_then(|it| it.signs.disk);
    disk.is_none_or(|disk| disk.returnable.is_some())
}

fn is_short(member: &Member) -> bool {
    member.metrics.as_ref().and_then(|it| it.signs.disk).is_some_and(|disk| disk.is_short)
}

/// Returns a warning if `member` would refuse the snapshot of another voter.
fn lacks_room_for_snapshot(cluster: &Cluster, member: &Member) -> Option<Problem> {
    let disk = member.metrics.as_ref()?.signs.disk?;
    let room = disk.snapshot_room;
    // etcd sends its whole file, and Quorate its live bytes. Each counts the same for its quota.
    let compresses = member.metrics.as_ref()?.compressed().is_some();
    let sent = |other: &Member| {
        let metrics = other.metrics.as_ref()?;
        let compressed = metrics.compressed().filter(|_| compresses);
        let compressed =
            compressed.map(|(live, stored)| stream_bytes(live as u64, Some(stored as u64)) as f64);
        compressed.or(metrics.gauges.get("quotaUsedBytes").copied())
    };
    let senders = cluster.voters().filter(|other| other.id != member.id);
    let needed = senders.filter_map(sent).reduce(f64::max).filter(|needed| *needed > room)?;
    let advice = format!(
        "It needs one if it falls behind, as after a reboot. That takes {}, and its disk has room \
         for about {}. Remove other files from the disk, or enlarge it.",
        mib(needed),
        mib(room)
    );
    Some(
        warning(format!("{} has little room to receive a snapshot", member.called()), advice)
            .of(member),
    )
}

/// Returns the advice for a full disk that no change of the store would relieve.
fn outside_cause(disk: &Disk, status: &Status) -> Option<String> {
    const MAKE_ROOM: &str = "Remove other files from it, or enlarge it.";
    let (file, Volume { size, free, .. }) = (status.db_size as f64, disk.data);
    if let Some((name, inodes)) = lacks_inodes(disk) {
        return Some(format!("{name} has {inodes} free inodes (df --inodes). {MAKE_ROOM}"));
    }
    // A member needs half as much room for its WAL as for its data.
    let data_room = free + file - status.db_size_in_use as f64;
    if let Some(wal) = disk.wal.filter(|wal| 2.0 * wal.free < data_room) {
        let (free, size) = (mib(wal.free), mib(wal.size));
        return Some(format!(
            "{WAL_DISK} has {free} of {size} free, and holds no keys. {MAKE_ROOM}"
        ));
    }
    let (state, missing) = (describe(disk, status), disk.missing);
    if disk.is_waiting {
        Some(format!(
            "{state} Deletes and compactions wait too on this member. {MAKE_ROOM} If neither is \
             possible, see \"Full disk\" in docs/operations/space.md."
        ))
    } else if file < SMALL_FILE_BYTES.max((size - free) / 4.0).max(missing) {
        Some(format!(
            "{state} So it is not the database that fills the disk. {MAKE_ROOM} The last resort is \
             to restart the member with a lower --disk-reserve-bytes."
        ))
    } else {
        None
    }
}

fn describe(disk: &Disk, status: &Status) -> String {
    let (size, free, file) = (mib(disk.data.size), mib(disk.data.free), mib(status.db_size as f64));
    let missing = Some(disk.missing).filter(|missing| *missing > 0.0);
    let missing = missing.map(|it| format!(" Writes need {} more.", mib(it + MIB / 2.0)));
    format!("Its disk of {size} has {free} free, and the database takes {file}.")
        + &missing.unwrap_or_default()
}

fn mib(bytes: f64) -> String {
    format!("{:.0} MiB", bytes / MIB)
}

impl Usage {
    fn of(member: &Member, status: &Status) -> Self {
        let metrics = member.metrics.as_ref();
        let gauge = metrics.and_then(|metrics| metrics.gauges.get("quotaUsedBytes"));
        let used = gauge.copied().unwrap_or(status.db_size as f64);
        Usage {
            quota_share: status.quota.map_or(0.0, |quota| used / quota as f64),
            physical_share: metrics.map_or(0.0, |metrics| metrics.signs.physical_share),
            free_share: 1.0 - status.db_size_in_use as f64 / status.db_size.max(1) as f64,
            full_disk: metrics.and_then(|metrics| metrics.signs.disk).filter(is_nearly_full),
            is_quorate: member.runs_quorate(),
        }
    }

    fn has_room(&self) -> bool {
        self.quota_share.max(self.physical_share) <= QUOTA_SHARE && self.full_disk.is_none()
    }

    fn counts_free_pages(&self) -> bool {
        !self.is_quorate || self.physical_share > QUOTA_SHARE || self.full_disk.is_some()
    }

    fn is_cured_by_defragmentation(&self) -> bool {
        if let Some(disk) = self.full_disk {
            return match disk.returnable.zip(Some(disk.missing)) {
                Some((bytes, missing)) if missing > 0.0 => bytes > missing,
                Some((bytes, _)) => bytes > disk.data.size * (1.0 - QUOTA_SHARE),
                // Its room counts the engine's free pages, so defragmenting only helps if the file
                // is mostly free.
                None => self.free_share > ROOMY_SHARE,
            };
        }
        let kept = 1.0 - self.free_share;
        // If the quota is unknown, a remedy is only sought after an alarm, so the member must be
        // full.
        let quota_share =
            if self.quota_share == 0.0 && !self.is_quorate { 1.0 } else { self.quota_share };
        let quota_share = quota_share * if self.is_quorate { 1.0 } else { kept };
        self.free_share > 0.0 && quota_share.max(self.physical_share * kept) < ROOMY_SHARE
    }
}

/// What occupies the bytes that are in use.
enum Filler {
    History,
    LiveKeys,
    Either,
}

/// Estimates what fills the database. Unless the live bytes were counted, this uses the number of
/// revisions and ignores their sizes.
fn filler(cluster: &Cluster, member: &Member, status: &Status) -> Filler {
    if let Some(live) = cluster.live_bytes {
        // A page is about half full at worst.
        let saved = member.metrics.as_ref().map_or(0.0, |metrics| metrics.saved_bytes());
        let is_small = (live as f64) < 0.4 * (status.db_size_in_use as f64 + saved);
        return if is_small { Filler::History } else { Filler::LiveKeys };
    }
    let gauge = |name| member.metrics.as_ref()?.gauges.get(name).copied();
    let (Some(compacted), Some(keys)) = (gauge("compactRevision"), gauge("keys")) else {
        return Filler::Either;
    };
    let revisions = status.revision as f64 - compacted.max(1.0);
    // Before the first compaction, up to one revision per key is a creation rather than an
    // overwrite.
    let overwrites = if compacted > 0.0 { revisions } else { revisions - keys };
    if revisions > 2.0 * keys {
        Filler::History
    } else if overwrites <= keys / 20.0 {
        Filler::LiveKeys
    } else {
        Filler::Either
    }
}

fn compact_revision(member: &Member) -> Option<f64> {
    member.metrics.as_ref()?.gauges.get("compactRevision").copied()
}

/// Returns the advice for a short member whose free pages only `utl defrag` can return.
fn offline_remedy(member: &Member, disk: &Disk, status: &Status) -> Option<String> {
    let free = (status.db_size - status.db_size_in_use) as f64;
    let is_redb = member.metrics.as_ref()?.engine.as_deref() == Some("redb");
    (is_redb && disk.missing > 0.0 && free > disk.missing).then(|| {
        format!(
            " {} of its files are free pages, which it cannot return while it runs. Stop one member \
             at a time, run `quorate utl defrag --data-dir DIR` on it, and start it again. If that \
             frees too little, delete more keys and compact, or enlarge the disk.",
            mib(free)
        )
    })
}

/// Adds to `problem` the advice and commands that free space on `member`. Returns whether those
/// commands are sufficient.
fn add_remedy(problem: &mut Problem, cluster: &Cluster, member: &Member, status: &Status) -> bool {
    let usage = Usage::of(member, status);
    let defragment = format!("defrag --cluster {PATIENT}");
    let may_defragment = cluster.inside().all(can_defragment);
    if let Some(disk) = &usage.full_disk {
        if let Some(advice) = outside_cause(disk, status) {
            problem.advice += &format!(" {advice}");
            // A quota that is used up needs its own remedy too.
            if disk.is_waiting || usage.quota_share.max(usage.physical_share) <= QUOTA_SHARE {
                return false;
            }
        } else {
            let state = describe(disk, status);
            problem.advice += &format!(" {state} Make room on the disk, if you can.");
        }
    }
    if usage.is_cured_by_defragmentation() {
        let percent = usage.free_share * 100.0;
        problem.advice += &format!(" {percent:.0} % of its file is free pages");
        if may_defragment {
            problem.advice += ": defragment it.";
            problem.add_command(&defragment);
            return true;
        }
        problem.advice += ", but a disk has no room to defragment it.";
    }
    if let Some(advice) = usage.full_disk.and_then(|disk| offline_remedy(member, &disk, status)) {
        problem.advice += &advice;
        return false;
    }
    let compact = format!("compaction --physical {} {PATIENT}", cluster.revision);
    let may_compact = compact_revision(member).is_none_or(|at| at < cluster.revision as f64);
    problem.add_command(SHOW_USAGE);
    let filler = if may_compact { filler(cluster, member, status) } else { Filler::LiveKeys };
    problem.advice += match (&filler, usage.full_disk) {
        (Filler::LiveKeys, None) => {
            problem.advice += " Current keys seem to take the space. Delete those that are not \
                               needed and check again, or raise --quota-backend-bytes.";
            if !usage.is_quorate && compact_revision(member).is_some_and(|at| at > 0.0) {
                problem.advice += " But first defragment: until its next writes, etcd counts the \
                                   pages that a compaction has freed as used.";
                problem.add_command(&defragment);
            }
            return false;
        }
        // Only a part of the keys may fit into one delete, and only a compaction makes room for the
        // next part.
        (Filler::LiveKeys, Some(_)) => {
            " Current keys seem to take the space, unless you have just deleted some. Delete those \
             that are not needed, compact at the revision after that, and check again. A delete that is too large says how many keys fit."
        }
        (Filler::History, _) => {
            " Old revisions seem to take the space. See whose they are, and compact."
        }
        (Filler::Either, _) => {
            " See whether current keys or old revisions take the space. Delete what is not needed, \
             and compact at the revision after that."
        }
    };
    if usage.full_disk.is_some() && may_defragment {
        problem.advice += " What a compaction has freed returns to the disk with a \
                           defragmentation, so run one before you delete more.";
    }
    if may_compact {
        problem.advice += " After that, undo and history no longer reach these revisions.";
        problem.add_command(&compact);
    }
    if usage.counts_free_pages() && may_defragment {
        problem.add_command(&defragment);
    }
    !matches!(filler, Filler::LiveKeys)
}

fn no_space(cluster: &Cluster, alarm: &Alarm) -> Problem {
    let name = cluster.name_of(alarm.member);
    let mut problem = critical(
        format!("The cluster refuses writes: {name} has no space"),
        "The alarm is NOSPACE.",
    );
    // The remedy targets the fullest member, because the member that raised the alarm may be down
    // or removed. A member that waits has a problem of its own, and no command helps it.
    let share = |(member, status): &(&Member, &Status)| {
        let usage = Usage::of(member, status);
        let disk_share = usage.full_disk.map_or(0.0, |disk| 1.0 - disk.room / disk.data.size);
        usage.quota_share.max(usage.physical_share).max(disk_share)
    };
    let can_be_helped = |(member, status): &(&Member, &Status)| {
        !member.waits_for_space() && !Usage::of(member, status).has_room()
    };
    let fullest = cluster
        .inside()
        .max_by(|a, b| can_be_helped(a).cmp(&can_be_helped(b)).then(share(a).total_cmp(&share(b))));
    let is_cured = match fullest {
        Some((member, status))
            if status.quota.is_none() || !Usage::of(member, status).has_room() =>
        {
            add_remedy(&mut problem, cluster, member, status)
        }
        _ => {
            problem.advice +=
                " The members that answer have room now, with no need to compact or defragment.";
            true
        }
    };
    if is_cured {
        problem.add_command("alarm disarm");
    }
    problem
}

pub(super) fn alarms(cluster: &Cluster, evidence: &mut Evidence) {
    if cluster.inside().next().is_none() {
        evidence.needs_all(cluster);
    }
    for alarm in &cluster.alarms {
        let name = cluster.name_of(alarm.member);
        let of_member = |problem: Problem| match cluster.member(alarm.member) {
            Some(member) => problem.of(member),
            None => problem,
        };
        match alarm.alarm.as_str() {
            // This alarm must not forbid stopping a member, because a larger quota is rolled out
            // while it is raised.
            "NOSPACE" => evidence.refute(of_member(no_space(cluster, alarm))),
            "CORRUPT" => {
                let problem = critical(
                    format!("The data of {name} differs from that of the others"),
                    "Save a snapshot from a member with the common hash. Then stop this member, \
                     disarm the alarm, and replace the member.",
                );
                evidence.object(of_member(problem.command("endpoint hashkv --cluster")));
            }
            other => {
                let problem =
                    critical(format!("{name} has raised the alarm {other}"), "Read its log.");
                evidence.object(of_member(problem.command("alarm list")));
            }
        }
    }
}

pub(super) fn quota(cluster: &Cluster, evidence: &mut Evidence) {
    evidence.needs_all(cluster);
    let is_unknown = |(member, status): &(&Member, &Status)| {
        status.quota.is_none() && member.metrics.as_ref().is_none_or(|it| !it.signs.is_quota_off)
    };
    let unknown = cluster.inside().filter(is_unknown).map(|(member, _)| member);
    evidence.unknown_for("no quota is reported by", unknown);
    // A member that is short of space has a graver problem.
    for (member, _) in cluster.inside().filter(|(member, _)| !is_short(member)) {
        if let Some(problem) = lacks_room_for_snapshot(cluster, member) {
            evidence.refute(problem);
        }
    }
    for (member, status) in cluster.inside() {
        let (name, usage) = (member.called(), Usage::of(member, status));
        if let Some(disk) = usage.full_disk.filter(|it| it.ends_snapshots) {
            let advice = format!(
                "{} While a snapshot is read, writes cannot reuse its pages. Make room on that \
                 disk, or take the snapshot from another member. A leader hands over by itself.",
                describe(&disk, status)
            );
            let title = format!("The disk of {name} is too full to send a snapshot");
            evidence.refute(warning(title, advice).of(member));
        }
        if member.waits_for_space() {
            let title = format!("The disk of {name} is full, and it waits for space");
            let mut problem = critical(title, "It goes on by itself once there is room.");
            add_remedy(&mut problem, cluster, member, status);
            evidence.disqualify(member, problem);
            continue;
        }
        let title = if usage.quota_share > QUOTA_SHARE {
            format!("{name} uses {:.0} % of its space quota", usage.quota_share * 100.0)
        } else if usage.physical_share > QUOTA_SHARE {
            format!("The files of {name} are close to --quota-physical-bytes")
        } else if usage.full_disk.is_some() {
            format!("The disk of {name} is nearly full")
        } else {
            continue;
        };
        let advice = match usage.full_disk {
            Some(_) => {
                "On a full disk, a member waits. If no quorum has room, the cluster refuses writes."
            }
            None => "At the limit, the cluster refuses writes.",
        };
        let mut problem = warning(title, advice);
        // During a NOSPACE alarm, that problem carries the remedy, and no disk fills further
        // because writes are refused.
        let is_alarmed = cluster.alarms.iter().any(|alarm| alarm.alarm == "NOSPACE");
        if !is_alarmed {
            add_remedy(&mut problem, cluster, member, status);
        }
        if usage.full_disk.is_some_and(|disk| disk.is_short) && !is_alarmed {
            evidence.disqualify(member, problem);
        } else {
            evidence.refute(problem.of(member));
        }
    }
}
