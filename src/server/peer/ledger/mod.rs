//! Detects that this member's data directory was rolled back, and helps other members to detect
//! their own rollbacks.
//!
//! Members exchange [`Report`]s of their last applied and synced entries (`exchange.rs`), and store
//! each other's reports on disk, in a progress ledger. Each raft stream and raft POST carries the
//! receiver's last report in a header. So the receiver can check its raft log before it accepts the
//! first message from a peer that has its report, without a round trip.
//!
//! Streams and POSTs also carry the sender's lineage, because the ledger of a member from before a
//! restore is not valid. `joined.rs` examines the peers that report no restore, and
//! `quorate_core::repair::trust` decides whom to trust.

mod exchange;
mod joined;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use http::{HeaderMap, HeaderValue};
use tokio::sync::Mutex;

pub use self::exchange::router;
use quorate_config::Config;
use quorate_core::raft::Node;
use quorate_core::repair::lineage::Claim;
use quorate_core::repair::mounts::Mounts;
use quorate_core::repair::progress::{Position, Recorded, Report};
use quorate_core::repair::trust::{Distrust, Receiver, Sender, Verdict};
use quorate_core::types::MemberId;
use quorate_storage::disk::{self, SharedDisk};
use quorate_storage::ledger_file::LedgerFile;
use quorate_storage::lineage_file::LineageFile;
use quorate_telemetry::logging::rate_limit::Seldom;

use self::joined::Joined;
use super::client::Dialer;
use super::headers;
use crate::runtime::exit::Exit;
use crate::runtime::spawn::blocking;
use crate::state::shared::Shared;

/// The header with the receiver's last report, as recorded by the sender.
pub const HEADER: &str = "X-Quorate-Witnessed";
/// The header that a founder sends when dialling a member that it has never seen serve. The value
/// is the founder's founding revision.
pub(super) const NEW_HEADER: &str = "X-Quorate-Receiver-Is-New";

/// Keeps the progress ledger, and checks this member's raft log against the ledgers of its peers.
pub struct LedgerKeeper {
    shared: Arc<Shared>,
    exit: Exit,
    /// Locked during a write, so that an older ledger never replaces a newer one.
    file: Arc<Mutex<LedgerFile>>,
    write_errors: Seldom,
    refusals: Seldom,
    joined: Joined,
    mounts: Mounts,
    run: u64,
    /// The end of the raft log at startup. Using the current end would hide a rollback once a
    /// leader has sent a few entries.
    log_end: Position,
    /// Whether fsync is enabled. Without it, a member may lose applied entries, so it sends no
    /// reports.
    syncs: bool,
    /// Whether this member has applied an entry in this run. Until then, its applied position may
    /// come from a backup.
    published: AtomicBool,
}

impl LedgerKeeper {
    /// Reads the reports that this member has kept. `node` has not run yet.
    pub fn open(
        config: &Config,
        disk: SharedDisk,
        shared: Arc<Shared>,
        exit: Exit,
        node: &Node,
    ) -> Arc<Self> {
        let index = node.last_index();
        let log_end = Position { term: node.term_at(index).unwrap_or_default(), index };
        let data_dir = &config.member.data_dir;
        let mounts = disk::mounts(&*disk, data_dir, &config.member.wal_dir()).unwrap_or_default();
        let joined = Joined::open(shared.clone(), LineageFile::new(disk.clone(), data_dir));
        let file = LedgerFile::new(disk, data_dir);
        match file.load(log_end) {
            Ok(ledger) => *shared.progress_ledger.lock() = ledger,
            Err(error) => exit.fail("progress ledger", &error),
        }
        shared.raft.quarantined.store(node.is_quarantined(), Ordering::Release);
        Arc::new(LedgerKeeper {
            run: shared.next_id(),
            shared,
            exit,
            file: Arc::new(Mutex::new(file)),
            write_errors: Seldom::every(Duration::from_secs(60)),
            refusals: Seldom::every(Duration::from_secs(60)),
            joined,
            mounts,
            log_end,
            syncs: !config.storage.unsafe_no_fsync,
            published: AtomicBool::new(false),
        })
    }

    /// Examines peers that have no lineage, for as long as the future is polled. The member cannot
    /// publish itself unless this is running.
    pub async fn examine_peers(self: Arc<Self>, dialer: Dialer) {
        self.joined.run(&dialer).await;
    }

    /// Checks whether raft may accept messages from `from`. `report` is that peer's record of this
    /// member's progress. If it shows a rollback, that is reported as damage.
    pub fn check_sender(
        &self,
        from: MemberId,
        claim: Claim,
        report: Option<Report>,
    ) -> Result<(), Distrust> {
        let report = report.filter(|report| report.run != self.run);
        let finding = match self.receiver().judge(&Sender { report, ..self.sender(from, claim) }) {
            Verdict::Admit => return Ok(()),
            Verdict::Refuse(distrust) => return Err(self.refuse(from, distrust)),
            Verdict::RolledBack(finding) => finding,
        };
        // Damage is not reported while the operator may want to keep this log. In quarantine, the
        // founder's own check decides about a restore, and a forced new cluster removes its
        // peers once its raft log is applied. Any other peer will reconnect and be checked again.
        let now = self.shared.published.load();
        let may_be_wanted = self.is_quarantined()
            || now.applied < self.shared.committed_at_start
            || now.members.removed().any(|id| id == from);
        if !may_be_wanted {
            self.exit.damaged(finding);
        }
        Err(Distrust::LostEntry)
    }

    /// Refuses a peer that does not belong to this member's restore.
    pub fn check_restore(&self, from: MemberId, claim: Claim) -> Result<(), Distrust> {
        let checked = self.receiver().check_restore(&self.sender(from, claim));
        checked.map_err(|distrust| self.refuse(from, distrust))
    }

    /// Whether to believe `from` when it reports that this member was removed. The cluster from
    /// before a restore may have removed the same ID.
    pub(super) fn believes_removal(&self, from: MemberId) -> bool {
        let believes = self.shared.lineage.restore.is_none()
            || self.shared.trusts(from)
            || self.joined.has(from);
        if !believes {
            self.joined.examine(from);
        }
        believes
    }

    fn receiver(&self) -> Receiver {
        let is_sole_voter =
            self.shared.published.load().members.voters() == [self.shared.member_id];
        Receiver { lineage: self.shared.lineage, log_end: self.log_end, is_sole_voter }
    }

    fn sender(&self, id: MemberId, claim: Claim) -> Sender {
        self.joined.note_restore(id, claim.lineage.restore);
        let (is_listed, has_joined) = (self.shared.lists(id), self.joined.has(id));
        let was_restored = self.shared.same_restore.lock().contains_key(&id);
        Sender { id, claim, report: None, is_listed, has_joined, was_restored }
    }

    fn refuse(&self, from: MemberId, reason: Distrust) -> Distrust {
        if reason == Distrust::Unconfirmed {
            self.joined.examine(from);
        }
        if self.refusals.is_due() {
            tracing::warn!(
                "local-member-id" = %self.shared.member_id,
                "remote-peer-id" = %from,
                %reason,
                "refused raft messages of a peer"
            );
        }
        reason
    }

    /// Adds the lineage, and [`HEADER`] for member `to`.
    pub(super) fn add_headers(&self, to: MemberId, headers: &mut HeaderMap) {
        headers::insert(headers, headers::LINEAGE, &self.shared.claim());
        if let Some(report) = self.shared.report_of(to) {
            let value = HeaderValue::try_from(report.to_string());
            headers.insert(HEADER, value.expect("numbers are a header value"));
        }
    }

    /// Returns the header lines for dialling member `to`.
    pub(super) fn dial_lines(&self, to: MemberId) -> String {
        let is_new = self.new_header_line(to).unwrap_or_default();
        format!("{}: {}\r\n{is_new}", headers::LINEAGE, headers::text(&self.shared.claim()))
    }

    /// The line with [`NEW_HEADER`] for member `to`, if it applies.
    fn new_header_line(&self, to: MemberId) -> Option<String> {
        let revision = self.shared.founding_revision?;
        let is_new = self.shared.published.load().members.get(to)?.client_urls.is_empty();
        is_new.then(|| format!("{NEW_HEADER}: {revision}\r\n"))
    }

    fn is_quarantined(&self) -> bool {
        self.shared.raft.quarantined.load(Ordering::Acquire)
    }

    fn own_report(&self) -> Option<Report> {
        let reports = self.syncs && self.published.load(Ordering::Acquire) && !self.exit.failed();
        reports.then(|| Report { run: self.run, applied: self.shared.settled() })
    }

    /// Records the report and the mounts of `member`, and writes them to the progress ledger.
    async fn record(&self, member: MemberId, report: Report, mounts: Option<Mounts>) {
        let file = self.file.clone().lock_owned().await;
        let (recorded, ledger) = {
            let now = self.shared.published.load();
            let mut ledger = self.shared.progress_ledger.lock();
            ledger.own = self.shared.settled();
            for removed in now.members.removed() {
                ledger.reports.remove(&removed);
                ledger.mounts.remove(&removed);
            }
            // Mounts need no write of their own. They change only at a restart, and the new run's
            // report is written anyway.
            ledger.mounts.insert(member, mounts.unwrap_or_default());
            (ledger.record(member, report), ledger.clone())
        };
        if recorded == Recorded::Nothing {
            return;
        }
        // Only the first report of a peer's run is synced, because an fsync per report would
        // compete with the WAL's.
        let sync = self.syncs && recorded == Recorded::NewRun;
        if let Ok(Err(error)) = blocking(move || file.write(&ledger, sync)).await
            && self.write_errors.is_due()
        {
            tracing::warn!(%error, "failed to save the progress of peers; their rollback may go undetected");
        }
    }
}
