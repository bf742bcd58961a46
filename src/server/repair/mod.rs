//! Repairs a damaged member from a peer, before its raft runs. docs/repair.md is the manual.
//!
//! [`Repair`] is the damaged side: `cluster.rs` finds a donor, `fetch.rs` gets the copy through
//! `port.rs`, and `quorate_storage::repair` installs it. [`donor`] is the healthy side.
//! `quorate_core::repair` holds the decision logic.
//!
//! Every repair from a peer happens at startup: a running member that finds damage re-executes
//! itself (`src/quorate/daemon/reexec.rs`). So a failed checksum, a panic in an engine and a wiped
//! directory all take the same code path, and no actor has a half-repaired state.
//!
//! A barrier entry makes up for a lost WAL. The alternative, learning the term of every voter,
//! would require all voters to be up, and an election.
//!
//! # The protocol
//!
//! 1. The member asks its peers for their state (`GET /quorate/repair`), and picks a healthy one as
//!    the *donor*.
//! 2. It asks the donor for a copy (`POST /quorate/repair`), with a random token.
//! 3. The donor dials the member's registered peer URL, and checks that the server at that URL
//!    confirms the token (`GET /quorate/repair/copy`).
//! 4. If the member has lost its WAL, the donor proposes a *barrier* entry and waits until it is
//!    applied. This is the same entry as for `etcdctl alarm list`, so it changes nothing and etcd
//!    can read it.
//! 5. The donor exports a snapshot, which verifies every row, and sends it with its term and a
//!    checksum (`PUT /quorate/repair/copy`).
//! 6. The member moves its damaged files aside, records the snapshot in its WAL, and starts.
//!
//! A damage mark stays on disk from before the first change until after the last, so a crash in
//! between restarts the repair. An empty directory is marked as soon as a peer knows that its
//! member has run, so that empty members do not found a new cluster. That mark is removed if the
//! files are put back, or if the member is added again under a new ID.
//!
//! # Why it is safe
//!
//! **A damaged engine** has lost only what can be copied. The member first checks its WAL against
//! its peers' progress ledgers, because a copy would hide a rollback. It keeps an intact WAL, and
//! accepts only a copy that is not older than its newest snapshot. It installs the copy as raft
//! installs a snapshot: if the WAL has the snapshot's last entry, all later entries are kept.
//! Otherwise none of them can be committed. This needs no quorum.
//!
//! **A damaged WAL** has lost votes and acknowledgements that others may count on. The barrier B is
//! created after the loss, so a quorum Q commits it without this member. The member comes back with
//! B on its disk, in a term T that is at least B's.
//!
//! - A lost acknowledgement does no harm. The entry is older than B. If it is ever committed, it
//!   precedes B in the raft log, so the copy holds it. For the same reason, no leader's match index
//!   for this member is beyond the copy.
//! - A lost vote in a term up to T does no harm. The member takes no part in earlier terms, and
//!   records that it has voted in T.
//! - A lost vote in a term above T does no harm. The candidate requested the vote before B existed,
//!   and its log does not change while it campaigns. It needs a vote from Q. Each member of Q had
//!   not reached that term when it stored B, and has refused logs without B since. So the candidate
//!   never wins.
//!
//! If a member of Q loses its WAL too, its own barrier follows B, so it has B again before it
//! votes. If a majority loses its WAL, no barrier commits and these members stay out.
//!
//! # An accepted rollback
//!
//! The accepted copy ends with an empty, committed entry whose term is the Unix time in
//! microseconds. That term exceeds the terms of all other copies, which therefore need not be
//! known. A member on which the operator has named that copy takes it without a barrier, because no
//! quorum exists yet, and the operator has given up its earlier votes and acknowledgements.
//!
//! The operator has not given up later ones, and the source may not know that there are any: the
//! others can go on while it is down. So a member needs a barrier again once anything has shown it
//! a later term: a peer's claim, leader or ledger, or its own WAL or ledger. It stores that term,
//! since the peer may stop and the member restart. Only a new acceptance, with a higher term,
//! outranks it. `tests/faults/models/rollback` is a model of these rules.

pub mod accept;
mod cluster;
pub mod donor;
mod empty;
mod fetch;
mod port;
mod refusal;
mod space;
mod wire;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use parking_lot::Mutex;
use tokio::time::Instant;

use self::cluster::Cluster;
use self::fetch::FetchError;
use self::port::{Port, SharedPort};
use self::refusal::Remedies;
pub use self::refusal::{Refusal, RepairError};
use quorate_config::{Config, Url};
use quorate_core::repair::policy::{Health, Need, Offer};
use quorate_core::repair::progress::Position;
use quorate_core::repair::{DamageKind, Finding};
use quorate_core::types::Term;
use quorate_core::v2::Timestamp;
use quorate_storage::FileError;
use quorate_storage::disk::{Disk, SharedDisk};
use quorate_storage::install::Installer;
use quorate_storage::repair::{DamagedDir, ReceivedCopy, ReplaceError, history};
use quorate_storage::wal::{WalError, WalOptions};
use quorate_telemetry::logging::rate_limit::Seldom;
use quorate_telemetry::logging::with_causes;
use quorate_telemetry::metrics::Metrics;
use quorate_telemetry::systemd;

use self::wire::CopyRequest;
use crate::assembly::check_ledger;
use crate::peer::client::Dialer;
use crate::runtime::spawn::blocking;

/// The interval between two rounds of queries to the peers.
const POLL: Duration = Duration::from_millis(250);
/// The backoff after a failed copy doubles up to this limit, because each attempt may cost a donor
/// a scan of all its data.
const BACKOFF_MAX: Duration = Duration::from_secs(8);
/// How long an obstacle has to persist before the member gives up. This gives forgotten peers time
/// to dial this member, and damaged peers time to learn its state.
const GRACE: Duration = Duration::from_secs(1);
const LOG_EVERY: Duration = Duration::from_secs(10);

/// The parts that a repair needs.
pub struct Dependencies {
    pub config: Config,
    pub disk: SharedDisk,
    pub installer: Installer,
    pub wal: WalOptions,
    pub dialer: Dialer,
    /// A random number, from which the tokens of copy requests are derived.
    pub token: u64,
    pub now: Timestamp,
    /// The free space on the disk of a path, if it is known.
    pub free_bytes: fn(&Path) -> Option<u64>,
}

/// How a member has become able to start.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Outcome {
    Repaired,
    /// The damage mark was removed, because it referred to files that are gone, or to this member's
    /// predecessor.
    MarkLifted,
}

/// The next step, given the responses of the peers.
enum Next {
    Fetch(Need, Vec<(Url, Offer)>),
    RolledBack(Finding),
    Start,
}

/// The repair of a member whose directory is locked, and whose engine and WAL are closed.
pub struct Repair {
    deps: Dependencies,
    dir: DamagedDir,
    finding: Finding,
    port: SharedPort,
    started: Instant,
}

impl Repair {
    pub fn new(deps: Dependencies, finding: Finding) -> Arc<Self> {
        let member = &deps.config.member;
        let dir = DamagedDir::new(
            deps.disk.clone(),
            &member.data_dir,
            &member.wal_dir(),
            deps.installer.home().cloned(),
        );
        let port =
            Port { health: Health::Damaged(finding.kind), awaited: None, dialers: BTreeMap::new() };
        Arc::new(Repair {
            deps,
            dir,
            finding,
            port: Arc::new(Mutex::new(port)),
            started: Instant::now(),
        })
    }

    /// Returns the router for the peer port, which must be served while [`Repair::run`] runs.
    pub fn router(&self) -> Router {
        port::router(self.port.clone())
    }

    /// Replaces the damaged files, so that the member can start. Waits for as long as a peer may
    /// still help.
    ///
    /// # Errors
    /// Returns a [`RepairError`], which includes instructions for the operator.
    #[expect(clippy::result_large_err, reason = "a refusal comes once, and ends the process")]
    pub async fn run(&self) -> Result<Outcome, RepairError> {
        let mut finding = self.finding.clone();
        report(&finding);
        Metrics::global().repairing.set(1.0);
        let survey = self.with_dir(DamagedDir::survey).await;
        let wal = survey.clone();
        let read = move |dir: &DamagedDir| Ok((dir.lineage_file().read()?, dir.reached(&wal)?));
        let saved: Result<_, FileError> = self.with_dir(read).await;
        let (lineage, reached) = saved.clone().unwrap_or_default();
        let mut cluster = Cluster::new(&self.deps.config, &finding, survey, lineage, reached);
        let outcome = match saved {
            Ok(_) => self.repair(&mut finding, &mut cluster).await,
            Err(error) => Err(Refusal::Disk(error.into())),
        };
        Metrics::global().repairing.set(0.0);
        report_history(&*self.deps.disk, &self.dir.data_dir);

        let refusal = match outcome {
            Ok(outcome) => return Ok(outcome),
            Err(refusal) => refusal,
        };
        if !matches!(refusal, Refusal::Disk(_)) {
            // If the recheck fails, the member stays marked as damaged.
            self.with_dir(DamagedDir::recheck_engine).await.ok();
        }
        let remedy = self.remedy(&finding, &refusal, &cluster);
        Err(RepairError { finding, refusal, remedy })
    }

    async fn repair(
        &self,
        finding: &mut Finding,
        cluster: &mut Cluster<'_>,
    ) -> Result<Outcome, Refusal> {
        if self.lift_outdated_mark(finding, cluster).await? {
            return Ok(Outcome::MarkLifted);
        }
        let config = &self.deps.config;
        let is_allowed =
            config.auto_repair && (config.auto_repair_empty || !cluster.survey.is_empty);
        // An awaited copy is fetched even without automatic repair, because an operator has
        // requested it.
        if !is_allowed && cluster.awaits().is_none() {
            if cluster.own.is_none() {
                // The peers are queried only to learn the member ID for the error message.
                cluster.poll(&self.deps.dialer, BTreeMap::new()).await;
            }
            return Err(if config.auto_repair { Refusal::Empty } else { Refusal::Disabled });
        }
        // The operator wants this member's data, and a repair would replace it.
        if self.deps.config.cluster.force_new {
            return Err(Refusal::Forced);
        }
        if cluster.awaits().is_none()
            && history(&*self.dir.disk, &self.dir.data_dir).is_exhausted(self.now_s())
        {
            return Err(Refusal::TooOften);
        }
        let (need, log_end) = self.need(finding).await.map_err(ReplaceError::from)?;
        let Some(copy) = self.obtain_copy(finding, need, log_end, cluster).await? else {
            return Ok(Outcome::MarkLifted);
        };

        let index = copy.snapshot.metadata.as_ref().map(|metadata| metadata.index);
        let (found, wal, now_s) = (finding.clone(), self.deps.wal, self.now_s());
        self.with_dir(move |dir| dir.replace(&found, &copy, wal, now_s)).await?;
        tracing::warn!(
            kind = finding.kind.name(),
            "snapshot-index" = index,
            "damaged-files" = ?self.dir.kept(),
            took = ?self.started.elapsed(),
            "repaired this member from a peer"
        );
        Ok(Outcome::Repaired)
    }

    /// Returns the kind of copy that is needed, and the end of the WAL if it is intact. After
    /// engine damage, this reads the WAL too, and replaces `finding` if the WAL is damaged or
    /// rolled back.
    async fn need(&self, finding: &mut Finding) -> Result<(Need, Option<Position>), WalError> {
        if finding.kind != DamageKind::Wal {
            *finding = match self.with_dir(DamagedDir::read_wal).await {
                Ok(log) => match check_ledger(&self.deps.config, &self.dir.disk, log.end()) {
                    Ok(()) => return Ok((Need::AtLeast(log.start.index()), Some(log.end()))),
                    Err(rollback) => rollback,
                },
                Err(error @ WalError::Missing { .. }) => Finding::new(DamageKind::Wal, error),
                Err(error) => error.finding().ok_or(error)?,
            };
            report(finding);
        }
        Ok((Need::Barrier, None))
    }

    /// Tries the possible donors in turn, until a copy is on disk. Returns `None` if the member
    /// turns out not to need one.
    async fn obtain_copy(
        &self,
        finding: &mut Finding,
        mut need: Need,
        mut log_end: Option<Position>,
        cluster: &mut Cluster<'_>,
    ) -> Result<Option<ReceivedCopy>, Refusal> {
        let (mut attempt, mut backoff) = (0, POLL);
        loop {
            self.port.lock().health = Health::Damaged(finding.kind);
            let (wanted, donors) =
                match self.wait_for_donors(finding, need, log_end, cluster).await? {
                    Next::Fetch(wanted, donors) => (wanted, donors),
                    Next::Start => return Ok(None),
                    Next::RolledBack(rollback) => {
                        report(&rollback);
                        (*finding, need, log_end) = (rollback.clone(), Need::Barrier, None);
                        let recorded =
                            self.with_dir(move |dir| dir.marks().record(&rollback)).await;
                        recorded.map_err(ReplaceError::from)?;
                        continue;
                    }
                };
            let (url, offer) = &donors[attempt % donors.len()];
            let bytes = self.deps.installer.stream_bytes(offer.live_bytes, offer.stored_bytes);
            self.check_space(need, bytes).await?;
            let request = CopyRequest {
                cluster_id: cluster.id.unwrap_or_default().0,
                member_id: cluster.own.unwrap_or_default().0,
                token: self.deps.token.wrapping_add(attempt as u64),
                barrier: wanted == Need::Barrier,
                head_last: true,
            };
            let lineage = cluster.states[url].claim.lineage;
            match self.fetch(url, request, wanted, offer.live_bytes, lineage).await {
                Ok(copy) => return Ok(Some(copy)),
                Err(FetchError::Disk(error)) => return Err(Refusal::Disk(error.into())),
                Err(error) => {
                    let mut error = with_causes(&error);
                    if wire::PeerState::of(&self.deps.dialer, url).await.is_short {
                        error += &format!("; {}", crate::peer::snapshot::SENDER_IS_SHORT);
                    }
                    tracing::warn!(%url, error, "failed to fetch a copy from a peer")
                }
            }
            tokio::time::sleep(backoff).await;
            (attempt, backoff) = (attempt + 1, BACKOFF_MAX.min(2 * backoff));
        }
    }

    async fn wait_for_donors(
        &self,
        finding: &Finding,
        need: Need,
        log_end: Option<Position>,
        cluster: &mut Cluster<'_>,
    ) -> Result<Next, Refusal> {
        let (log, write_errors) = (Seldom::every(LOG_EVERY), Seldom::every(LOG_EVERY));
        let mut final_since = None;
        loop {
            let dialers = self.port.lock().dialers.clone();
            cluster.poll(&self.deps.dialer, dialers).await;
            if cluster.is_removed {
                return Err(Refusal::Removed);
            }
            if self.lift_mark_of_predecessor(finding, cluster).await? {
                return Ok(Next::Start);
            }
            self.mark_if_empty(finding, cluster).await?;
            // A copy without a barrier would lengthen the WAL, and so hide its rollback.
            if let Some(rollback) = log_end.and_then(|end| cluster.rollback(end)) {
                return Ok(Next::RolledBack(rollback));
            }
            if let Some(dir) = self.unmounted_dir(cluster).await {
                match self.wait_for_mount(&dir).await {}
            }
            // An empty directory awaits no copy, and may be a mount point.
            if need == Need::Barrier && !cluster.survey.is_empty {
                self.save_reached(cluster.reached(), &write_errors).await;
            }
            match cluster.donors(finding, need) {
                Ok((wanted, donors)) => {
                    systemd::show_status("fetching a copy from a peer, to repair this member");
                    return Ok(Next::Fetch(wanted, donors));
                }
                Err(obstacle) if obstacle.is_final() => {
                    if final_since.get_or_insert_with(Instant::now).elapsed() >= GRACE {
                        return Err(obstacle.into());
                    }
                }
                Err(obstacle) => {
                    final_since = None;
                    systemd::show_status(&format!("waiting to repair this member: {obstacle}"));
                    if log.is_due() {
                        let remedy = self.remedy(finding, &obstacle.into(), cluster);
                        let peers: Vec<&str> = cluster.states.keys().map(Url::as_str).collect();
                        let peers = peers.join(",");
                        tracing::warn!(reason = %obstacle, peers, remedy, "waiting to repair this member");
                    }
                }
            }
            tokio::time::sleep(POLL).await;
        }
    }

    /// Stores a term that the cluster has reached. A failure does not end the repair, which may yet
    /// free disk space, and an exit would forget the term too.
    async fn save_reached(&self, term: Term, errors: &Seldom) {
        if let Err(error) = self.with_dir(move |dir| dir.marks().reached_term().raise(term)).await
            && errors.is_due()
        {
            let hint = "repair the disk; until then, do not restart this member";
            tracing::warn!(%error, hint, "failed to save the term that the cluster has reached");
        }
    }

    fn remedy(&self, finding: &Finding, refusal: &Refusal, cluster: &Cluster<'_>) -> String {
        Remedies { config: &self.deps.config, dir: &self.dir, id: cluster.own }.of(finding, refusal)
    }

    fn now_s(&self) -> u64 {
        (Duration::from_nanos(self.deps.now.0.max(0) as u64) + self.started.elapsed()).as_secs()
    }

    async fn with_dir<T: Send + 'static>(
        &self,
        work: impl FnOnce(&DamagedDir) -> T + Send + 'static,
    ) -> T {
        let dir = self.dir.clone();
        on_disk(move || work(&dir)).await
    }
}

async fn on_disk<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    blocking(work).await.expect("a panic ends the process")
}

fn report(finding: &Finding) {
    tracing::error!(kind = finding.kind.name(), cause = finding.cause, "member is damaged");
}

/// Shows the past repairs of `data_dir` in the metrics. They are read from disk, because a repair
/// begins a new process.
pub fn report_history(disk: &dyn Disk, data_dir: &Path) {
    let (metrics, repairs) = (Metrics::global(), history(disk, data_dir).0);
    for kind in DamageKind::ALL {
        let count = repairs.iter().filter(|(_, repaired)| *repaired == kind).count();
        metrics.repairs.with(&[kind.name()]).absolute(count as u64);
    }
    metrics.last_repair.set(repairs.last().map_or(0.0, |(time, _)| *time as f64));
}
