//! Applies etcd's committed entries to the copy, and compares each revision with etcd's watch.

use std::path::Path;
use std::time::{Duration, Instant};

use quorate_backup::read::Replayer;
use quorate_core::command::{Command, LoggedCommand};
use quorate_core::event::EventKind;
use quorate_proto::raftpb;

use crate::context::{Context, POLL, check_signal};
use crate::expected::{self, Change, Expected};
use crate::live::{Live, Watch};
use crate::report::{Stop, failed, not_made};
use crate::scratch::{Scratch, sync};
use crate::wal::WalTail;

/// How long the watch or the WAL may lag behind the status that etcd has reported.
const TIMEOUT: Duration = Duration::from_secs(30);

/// What the replay has shown.
pub enum Replayed {
    Events(String),
    /// No v3 key has changed. Holds the number of v2 API requests.
    OnlyV2(u64),
}

pub struct Traffic<'a> {
    pub copy: &'a mut Replayer,
    /// The reference state, which advances only by revisions that compared equal.
    pub expected: &'a mut Expected,
    pub live: &'a Live<'a>,
    pub watch: Watch,
    pub context: &'a Context,
}

/// A point in etcd's history: etcd had reached `revision` by raft index `index` at the latest.
#[derive(Clone, Copy)]
struct Position {
    revision: i64,
    index: u64,
}

impl Traffic<'_> {
    /// Replays what etcd commits until `duration` is over.
    pub fn run(
        mut self,
        wal: &Path,
        duration: Duration,
        scratch: &mut Scratch<'_>,
    ) -> Result<Replayed, Stop> {
        let (first_index, first) = (self.applied() + 1, self.expected.revision + 1);
        let mut tail = WalTail::open(wal, first_index)?;
        let (started, mut progressed, mut end) = (Instant::now(), Instant::now(), None);
        let mut v2_requests = 0;
        let end = loop {
            check_signal()?;
            if end.is_none() && started.elapsed() >= duration {
                (end, progressed) = (Some(self.position()?), Instant::now());
            }
            let left = duration.saturating_sub(started.elapsed()).as_secs();
            let equal = self.expected.revision + 1 - first;
            self.context.show(format!("replaying: {equal} revisions are equal, {left} s left"));
            match (tail.next()?, end) {
                (Some(entry), Some(end)) if entry.index > end.index => break end,
                (Some(entry), _) => {
                    self.apply(&entry, scratch)?;
                    v2_requests += u64::from(self.expected.revision < first && is_v2(&entry));
                    scratch.pace(entry.data.len(), || {
                        self.copy.commit()?;
                        sync(&self.copy.engine)
                    })?;
                    progressed = Instant::now();
                }
                // etcd persists the commit index of its last entries only together with the next
                // entries, so do not wait for it.
                (None, Some(end)) if tail.last_index() >= end.index => break end,
                (None, Some(end)) if progressed.elapsed() > TIMEOUT => {
                    return Err(not_made(format!(
                        "{} ends at entry {}, but etcd is at {}: it is a copy, it is damaged, or \
                         its member lags",
                        wal.display(),
                        tail.last_index(),
                        end.index
                    )));
                }
                (None, _) => std::thread::sleep(POLL),
            }
        };
        // Each entry that was not replayed can account for at most one more revision. If etcd is
        // further ahead than that, the copy has missed a change.
        let last = self.expected.revision;
        let idle =
            tail.pending().filter(|it| it.index <= end.index && !may_change_keys(it)).count();
        let left = end.index.saturating_sub(self.applied() + idle as u64);
        if last.saturating_add_unsigned(left) < end.revision {
            let missing = self.watch.next(last, TIMEOUT)?.ok_or_else(|| self.watch_lags())?;
            return Err(missing[0].differs("the copy lacks it"));
        }
        if last < first {
            let pending = tail.pending().filter(|it| it.index <= end.index && is_v2(it)).count();
            return match v2_requests + pending as u64 {
                0 => Err(not_made(
                    "etcd has committed no change of a key: write one meanwhile, or use a longer --duration",
                )),
                requests => Ok(Replayed::OnlyV2(requests)),
            };
        }
        let entries = self.applied() + 1 - first_index;
        Ok(Replayed::Events(format!(
            "{entries} WAL entries gave the same events as on etcd, revisions {first} to {last}"
        )))
    }

    fn applied(&self) -> u64 {
        self.copy.machine.applied().0
    }

    /// Returns etcd's current position. A status is not an atomic snapshot, so the revision of one
    /// status is paired with the index of a later one.
    fn position(&self) -> Result<Position, Stop> {
        let revision = self.live_revision()?;
        Ok(Position {
            revision,
            index: self.live.status().map_err(Stop::into_not_made)?.raft_index,
        })
    }

    fn live_revision(&self) -> Result<i64, Stop> {
        Ok(self.live.status().map_err(Stop::into_not_made)?.header.unwrap_or_default().revision)
    }

    fn watch_lags(&self) -> Stop {
        not_made(format!("etcd's watch has not delivered revision {}", self.expected.revision + 1))
    }

    fn apply(&mut self, entry: &raftpb::Entry, scratch: &mut Scratch<'_>) -> Result<(), Stop> {
        let mut ours = Vec::new();
        let applied = self.copy.apply(entry, &mut |copy, rows| scratch.pace_deletes(copy, rows));
        for event in applied??.events {
            ours.push(Change::new(&event.kv.parse()?, matches!(event.kind, EventKind::Delete)));
        }
        if !ours.is_empty() {
            let theirs = self.next_revision()?;
            expected::compare(&theirs, &ours)?;
            theirs.into_iter().for_each(|change| self.expected.apply(change));
        }
        Ok(())
    }

    /// Returns the changes of etcd's next revision. They are empty if etcd has applied as many
    /// entries as the copy without creating a revision.
    fn next_revision(&self) -> Result<Vec<Change>, Stop> {
        let (last, started) = (self.expected.revision, Instant::now());
        while started.elapsed() < TIMEOUT {
            if let Some(changes) = self.watch.next(last, Duration::from_secs(1))? {
                return Ok(changes);
            }
            let applied = self.live.status().map_err(Stop::into_not_made)?.raft_applied_index;
            if applied >= self.applied() && self.live_revision()? <= last {
                return Ok(Vec::new());
            }
        }
        Err(self.watch_lags())
    }
}

fn is_v2(entry: &raftpb::Entry) -> bool {
    entry.r#type == raftpb::EntryType::EntryNormal as i32
        && LoggedCommand::decode(entry.data.clone())
            .is_ok_and(|it| matches!(it.command, Command::V2(_)))
}

fn may_change_keys(entry: &raftpb::Entry) -> bool {
    LoggedCommand::decode(entry.data.clone())
        .is_ok_and(|it| it.command.changes_keys() && !matches!(it.command, Command::Compaction(_)))
}

/// Compares the HashKV of the history up to `revision` with the running member's.
pub fn compare_hash(copy: &mut Replayer, revision: i64, live: &Live<'_>) -> Result<String, Stop> {
    let theirs = live.hash_kv(revision).map_err(Stop::into_not_made)?;
    copy.commit()?;
    let ours = copy.machine.store.now().hash_kv(&*copy.engine.view()?, revision)?;
    if theirs.compact_revision != ours.compact_revision {
        return Err(not_made(format!(
            "etcd has compacted at revision {}, and the copy at {}: try again",
            theirs.compact_revision, ours.compact_revision
        )));
    }
    let (theirs, ours) = (theirs.hash, ours.hash);
    if theirs != ours {
        return Err(failed(format!(
            "HashKV at revision {revision}: etcd {theirs}, the copy {ours}"
        )));
    }
    Ok(format!("HashKV is {ours} on both, at revision {revision}"))
}
