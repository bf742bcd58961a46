//! Warns while another cluster with a common ancestor, such as a restored copy, ships to this
//! store.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_core::backup::layout::HistoryId;
use quorate_core::backup::rivals::Origins;
use tokio::time::Instant;

use super::attach::CANDIDATES_MAX;
use super::{Shipper, if_permitted};
use crate::catalog::{self, if_sound};
use crate::error::BackupError;
use crate::time::rfc3339;

const INTERVAL_MAX: Duration = Duration::from_secs(300);

impl Shipper {
    /// Searches for rival clusters if a search is due. Returns whether it ran.
    pub(super) async fn look_for_rivals(
        &self,
        own: &HistoryId,
        due: &mut Instant,
    ) -> Result<bool, BackupError> {
        if Instant::now() < *due {
            return Ok(false);
        }
        *due = Instant::now() + self.options.check_interval.min(INTERVAL_MAX);
        let ids = catalog::histories(&self.retrying).await?;
        let older = ids.len().saturating_sub(CANDIDATES_MAX);
        let mut origins = Origins(BTreeMap::new());
        // Most stores have one history, and need no further request.
        if ids.len() > 1 {
            for id in ids[..older].iter().filter(|id| *id == own).chain(&ids[older..]) {
                let origin = if_permitted(if_sound(self.history(id).origin().await))?.flatten();
                origins.0.extend(origin.map(|origin| (id.clone(), origin)));
            }
        }
        let now = self.source.now();
        let after =
            origins.rivals_after(own, now, self.started, self.first_head.get().unwrap_or(now));
        let mut rivals = 0;
        for (id, origin) in origins.relatives(own) {
            let found = if_permitted(self.with_head(id.clone(), origin.clone()).await)?.flatten();
            if let Some(head) = found.map(|it| it.head).filter(|head| head.time > after) {
                rivals += 1;
                tracing::warn!(
                    history = %own,
                    "other-history" = %id,
                    "last-write" = rfc3339(head.time),
                    "another cluster with the same past ships to this backup; stop the one that clients must not use, or \
                     give each its own --backup-to"
                );
            }
        }
        // This member may have stopped shipping in the meantime.
        self.metrics.backup_rivals.set(if self.is_shipping.get() { rivals.into() } else { 0.0 });
        Ok(true)
    }
}
