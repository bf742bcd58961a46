//! The actors of a member. Each owns its state and at most one resource;
//! [`spawn`](crate::runtime::spawn) places it.
//!
//! The write path:
//!
//! ```text
//! a call ── Propose, Read, Renew ──► transport ── Requests ──► raft
//! raft ── Append, SyncCommit ──► wal ── Persisted ──► raft
//! raft ── Send ──► peer ── Step, Link, Unreachable, SnapshotDone ──► raft
//! raft ── Apply, Acknowledge ──► applier ── ConfChanged, VersionLowered, Applied, AwaitSynced ──► raft
//! applier ── Replies ──► transport
//! applier ── Commit ──► committer ── BatchCommitted ──► applier
//! ```
//!
//! Other messages, where "member" is the handle in `member/` that calls use:
//!
//! ```text
//! watches     applier ── Events ──► watch ◄── Open, StreamRequest, Delivered, Close ── member
//! leases      applier ── LeaseChanges, LeasesReplaced, Promoted ──► lease
//!             transport ── Renewals ──► lease ◄── TryRenew, GetTimeToLive, ListLeases ── member
//!             raft ── LeaderChanged ──► lease ── LeaderProposals ──► raft
//!             daemon ── AuditExpiries ──► lease
//! compaction  applier ── Compacted, StoreReplaced ──► compactor
//!             compactor ── SetCompactionHashes, CompactSlice, Checkpoint ──► applier
//!             compactor ◄── AwaitCompaction ── member ── Checkpoint ──► applier
//! snapshots   applier ── TakeSnapshot, Installed ──► snapshotter ── SnapshotRecorded ──► applier
//!             snapshotter ── SaveSnapshot, Release ──► wal      peer, backup ── Flush ──► applier
//! cluster     member ── ChangeConf, TransferLeader, AwaitApplied, GetStatus ──► raft
//!             applier ── Members ──► peer ── SetDiverged ──► applier ◄── StateAt ── member
//!             monitor, downgrade, hash_check, compactor, scrubber ── Requests ──► raft
//! space       disk monitor, member and all writers ── SpaceEvent ──► space manager
//!             raft ◄── Requests ── space manager ── DropFiles ──► disk monitor ── Requests ──► raft
//!             disk monitor ── SaveSpace ──► wal, snapshotter
//!             disk monitor ── RecordSnapshot, IndexDropped ──► applier
//! limits      member ── AddRule, RemoveRule, BeginTrial, EndTrial ──► rule keeper ── RulesChanged ──► watch
//!             member, rule keeper ── CatchUp ──► prefix counter
//! repair      donor ── HoldLog ──► raft
//! scrubs      scrubber ── GetExtent, CloseSegment ──► wal
//!             snapshotter ◄── GetRecorded ── scrubber ── RecordSnapshot ──► applier
//! times       member ── GetTimes, SampleTimes, SaveTimes ──► timekeeper ── Requests, AwaitSynced ──► raft
//! v2          raft ◄── GetAppends ── member ── Watch, Unwatch, GetStats ──► applier
//! start, stop daemon ── AdvanceTicks, EndQuarantine, SaveCommit ──► raft
//!             daemon, member ── DropWaiters ──► raft ── DropWaiters ──► applier
//!             backup ◄── ShipRest ── daemon ── SaveIndex ──► applier      daemon ── Close ──► wal
//! ```
//!
//! The map omits the messages that an actor sends to itself, and those inside `peer/`.
//!
//! [`shared`](crate::state::shared) lists what is not a message. These invariants must always hold:
//!
//! - **Persist, then send what depends on it.** Raft holds such messages back until `Persisted`.
//! - **Apply in index order, once.** Only raft sends `Apply`, and the applier skips the entries
//!   that the engine already holds.
//! - **The applied index and its data are in the same engine commit.**
//! - **Nothing on disk is ahead of the WAL.** The applier may be, but its batches wait for
//!   `AwaitSynced`.
//!
//! A leader's snapshot takes the same path as entries: `Append` records it in the WAL, and `Apply`
//! replaces the state and the engine. So `engine <= min(applied, synced)` and
//! `applied <= committed <= last` always hold. `invariants.rs` lists where each is checked.
//!
//! `do_send` ignores a mailbox's capacity, so it is used only where the sender has a bound:
//!
//! - Writes: at most 8 MiB in flight for each lane. Further writes wait in `Member::admit_write`.
//! - `Append` and `Apply`: 4 in flight each, and raft merges the rest. An `Apply` has up to 16 MiB.
//! - Engine batches: 1 in flight. The applier slows down at 16 MiB of uncommitted writes, and stops
//!   at 64 MiB or at ten times the batch limit.
//! - `Events`: a quarter of the watch memory. Beyond that, the hub reads them from MVCC history.
//! - Watch responses: 64 KiB to 16 MiB for each stream, depending on the free memory.

pub mod applier;
pub mod backup;
pub mod committer;
pub mod compactor;
pub mod disk_monitor;
pub mod downgrade;
pub mod hash_check;
mod invariants;
pub mod lease;
pub mod limits;
pub mod monitor;
pub mod peer_messages;
pub mod raft;
pub mod request;
pub mod scrubber;
pub mod snapshotter;
pub mod space_manager;
#[cfg(test)]
pub(crate) mod test_support;
pub mod timekeeper;
pub mod transport;
pub mod wal_writer;
pub mod watch;

/// Sends a reply, and ignores that the caller may be gone.
fn answer<T>(caller: tokio::sync::oneshot::Sender<T>, with: T) {
    caller.send(with).ok();
}
