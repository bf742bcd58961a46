//! Charges the chunks of a response, and cuts large ones into slices.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Instant;

use bytes::{Buf, Bytes};
use futures_util::future::BoxFuture;
use http::Version;
use hyper::body::{Body, Frame, SizeHint};
use metrics::Histogram;
use quorate_core::admission::Cost;

use crate::admission::memory_budget::{Account, CallGuard, Charge};
use crate::admission::progress::{ClientWait, Direction};

/// Responses up to this size are not charged, because every call uses that much memory anyway.
const TINY: usize = 1 << 10;
/// Larger chunks take turns on their connection.
const SMALL: usize = Cost::SMALL.bytes as usize;
/// The bytes sent in one turn. With their frame headers, they fill the connection's write buffer
/// twice.
const SLICE: usize = 127 << 10;

/// A part of a response. Its buffer is freed all at once, so the charge does not shrink while it is
/// being sent.
pub struct ChargedChunk {
    bytes: Bytes,
    _charge: Option<Charge>,
    _unread: Option<ClientWait>,
    _stopwatch: Option<Arc<Stopwatch>>,
}

impl Buf for ChargedChunk {
    fn remaining(&self) -> usize {
        self.bytes.len()
    }

    fn chunk(&self) -> &[u8] {
        &self.bytes
    }

    fn advance(&mut self, count: usize) {
        self.bytes.advance(count);
    }
}

/// The charge for a response that is not encoded yet. It travels in the response's extensions to
/// its [`MeteredResponse`].
#[derive(Clone)]
pub struct ResponseCharge(#[allow(dead_code, reason = "held, not read")] Arc<Charge>);

impl ResponseCharge {
    pub fn new(account: &Arc<Account>, bytes: usize) -> Self {
        ResponseCharge(Arc::new(account.hold(bytes)))
    }
}

/// A response extension which marks that a pool or the watch hub already accounts for the
/// response's memory.
#[derive(Clone, Copy, Debug)]
pub struct Reserved;

/// Where the time until the last byte of a response is recorded. An HTTP service puts it into the
/// response's extensions.
#[derive(Clone, Copy)]
pub struct Timed(pub &'static Histogram);

/// Records the time of a request when the last part of its response is dropped.
struct Stopwatch(Timed, Instant);

impl Drop for Stopwatch {
    fn drop(&mut self) {
        self.0.0.record(self.1.elapsed().as_secs_f64());
    }
}

/// The body of a response.
pub struct MeteredResponse<B> {
    inner: B,
    account: Arc<Account>,
    /// The charge for the unencoded response, held until the body yields its first frame.
    reply: Option<ResponseCharge>,
    is_reserved: bool,
    shares_connection: bool,
    /// Whether chunks must not be sliced. Some JSON watch clients treat each HTTP/1 chunk as one
    /// complete message.
    keeps_chunks: bool,
    /// The part of the current chunk not yet passed to hyper. Over HTTP/1, hyper would copy the
    /// entire chunk.
    rest: Bytes,
    /// The charge for the current chunk. It moves into the chunk's last slice.
    charge: Option<Charge>,
    turn: Option<BoxFuture<'static, ()>>,
    /// Counts the call as open until the body is dropped.
    _call: Option<CallGuard>,
    stopwatch: Option<Stopwatch>,
    /// The same, once a chunk is large enough to wait for the client. h2 may hold such a chunk long
    /// after the body has ended.
    shared_stopwatch: Option<Arc<Stopwatch>>,
}

impl<B: Body> MeteredResponse<B> {
    /// Wraps the body, and takes over the charge that the service put into the response. `version`
    /// is the request's HTTP version.
    pub fn of(
        response: http::Response<B>,
        version: Version,
        account: Arc<Account>,
        call: Option<CallGuard>,
    ) -> http::Response<Self> {
        let (mut head, inner) = response.into_parts();
        let body = MeteredResponse {
            keeps_chunks: version != Version::HTTP_2 && inner.size_hint().exact().is_none(),
            inner,
            account,
            reply: head.extensions.remove(),
            is_reserved: head.extensions.get::<Reserved>().is_some(),
            shares_connection: version == Version::HTTP_2,
            rest: Bytes::new(),
            charge: None,
            turn: None,
            _call: call,
            stopwatch: None,
            shared_stopwatch: None,
        };
        http::Response::from_parts(head, body)
    }

    /// Records the time from `started` until the last byte is sent, or the client has gone.
    pub fn timed(self, timed: Option<Timed>, started: Instant) -> Self {
        MeteredResponse { stopwatch: timed.map(|timed| Stopwatch(timed, started)), ..self }
    }

    fn poll_turn(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let turn = self.turn.get_or_insert_with(|| {
            let account = self.account.clone();
            Box::pin(async move { account.send_turns.take().await })
        });
        ready!(turn.as_mut().poll(cx));
        self.turn = None;
        Poll::Ready(())
    }

    fn next_slice(&mut self) -> ChargedChunk {
        let is_counted = self.is_reserved || self.charge.is_some();
        let unread = is_counted.then(|| self.account.progress.await_client(Direction::Response));
        // A short remainder is sent with the last slice. On its own it would not wait for a turn,
        // and would pile up in h2.
        let (bytes, charge) = match self.rest.len() > SLICE + SMALL && !self.keeps_chunks {
            true => (self.rest.split_to(SLICE), None),
            false => (std::mem::take(&mut self.rest), self.charge.take()),
        };
        if let Some(stopwatch) = self.stopwatch.take_if(|_| bytes.len() > TINY) {
            self.shared_stopwatch = Some(Arc::new(stopwatch));
        }
        let stopwatch = self.shared_stopwatch.clone();
        ChargedChunk { bytes, _charge: charge, _unread: unread, _stopwatch: stopwatch }
    }
}

impl<B: Body<Data = Bytes> + Unpin> Body for MeteredResponse<B> {
    type Data = ChargedChunk;
    type Error = B::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<ChargedChunk>, B::Error>>> {
        let this = self.get_mut();
        if this.rest.is_empty() {
            let frame = ready!(Pin::new(&mut this.inner).poll_frame(cx)?);
            this.reply = None;
            this.rest = match frame.map(Frame::into_data) {
                Some(Ok(bytes)) => bytes,
                Some(Err(other)) => {
                    return Poll::Ready(other.into_trailers().ok().map(Frame::trailers).map(Ok));
                }
                None => return Poll::Ready(None),
            };
            if !this.is_reserved && this.rest.len() > TINY {
                this.charge = Some(this.account.hold(this.rest.len()));
            }
        }
        if this.shares_connection && this.rest.len() > SMALL {
            ready!(this.poll_turn(cx));
        }
        Poll::Ready(Some(Ok(Frame::data(this.next_slice()))))
    }

    fn is_end_stream(&self) -> bool {
        self.rest.is_empty() && self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        let length = self.inner.size_hint().exact().map(|inner| inner + self.rest.len() as u64);
        length.map(SizeHint::with_exact).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use futures_util::FutureExt;
    use http_body_util::{BodyExt, Full};
    use quorate_telemetry::metrics::{Method, Metrics};

    use super::*;
    use crate::admission::memory_budget::Budget;

    type Response = MeteredResponse<Full<Bytes>>;

    fn response(account: &Arc<Account>, bytes: usize, is_reserved: bool) -> Response {
        let mut response = http::Response::new(Full::from(vec![7; bytes]));
        if is_reserved {
            response.extensions_mut().insert(Reserved);
        }
        MeteredResponse::of(response, Version::HTTP_2, account.clone(), None).into_body()
    }

    fn next(response: &mut Response) -> Option<ChargedChunk> {
        response.frame().now_or_never()??.ok()?.into_data().ok()
    }

    #[test]
    fn long_responses_take_turns_and_small_ones_pass() {
        let account = Budget::new(1 << 30, 10, &Metrics::new()).open(None, 1);
        let mut long = [0; 2].map(|_| response(&account, 2 * SLICE, true));
        assert!(long.iter_mut().all(|long| next(long).is_none()));
        assert!(next(&mut response(&account, SMALL, false)).is_some());
        assert_eq!(account.held(), 0);
        for turn in [0, 1, 0, 1] {
            account.send_turns.offer(Waker::noop());
            assert!(next(&mut long[1 - turn]).is_none() && !long[turn].is_end_stream());
            assert_eq!(next(&mut long[turn]).unwrap().remaining(), SLICE);
        }
        assert!(long.iter().all(Body::is_end_stream));
    }

    #[test]
    fn a_request_ends_with_its_last_byte() {
        let metrics: &'static Metrics = Box::leak(Box::new(Metrics::new()));
        let account = Budget::new(1 << 30, 10, metrics).open(None, 1);
        let timed = metrics.response_seconds(Method::Range).map(Timed);
        let has_counted = |count: u8| {
            let line =
                format!("quorate_request_duration_seconds_count{{method=\"Range\"}} {count}\n");
            metrics.render().contains(&line)
        };
        let unsent = next(&mut response(&account, SMALL, false).timed(timed, Instant::now()));
        assert!(has_counted(0));
        drop(unsent);
        assert!(has_counted(1));
        drop(response(&account, 1, false).timed(timed, Instant::now()));
        assert!(has_counted(2));
        assert!(
            [Method::Watch, Method::Lock].iter().all(|it| metrics.response_seconds(*it).is_none())
        );
    }

    #[test]
    fn a_line_of_an_http1_stream_stays_one_chunk() {
        let account = Budget::new(1 << 30, 10, &Metrics::new()).open(None, 1);
        let line = Ok::<_, std::io::Error>(vec![7_u8; 3 * SLICE]);
        let body = axum::body::Body::from_stream(futures_util::stream::iter([line]));
        let response =
            MeteredResponse::of(http::Response::new(body), Version::HTTP_11, account, None);
        let frame = response.into_body().frame().now_or_never().unwrap().unwrap().unwrap();
        assert_eq!(frame.data_ref().unwrap().remaining(), 3 * SLICE);
    }

    #[test]
    fn a_charge_lasts_as_long_as_its_memory() {
        let account = Budget::new(1 << 30, 10, &Metrics::new()).open(None, 1);
        let mut response = response(&account, 3 * SLICE, false);
        for _ in 0..3 {
            account.send_turns.offer(Waker::noop());
            let mut slice = next(&mut response).unwrap();
            slice.advance(SLICE - 1);
            assert_eq!(account.held(), 3 * SLICE);
        }
        assert_eq!(account.held(), 0);
    }
}
