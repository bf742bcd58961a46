//! Frees space so that a member can start on a full disk, waits if that is not enough, and warns if
//! the disk is too small for the quotas.

use std::sync::Arc;
use std::time::Duration;

use quorate_config::Config;
use quorate_core::space::disk_space::Reserve;
use quorate_storage::disk::{OsDisk, SharedDisk, space_for};
use quorate_storage::volumes::{Volume, Volumes};
use quorate_storage::{is_no_space, wal};
use quorate_telemetry::logging::with_causes;
use tokio::time::Instant;

use super::error::StartError;

/// How often a start that has met a full disk looks for more space.
const POLL: Duration = Duration::from_millis(500);
/// It is tried again once this much more is free.
const MORE_BYTES: u64 = 1 << 20;
/// The first and the longest wait after which it is tried again without more space.
const PATIENCE_MIN: Duration = Duration::from_secs(2);
const PATIENCE_MAX: Duration = Duration::from_secs(300);

fn reserve(config: &Config) -> Reserve {
    Reserve(config.disk_reserve_bytes)
}

fn volumes(config: &Config, disk: SharedDisk) -> Volumes {
    let data_dir = &config.member.data_dir;
    let home = config.storage.engine.home(data_dir);
    Volumes::new(disk, data_dir, &config.member.wal_dir(), home.as_ref())
}

/// Whether the WAL's disk is so full that the WAL must be opened in space-saving mode, with small
/// segments and no spare one. The disk monitor is not running yet.
pub(super) fn is_wal_low(config: &Config) -> bool {
    let space = space_for(&OsDisk, &config.member.wal_dir());
    space.is_some_and(|space| reserve(config).is_low(space, false))
}

/// Deletes spare WAL files, the saved index and reserve files, in this order, as far as startup
/// needs their space. The caller must hold the directory lock.
pub(super) fn make_room(config: &Config, disk: &SharedDisk) {
    let volumes = volumes(config, disk.clone());
    let lacks =
        |volume| volumes.space(volume).is_some_and(|it| it.free < reserve(config).floor(it));
    let mut freed = Ok(());
    if is_wal_low(config) {
        freed = wal::remove_spares(&**disk, &config.member.wal_dir());
    }
    if let Some(index) = volumes.index_file().filter(|_| lacks(Volume::Data)) {
        freed = freed.and(index.remove());
    }
    for volume in volumes.distinct().filter(|volume| lacks(*volume)) {
        freed = freed.and(volumes.reserve_file(volume).remove());
    }
    if let Err(error) = freed {
        tracing::warn!(%error, "cannot free the space that was kept for this start");
    }
}

/// Decides when a start that has met a full disk is tried again.
pub(super) struct Retry {
    patience: Duration,
}

impl Retry {
    pub(super) fn new() -> Self {
        Retry { patience: PATIENCE_MIN }
    }

    /// Returns once the `free` bytes or inodes exceed the `least` that were seen. The disk may have
    /// been full for only a moment, before the first look, so it also returns after a time that
    /// doubles.
    async fn wait(&mut self, mut least: (u64, u64), free: impl Fn() -> (u64, u64)) {
        let deadline = Instant::now() + self.patience;
        while Instant::now() < deadline {
            tokio::time::sleep(POLL).await;
            let (bytes, inodes) = free();
            if bytes >= least.0 + MORE_BYTES || inodes > least.1 {
                return;
            }
            least = (least.0.min(bytes), inodes);
        }
        self.patience = PATIENCE_MAX.min(2 * self.patience);
    }
}

/// Waits for more space if a restart has failed for lack of it. Returns any other `error`.
pub(super) async fn wait_for_room(
    config: &Config,
    disk: &SharedDisk,
    retry: &mut Retry,
    error: StartError,
) -> Result<(), StartError> {
    let is_restart = wal::has_log(&**disk, &config.member.wal_dir()).unwrap_or(false);
    if reserve(config).0 == 0 || !is_restart || !is_no_space(&error) {
        return Err(error);
    }
    tracing::error!(
        error = with_causes(&error),
        advice = "remove other files from the disk, or enlarge it: see docs/operations/space.md",
        "the disk is full, and this member waits for space"
    );
    quorate_telemetry::systemd::show_status("waiting for space: the disk is full");
    let volumes = volumes(config, disk.clone());
    let free = || {
        let spaces = volumes.distinct().filter_map(|volume| volumes.space(volume));
        spaces.fold((0, 0), |sum, it| (sum.0 + it.free, sum.1 + it.inodes.unwrap_or(0)))
    };
    let least = free();
    make_room(config, disk);
    retry.wait(least, free).await;
    Ok(())
}

pub(super) fn warn_of_small_disk(config: &Config) {
    let space = volumes(config, Arc::new(OsDisk)).space(Volume::Data);
    if let Some((space, quota)) = space.zip(config.storage.quota().physical)
        && space.size < quota
    {
        tracing::warn!(
            "disk-size-bytes" = space.size,
            "quota-physical-bytes" = quota,
            advice = "enlarge the disk, or lower --quota-backend-bytes and --quota-physical-bytes",
            "the disk is smaller than the quotas need, so it fills before they are reached"
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_start_is_tried_again_at_once_with_more_space_and_ever_more_seldom_without() {
        let (mut retry, mut waits) = (Retry::new(), Vec::new());
        for more in [0, 0, MORE_BYTES, 0, 0, 0, 0, 0, 0, 0, 0] {
            let began = Instant::now();
            retry.wait((1000, 0), || (1000 + more, 0)).await;
            waits.push(began.elapsed().as_secs());
        }
        assert_eq!(waits, [2, 4, 0, 8, 16, 32, 64, 128, 256, 300, 300]);
    }
}
