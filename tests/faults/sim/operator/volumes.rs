//! Mounts and unmounts the volume of a machine.

use std::path::Path;
use std::time::Duration;

use quorate_core::repair::DamageKind;
use quorate_core::repair::progress::Position;
use quorate_storage::wal;
use tokio::time::{Instant, sleep};

use super::Operator;
use crate::damage::{inject, limits};
use crate::machine::{Loss, Record, WAL_DIR};

/// By when a member has stopped whose path leads to another directory.
const STOPS_WITHIN: Duration = Duration::from_secs(1);

impl Operator {
    /// Waits until all peers would notice if this member lost its latest writes.
    pub async fn await_ledgers(&self, at: usize) {
        let applied = self.machine(at).newest.clone().expect("it has run");
        let applied = Position { term: applied.term, index: applied.applied };
        let hidden =
            wal::read(&self.machine(at).mounts.hidden.disk, Path::new(WAL_DIR), wal::newest);
        let lost = hidden.map_or(applied, |log| log.end().max(applied));
        while !limits::is_in_ledgers(&self.world, at, lost) {
            self.put(at, 1).await;
            sleep(Duration::from_millis(300)).await;
        }
    }

    /// Mounts or unmounts the volume, so that the path leads to an empty or outdated directory.
    pub async fn hide_directory(&self, at: usize) {
        self.toggle_mount(at).await;
        let has_log = wal::has_log(&self.machine(at).disk, Path::new(WAL_DIR));
        let (loss, what) = match has_log {
            Ok(true) => (Loss::RolledBack, "fault: hidden directory returns"),
            _ => (Loss::Wiped, "fault: volume not mounted"),
        };
        self.machine(at).damage.loss = Some(loss);
        inject::note(&self.world, at, DamageKind::Wal, what, ());
    }

    /// Brings back a directory that has all that its member has acknowledged. No finding may
    /// follow.
    pub async fn return_directory(&self, at: usize) {
        self.toggle_mount(at).await;
        self.machine(at).damage = Record::default();
        self.world.count("volume mounted late");
    }

    /// The member has to stop by itself, and stays stopped.
    async fn toggle_mount(&self, at: usize) {
        self.world.changing.borrow_mut().insert(at);
        self.machine(at).toggle_mount();
        let since = Instant::now();
        while self.machine(at).mounts.has_moved {
            if since.elapsed() > STOPS_WITHIN {
                self.world.violate(format!("machine {at} goes on in a hidden directory"));
            }
            sleep(Duration::from_millis(20)).await;
        }
        self.world.network.reset(at);
    }
}
