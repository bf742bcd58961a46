//! Judges the continuous backup by the members' metrics.

use std::time::Duration;

use quorate_core::backup::choice::Description;
use quorate_core::backup::layout::HistoryId;
use quorate_flags::time;
use serde::Serialize;

use crate::Cluster;
use crate::exposition::Page;
use crate::problems::{Problem, warning};

const UNSHIPPED_SECONDS: f64 = 60.0;
const UNCHECKED_SECONDS: f64 = 3.0 * 3600.0;

#[derive(Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Backup {
    pub enabled: bool,
    shipping: bool,
    unshipped_age_seconds: f64,
    last_snapshot: Option<f64>,
    last_check: Option<f64>,
    flaws: f64,
    gaps: f64,
    failures: f64,
    #[serde(skip)]
    restorable: Option<f64>,
    #[serde(skip)]
    is_ambiguous: bool,
    #[serde(skip)]
    open: Vec<(HistoryId, bool, Description)>,
}

impl Backup {
    pub fn read(page: &Page<'_>) -> Self {
        let number = |name: &str| page.sum(&format!("quorate_backup_{name}")).unwrap_or(0.0);
        let positive = |name| Some(number(name)).filter(|value| *value > 0.0);
        let open = page.named("quorate_backup_open_history_info").iter().filter_map(|info| {
            let id = info.label("history");
            let value = |name: &str| {
                let all = page.named(&format!("quorate_backup_open_history_{name}"));
                all.iter().find(|it| it.label("history") == id).map(|it| it.value)
            };
            let time = |name| value(name).map(|seconds| (seconds * 1000.0).round() as i64);
            let description = Description {
                cluster: u64::from_str_radix(info.label("cluster_id")?, 16).ok(),
                members: info.label("members")?.to_owned(),
                from: time("first_timestamp_seconds"),
                last: time("last_timestamp_seconds").zip(value("revision").map(|it| it as i64)),
                keys: value("keys").map(|keys| keys as u64),
            };
            Some((id?.parse().ok()?, info.value > 0.0, description))
        });
        Backup {
            enabled: number("enabled") > 0.0,
            shipping: number("shipping") > 0.0,
            unshipped_age_seconds: number("unshipped_age_seconds"),
            last_snapshot: positive("last_snapshot_timestamp_seconds"),
            last_check: positive("last_check_timestamp_seconds"),
            flaws: number("flaws_total"),
            gaps: number("gaps_total"),
            failures: number("failures_total"),
            restorable: positive("restorable_timestamp_seconds"),
            is_ambiguous: number("rival_histories") > 0.0,
            open: open.collect(),
        }
    }
}

/// The backup of each member that has one.
pub(super) fn of(cluster: &Cluster) -> impl Iterator<Item = &Backup> {
    let metrics = cluster.members.iter().filter_map(|member| member.metrics.as_ref());
    metrics.filter_map(|metrics| metrics.backup.as_ref()).filter(|backup| backup.enabled)
}

/// Says how old the newest restorable state is.
pub(super) fn note(cluster: &Cluster) -> Option<String> {
    // The member that ships knows best.
    let backup = of(cluster).find(|backup| backup.shipping).or_else(|| of(cluster).next())?;
    let time = (backup.restorable? * 1000.0).round() as i64;
    let age = Duration::from_secs((cluster.time as i64 - time).max(0) as u64 / 1000);
    let later = match backup.unshipped_age_seconds {
        0.0 => "No write has come since".to_owned(),
        waited => format!("Later writes have waited for {waited:.1} s"),
    };
    Some(format!(
        "The newest state that the backup can restore is {:#} old, from {}. {later}.",
        jiff::SignedDuration::try_from(age).ok()?,
        time::local(time)
    ))
}

pub(super) fn problems(cluster: &Cluster) -> Vec<Problem> {
    let mut found = Vec::from_iter(of_shipping(cluster));
    let Some(backup) = of(cluster).find(|backup| backup.is_ambiguous) else { return found };
    found.push(warning(
        "A restore from the backup would ask which history is meant",
        "Another cluster ships to the same --backup-to, or this one has lost its past or the proof of it. Stop the \
         clusters that are not production, and close their histories. `quorate utl backup list` prints the commands \
         with the backup's URL.",
    ));
    found.extend(backup.open.iter().map(|(id, is_own, description)| {
        let advice = match is_own {
            true => "This cluster ships to it, so leave it open.".to_owned(),
            false => format!("To close it: `quorate utl backup close --from URL --history {id}`."),
        };
        warning(
            format!("History {id} is open: {}", description.text(time::local)),
            format!("To use it: `quorate utl backup restore --from URL --history {id}`. {advice}"),
        )
    }));
    found
}

fn of_shipping(cluster: &Cluster) -> Option<Problem> {
    let age = of(cluster).map(|backup| backup.unshipped_age_seconds).fold(0.0, f64::max);
    if age > UNSHIPPED_SECONDS {
        return Some(warning(
            format!("The backup is {age:.0} s behind"),
            "Newer writes would be lost with the cluster. Read the leader's log, and check that it can \
             write to the backup's location.",
        ));
    }
    let checked = of(cluster).filter(|backup| backup.shipping).find_map(|backup| backup.last_check);
    if checked.is_some_and(|time| cluster.time as f64 / 1000.0 - time > UNCHECKED_SECONDS) {
        return Some(warning(
            "The backup has passed no check for hours",
            "It may not restore. Read the leader's log, and run `quorate utl backup verify --newest`.",
        ));
    }
    if of(cluster).any(|backup| backup.flaws > 0.0) {
        return Some(warning(
            "An object of the backup was lost or damaged",
            "A new snapshot protects the newest state, and `quorate utl backup verify` shows which earlier \
             moments remain. Find out what else changes the backup's location.",
        ));
    }
    of(cluster).any(|backup| backup.gaps > 0.0).then(|| {
        warning(
            "The backup has a gap",
            "The backup has begun a new history, after an outage of its store, a recovery, or a conflict with another \
             cluster. The log of the member that ships has the cause, and `quorate utl backup list` shows what can be \
             restored. This warning stays until the members restart.",
        )
    })
}
