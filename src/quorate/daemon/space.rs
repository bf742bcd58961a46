//! Frees space so that a member can start on a full disk, and warns if the disk is too small for
//! the quotas.

use quorate_config::Config;
use quorate_core::disk_space::Reserve;
use quorate_storage::disk::{OsDisk, SharedDisk, space_for};
use quorate_storage::reserve_file::ReserveFile;
use quorate_storage::wal;

fn reserve(config: &Config) -> Reserve {
    Reserve(config.extra().disk_reserve_bytes)
}

/// Whether the WAL's disk is so full that the WAL must be opened in space-saving mode, with small
/// segments and no spare one. The disk monitor is not running yet.
pub(super) fn is_wal_low(config: &Config) -> bool {
    let space = space_for(&OsDisk, &config.member.wal_dir());
    space.is_some_and(|space| reserve(config).is_low(space, false))
}

/// Deletes spare WAL files and reserve files if startup needs their space. The caller must hold the
/// directory lock.
pub(super) fn make_room(config: &Config, disk: &SharedDisk) {
    let (data_dir, wal_dir) = (&config.member.data_dir, config.member.wal_dir());
    let mut freed = Ok(());
    if is_wal_low(config) {
        freed = wal::remove_spares(&**disk, &wal_dir);
    }
    let data = Some(ReserveFile::of_data(disk.clone(), data_dir));
    let of_wal = ReserveFile::of_wal(disk.clone(), data_dir, &wal_dir);
    for (file, dir) in [(data, data_dir.join("member")), (of_wal, wal_dir)] {
        if let Some((file, space)) = file.zip(space_for(&**disk, &dir))
            && space.free < reserve(config).floor(space)
        {
            freed = freed.and(file.remove());
        }
    }
    if let Err(error) = freed {
        tracing::warn!(%error, "cannot free the space that was kept for this start");
    }
}

pub(super) fn warn_of_small_disk(config: &Config) {
    let space = space_for(&OsDisk, &config.member.data_dir.join("member"));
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
