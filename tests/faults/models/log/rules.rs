//! The rules that can be switched off, to show that the checker then finds a counterexample. The
//! numbers are those of the mutants in `tests/faults/mutants` that break the same rule in the
//! product.

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Rule {
    /// A start commits the membership change before the last one in its log.
    ImpliedCommit,
    /// A start drops the removals of an interrupted `--force-new-cluster`.
    DropUnfinishedChanges,
    /// The copy for a lost WAL holds an entry that was proposed after the loss (58).
    Barrier,
    /// The repair of an engine keeps the entries after the copy (59).
    RepairKeepsEntries,
    /// The repair of an engine never lowers the term (61).
    RepairKeepsTerm,
    /// The repair of an engine keeps the vote of the present term (62).
    RepairKeepsVote,
    /// A member with a new WAL casts no vote in the term of its donor (63).
    NewWalHasVoted,
    /// Only a proposal that is stamped with a term can count as lost (84).
    RetryNeedsStamp,
    /// The callers of applied entries are answered before any proposal counts as lost (85).
    RetryAfterReplies,
    /// No proposal counts as lost once a snapshot may have hidden it (86).
    NoRetryAfterSnapshot,
    /// An engine batch waits for the WAL (114).
    EngineWaitsForWal,
    /// The applied index that peers are told waits for the WAL (115).
    ReportWaitsForWal,
    /// The file with the times of revisions waits for the WAL (116).
    TimesWaitForWal,
    /// A membership change is applied only once it is in the WAL (117).
    ChangeWaitsForWal,
    /// The entries after a snapshot are applied only once the WAL has recorded it (118).
    EntriesWaitForSnapshot,
    /// A follower drops a read index from an earlier term than its own.
    ReadChecksTerm,
}
