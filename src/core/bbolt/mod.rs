//! bbolt files: etcd's database, and the format of every snapshot. The reader treats a file as
//! untrusted input. The writer makes compact files and holds only a few pages in memory.
//!
//! The page format is shared with the engine: see [`engine_bbolt::format`], which is as free of I/O
//! as this module.
//!
//! A snapshot file is a bbolt file followed by its SHA-256.

use std::io::{self, Write};

use sha2::{Digest, Sha256};

pub mod head_last;
mod reader;
mod tables;
mod writer;

pub use engine_bbolt::format::{LONG_KEYS, PAGE_BYTES, PageDamage};
pub use reader::{BboltError, Bucket, Reader, SIZE_PREFIX_BYTES, size_by_prefix};
pub use tables::{ExportTarget, with_tables, write_tables, write_tables_head_last};
pub use writer::{BucketSource, Layout, PairVisitor, Pairs, WriteError, write_compact};

/// A random-access source of bytes for a reader.
pub trait ReadAt {
    /// Length in bytes.
    fn size(&self) -> io::Result<u64>;

    /// Reads into `buffer` from offset `at`. A short read means that the end of the source was
    /// reached.
    fn read_at(&self, buffer: &mut [u8], at: u64) -> io::Result<usize>;
}

impl ReadAt for &[u8] {
    fn size(&self) -> io::Result<u64> {
        Ok(self.len() as u64)
    }

    fn read_at(&self, buffer: &mut [u8], at: u64) -> io::Result<usize> {
        let from = usize::try_from(at).unwrap_or(usize::MAX).min(self.len());
        let length = buffer.len().min(self.len() - from);
        buffer[..length].copy_from_slice(&self[from..from + length]);
        Ok(length)
    }
}

impl<T: ReadAt + ?Sized> ReadAt for Box<T> {
    fn size(&self) -> io::Result<u64> {
        (**self).size()
    }

    fn read_at(&self, buffer: &mut [u8], at: u64) -> io::Result<usize> {
        (**self).read_at(buffer, at)
    }
}

/// The length of the digest that follows the database in a snapshot file.
pub const DIGEST_BYTES: usize = 32;

/// An incremental SHA-256 hasher. The core has its own implementation. Callers may supply a faster
/// one from a library that the core does not depend on.
pub trait Sha {
    /// Hashes the next bytes.
    fn add(&mut self, bytes: &[u8]);

    /// The hash of all bytes.
    fn end(self) -> [u8; DIGEST_BYTES];
}

impl Sha for Sha256 {
    fn add(&mut self, bytes: &[u8]) {
        self.update(bytes);
    }

    fn end(self) -> [u8; DIGEST_BYTES] {
        self.finalize().into()
    }
}

/// A writer that turns a database into a snapshot file: it passes bytes through and appends their
/// digest at the end.
pub struct DigestWriter<W> {
    out: W,
    sha: Sha256,
}

impl<W: Write> DigestWriter<W> {
    /// Begins the digest of the bytes that go to `out`.
    pub fn new(out: W) -> Self {
        DigestWriter { out, sha: Sha256::new() }
    }

    /// Appends the digest and gives `out` back.
    pub fn finish(mut self) -> io::Result<W> {
        self.out.write_all(&self.sha.end())?;
        Ok(self.out)
    }
}

impl<W: Write> Write for DigestWriter<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.out.write(bytes)?;
        self.sha.add(&bytes[..written]);
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}

/// Why a file is not an intact snapshot.
#[derive(thiserror::Error, Debug)]
pub enum DigestError {
    #[error("read at byte {at}: {source}")]
    Read {
        at: u64,
        #[source]
        source: io::Error,
    },
    #[error("a file of {bytes} bytes has no SHA-256 digest at its end")]
    Missing { bytes: u64 },
    #[error(
        "SHA-256 of the database is {}, the digest at its end is {}",
        hex(computed),
        hex(stored)
    )]
    Mismatch { computed: [u8; DIGEST_BYTES], stored: [u8; DIGEST_BYTES] },
}

/// Formats bytes as lower-case hexadecimal.
pub fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Whether a file of this length ends in a digest. A database alone is always a multiple of 512
/// bytes.
pub const fn has_digest(file_bytes: u64) -> bool {
    file_bytes % 512 == DIGEST_BYTES as u64
}

/// Checks the digest of a snapshot file; returns the length of the database before it.
///
/// # Errors
/// If the digest is missing or wrong.
pub fn verify_digest(file: &impl ReadAt) -> Result<u64, DigestError> {
    verify_digest_with(file, Sha256::new())
}

/// Like [`verify_digest`], but uses `sha`, which must be a fresh hasher.
pub fn verify_digest_with(file: &impl ReadAt, mut sha: impl Sha) -> Result<u64, DigestError> {
    let bytes = file.size().map_err(|source| DigestError::Read { at: 0, source })?;
    if !has_digest(bytes) {
        return Err(DigestError::Missing { bytes });
    }
    let database = bytes - DIGEST_BYTES as u64;
    let mut buffer = vec![0; 64 << 10];
    let mut at = 0;
    while at < database {
        let length = (database - at).min(buffer.len() as u64) as usize;
        read_exact(file, &mut buffer[..length], at)
            .map_err(|source| DigestError::Read { at, source })?;
        sha.add(&buffer[..length]);
        at += length as u64;
    }
    let mut stored = [0; DIGEST_BYTES];
    read_exact(file, &mut stored, at).map_err(|source| DigestError::Read { at, source })?;
    let computed = sha.end();
    if computed != stored {
        return Err(DigestError::Mismatch { computed, stored });
    }
    Ok(database)
}

fn read_exact(source: &impl ReadAt, buffer: &mut [u8], at: u64) -> io::Result<()> {
    if source.read_at(buffer, at)? < buffer.len() {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok(())
}

#[cfg(test)]
mod tests;
