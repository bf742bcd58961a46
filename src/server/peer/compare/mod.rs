//! Schedules the default consistency check between members, and acts on its result.
//!
//! Each member compares itself with all others, so none has to trust another's verdict. Nothing
//! goes into the raft log. `round.rs` gathers the digests, `wire.rs` is the HTTP protocol, and
//! core/compare evaluates the result.
//!
//! Being outvoted never overwrites a member's data, because a snapshot can spread old damage to a
//! majority. Only a member's own failed checksums start its repair.

mod round;
mod wire;

use std::ops::ControlFlow;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use actix::Addr;
use engine_api::EngineExt;
use tokio::sync::mpsc;

pub(super) use self::round::compare;
pub use self::wire::router;
use quorate_core::compare::{Parts, Report, names};

use super::client::Dialer;
use crate::actors::applier::{Applier, SetDiverged};
use crate::member::Member;
use crate::runtime::exit::Exit;
use crate::runtime::spawn::{blocking, blocks_here};
use crate::state::shared::{Divergence, Shared};

/// The time from a start to the first comparison.
const FIRST_AFTER: Duration = Duration::from_secs(5);
/// The maximum interval while members differ. A difference rules out maintenance, so its resolution
/// must be noticed soon.
const AFTER_DIFFERENCE: Duration = Duration::from_secs(300);
/// In a store larger than this, the first comparison after a start skips the keys, so that a
/// rolling restart stays cheap.
const FIRST_BYTES_MAX: u64 = 64 << 20;
/// The speed of the scrub after a difference.
const SCRUB_BYTES_PER_S: f64 = (64 << 20) as f64;

/// Compares a member with its peers, and reports differences. It raises no alarm and overwrites
/// nothing.
pub struct Comparison {
    pub member: Arc<Member>,
    pub shared: Arc<Shared>,
    pub dialer: Dialer,
    pub applier: Addr<Applier>,
    pub exit: Exit,
    /// The path of the damage mark that an operator creates to have this member's data replaced.
    pub mark: PathBuf,
}

impl Comparison {
    /// Compares soon, and then about every `interval`, until the member stops.
    pub async fn run(self, interval: Duration) {
        let (snapshot_refused, refusals) = mpsc::channel(1);
        tokio::select! {
            biased;
            () = self.compare_every(interval, Divergence { snapshot_refused }) => {}
            () = self.hand_over_for_snapshots(refusals) => {}
        }
    }

    /// Transfers leadership whenever this member, having diverged, refuses to send a snapshot. Only
    /// a leader sends snapshots, so another member has to lead.
    async fn hand_over_for_snapshots(&self, mut refusals: mpsc::Receiver<()>) {
        while refusals.recv().await.is_some() {
            self.member.hand_over().await;
        }
    }

    async fn compare_every(&self, interval: Duration, divergence: Divergence) {
        let metrics = self.member.metrics();
        for result in ["equal", "partial", "different"] {
            metrics.comparisons.with(&[result]).increment(0);
        }
        // The second wait is shortened by up to half, so that members that start together do not
        // scan their stores at the same time.
        let second = interval - interval / 200 * (self.member.id().0 % 100) as u32;
        let waits =
            [FIRST_AFTER.min(interval), second].into_iter().chain(std::iter::repeat(interval));
        let (mut diverged, mut is_scrubbed) = (Parts::new(), false);
        let mut differs = false;
        for (turn, wait) in waits.enumerate() {
            tokio::time::sleep(if differs { wait.min(AFTER_DIFFERENCE) } else { wait }).await;
            if self.member.is_stopping() {
                return;
            }
            if self.member.published().members.members().len() < 2 {
                diverged.clear();
                self.set_diverged(None).await;
                metrics.members_differ.set(0.0);
                continue;
            }
            let with_keys = turn > 0 || self.shared.sizes().live <= FIRST_BYTES_MAX;
            let (report, _) = round::compare(&self.member, &self.dialer, with_keys).await;
            diverged = report.diverged(&diverged);
            self.set_diverged((!diverged.is_empty()).then(|| divergence.clone())).await;
            // Scrub the engine, because a failed checksum is stronger evidence than any vote, and
            // also breaks a tie.
            let is_suspect = !diverged.is_empty() || !report.disputed.is_empty();
            if is_suspect && !is_scrubbed {
                self.scrub().await;
            }
            if self.member.is_stopping() {
                return;
            }
            (is_scrubbed, differs) = (is_suspect, report.has_difference());
            self.report(&report, &diverged);
        }
    }

    async fn set_diverged(&self, divergence: Option<Divergence>) {
        let is_diverged = divergence.is_some();
        // This fails only while the member stops.
        self.applier.send(SetDiverged(divergence)).await.ok();
        self.member.metrics().member_diverged.set(f64::from(is_diverged));
    }

    /// Verifies the engine. Damage stops the member for a repair.
    async fn scrub(&self) {
        let (member, shared) = (self.member.clone(), self.shared.clone());
        let scrubbing = blocking(move || {
            let engine = member.published().engine.clone();
            // A snapshot may replace the engine, and remove its files.
            let is_in_use =
                || !member.is_stopping() && Arc::ptr_eq(&engine, &member.published().engine);
            let scrubbed = engine.scrub(&mut |bytes| {
                if !blocks_here() {
                    std::thread::sleep(Duration::from_secs_f64(bytes as f64 / SCRUB_BYTES_PER_S));
                }
                if is_in_use() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
            });
            scrubbed.err().filter(|_| shared.still_uses(&engine) && !member.is_stopping())
        });
        if let Ok(Some(error)) = scrubbing.await
            && !self.exit.report_if_damage(&error)
        {
            tracing::warn!(%error, "failed to scrub the engine after a comparison");
        }
    }

    fn report(&self, report: &Report, diverged: &Parts) {
        let local = self.member.id();
        if !diverged.is_empty() {
            let remedy = format!(
                "a majority can be wrong, so nothing is replaced by itself; to take the majority's data, stop \
                 this member, run `touch {}`, and start it",
                quorate_flags::shell::path(&self.mark)
            );
            tracing::error!(
                "local-member-id" = %local,
                parts = names(diverged),
                "has-checksums" = self.member.published().engine.has_checksums(),
                remedy,
                "this member differs from the majority"
            );
        }
        for (id, parts) in report.outvoted.iter().filter(|(id, _)| **id != local) {
            tracing::warn!("remote-peer-id" = %id, parts = names(parts), "a peer differs from the majority");
        }
        if !report.disputed.is_empty() {
            tracing::error!(
                parts = names(&report.disputed),
                remedy = "keep all data directories, and start the voters that are down",
                "members differ, and no majority shows which is right"
            );
        }
        let result = match (report.has_difference(), report.unconfirmed.is_empty()) {
            (true, _) => "different",
            (false, true) => "equal",
            (false, false) => "partial",
        };
        let unconfirmed = (!report.unconfirmed.is_empty()).then(|| names(&report.unconfirmed));
        tracing::info!(result, unconfirmed, "compared this member with its peers");
        let metrics = self.member.metrics();
        metrics.members_differ.set(f64::from(report.has_difference()));
        metrics.comparisons.with(&[result]).increment(1);
    }
}
