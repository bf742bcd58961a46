//! Verifies each segment of a WAL, even while it is being written, and removes damaged segments.
//!
//! A segment is intact if its records match their checksums, and its last checksum equals the one
//! that the next segment begins with. For the tail segment, the writer supplies the expected last
//! checksum. This also detects a segment that was truncated or replaced.

use std::collections::BTreeSet;
use std::path::Path;

use super::read::{Reader, segment_names};
use super::{Segment, WalError};
use crate::FileError;
use crate::disk::{Disk, OpenMode};
use crate::scrub::{DamagedFile, Pace, cause_of, unless_gone};
use quorate_core::wal::{Damage, Decoder, SegmentName, Step, check_kind};

/// The name under which [`discard_through`] keeps the last damaged segment. etcd skips names that
/// end in `.tmp`.
pub const DAMAGED_SEGMENT: &str = "damaged.wal.tmp";

const SLICE_BYTES: u64 = 1 << 20;

/// The segments and the end position of a WAL, as reported by its writer.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Extent {
    /// The segments that a start may need, oldest first. The last is the tail.
    pub needed: Vec<SegmentName>,
    /// The end of the records in the tail.
    pub offset: u64,
    /// The running checksum of the WAL at `offset`.
    pub crc: u32,
}

impl Extent {
    /// Returns the lowest snapshot index that releases the closed segment `seq`, or 0 if the
    /// segment is already released.
    pub fn releasing_index(&self, seq: u64) -> u64 {
        let successors = self.needed.iter().skip(1).filter(|name| name.seq - 1 <= seq);
        successors.map(|name| name.index + 1).max().unwrap_or(0)
    }
}

/// Reads the segments from disk, and returns the damaged ones, identified by sequence number,
/// newest first. Without an `extent`, the last segment is allowed to be torn. A segment that is
/// purged during the scrub is reported as missing. See [`drop_purged`].
///
/// # Errors
/// `Io` for I/O errors that do not indicate damage.
pub fn scrub(
    disk: &dyn Disk,
    dir: &Path,
    extent: Option<&Extent>,
    pace: &mut Pace<'_>,
) -> Result<Vec<DamagedFile>, WalError> {
    let mut names = BTreeSet::from_iter(segment_names(disk, dir)?);
    if let Some(extent) = extent {
        names.retain(|name| Some(name) < extent.needed.first());
        names.extend(&extent.needed);
    }
    let mut damaged = Vec::new();
    let mut next: Option<SegmentName> = None;
    let mut last_crc = extent.map(|extent| extent.crc);
    for name in names.into_iter().rev() {
        if let Some(next) = next.filter(|next| next.seq - name.seq > 1) {
            let cause = format!("{} lacks the segment before {next}", dir.display());
            damaged.push(DamagedFile { number: next.seq - 1, cause });
            last_crc = None;
        }
        let is_tail = next.replace(name).is_none();
        let end = End {
            offset: extent.filter(|_| is_tail).map(|extent| extent.offset),
            crc: last_crc.take(),
            may_be_torn: is_tail && extent.is_none(),
        };
        match verify_file(disk, dir, name, end, pace) {
            Ok(first_crc) => last_crc = first_crc,
            Err(WalError::Io(error)) => {
                damaged.push(DamagedFile { number: name.seq, cause: cause_of(error)? });
            }
            Err(error) => damaged.push(DamagedFile { number: name.seq, cause: error.to_string() }),
        }
        if pace(0).is_break() {
            break;
        }
    }
    Ok(damaged)
}

/// What is known about the end of a segment.
#[derive(Clone, Copy)]
struct End {
    offset: Option<u64>,
    crc: Option<u32>,
    may_be_torn: bool,
}

/// Verifies one segment, and returns the checksum that it begins with.
fn verify_file(
    disk: &dyn Disk,
    dir: &Path,
    name: SegmentName,
    end: End,
    pace: &mut Pace<'_>,
) -> Result<Option<u32>, WalError> {
    let path = dir.join(name.to_string());
    let file = disk.open(&path, OpenMode::Read).map_err(FileError::at("open", &path))?;
    let segment = Segment { name, path, file };
    segment.file.forget();
    let verified = verify_records(&segment, end, pace);
    segment.file.forget();
    verified
}

fn verify_records(
    segment: &Segment,
    end: End,
    pace: &mut Pace<'_>,
) -> Result<Option<u32>, WalError> {
    let corrupt = |at, damage| WalError::Corrupt { path: segment.path.clone(), at, damage };
    let mut reader = Reader::new(segment, Vec::new())?;
    reader.size = reader.size.min(end.offset.unwrap_or(u64::MAX));
    let (size, mut decoder, mut first_crc) = (reader.size, Decoder::default(), None);
    let (mut at, mut paced, mut need, mut records) = (0, 0, 0, 0);
    loop {
        let window = reader.window(at, need)?;
        if window.len() < need {
            return Err(corrupt(at, Damage::CutShort));
        }
        let step = decoder.step(window, at, size - at, end.may_be_torn);
        match step.map_err(|damage| corrupt(at, damage))? {
            Step::Need(bytes) => need = bytes,
            Step::Record { kind, data, frame_bytes } => {
                check_kind(records, kind, data).map_err(|damage| corrupt(at, damage))?;
                first_crc.get_or_insert(decoder.crc());
                (at, need, records) = (at + frame_bytes as u64, 0, records + 1);
            }
            Step::End | Step::Torn => break,
        }
        if at - paced >= SLICE_BYTES && pace(at - std::mem::replace(&mut paced, at)).is_break() {
            return Ok(None);
        }
    }
    if end.crc.is_some_and(|crc| crc != decoder.crc()) || (records == 0 && !end.may_be_torn) {
        return Err(corrupt(at, Damage::WrongEnd));
    }
    Ok(pace(at - paced).continue_value().and(first_crc))
}

/// Drops the findings about segments that were purged. `extent` must have been taken after the
/// scrub.
pub fn drop_purged(
    disk: &dyn Disk,
    dir: &Path,
    extent: &Extent,
    damaged: &mut Vec<DamagedFile>,
) -> Result<(), WalError> {
    let oldest = segment_names(disk, dir)?.iter().chain(&extent.needed).map(|name| name.seq).min();
    damaged.retain(|file| Some(file.number) >= oldest);
    Ok(())
}

/// Moves the released segment `seq` aside. All older segments are removed first, because etcd
/// rejects a gap in the sequence.
pub fn discard_through(disk: &dyn Disk, dir: &Path, seq: u64) -> Result<(), WalError> {
    for name in segment_names(disk, dir)?.into_iter().take_while(|name| name.seq <= seq) {
        let path = dir.join(name.to_string());
        let removed = match name.seq == seq {
            true => disk.rename(&path, &dir.join(DAMAGED_SEGMENT)),
            false => disk.remove_file(&path),
        };
        unless_gone(removed).map_err(FileError::at("remove", &path))?;
        disk.sync_dir(dir).map_err(FileError::at("sync", dir))?;
    }
    Ok(())
}
