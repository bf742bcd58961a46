//! Creates a WAL, or opens it after a shutdown or a crash.

use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use quorate_proto::{raftpb, walpb};

use super::preallocate::{PreallocatedSegment, Preallocator, SPARES, prepare};
use super::read::{ReadResult, allocate_tail, open_segments, read_segments, repair};
use super::sync_mark::{self, MarkFile};
use super::{RecoveredWal, Segment, Wal, WalError, WalOptions, WhenFull, has_log};
use crate::disk::{DiskFile, LockKind, OpenMode, SharedDisk};
use crate::{FileError, create_dir_durably};
use quorate_core::wal::{Encoder, SegmentName};

impl Wal {
    /// Creates a new WAL in `dir`, creating the directory if needed. Other files in `dir` are left
    /// alone, and `dir` itself is never replaced, because it may be a mount point or a symlink.
    ///
    /// # Errors
    /// `Exists` if there is a log already; `Io`.
    pub fn create(
        disk: SharedDisk,
        dir: &Path,
        metadata: &walpb::Metadata,
    ) -> Result<Self, WalError> {
        Self::create_with(disk, dir, metadata, WalOptions::default())
    }

    /// Like [`Wal::create`], with custom options.
    pub fn create_with(
        disk: SharedDisk,
        dir: &Path,
        metadata: &walpb::Metadata,
        options: WalOptions,
    ) -> Result<Self, WalError> {
        Self::create_holding(disk, dir, metadata, &[], &raftpb::HardState::default(), options)
    }

    /// Like [`Wal::create_with`], but the WAL initially holds `entries`, starting at index 1,
    /// and `hard_state`. Everything is durable on return. After a crash, the WAL is either complete
    /// or absent.
    pub fn create_holding(
        disk: SharedDisk,
        dir: &Path,
        metadata: &walpb::Metadata,
        entries: &[raftpb::Entry],
        hard_state: &raftpb::HardState,
        options: WalOptions,
    ) -> Result<Self, WalError> {
        let refuse_existing = || match has_log(&*disk, dir)? {
            true => Err(WalError::Exists { dir: dir.to_path_buf() }),
            false => Ok(()),
        };
        refuse_existing()?;
        create_dir_durably(&*disk, dir)?;
        let PreallocatedSegment { path, file, .. } =
            prepare(&*disk, &dir.join(SPARES[0]), &options)?;
        // Check again, because another process may have created a WAL before this process took the
        // lock.
        refuse_existing()?;
        let mark = MarkFile::create(&*disk, dir)?;

        let metadata = Bytes::from(metadata.encode_to_vec());
        let mut encoder = Encoder::new(0);
        let mut buffer = Vec::new();
        encoder.crc_record(&mut buffer);
        encoder.metadata(&metadata, &mut buffer);
        encoder.snapshot(&walpb::Snapshot::default(), &mut buffer);
        for entry in entries {
            encoder.entry(entry, &mut buffer);
        }
        if *hard_state != raftpb::HardState::default() {
            encoder.hard_state(hard_state, &mut buffer);
        }
        file.write_at(&buffer, 0).map_err(FileError::at("write", &path))?;
        file.sync_all().map_err(FileError::at("sync", &path))?;
        let name = SegmentName { seq: 0, index: 0 };
        let segment = Segment { name, path: dir.join(name.to_string()), file };
        disk.rename(&path, &segment.path).map_err(FileError::at("rename", &path))?;
        disk.sync_dir(dir).map_err(FileError::at("sync", dir))?;

        let tail_at = buffer.len() as u64;
        Ok(Wal {
            preallocator: Preallocator::start(&disk, dir, &options)?,
            segments: VecDeque::from([segment]),
            mark,
            disk,
            dir: dir.to_path_buf(),
            options,
            metadata,
            encoder,
            tail_at,
            tail_zeroed: 0,
            buffer: Vec::new(),
            unsynced: 0,
            waited: Duration::ZERO,
            bytes_without_prefill: 0,
            sync_needed: false,
            hard_state: *hard_state,
            last_index: entries.last().map_or(0, |entry| entry.index),
            written_bytes: tail_at,
            failed: None,
            when_full: WhenFull::default(),
        })
    }
}

/// A WAL that is locked and read but not yet modified, so that the caller can still reject it.
#[derive(Debug)]
pub struct InspectedWal {
    disk: SharedDisk,
    dir: PathBuf,
    segments: Vec<Segment>,
    reading: ReadResult,
}

impl InspectedWal {
    /// Locks and reads the WAL in `dir`. `choose` receives the valid snapshot records in WAL order.
    /// It returns the record to start from (docs/internals/etcd/formats.md, "Starting point"), or
    /// the default value to start from the beginning.
    ///
    /// `near` is the expected index of the newest snapshot record. Older segments are skipped, so
    /// `choose` does not see their records, and damage in them is not detected. All segments are
    /// read if `near` is 0, or if the newest record turns out to need an older segment.
    ///
    /// # Errors
    /// `Corrupt` and `Truncated` for damage that no crash explains. `Missing`, `Segments`,
    /// `Locked`, `Io`.
    pub fn read(
        disk: SharedDisk,
        dir: &Path,
        near: u64,
        choose: impl FnOnce(&[walpb::Snapshot]) -> walpb::Snapshot,
    ) -> Result<Self, WalError> {
        let mut segments = open_segments(&*disk, dir, OpenMode::Write)?;
        for segment in &segments {
            lock(&*segment.file, &segment.path)?;
        }
        let synced = sync_mark::read(&*disk, dir)?;
        let reading = read_segments(dir, &segments, synced, near, Box::new(choose))?;
        segments.drain(..reading.first);
        Ok(InspectedWal { disk, dir: dir.to_path_buf(), segments, reading })
    }

    /// The content of the WAL.
    pub fn recovered(&self) -> &RecoveredWal {
        &self.reading.recovered
    }

    /// Truncates a torn tail, and opens the WAL for appending. The torn record is copied to
    /// `<name>.broken` first.
    pub fn open(self, options: WalOptions) -> Result<(Wal, RecoveredWal), WalError> {
        let InspectedWal { disk, ref dir, segments, mut reading } = self;
        let tail = segments.last().expect("a log has a segment");
        if let Some(torn) = &mut reading.recovered.torn {
            torn.copy = repair(&*disk, dir, tail, torn.at)?;
        }
        allocate_tail(tail, &options)?;
        let mark = MarkFile::open(&*disk, dir)?;
        // The member will treat everything that was read as durable. A killed process may have left
        // records, and the last segment's directory entry, only in the page cache.
        disk.sync_dir(dir).map_err(FileError::at("sync", dir))?;

        let RecoveredWal { hard_state, last_index, .. } = reading.recovered;
        let mut log = Wal {
            preallocator: Preallocator::start(&disk, dir, &options)?,
            segments: segments.into(),
            mark,
            disk,
            dir: dir.to_path_buf(),
            options,
            metadata: reading.metadata,
            encoder: Encoder::new(reading.crc),
            tail_at: reading.tail_at,
            tail_zeroed: reading.tail_at,
            buffer: Vec::new(),
            unsynced: 0,
            waited: Duration::ZERO,
            // Recovered bytes do not count towards zero-filling the next segment, or the first
            // append would cause a burst.
            bytes_without_prefill: reading.tail_at,
            sync_needed: false,
            hard_state,
            last_index,
            written_bytes: 0,
            failed: None,
            when_full: WhenFull::default(),
        };
        if log.tail_at == 0 {
            // The process crashed before it wrote the segment's header. Without a header, the
            // segment would depend on the segments before it.
            log.header();
            log.sync_tail()?;
        }
        log.mark_synced()?;
        Ok((log, reading.recovered))
    }
}

fn lock(file: &dyn DiskFile, path: &Path) -> Result<(), WalError> {
    if file.try_lock(LockKind::Range).map_err(FileError::at("lock", path))? {
        Ok(())
    } else {
        Err(WalError::Locked { path: path.to_path_buf() })
    }
}
