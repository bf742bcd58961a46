//! Encodes responses that may be large. Only small ones are encoded on the transport thread.

use std::any::Any;
use std::io::Write as _;

use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;
use futures_util::stream;
use prost::Message;
use quorate_core::admission::{Cost, Flow, Lane};
use quorate_core::mvcc::query::QuerySummary;
use quorate_proto::etcdserverpb as pb;
use quorate_proto::json::Json;
use tonic::Status;

use super::bulk::BulkRead;
use super::cursor::{Rows, memory_of};
use super::layout::{Layout, QueryResponse, put_json};
use crate::admission::metered_body::PREFIX;
use crate::api::grpc::Responses;
use crate::api::grpc::call::AnyMessage;
use crate::api::grpc::unary::{RESPONSE_MAX, put_framed, put_prefix};
use crate::scheduler::{Reservation, Scheduler};
use crate::status;

/// Compress at most this many bytes on the transport thread. That takes about as long as serving a
/// small request.
const INLINE_GZIP_MAX: usize = 4 << 10;

/// The wire format of a response.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Encoding {
    Grpc,
    /// Compressed gRPC. It cannot be sent in pieces, because the message begins with its compressed
    /// length.
    GrpcGzip,
    Json,
    /// JSON in a single piece, for a WebSocket.
    JsonWhole,
}

impl Encoding {
    fn is_json(self) -> bool {
        matches!(self, Encoding::Json | Encoding::JsonWhole)
    }

    /// Returns the maximum ratio of the rows' encoded size to their size in memory.
    fn expansion(self) -> usize {
        if self.is_json() { 2 } else { 1 }
    }

    fn encode(self, message: &(impl Message + Json), length: usize) -> Result<Bytes, Status> {
        check_length(length)?;
        if self == Encoding::GrpcGzip {
            let mut gzip = Gzip::new();
            gzip.write(&message.encode_to_vec());
            return Ok(gzip.finish());
        }
        let capacity = if self.is_json() { 128 + 2 * length } else { PREFIX + length };
        let mut out = Vec::with_capacity(capacity);
        if self.is_json() {
            put_json(message, &mut out)?
        } else {
            put_framed(message, length, &mut out)
        }
        Ok(out.into())
    }
}

fn check_length(length: usize) -> Result<(), Status> {
    match length {
        ..=RESPONSE_MAX => Ok(()),
        _ => Err(status::response_too_large(length, RESPONSE_MAX)),
    }
}

/// Builds a gzip-compressed gRPC message, including its prefix.
pub struct Gzip(GzEncoder<Vec<u8>>);

impl Gzip {
    pub(in crate::api::grpc) fn new() -> Self {
        Gzip(GzEncoder::new(vec![1; PREFIX], Compression::default()))
    }

    pub fn write(&mut self, bytes: &[u8]) {
        self.0.write_all(bytes).expect("a vector takes all bytes");
    }

    pub fn finish(self) -> Bytes {
        let mut message = self.0.finish().expect("a vector takes all bytes");
        let length = (message.len() - PREFIX) as u32;
        message[1..PREFIX].copy_from_slice(&length.to_be_bytes());
        message.into()
    }
}

/// An encoded response, and how its memory is accounted for.
pub enum Encoded {
    /// The memory is not accounted for yet. The caller has to charge it to the connection.
    Small(Bytes),
    /// Holds a reservation in the shared response pool until the bytes are dropped.
    Reserved(Bytes),
    /// Each piece is reserved and encoded when the stream is polled. An error leaves the response
    /// truncated.
    Pieces(Responses<Bytes>),
}

fn attached(mut memory: Reservation, bytes: Bytes) -> Bytes {
    memory.resize(bytes.len());
    memory.attach(bytes)
}

/// A response that is not encoded yet, and whose rows may still have to be read.
pub struct Answer<R> {
    /// The response message. It has no rows if `bulk` is [`Bulk::Rows`].
    message: R,
    length: usize,
    cost: Cost,
    bulk: Option<Bulk<R>>,
}

enum Bulk<R> {
    Reserved(Reservation, Flow),
    Rows(Box<PendingRows<R>>),
}

/// Rows that the first pass of a large read (the size pass) has measured, but that are not part of
/// the message yet.
struct PendingRows<R> {
    read: Box<BulkRead>,
    summary: QuerySummary,
    layout: Layout,
    response: fn(&QuerySummary, Rows) -> R,
}

impl<R: Message> From<R> for Answer<R> {
    fn from(message: R) -> Self {
        Answer::new(message, Cost::default(), None)
    }
}

impl<R: Message> Answer<R> {
    /// Wraps a complete message. `reserved` must cover both the message and its encoded copy.
    pub fn new(message: R, cost: Cost, reserved: Option<(Reservation, Flow)>) -> Self {
        let bulk = reserved.map(|(memory, flow)| Bulk::Reserved(memory, flow));
        Answer { length: message.encoded_len(), message, cost, bulk }
    }

    pub(super) fn of_bulk(mut read: Box<BulkRead>, whole_max: usize) -> Result<Self, Status>
    where
        R: QueryResponse,
    {
        let (summary, cost) = (read.cursor.scan.summary.clone(), read.cursor.scan.cost);
        if let Some(rows) = read.take_buffered(whole_max) {
            return Ok(Answer::new(R::of(&summary, rows), cost, Some(read.into_memory())));
        }
        let layout = R::protobuf_layout(&summary);
        let length = layout.overhead() + read.cursor.scan.row_bytes();
        check_length(length)?;
        read.cursor.scan.rewind();
        let message = R::of(&summary, Vec::new());
        let rows = PendingRows { read, summary, layout, response: R::of };
        Ok(Answer { message, length, cost, bulk: Some(Bulk::Rows(Box::new(rows))) })
    }

    /// Returns the message. For a large read, it has the header and the counts but no rows.
    pub fn outline(&self) -> &R {
        &self.message
    }

    /// Returns the number of rows that are missing from [`Answer::outline`].
    pub fn pending_rows(&self) -> usize {
        match &self.bulk {
            Some(Bulk::Rows(rows)) => rows.summary.ranges.iter().map(|range| range.rows).sum(),
            _ => 0,
        }
    }

    /// Returns the message with all its rows, and its reservation. Fails if the rows can no longer
    /// be read, for example after a compaction.
    pub async fn into_whole(self) -> Result<(R, Option<(Reservation, Flow)>), Status> {
        match self.bulk {
            None => Ok((self.message, None)),
            Some(Bulk::Reserved(memory, flow)) => Ok((self.message, Some((memory, flow)))),
            Some(Bulk::Rows(pending)) => {
                let PendingRows { read, summary, response, .. } = *pending;
                let add = |all: &mut Rows, rows: Rows| {
                    all.extend(rows);
                    Ok(())
                };
                let (rows, memory, flow) = Box::pin(read.gather(1, Vec::new(), add)).await?;
                Ok((response(&summary, rows), Some((memory, flow))))
            }
        }
    }
}

impl Answer<pb::RangeResponse> {
    /// Returns the range as the messages of a `RangeStream`, with one slice of rows in each. Only
    /// the last has the header and the counts.
    pub fn into_chunks(self) -> Responses<Answer<pb::RangeStreamResponse>> {
        let Answer { message, cost, bulk, .. } = self;
        let chunk = move |range, reserved| {
            Answer::new(pb::RangeStreamResponse { range_response: Some(range) }, cost, reserved)
        };
        let whole = match bulk {
            None => chunk(message, None),
            Some(Bulk::Reserved(memory, flow)) => chunk(message, Some((memory, flow))),
            Some(Bulk::Rows(pending)) => {
                let first = Some((pending.read.park(), message));
                return Box::pin(stream::try_unfold(first, move |state| async move {
                    let Some((parked, last)) = state else { return Ok(None) };
                    let (read, kvs, memory) = parked.await?.next_slice().await?;
                    let reserved = Some((memory, read.cursor.flow));
                    Ok(Some(if read.has_rows() {
                        let range = pb::RangeResponse { kvs, ..Default::default() };
                        (chunk(range, reserved), Some((read.park(), last)))
                    } else {
                        (chunk(pb::RangeResponse { kvs, ..last }, reserved), None)
                    }))
                }));
            }
        };
        Box::pin(stream::iter([Ok(whole)]))
    }
}

impl<R: Message + Json + 'static> Answer<R> {
    /// Encodes the response, or returns a stream that encodes it piece by piece. `flow` identifies
    /// the connection, in case the work has to queue for a reader thread.
    ///
    /// Fails if the response exceeds gRPC's size limit, or if its rows can no longer be read.
    pub async fn encode(
        self,
        encoding: Encoding,
        scheduler: &Scheduler,
        flow: Flow,
    ) -> Result<Encoded, Status> {
        let Answer { message, length, bulk, .. } = self;
        let (memory, flow) = match bulk {
            None => (None, flow),
            Some(Bulk::Reserved(memory, flow)) => (Some(memory), flow),
            Some(Bulk::Rows(rows)) => {
                let PendingRows { read, summary, mut layout, response } = *rows;
                if encoding.is_json() {
                    layout = Layout::json(&summary, response)?;
                }
                return Box::pin(encode_rows(read, layout, length, encoding)).await;
            }
        };
        let (inline_max, lane) = match (encoding, &memory) {
            (Encoding::GrpcGzip, _) => (INLINE_GZIP_MAX, Lane::Bulk),
            (_, Some(_)) => (Cost::SMALL.bytes as usize, Lane::Bulk),
            (_, None) => (Cost::SMALL.bytes as usize, Lane::Small),
        };
        let encode = move || {
            encoding.encode(&message, length).map(|bytes| match memory {
                Some(memory) => Encoded::Reserved(attached(memory, bytes)),
                None => Encoded::Small(bytes),
            })
        };
        if length <= inline_max { encode() } else { scheduler.read(lane, flow, encode).await }
    }
}

/// Encodes the response of a large read. `length` is its total size as protobuf.
async fn encode_rows(
    read: Box<BulkRead>,
    layout: Layout,
    length: usize,
    encoding: Encoding,
) -> Result<Encoded, Status> {
    let (expansion, mut head) = (encoding.expansion(), Vec::new());
    Ok(match encoding {
        Encoding::Grpc => {
            put_prefix(length, &mut head);
            Encoded::Pieces(pieces(read, layout, head, expansion))
        }
        Encoding::Json => Encoded::Pieces(pieces(read, layout, head, expansion)),
        Encoding::GrpcGzip => {
            // Create the compressor only when the first rows arrive, so that a response holds no
            // buffers while it waits for its memory reservation.
            let add = |(layout, gzip): &mut (Layout, Option<Gzip>), rows: Rows| {
                let mut piece = Vec::with_capacity(memory_of(&rows));
                layout.write(rows, &mut piece)?;
                gzip.get_or_insert_with(Gzip::new).write(&piece);
                Ok(())
            };
            let ((_, gzip), memory, _) = read.gather(expansion, (layout, None), add).await?;
            Encoded::Reserved(attached(memory, gzip.expect("the reply has rows").finish()))
        }
        Encoding::JsonWhole => {
            let add = |(layout, text): &mut (Layout, Vec<u8>), rows| layout.write(rows, text);
            let ((_, text), memory, _) = read.gather(expansion, (layout, head), add).await?;
            Encoded::Reserved(attached(memory, text.into()))
        }
    })
}

/// Returns a stream that encodes one slice of rows at a time. `head` precedes the first slice.
fn pieces(
    read: Box<BulkRead>,
    layout: Layout,
    head: Vec<u8>,
    expansion: usize,
) -> Responses<Bytes> {
    Box::pin(stream::try_unfold(Some((read.park(), layout, head)), move |state| async move {
        let Some((parked, mut layout, mut head)) = state else { return Ok(None) };
        // Log the error here, because it cannot be sent to the client in the middle of a message.
        let log =
            |status: &Status| tracing::warn!(error = status.message(), "aborted a long reply");
        let mut read = parked.await.inspect_err(log)?;
        loop {
            let mut out = std::mem::take(&mut head);
            let encode = move |rows: Rows, mut memory: Reservation| {
                out.reserve_exact(layout.overhead() + expansion * memory_of(&rows));
                layout.write(rows, &mut out)?;
                memory.resize(out.capacity());
                Ok((layout, memory.attach(out.into())))
            };
            let piece;
            (read, (layout, piece)) = read.next_piece(expansion, encode).await.inspect_err(log)?;
            if !piece.is_empty() {
                return Ok(Some((piece, read.has_rows().then(|| (read.park(), layout, head)))));
            }
        }
    }))
}

impl<R: Message + 'static> AnyMessage for Answer<R> {
    fn length(&self) -> usize {
        self.length
    }

    fn message(&self) -> &dyn Any {
        &self.message
    }

    fn cost(&self) -> Cost {
        Cost { keys: self.cost.keys, bytes: self.cost.bytes.max(self.length as u64) }
    }

    fn is_reserved(&self) -> bool {
        self.bulk.is_some()
    }
}
