//! Fuzzes the stream in which a snapshot's database travels between members.

use std::collections::BTreeMap;

use engine_api::Table;
use engine_bbolt::format::{Meta, u32_at};
use quorate_core::bbolt::head_last::{Decoder, HEAD_BYTES, Sink, StreamError};

use super::heap::bounded;

#[derive(Default, PartialEq, Debug)]
struct Found {
    pages: Vec<u8>,
    rows: BTreeMap<Table, Vec<(Vec<u8>, u32)>>,
}

impl Sink for Found {
    type Error = StreamError;

    fn pages(&mut self, pages: &[u8]) -> Result<(), StreamError> {
        self.pages.extend_from_slice(pages);
        Ok(())
    }

    fn row(&mut self, table: Table, key: &[u8], value: &[u8]) -> Result<(), StreamError> {
        let rows = self.rows.entry(table).or_default();
        assert!(rows.last().is_none_or(|(last, _)| **last < *key), "the rows of {table} ascend");
        rows.push((key.to_vec(), crc32c::crc32c(value)));
        Ok(())
    }
}

/// Returns what the sink has got, and the head or the error.
fn decode(stream: &[u8], chunk_bytes: usize) -> (Found, Result<Vec<u8>, String>) {
    let (mut decoder, mut found) = (Decoder::default(), Found::default());
    let pushed = stream.chunks(chunk_bytes).try_for_each(|chunk| decoder.push(chunk, &mut found));
    let head = pushed.and_then(|()| decoder.head().map(<[u8]>::to_vec));
    (found, head.map_err(|error| error.to_string()))
}

/// The result does not depend on how the network splits the stream, and a complete stream has as
/// many pages as its meta page says.
pub fn head_last(data: &[u8]) {
    let body = &data[..data.len().saturating_sub(4)];
    let summed = [body, &crc32c::crc32c(body).to_le_bytes()].concat();
    for stream in [data, &summed] {
        let whole = bounded(stream, 16, || decode(stream, usize::MAX));
        let chunk_bytes = 1 + crc32c::crc32c(data) as usize % 6000;
        assert!(whole == decode(stream, chunk_bytes), "chunks of {chunk_bytes} bytes");
        if let (found, Ok(head)) = whole {
            assert_eq!(u32_at(stream, body.len()), crc32c::crc32c(body));
            let pages = Meta::decode(&head).expect("the decoder has checked it").pages;
            assert_eq!(pages * 4096, HEAD_BYTES + found.pages.len() as u64);
        }
    }
}
