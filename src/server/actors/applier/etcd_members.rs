//! Tells the state machine about the older etcds in the cluster, and logs what follows from them.

use std::time::Duration;

use actix::prelude::*;
use quorate_core::apply::{Doubt, Effects, Peers};
use tokio::time::Instant;

use super::Applier;

/// The minimum interval between two warnings about entries that only an older etcd's rules admit.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// A finding of `peer/etcd_members.rs`.
#[derive(Message)]
#[rtype(result = "()")]
pub enum EtcdNews {
    /// These peers had connected before a read index that is now applied.
    Settled(Peers),
    /// A comparison that began after this doubt has ended it.
    Compared(Doubt),
}

impl Applier {
    /// Warns of the entry at `index`, which Quorate alone would have applied otherwise.
    pub(super) fn warn_followed_etcd(&mut self, index: u64) {
        if self.warned_of_etcd.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL) {
            self.warned_of_etcd = Some(Instant::now());
            tracing::warn!(
                index,
                remedy = "find its user with `quorate utl dump-logs`, and grant the missing rights \
                          before the last etcd is swapped",
                "applied an entry by the rules of an older etcd"
            );
        }
    }

    /// Acts on a change of the machine's etcds. Call it before the new state is published.
    pub(super) fn etcds_changed(&mut self) {
        let (old, new) = (&self.deps.shared.published.load().etcds, self.machine.etcds());
        // After a crash, the WAL is replayed before any peer has named its release.
        let members = &self.machine.members;
        self.batches.wants_durable |=
            old.is_empty() != new.is_empty() || old.releases(members).ne(new.releases(members));
        match (old.doubt(), new.doubt()) {
            (None, Some(Doubt { index, .. })) => tracing::warn!(
                index,
                "cannot know what an etcd has made of an entry; serving no keys until the two are compared"
            ),
            (Some(_), None) => tracing::info!("serving keys again"),
            _ => {}
        }
    }
}

impl Handler<EtcdNews> for Applier {
    type Result = ();

    fn handle(&mut self, news: EtcdNews, ctx: &mut Self::Context) {
        if self.deps.exit.failed() {
            return;
        }
        let mut effects = Effects::default();
        self.machine.change_etcds(&mut effects, |etcds, machine| match news {
            EtcdNews::Settled(peers) => etcds.settle(&peers, &machine.members),
            EtcdNews::Compared(doubt) => etcds.resolve(doubt),
        });
        if effects.etcds {
            self.publish(&effects);
            self.after_change(ctx);
        }
    }
}
