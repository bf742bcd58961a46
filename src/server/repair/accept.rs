//! Lets a stopped cluster continue from one member's copy, after all members were rolled back to
//! different points in time (docs/repair.md, "Accepting a rollback").
//!
//! The chosen copy gets a final entry with a term above all others, so raft never prefers another
//! log. Every other copy is marked as damaged, and does not vote until a repair has replaced it.

use std::time::Duration;

use futures_util::future::join_all;
use http::Request;
use quorate_config::Url;
use quorate_config::url::Scheme;
use quorate_core::cluster::membership::MemberRecord;
use quorate_core::repair::bump::PendingBump;
use quorate_core::repair::lineage::AcceptedRollback;
use quorate_core::repair::progress::Position;
use quorate_core::repair::{DamageKind, Finding};
use quorate_core::types::{Index, MemberId, Term};
use quorate_proto::raftpb;
use quorate_storage::FileError;
use quorate_storage::repair::DamagedDir;
use quorate_storage::wal::{self, InspectedWal, RecoveredWal, WalError, WalOptions};

use crate::bootstrap::BootstrapError;
use crate::bootstrap::force_new_cluster::{drop_removals, drop_unfinished};
use crate::peer::client::{self, CallError, Dialer};
use crate::peer::cluster_info::peer_urls;

/// How long a peer has to accept a connection.
pub const DIAL_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(thiserror::Error, Debug)]
pub enum AcceptError {
    #[error(
        "this directory has no WAL of a member that has run; check its path and --wal-dir. An empty member needs no \
         command: it is repaired once the others have a quorum"
    )]
    NoMember,
    #[error(
        "member {id} runs at {url}: stop all members first. While a quorum serves, a member with an old copy repairs itself"
    )]
    PeerRuns { id: MemberId, url: Url },
    #[error(
        "this copy is damaged, so the cluster cannot continue from it: {0}. Name another member with --from, on all members"
    )]
    Damaged(String),
    #[error(transparent)]
    File(#[from] FileError),
    #[error(transparent)]
    Wal(#[from] WalError),
    #[error(transparent)]
    Bootstrap(#[from] BootstrapError),
}

/// The directory of a stopped member. The caller holds its lock.
#[derive(Debug)]
pub struct StoppedCopy {
    dir: DamagedDir,
    pub id: MemberId,
    pub members: Vec<MemberRecord>,
    /// The position of the last entry, or the error from reading the WAL.
    pub end: Result<Position, WalError>,
}

impl StoppedCopy {
    /// Reads a stopped member's directory, without changing any file.
    pub fn read(dir: DamagedDir) -> Result<Self, AcceptError> {
        let survey = dir.survey();
        let id = survey.member_id.filter(|_| !survey.is_empty).ok_or(AcceptError::NoMember)?;
        let log = match dir.read_wal() {
            Err(WalError::Truncated { .. }) if wal::is_live_copy(&*dir.disk, &dir.wal_dir) => {
                wal::read_unmarked(&*dir.disk, &dir.wal_dir)
            }
            log => log,
        };
        let end = log.map(own_end);
        Ok(StoppedCopy { dir, id, members: survey.members, end })
    }

    /// Refuses if a process answers at the peer URL of another member.
    pub async fn check_peers_stopped(&self, dialer: &Dialer) -> Result<(), AcceptError> {
        let peers = self.members.iter().filter(|peer| peer.id != self.id.0);
        let urls =
            peers.flat_map(|peer| peer_urls(peer).into_iter().map(|url| (MemberId(peer.id), url)));
        let check = async |(id, url): (MemberId, Url)| {
            if runs(dialer, &url).await { Err(AcceptError::PeerRuns { id, url }) } else { Ok(()) }
        };
        join_all(urls.map(check)).await.into_iter().collect()
    }

    /// Marks this member's data as damaged, to be replaced with the data of `source`. The local
    /// files are kept until the replacement has arrived.
    pub fn give_way(&self, source: MemberId) -> Result<(), AcceptError> {
        let marks = self.dir.marks();
        if marks
            .read()?
            .is_none_or(|finding| finding.kind != DamageKind::Wal || finding.is_rollback())
        {
            marks.record(&Finding::rollback(format_args!(
                "an operator has accepted the copy of member {source}"
            )))?;
        }
        self.dir
            .lineage_file()
            .update(|saved| (saved.awaits, saved.bump) = (Some(source), None))?;
        Ok(())
    }

    /// Fails if the data has any damage other than a rollback. If the directory was copied from a
    /// running member, removes the sync mark, which is ahead of the WAL and would count as damage.
    pub fn prepare_source(&self) -> Result<(), AcceptError> {
        let DamagedDir { disk, wal_dir, .. } = &self.dir;
        self.end.as_ref().map_err(|error| AcceptError::Damaged(error.to_string()))?;
        if let Some(finding) = self.dir.marks().read_all()?.into_iter().find(|it| !it.is_rollback())
        {
            return Err(AcceptError::Damaged(finding.cause));
        }
        if wal::is_live_copy(&**disk, wal_dir) {
            wal::remove_mark(&**disk, wal_dir)?;
        }
        Ok(())
    }

    /// Makes this the copy that the cluster continues from. All its entries count as committed,
    /// because clients may already have their responses. If a crash interrupts the command, it must
    /// be repeated. The next start raises the revision by `bump`.
    pub fn accept(&self, unix_ms: u64, bump: u64, options: WalOptions) -> Result<(), AcceptError> {
        self.prepare_source()?;
        let (marks, file) = (self.dir.marks(), self.dir.lineage_file());
        marks.record(&Finding::rollback("`quorate utl accept-rollback` was interrupted"))?;
        // The new entry hides the earlier terms, and the operator may yet name an older copy here.
        let reached = self.dir.reached(&self.dir.survey())?;
        marks.reached_term().raise(reached)?;

        let near = self.dir.newest_snapshot().index();
        let inspected =
            InspectedWal::read(self.dir.disk.clone(), &self.dir.wal_dir, near, wal::newest)?;
        let (mut log, mut old) = inspected.open(WalOptions { prepare_ahead: false, ..options })?;
        let known = old.end().term.max(Term(old.hard_state.term)).max(reached);
        let rollback = AcceptedRollback::new(self.id, known, unix_ms);
        drop_unfinished(&mut old, Index(0));
        let changed = drop_removals(&mut old.entries, old.hard_state.commit, self.id)?;
        let mut entries = old.entries.split_off(changed.unwrap_or(old.entries.len()));
        let (term, index) = (rollback.term.0, old.last_index + 1);
        entries.push(raftpb::Entry { term, index, ..Default::default() });
        log.append(&entries, Some(&raftpb::HardState { term, vote: self.id.0, commit: index }))?;
        log.close()?;

        file.update(|saved| {
            (saved.lineage.rollback, saved.awaits) = (Some(rollback), None);
            saved.bump =
                PendingBump::new(bump, Position { term: rollback.term, index: Index(index) });
        })?;
        Ok(marks.remove(DamageKind::Wal)?)
    }
}

/// Returns the position of the last entry that a leader has written. Entries added by
/// `accept-rollback` are skipped, because they would make an old copy look like the newest.
fn own_end(mut log: RecoveredWal) -> Position {
    loop {
        let end = log.end();
        if log.entries.pop().is_none() {
            return end;
        }
        log.last_index -= 1;
        if end.term.0.saturating_sub(log.end().term.0) < AcceptedRollback::STEP {
            return end;
        }
    }
}

/// Returns whether a member is running at `url`. The command has no certificates, so with TLS an
/// open port counts as running. Without TLS, a proxy with no backend does not count.
async fn runs(dialer: &Dialer, url: &Url) -> bool {
    if url.scheme() == Scheme::Https {
        return dialer.connect(&Url::new(Scheme::Http, url.host_name(), url.port())).await.is_ok();
    }
    let request =
        Request::get("/version").body(Default::default()).expect("a path makes a request");
    let answer = client::call(dialer, url, request, 2 * dialer.timeout).await;
    matches!(answer, Ok(_) | Err(CallError::TimedOut { .. }))
}
