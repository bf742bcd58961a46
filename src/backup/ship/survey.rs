//! Reports the open histories while there are several, because a restore then has to ask.

use quorate_core::backup::choice::Description;
use quorate_core::backup::layout::HistoryId;
use quorate_telemetry::metrics::GaugeVec;
use tokio::time::timeout;

use super::{Failures, Shipper};
use crate::catalog::if_permitted;
use crate::error::BackupError;
use crate::time;

impl Shipper {
    /// This is a loop of its own, so that the upload of a snapshot does not delay the alert.
    pub(super) async fn run_survey(&self) {
        let mut changed = self.changed.subscribe();
        let mut failures = Failures::new("read the records of the backup");
        let own = || self.shipping(&self.attached()?.id).map(|it| (it.id, it.snapshot.is_some()));
        loop {
            let surveyed = own();
            if let Some((id, _)) = &surveyed {
                match self.survey(id).await {
                    Ok(()) => failures.end(),
                    Err(error) => failures.add(&error),
                }
            }
            timeout(self.look_interval(), changed.wait_for(|()| own() != surveyed)).await.ok();
        }
    }

    async fn survey(&self, own: &HistoryId) -> Result<(), BackupError> {
        let records = self.read_records().await?;
        let mut open = records.register.histories();
        // An operator can close a history whose end is unreadable, and so has no seal.
        if open.iter().any(|it| it.id == own && it.closure.is_some()) {
            self.leave(own);
            return Ok(());
        }
        open.retain(|it| it.closure.is_none());
        let others = open.iter().filter(|it| it.id != own).count() + records.flaws.len();
        let mut described = Vec::new();
        for it in open.iter().filter(|_| others > 0) {
            let description = if_permitted(self.history(it.id).describe(it.origin).await)?;
            described.push((it.id.clone(), description.unwrap_or_default()));
        }
        // This member may have stopped shipping in the meantime.
        if !self.is_shipping.get() {
            return Ok(());
        }
        let ids =
            |all: &[(HistoryId, Description)]| Vec::from_iter(all.iter().map(|it| it.0.clone()));
        if others > 0 && ids(&described) != ids(&self.shown_open.borrow()) {
            let lines =
                described.iter().map(|(id, it)| format!("{id}: {}", it.text(time::rfc3339)));
            tracing::warn!(
                history = %own,
                open = Vec::from_iter(lines.chain(records.flaws.iter().cloned())).join("; "),
                "the backup has other open histories, so a restore will ask which one is meant; \
                 `quorate utl backup list` has the commands that close them"
            );
        }
        self.show_open(others, described);
        Ok(())
    }

    pub(super) fn show_open(&self, others: usize, open: Vec<(HistoryId, Description)>) {
        let metrics = self.metrics;
        metrics.backup_rivals.set(others as f64);
        let seconds = |time: i64| time as f64 / 1000.0;
        let each = |(id, it): &(HistoryId, Description), act: fn(&GaugeVec, &[&str], f64)| {
            let is_own = f64::from(u8::from(self.is_own(id)));
            let (id, cluster) = (id.to_string(), it.cluster.map(|id| format!("{id:x}")));
            act(&metrics.backup_open, &[&id, &cluster.unwrap_or_default(), &it.members], is_own);
            for (gauge, value) in [
                (&metrics.backup_open_first, it.from.map(seconds)),
                (&metrics.backup_open_last, it.last.map(|(time, _)| seconds(time))),
                (&metrics.backup_open_revision, it.last.map(|(_, revision)| revision as f64)),
                (&metrics.backup_open_keys, it.keys.map(|keys| keys as f64)),
            ] {
                value.into_iter().for_each(|value| act(gauge, &[&id], value));
            }
        };
        for old in self.shown_open.take().iter().filter(|old| !open.contains(old)) {
            each(old, |gauge, labels, _| gauge.remove(labels));
        }
        for new in &open {
            each(new, |gauge, labels, value| gauge.with(labels).set(value));
        }
        self.shown_open.replace(open);
    }
}
