//! The storage version of an engine's tables, and the migration steps between versions.
//!
//! The releases differ only in the row that records the storage version, which 3.6 introduced. A
//! release refuses tables of a later version.

use engine_api::{Batch, EngineError, Table, View};
use quorate_proto::raftpb;

use crate::cluster::membership::Version;
use crate::command::{Command, LoggedCommand};
use crate::meta::TERM;

/// Key of the table `meta`. A member writes the row for itself, once the cluster's version is 3.6
/// or later.
pub const STORAGE_VERSION: &[u8] = b"storageVersion";

/// The first release whose tables record their storage version and persist lease checkpoints.
pub const FIRST_NAMED: Version = Version { major: 3, minor: 6, patch: 0 };
/// The last release without a storage version row. Its tables are recognised by the row with the
/// term of the last applied entry.
const UNNAMED: Version = Version { major: 3, minor: 5, patch: 0 };
/// The last release whose tables this server knows.
const LAST: Version = Version { major: 3, minor: 7, patch: 0 };

/// Why the storage version cannot be migrated. The messages are the same as in `etcdutl migrate`.
#[derive(thiserror::Error, Clone, PartialEq, Eq, Debug)]
pub enum MigrationError {
    #[error("cannot create migration plan: changing major storage version is not supported")]
    Major,
    #[error("cannot create migration plan: version \"{0}\" is not supported")]
    Unsupported(Version),
    #[error(
        "cannot downgrade storage, WAL contains newer entries, as the target version ({target}) is lower than the version \
         ({needed}) detected from WAL logs"
    )]
    NewerLog { target: Version, needed: Version },
}

/// A plan for migrating to another storage version.
#[derive(Default, Debug)]
pub struct Migration {
    /// The versions to pass through, ending with the target; empty if the tables have that version
    /// already.
    pub steps: Vec<Version>,
    /// The changes of the tables.
    pub batch: Batch,
}

/// The version of the tables that `view` shows; `None` if they are older than 3.5, or empty.
///
/// # Errors
/// `Corrupt` if the row is not a version; the errors of `view`.
pub fn detect(view: &dyn View) -> Result<Option<Version>, EngineError> {
    let Some(row) = view.get(Table::Meta, STORAGE_VERSION)? else {
        return Ok(view.get(Table::Meta, TERM)?.map(|_| UNNAMED));
    };
    let version = std::str::from_utf8(&row).ok().and_then(Version::parse);
    version.map(Some).ok_or_else(|| EngineError::Corrupt {
        at: "table meta, key storageVersion".into(),
        what: format!("{:?} is not a version", row.escape_ascii().to_string()),
    })
}

/// Sets the storage version to `version`, without checking the current version or the raft log.
pub fn store(version: Version, batch: &mut Batch) {
    if version >= FIRST_NAMED {
        let version = Version { patch: 0, ..version };
        batch.put(Table::Meta, STORAGE_VERSION, version.to_string());
    } else {
        batch.delete(Table::Meta, STORAGE_VERSION);
    }
}

/// Returns the oldest release that can read these raft log entries, or `None` if every release
/// since 3.5 can.
pub fn needed_by(entries: &[raftpb::Entry]) -> Option<Version> {
    let normal = raftpb::EntryType::EntryNormal as i32;
    let requests = entries.iter().filter(|entry| entry.r#type == normal && !entry.data.is_empty());
    requests
        .filter_map(|entry| match LoggedCommand::decode(entry.data.clone()).ok()?.command {
            // The request states the release that it needs.
            Command::DowngradeVersionTest(test) => Version::parse(&test.ver).max(Some(FIRST_NAMED)),
            _ => None,
        })
        .max()
}

/// Plans the migration of the tables from version `current` to `target`. `needed` is the oldest
/// release that can read the raft log after the last snapshot ([`needed_by`]).
pub fn migrate(
    current: Version,
    target: Version,
    needed: Option<Version>,
) -> Result<Migration, MigrationError> {
    let [current, target] = [current, target].map(|version| Version { patch: 0, ..version });
    if current.major != target.major {
        return Err(MigrationError::Major);
    }
    let mut steps = Vec::new();
    let mut at = current;
    while at != target {
        // A step is identified by the higher of its two versions.
        let (next, higher) = if at < target {
            let next = Version { minor: at.minor + 1, ..at };
            (next, next)
        } else {
            (Version { minor: at.minor - 1, ..at }, at)
        };
        if !(FIRST_NAMED..=LAST).contains(&higher) {
            return Err(MigrationError::Unsupported(higher));
        }
        steps.push(next);
        at = next;
    }
    if let Some(needed) = needed.filter(|needed| target < current && target < *needed) {
        return Err(MigrationError::NewerLog { target, needed });
    }
    let mut batch = Batch::default();
    if !steps.is_empty() {
        store(target, &mut batch);
    }
    Ok(Migration { steps, batch })
}

#[cfg(test)]
mod tests {
    use engine_api::Op;
    use quorate_proto::etcdserverpb as pb;

    use super::*;

    fn version(text: &str) -> Version {
        Version::parse(text).expect("a version")
    }

    fn planned(current: &str, target: &str, needed: &str) -> Result<(String, String), String> {
        let needed = Version::parse(needed);
        let planned = migrate(version(current), version(target), needed);
        let Migration { steps, batch } = planned.map_err(|error| error.to_string())?;
        let steps: Vec<String> = steps.iter().map(ToString::to_string).collect();
        let changes: Vec<String> = batch
            .ops
            .iter()
            .map(|op| match op {
                Op::Put { key, value, .. } => {
                    format!("{}={}", key.escape_ascii(), value.escape_ascii())
                }
                Op::Delete { key, .. } => format!("-{}", key.escape_ascii()),
            })
            .collect();
        Ok((steps.join(" "), changes.join(" ")))
    }

    #[test]
    fn tables_go_from_version_to_version() {
        for (current, target, steps, changes) in [
            ("3.7.0", "3.7", "", ""),
            ("3.7.0", "3.6", "3.6.0", "storageVersion=3.6.0"),
            ("3.7.0", "3.5", "3.6.0 3.5.0", "-storageVersion"),
            ("3.5.0", "3.7", "3.6.0 3.7.0", "storageVersion=3.7.0"),
        ] {
            let expected = (steps.to_owned(), changes.to_owned());
            assert_eq!(planned(current, target, ""), Ok(expected), "{current} {target}");
        }
    }

    #[test]
    fn unknown_versions_and_newer_logs_are_refused() {
        let plan = |text: &str| Err(format!("cannot create migration plan: {text}"));
        let unsupported = |text: &str| plan(&format!("version \"{text}\" is not supported"));
        assert_eq!(planned("3.7", "3.8", ""), unsupported("3.8.0"));
        assert_eq!(planned("3.6", "3.4", ""), unsupported("3.5.0"));
        assert_eq!(
            planned("3.7", "4.0", ""),
            plan("changing major storage version is not supported")
        );
        assert_eq!(
            planned("3.7", "3.5", "3.6"),
            Err("cannot downgrade storage, WAL contains newer entries, as the target version (3.5.0) is lower than the \
                 version (3.6.0) detected from WAL logs"
                .into())
        );
        assert!(planned("3.7", "3.6", "3.6").is_ok());
        assert!(planned("3.5", "3.6", "3.7").is_ok());
    }

    #[test]
    fn only_entries_that_say_so_need_a_release() {
        let entry = |command| raftpb::Entry {
            data: LoggedCommand::new(1, command).encode(),
            ..Default::default()
        };
        let test = |ver: &str| {
            entry(Command::DowngradeVersionTest(pb::DowngradeVersionTestRequest {
                ver: ver.into(),
            }))
        };
        let put = entry(Command::Put(pb::PutRequest { key: "k".into(), ..Default::default() }));
        let empty = raftpb::Entry::default();
        assert_eq!(needed_by(&[put.clone(), empty]), None);
        assert_eq!(needed_by(&[test("3.5.0"), put]), Some(version("3.6")));
        assert_eq!(needed_by(&[test("3.6.0"), test("3.7.0")]), Some(version("3.7")));
    }
}
