//! Detects that this member's data directory was rolled back, and lets other members detect it of theirs.
//!
//! Members exchange [`Report`]s of their last applied entries (`exchange.rs`), and keep them on disk. Each stream and
//! each POST of raft carries the receiver's last report in a header. So the receiver checks its log before it takes
//! the first message of a witness, without a round trip.

mod exchange;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use http::{HeaderMap, HeaderValue};
use tokio::sync::Mutex;

pub use self::exchange::router;
use crate::actors::exit::Exit;
use crate::actors::shared::Shared;
use crate::actors::spawn::blocking;
use crate::config::Config;
use crate::core::raft::Node;
use crate::core::repair::witness::{Position, Recorded, Report};
use crate::core::types::MemberId;
use crate::logging::rate_limit::Seldom;
use crate::storage::disk::SharedDisk;
use crate::storage::witness_file::WitnessFile;

/// The header with the receiver's last report, as the sender has kept it.
pub const HEADER: &str = "X-Quorate-Witnessed";
/// The header of a founder's dial to a member that it has never seen serve, with the founder's first revision.
pub(super) const NEW_HEADER: &str = "X-Quorate-Receiver-Is-New";
/// Why a member takes no messages from a witness.
pub const WHY_REFUSED: &str = "the receiver's WAL lacks an entry that the sender has witnessed";

/// This member's part in the detection of rollbacks.
pub struct Witness {
    shared: Arc<Shared>,
    exit: Exit,
    /// Locked during a write, so that an older ledger never replaces a newer one.
    file: Arc<Mutex<WitnessFile>>,
    write_errors: Seldom,
    run: u64,
    /// The end of the log at the start. The present end would hide a loss once a leader has sent a few entries.
    log_end: Position,
    /// Without fsync, a member may lose applied entries, so it reports none.
    syncs: bool,
    /// Whether this member has applied an entry in this run. Until then its position may be that of a backup.
    published: AtomicBool,
}

impl Witness {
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
        let file = WitnessFile::new(disk, &config.member.data_dir);
        match file.load(log_end) {
            Ok(ledger) => *shared.witnessed.lock() = ledger,
            Err(error) => exit.fail("witness", &error),
        }
        shared.raft.quarantined.store(node.is_quarantined(), Ordering::Release);
        Arc::new(Witness {
            run: shared.next_id(),
            shared,
            exit,
            file: Arc::new(Mutex::new(file)),
            write_errors: Seldom::every(Duration::from_secs(60)),
            log_end,
            syncs: !config.storage.unsafe_no_fsync,
            published: AtomicBool::new(false),
        })
    }

    /// Whether raft may take messages from `from`, which has kept `report` of this member. Reports a rollback as damage.
    pub fn admits(&self, from: MemberId, report: Option<Report>) -> bool {
        let earlier = report.filter(|report| report.run != self.run);
        let Some(Err(finding)) = earlier.map(|report| report.check(from, self.log_end)) else {
            return true;
        };
        // The operator may want this log. A founder's own check decides about a restore, and a forced new cluster
        // removes its witnesses when its log is applied. Any other witness comes again.
        let now = self.shared.published.load();
        let may_be_wanted = self.is_quarantined()
            || now.applied < self.shared.committed_at_start
            || now.members.removed().any(|id| id == from);
        if !may_be_wanted {
            self.exit.damaged(finding);
        }
        false
    }

    /// Adds [`HEADER`] for member `to`.
    pub(super) fn add_header(&self, to: MemberId, headers: &mut HeaderMap) {
        if let Some(report) = self.shared.report_of(to) {
            let value = HeaderValue::try_from(report.to_string());
            headers.insert(HEADER, value.expect("numbers are a header value"));
        }
    }

    /// The line with [`NEW_HEADER`] for member `to`, if it applies.
    pub(super) fn new_header_line(&self, to: MemberId) -> Option<String> {
        let revision = self.shared.founding_revision?;
        let is_new = self.shared.published.load().members.get(to)?.client_urls.is_empty();
        is_new.then(|| format!("{NEW_HEADER}: {revision}\r\n"))
    }

    fn is_quarantined(&self) -> bool {
        self.shared.raft.quarantined.load(Ordering::Acquire)
    }

    fn applied(&self) -> Position {
        let now = self.shared.published.load();
        Position { term: now.term, index: now.applied }
    }

    fn own_report(&self) -> Option<Report> {
        let reports = self.syncs && self.published.load(Ordering::Acquire) && !self.exit.failed();
        reports.then(|| Report { run: self.run, applied: self.applied() })
    }

    /// Keeps a report of `member`, and writes it to the file.
    async fn record(&self, member: MemberId, report: Report) {
        let file = self.file.clone().lock_owned().await;
        let (recorded, ledger) = {
            let now = self.shared.published.load();
            let mut ledger = self.shared.witnessed.lock();
            ledger.own = self.applied();
            ledger.reports.retain(|id, _| now.members.removed().all(|removed| removed != *id));
            (ledger.record(member, report), ledger.clone())
        };
        if recorded == Recorded::Nothing {
            return;
        }
        // A sync for each report would compete with those of the WAL.
        let sync = self.syncs && recorded == Recorded::NewRun;
        if let Ok(Err(error)) = blocking(move || file.write(&ledger, sync)).await
            && self.write_errors.is_due()
        {
            tracing::warn!(%error, "failed to save the progress of peers; their rollback may go undetected");
        }
    }
}
