//! Writes a view of the engine into a temporary bbolt file, so that a slow receiver keeps no view
//! open.

use std::fs::File;
use std::io::{self, BufWriter, Seek, SeekFrom, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;

use engine_api::View;
use engine_shared::deferred_delete::DeferredDelete;
use engine_shared::files::free_bytes;

use quorate_core::bbolt::{ExportTarget, HEAD_BYTES, WriteError, write_tables_without_head};

/// The size of the write buffer.
const BUFFER_BYTES: usize = 1 << 20;
/// A snapshot's file is synced after this many bytes. Otherwise gigabytes of dirty pages would be
/// flushed at once, and stall the WAL's fsyncs for seconds.
pub(crate) const SYNC_BYTES: u64 = 8 << 20;
/// The free space that a spool leaves for the WAL and the engine. A member that cannot write to
/// them stops.
pub(crate) const RESERVE_BYTES: u64 = 128 << 20;

/// A complete database.
#[derive(Debug)]
pub struct SpoolFile {
    /// The unlinked temporary file, positioned at its start.
    pub file: File,
    pub size: u64,
    /// The checksum of the bytes as written. The reader of the file must verify it.
    pub crc32c: u32,
}

/// Writes `view` to a temporary file in `dir`, reading each row once. Aborts if `is_wanted` returns
/// false. `free` returns the free space in `dir`.
///
/// # Errors
/// `Io` is also returned if the spool is cancelled or would fill the disk. No file is left.
pub(crate) fn spool(
    view: &dyn View,
    whom: ExportTarget,
    dir: &Path,
    free: &dyn Fn() -> Option<u64>,
    is_wanted: &dyn Fn() -> bool,
) -> Result<SpoolFile, WriteError> {
    let write = || -> Result<SpoolFile, WriteError> {
        let mut file = tempfile::tempfile_in(dir)?;
        file.seek(SeekFrom::Start(HEAD_BYTES))?;
        let mut body = Body { out: &file, bytes: 0, crc32c: 0, is_wanted, free };
        let written = write_tables_without_head(
            view,
            whom,
            &mut BufWriter::with_capacity(BUFFER_BYTES, &mut body),
        );
        let Body { bytes, crc32c, .. } = body;
        let head = match written {
            Ok(head) => head,
            Err(error) => {
                drop(DeferredDelete::new(file));
                return Err(error);
            }
        };
        file.write_all_at(&head, 0)?;
        file.rewind()?;
        let crc32c = crc32c::crc32c_combine(crc32c::crc32c(&head), crc32c, bytes as usize);
        Ok(SpoolFile { file, size: HEAD_BYTES + bytes, crc32c })
    };
    write().map_err(|error| match error {
        WriteError::Io(error) => {
            io::Error::new(error.kind(), format!("snapshot in {}: {error}", dir.display())).into()
        }
        other => other,
    })
}

/// Appends `bytes` to a temporary file in `dir` whose current length is `size`. Like `spool`, it
/// protects the WAL by syncing periodically and leaving free space.
///
/// # Errors
/// I/O errors. `StorageFull` is returned before the disk is actually full.
pub fn append(file: &File, size: u64, bytes: &[u8], dir: &Path) -> io::Result<()> {
    let free = || free_bytes(dir);
    Body { out: file, bytes: size, crc32c: 0, is_wanted: &|| true, free: &free }.write_all(bytes)
}

pub(crate) fn receiver_gone() -> io::Error {
    io::Error::other("its receiver is gone")
}

/// A writer for the pages that follow the file's header.
struct Body<'a> {
    out: &'a File,
    bytes: u64,
    crc32c: u32,
    is_wanted: &'a dyn Fn() -> bool,
    free: &'a dyn Fn() -> Option<u64>,
}

impl Write for Body<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if !(self.is_wanted)() {
            return Err(receiver_gone());
        }
        if (self.free)().is_some_and(|free| free < RESERVE_BYTES + bytes.len() as u64) {
            let why = format!(
                "the disk is nearly full: it needs room for a copy of the database and {} MiB more",
                RESERVE_BYTES >> 20
            );
            return Err(io::Error::new(io::ErrorKind::StorageFull, why));
        }
        let written = self.out.write(bytes)?;
        if self.bytes % SYNC_BYTES + written as u64 >= SYNC_BYTES {
            self.out.sync_data()?;
        }
        self.bytes += written as u64;
        self.crc32c = crc32c::crc32c_append(self.crc32c, &bytes[..written]);
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use engine_api::{Batch, Durability, Engine, Table};
    use quorate_core::bbolt::write_tables;

    use super::*;

    #[test]
    fn one_pass_writes_the_file_of_two_unless_the_receiver_is_gone() {
        let (engine, mut batch) = (engine_memory::Memory::default(), Batch::default());
        for row in 0..300_usize {
            batch.put(Table::Key, row.to_be_bytes().to_vec(), vec![row as u8; row * 50]);
        }
        engine.commit(&batch, Durability::Durable).unwrap();
        let (view, dir) = (engine.view().unwrap(), tempfile::tempdir().unwrap());
        let (mut expected, mut read) = (Vec::new(), Vec::new());
        let size = write_tables(&*view, ExportTarget::Member, &mut expected).unwrap();
        let mut spooled =
            spool(&*view, ExportTarget::Member, dir.path(), &|| None, &|| true).unwrap();
        spooled.file.read_to_end(&mut read).unwrap();
        assert!(read == expected);
        assert_eq!((spooled.size, spooled.crc32c), (size, crc32c::crc32c(&expected)));

        let error =
            spool(&*view, ExportTarget::Member, dir.path(), &|| None, &|| false).unwrap_err();
        assert!(error.to_string().contains("receiver is gone"), "{error}");
    }

    #[test]
    fn not_even_the_first_write_takes_from_the_reserve() {
        let file = tempfile::tempfile().unwrap();
        for (free, is_written) in
            [(Some(RESERVE_BYTES + 4), true), (None, true), (Some(RESERVE_BYTES + 3), false)]
        {
            let mut body =
                Body { out: &file, bytes: 0, crc32c: 0, is_wanted: &|| true, free: &|| free };
            assert_eq!(body.write(b"page").is_ok(), is_written, "{free:?} free");
        }
    }
}
