//! A bbolt file in the order in which it is made, so that neither end of a transfer needs a second
//! pass. The first three pages depend on all others, and come last:
//!
//! ```text
//! for each bucket   a mark: a page header with the flags MARK and the name's length as its count,
//!                   and the name. Then the pages that were finished while the bucket was read
//! the other pages   of the root, which has the buckets' names, and small buckets inline
//! pages 0 to 2      the meta pages and the freelist
//! u32               the CRC-32C of all bytes before it, little-endian
//! ```
//!
//! The marks are needed because a leaf does not say which bucket it belongs to.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::ops::ControlFlow;

use engine_api::Table;
use engine_bbolt::format::{
    BUCKET_BYTES, HEADER_BYTES, IS_BUCKET, META, Meta, Page, PageDamage, put_header, u16_at,
    u32_at, u64_at,
};

use super::writer::{FIXED_PAGES, Layout};
use super::{BucketSource, LONG_KEYS, PAGE_BYTES, WriteError};

/// No page of bbolt has this flag.
const MARK: u16 = 0x8000;
const CHECKSUM_BYTES: usize = 4;

/// The length of the pages that come last.
pub const HEAD_BYTES: u64 = FIXED_PAGES * PAGE_BYTES as u64;

pub(super) fn write(out: &mut dyn Write, buckets: &[&dyn BucketSource]) -> Result<(), WriteError> {
    let mut summed = Summed { out, crc32c: 0 };
    let layout = Layout::pass(Some(&mut summed), buckets, PAGE_BYTES, &write_mark)?;
    summed.write_all(&layout.head())?;
    summed.out.write_all(&summed.crc32c.to_le_bytes())?;
    Ok(summed.flush()?)
}

fn write_mark(out: &mut dyn Write, name: &[u8]) -> io::Result<()> {
    let mut header = [0; HEADER_BYTES];
    put_header(&mut header, 0, MARK, name.len() as u16, 0);
    out.write_all(&[&header, name].concat())
}

struct Summed<'a> {
    out: &'a mut dyn Write,
    crc32c: u32,
}

impl Write for Summed<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.out.write(bytes)?;
        self.crc32c = crc32c::crc32c_append(self.crc32c, &bytes[..written]);
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}

/// Why a stream is not a database.
#[derive(thiserror::Error, Debug)]
pub enum StreamError {
    #[error("page {page} of the stream is corrupt: {damage}")]
    Page { page: u64, damage: PageDamage },
    #[error("page {page} of the stream {what}")]
    Invalid { page: u64, what: &'static str },
    #[error("the stream does not match its checksum")]
    Checksum,
    #[error("the stream ends before page {0} is complete")]
    CutShort(u64),
}

/// Takes what a [`Decoder`] finds. None of it is verified before [`Decoder::head`] succeeds.
pub trait Sink {
    type Error: From<StreamError>;

    /// Takes the next pages of the file. The first is at byte [`HEAD_BYTES`].
    fn pages(&mut self, pages: &[u8]) -> Result<(), Self::Error>;

    /// Takes a row. Those of one table ascend.
    fn row(&mut self, table: Table, key: &[u8], value: &[u8]) -> Result<(), Self::Error>;
}

/// Takes a stream apart as it arrives. It keeps one page with its overflow pages at most.
pub struct Decoder {
    /// The start of a part whose end has not arrived.
    pending: Vec<u8>,
    next_page: u64,
    table: Option<Table>,
    last_keys: BTreeMap<Table, Vec<u8>>,
    crc32c: u32,
    head: Option<Vec<u8>>,
}

impl Default for Decoder {
    fn default() -> Self {
        let (pending, table, last_keys, crc32c, head) = Default::default();
        Decoder { pending, next_page: FIXED_PAGES, table, last_keys, crc32c, head }
    }
}

impl Decoder {
    /// Takes the next bytes of the stream.
    ///
    /// # Errors
    /// A [`StreamError`], or the error of `sink`. The decoder must not be used again.
    pub fn push<S: Sink>(&mut self, mut bytes: &[u8], sink: &mut S) -> Result<(), S::Error> {
        while !bytes.is_empty() {
            if self.head.is_some() {
                return Err(self.invalid("follows its end").into());
            }
            let wanted = part_bytes(if self.pending.is_empty() { bytes } else { &self.pending });
            if self.pending.is_empty() && wanted <= bytes.len() {
                let (part, rest) = bytes.split_at(wanted);
                self.take(part, sink)?;
                bytes = rest;
                continue;
            }
            let (more, rest) = bytes.split_at(bytes.len().min(wanted - self.pending.len()));
            self.pending.extend_from_slice(more);
            bytes = rest;
            if self.pending.len() == part_bytes(&self.pending) {
                let mut part = std::mem::take(&mut self.pending);
                self.take(&part, sink)?;
                part.clear();
                self.pending = part;
            }
        }
        Ok(())
    }

    /// Returns the first [`HEAD_BYTES`] of the file, once the stream is complete and verified.
    ///
    /// # Errors
    /// `CutShort` before that.
    pub fn head(&self) -> Result<&[u8], StreamError> {
        self.head.as_deref().ok_or(StreamError::CutShort(self.next_page))
    }

    fn take<S: Sink>(&mut self, part: &[u8], sink: &mut S) -> Result<(), S::Error> {
        let flags = u16_at(part, 8);
        if flags == META {
            return Ok(self.end(part)?);
        }
        self.crc32c = crc32c::crc32c_append(self.crc32c, part);
        if flags == MARK {
            self.table = Some(self.table_named(&part[HEADER_BYTES..])?);
            return Ok(());
        }
        let page = Page::check(part).map_err(|damage| self.damaged(damage))?;
        if page.id() != self.next_page {
            return Err(self.damaged(PageDamage::Id { found: page.id() }).into());
        }
        sink.pages(part)?;
        for index in (0..page.count()).filter(|_| page.is_leaf()) {
            let (key, value) = (page.key(index), page.value(index));
            if page.flags(index) & IS_BUCKET != 0 {
                self.bucket(key, value, sink)?;
            } else {
                let table = self.table.ok_or_else(|| self.invalid("precedes all buckets"))?;
                self.row(table, key, value, sink)?;
            }
        }
        self.next_page += (part.len() / PAGE_BYTES) as u64;
        Ok(())
    }

    /// Passes on the rows of a bucket, if they are inline.
    fn bucket<S: Sink>(&mut self, name: &[u8], value: &[u8], sink: &mut S) -> Result<(), S::Error> {
        let table = self.table_named(name)?;
        let inline = value.get(BUCKET_BYTES..).ok_or_else(|| self.invalid("has a short bucket"))?;
        if u64_at(value, 0) != 0 {
            return Ok(());
        }
        let leaf = Page::check(inline).map_err(|damage| self.damaged(damage))?;
        (0..leaf.count()).try_for_each(|at| self.row(table, leaf.key(at), leaf.value(at), sink))
    }

    fn row<S: Sink>(
        &mut self,
        table: Table,
        key: &[u8],
        value: &[u8],
        sink: &mut S,
    ) -> Result<(), S::Error> {
        let last = self.last_keys.entry(table).or_default();
        if key <= &last[..] {
            return Err(self.invalid("has a key that is out of order").into());
        }
        key.clone_into(last);
        let mut taken = Ok(());
        let unfolded = LONG_KEYS.unfold(key, value, &mut |key, value| {
            taken = sink.row(table, key, value);
            if taken.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        });
        unfolded.map(drop).map_err(|_| self.invalid("has a damaged long key"))?;
        taken
    }

    fn end(&mut self, part: &[u8]) -> Result<(), StreamError> {
        let (head, checksum) = part.split_at(HEAD_BYTES as usize);
        if crc32c::crc32c_append(self.crc32c, head) != u32_at(checksum, 0) {
            return Err(StreamError::Checksum);
        }
        if Meta::decode(head).is_none_or(|meta| meta.pages != self.next_page) {
            return Err(self.invalid("is not the last, or has no valid meta page"));
        }
        self.head = Some(head.to_vec());
        Ok(())
    }

    fn table_named(&self, name: &[u8]) -> Result<Table, StreamError> {
        let table = Table::ALL.into_iter().find(|table| table.name().as_bytes() == name);
        table.ok_or_else(|| self.invalid("names a bucket that is not etcd's"))
    }

    fn invalid(&self, what: &'static str) -> StreamError {
        StreamError::Invalid { page: self.next_page, what }
    }

    fn damaged(&self, damage: PageDamage) -> StreamError {
        StreamError::Page { page: self.next_page, damage }
    }
}

/// Returns the length of the part that `start` begins, or that of a header if `start` is shorter.
fn part_bytes(start: &[u8]) -> usize {
    if start.len() < HEADER_BYTES {
        return HEADER_BYTES;
    }
    match u16_at(start, 8) {
        MARK => HEADER_BYTES + usize::from(u16_at(start, 10)),
        META => HEAD_BYTES as usize + CHECKSUM_BYTES,
        _ => (1 + u32_at(start, 12) as usize).saturating_mul(PAGE_BYTES),
    }
}

#[cfg(test)]
mod tests {
    use engine_api::{Batch, Durability, Engine, Op};
    use engine_memory::Memory;

    use super::super::{ExportTarget, write_tables, write_tables_head_last};
    use super::*;

    #[derive(Default)]
    struct Found {
        body: Vec<u8>,
        rows: Batch,
    }

    impl Sink for Found {
        type Error = StreamError;

        fn pages(&mut self, pages: &[u8]) -> Result<(), StreamError> {
            self.body.extend_from_slice(pages);
            Ok(())
        }

        fn row(&mut self, table: Table, key: &[u8], value: &[u8]) -> Result<(), StreamError> {
            self.rows.put(table, key.to_vec(), value.to_vec());
            Ok(())
        }
    }

    /// Tables that are empty, inline, one leaf or a tree, with long keys and large values.
    fn content(random: &mut fastrand::Rng, rows_max: usize) -> Batch {
        let mut batch = Batch::default();
        for table in Table::ALL {
            for row in 0..[0, 1, 9, rows_max][random.usize(..4)] {
                let mut key = row.to_be_bytes().to_vec();
                key.resize(if random.u8(..200) == 0 { 40_000 } else { 8 }, 1);
                let length = if random.u8(..50) == 0 { 20_000 } else { 150 };
                batch.put(table, key, vec![random.u8(..); random.usize(..length)]);
            }
        }
        batch
    }

    /// Returns the stream and the file of `rows`.
    fn written(rows: &Batch) -> (Vec<u8>, Vec<u8>) {
        let (engine, mut stream, mut file) = (Memory::new(), Vec::new(), Vec::new());
        engine.commit(rows, Durability::Buffered).unwrap();
        let view = engine.view().unwrap();
        write_tables_head_last(&*view, ExportTarget::Member, &mut stream).unwrap();
        write_tables(&*view, ExportTarget::Member, &mut file).unwrap();
        (stream, file)
    }

    fn decode(stream: &[u8], chunk_bytes: usize) -> Result<(Vec<u8>, Batch), StreamError> {
        let (mut decoder, mut found) = (Decoder::default(), Found::default());
        stream.chunks(chunk_bytes).try_for_each(|chunk| decoder.push(chunk, &mut found))?;
        Ok(([decoder.head()?, &found.body].concat(), found.rows))
    }

    #[test]
    fn a_stream_gives_the_file_and_its_rows_however_it_is_split() {
        let mut random = fastrand::Rng::with_seed(1);
        for chunk_bytes in [1, 7, 16, 4096, 5000, 70_000, usize::MAX] {
            let rows = content(&mut random, 400);
            let (stream, file) = written(&rows);
            let (decoded, mut found) = decode(&stream, chunk_bytes).unwrap();
            found
                .ops
                .sort_by_key(|(Op::Put { table, .. } | Op::Delete { table, .. })| table.name());
            assert!(decoded == file && found == rows, "chunks of {chunk_bytes}");
        }
    }

    #[test]
    fn a_stream_that_is_cut_changed_or_extended_is_refused() {
        let mut random = fastrand::Rng::with_seed(2);
        let (stream, _) = written(&content(&mut random, 40));
        let headers = (0..stream.len() - HEADER_BYTES)
            .filter(|at| [MARK, META, 1, 2].contains(&u16_at(&stream, at + 8)))
            .flat_map(|at| at..at + HEADER_BYTES);
        let mut places = Vec::from_iter(headers.take(1500));
        places.extend((0..300).map(|_| random.usize(..stream.len())));
        for at in places.into_iter().chain([stream.len() - 1]) {
            assert!(decode(&stream[..at], 5000).is_err(), "cut at {at}");
            let mut changed = stream.clone();
            changed[at] ^= 1 << random.u8(..8);
            assert!(decode(&changed, 5000).is_err(), "changed at {at}");
        }
        assert!(decode(&[&stream[..], &[0]].concat(), 5000).is_err());
    }
}
