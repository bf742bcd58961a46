//! Turns the rows of an engine into the parts of a snapshot. The parts are spooled to a temporary
//! file, compressed and encrypted, so that a slow store does not keep an engine view open.

use std::fs::File;
use std::io;
use std::ops::{Bound, ControlFlow};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use engine_api::{Table, View};
use engine_shared::deferred_delete::DeferredDelete;
use quorate_core::backup::Point;
use quorate_core::bbolt::WriteError;
use quorate_storage::export::verify_read_back;
use quorate_storage::spool;

use crate::frame::{Content, Encoder, Manifest};
use crate::payload::{Rows, V2_TABLE};

/// The target size of an uncompressed payload. A large row can exceed it.
const FRAME_BYTES: usize = 1 << 20;
/// A snapshot up to this size stays in memory.
pub const MEMORY_BYTES: u64 = 8 << 20;

/// The rows of one frame.
pub type Payload = (Table, Vec<u8>);

/// Runs `read`, and passes each payload that it gives to its callback to `encode`, in order and
/// possibly on another thread. The callback and `encode` return false to stop.
pub type Pipeline = fn(
    read: &mut dyn FnMut(&mut dyn FnMut(Payload) -> bool),
    encode: &mut (dyn FnMut(Payload) -> bool + Send),
);

enum Part {
    Memory(Bytes),
    File { at: u64, bytes: usize, crc32c: u32 },
}

/// Encodes the tables of an engine, followed by the state of the v2 API.
pub struct SnapshotWriter {
    encoder: Encoder,
    id: u32,
    part_bytes: usize,
    frames: u64,
    /// The total size of the payloads before compression.
    bytes: u64,
    part: Vec<u8>,
    parts: Vec<Part>,
    /// The size of all parts.
    stored: u64,
    file: Option<(File, u64)>,
    dir: PathBuf,
}

impl SnapshotWriter {
    pub(super) fn new(encoder: Encoder, id: u32, part_bytes: usize) -> Self {
        let (frames, bytes, part, parts, stored, file, dir) = Default::default();
        SnapshotWriter { encoder, id, part_bytes, frames, bytes, part, parts, stored, file, dir }
    }

    /// Encodes all rows, and aborts if `is_wanted` returns false. The temporary file is created in
    /// `dir`.
    ///
    /// # Errors
    /// `Source` with the engine's error; `Io`, also if the file would fill the disk.
    pub fn tables(
        &mut self,
        view: &dyn View,
        dir: &Path,
        is_wanted: &dyn Fn() -> bool,
        pipeline: Pipeline,
    ) -> Result<(), WriteError> {
        dir.clone_into(&mut self.dir);
        let (frame_bytes, mut read, mut encoded) =
            (FRAME_BYTES.min(self.part_bytes), Ok(()), Ok(()));
        pipeline(
            &mut |pass_on| {
                read = read_frames(view, frame_bytes, &mut |rows| is_wanted() && pass_on(rows));
            },
            &mut |(table, rows)| {
                encoded = self.frame(table.name(), &rows);
                encoded.is_ok()
            },
        );
        encoded?;
        read
    }

    /// Adds `v2`, the JSON of the v2 API's state. `point`, `engine` and `ttl_min` go into the
    /// manifest.
    pub fn finish(
        mut self,
        v2: &[u8],
        point: Point,
        engine: &str,
        ttl_min: i64,
    ) -> io::Result<SpooledSnapshot> {
        v2.chunks(FRAME_BYTES).try_for_each(|piece| self.frame(V2_TABLE, piece))?;
        if !self.part.is_empty() {
            self.end_part()?;
        }
        let size = |part: &Part| match part {
            Part::Memory(part) => part.len() as u64,
            Part::File { bytes, .. } => *bytes as u64,
        };
        let manifest = Manifest {
            point,
            id: self.id,
            parts: self.parts.len() as u32,
            part_bytes: self.parts.iter().map(size).collect(),
            frames: self.frames,
            bytes: self.bytes,
            log_bytes: 0,
            engine: engine.to_owned(),
            ttl_min,
            key: self.encoder.key.as_ref().map(ToString::to_string),
            compresses: false,
            members: String::new(),
        };
        Ok(SpooledSnapshot { manifest, writer: self })
    }

    fn frame(&mut self, table: &str, payload: &[u8]) -> io::Result<()> {
        let content =
            Content::Rows { snapshot: self.id, number: self.frames, table: table.to_owned() };
        self.part.extend(self.encoder.frame(content, payload));
        self.frames += 1;
        self.bytes += payload.len() as u64;
        if self.part.len() >= self.part_bytes { self.end_part() } else { Ok(()) }
    }

    fn end_part(&mut self) -> io::Result<()> {
        let part = std::mem::take(&mut self.part);
        self.stored += part.len() as u64;
        if self.stored <= MEMORY_BYTES {
            self.parts.push(Part::Memory(part.into()));
            return Ok(());
        }
        let in_dir = |error: io::Error| {
            io::Error::new(error.kind(), format!("snapshot in {}: {error}", self.dir.display()))
        };
        let (file, end) = match &mut self.file {
            Some(open) => open,
            none => none.insert((tempfile::tempfile_in(&self.dir).map_err(in_dir)?, 0)),
        };
        spool::append(file, *end, &part, &self.dir).map_err(in_dir)?;
        self.parts.push(Part::File { at: *end, bytes: part.len(), crc32c: crc32c::crc32c(&part) });
        *end += part.len() as u64;
        Ok(())
    }
}

impl Drop for SnapshotWriter {
    fn drop(&mut self) {
        drop(self.file.take().map(|(file, _)| DeferredDelete::new(file)));
    }
}

/// Passes the rows of `view` to `pass_on` in payloads of about `frame_bytes`, until that returns
/// false.
fn read_frames(
    view: &dyn View,
    frame_bytes: usize,
    pass_on: &mut dyn FnMut(Payload) -> bool,
) -> Result<(), WriteError> {
    for table in Table::ALL {
        let (mut rows, mut goes_on) = (Vec::new(), true);
        let scanned = view.scan(table, Bound::Unbounded, Bound::Unbounded, &mut |key, value| {
            Rows::append(&mut rows, key, value);
            if rows.len() >= frame_bytes {
                let next = Vec::with_capacity(frame_bytes + frame_bytes / 8);
                goes_on = pass_on((table, std::mem::replace(&mut rows, next)));
            }
            if goes_on { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        });
        let bucket = table.name().into();
        scanned.map_err(|error| WriteError::Source { bucket, source: Box::new(error) })?;
        if !goes_on || !(rows.is_empty() || pass_on((table, rows))) {
            return Err(io::Error::other("the snapshot is no longer needed").into());
        }
    }
    Ok(())
}

/// A snapshot that waits for its upload.
pub struct SpooledSnapshot {
    pub(super) manifest: Manifest,
    writer: SnapshotWriter,
}

impl SpooledSnapshot {
    pub(super) fn part(&self, number: u32) -> io::Result<Bytes> {
        match self.writer.parts[number as usize] {
            Part::Memory(ref part) => Ok(part.clone()),
            Part::File { at, bytes, crc32c } => {
                let (file, _) = self.writer.file.as_ref().expect("the part was written to it");
                let mut part = vec![0; bytes];
                file.read_exact_at(&mut part, at)?;
                verify_read_back(crc32c, crc32c::crc32c(&part))?;
                Ok(part.into())
            }
        }
    }
}
