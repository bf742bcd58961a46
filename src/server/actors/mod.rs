//! The threads of a member. Each actor owns a value of the core and a resource, and runs where [`spawn`] puts it.
//!
//! The messages between actors, where "transport" is any thread that serves clients:
//!
//! ```text
//! transport ── Requests ──────────► raft ── Append, SyncCommit ──► wal ── Persisted ──► raft
//! transport ══ clients' requests (a queue, see raft/proposal_queue.rs) ══► raft
//! applier ══ answers (a message to each thread, see reply_batching.rs) ══► transport
//!                                   raft ── Apply ───► applier ── Applied, ConfChanged ──► raft
//! applier ── Commit ──► committer ── BatchCommitted ──► applier
//! applier ── Events ──► watch ── responses ──► transport
//! applier ── LeaseChanges, Promoted ──► lease ── LeaderProposals (revokes) ──► raft
//! applier ── Compacted ──► compactor ── CompactSlice ──► applier
//! monitor ── Requests (cluster version, end of an alarm, expiry of the v2 API) ──► raft ◄── Requests (alarms, read index) ── integrity
//! downgrade ── Requests (end of a downgrade) ──► raft
//! raft ── Send ──► peer ── Step, Unreachable, SnapshotDone ──► raft
//! applier ── Members ──► peer      peer/compare ── StateAt ──► applier
//! api/v2 ── Watch, Unwatch, GetStats (actors/v2_watchers.rs) ──► applier ══ events (a channel) ══► api/v2
//! applier ── TakeSnapshot ──► snapshotter ── SaveSnapshot, Release ──► wal
//! scrubber ── GetExtent, CloseSegment ──► wal      scrubber ── GetRecorded ──► snapshotter
//! scrubber ── RecordSnapshot ──► applier      scrubber ── Requests (an entry to take a snapshot of) ──► raft
//! transport ── ChangeConf, TransferLeader, AwaitApplied ──► raft      daemon ── DropWaiters ──► raft ──► applier
//! applier ── LeasesReplaced ──► lease      applier ── StoreReplaced ──► compactor
//! applier ── Installed ──► snapshotter      daemon ── EndQuarantine, SaveCommit ──► raft
//! peer ── Flush (by way of snapshot_export.rs) ──► applier      daemon ── SaveIndex ──► applier
//! transport ── Renewals, GetTimeToLive ──► lease      transport ── Open, StreamRequest, Delivered ──► watch
//! applier ══ applied entries (a bounded backlog, see quorate_backup::ship::Tap) ══► backup ◄── ShipRest ── daemon
//! backup ── Flush ──► applier      backup ── Requests (read index) ──► raft
//! applier ══ TokenSink (a call, not a message): logins and revoked tokens ══► auth/token
//! ```
//!
//! The call to `TokenSink` ends before any caller is answered, so a token is known when its login is answered.
//!
//! This order may never change:
//!
//! - **Persist, then send messages that depend on it.** The raft node holds such messages back until `Persisted`.
//! - **Apply in index order, once.** A single raft actor sends `Apply`, and a single applier skips the entries that the
//!   engine holds.
//! - **The applied index and its data are in the same engine commit.** A batch is cut with its index inside.
//!
//! A snapshot of the leader takes the way of entries. `Append` carries it to the log, and `Apply` to the state, which
//! it replaces, the engine included. So `engine <= applied <= committed <= last`.
//!
//! Each message between threads wakes a thread, and these wake-ups are most of the cost of a write. So three
//! kinds of messages are sent only if they are needed. Raft reads the applier's progress (`ApplyProgress`) when it runs
//! anyway. Raft also finds the requests of clients by itself while it waits for the log. The watch hub gets no events
//! while it has no streams.
//!
//! The bounds of the queues:
//!
//! | queue | bound |
//! |---|---|
//! | `Append`, `Apply` | 4 in flight each; the raft node merges the rest. An `Apply` has at most 16 MiB of entries |
//! | engine batches | 1 in flight, and 10 batches of changes, or 64 MiB with those in flight; then the applier holds entries back. From 16 MiB on, it slows down |
//! | client requests | a window of at most 8 MiB for each lane; further writes wait in `Member::admit_write` |
//! | watch responses | a window of 64 KiB to 16 MiB a stream, by the free memory |
//! | changes for the watch hub | a quarter of the memory for watches; beyond that, the hub only learns that there are changes, and reads them from history |
//!
//! Messages whose number follows from these bounds are sent with `do_send`, which never waits. No other messages are.

pub mod applier;
pub mod backup;
pub mod committer;
pub mod compactor;
pub mod damage;
pub mod downgrade;
pub mod exit;
pub mod integrity;
pub mod lease;
pub mod lease_audit;
pub mod monitor;
pub mod peer_messages;
pub mod raft;
pub mod read_ahead;
pub mod replication_stats;
pub mod reply_batching;
pub mod request;
pub mod scrubber;
pub mod shared;
pub mod snapshot_export;
pub mod snapshotter;
pub mod spawn;
#[cfg(test)]
pub(crate) mod test_support;
pub mod timekeeper;
pub mod v2_watchers;
pub mod value_cache;
pub mod wal_writer;
pub mod watch;

/// Answers a caller. A caller that has given up needs no answer.
fn answer<T>(caller: tokio::sync::oneshot::Sender<T>, with: T) {
    caller.send(with).ok();
}
