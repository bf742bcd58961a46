//! A bidirectional gRPC stream.

use std::marker::PhantomData;
use std::sync::Arc;

use bytes::{Buf, Bytes, BytesMut};
use h2::client::ResponseFuture;
use h2::{RecvStream, SendStream};
use http::HeaderMap;
use prost::Message;

use super::error::{CallError, check_status};
use super::frame::{HEADER, decoded, encoded, split};

/// A stream that sends `Q` to the server and receives `R`. Dropping it closes both directions.
pub struct Stream<Q, R> {
    send: SendStream<Bytes>,
    receive: RecvState,
    /// Bytes that were received but not yet returned as a message.
    buffer: BytesMut,
    /// Counts as an open stream of the connection.
    _open: Option<Arc<()>>,
    messages: PhantomData<fn(Q) -> R>,
}

enum RecvState {
    /// The response headers have not arrived. A gRPC server may delay them until its first message.
    Waiting(ResponseFuture),
    Open {
        body: RecvStream,
        headers: HeaderMap,
    },
    Failed,
}

impl<Q, R> Stream<Q, R> {
    pub(super) fn new(
        send: SendStream<Bytes>,
        response: ResponseFuture,
        open: Option<Arc<()>>,
    ) -> Self {
        let receive = RecvState::Waiting(response);
        Stream { send, receive, buffer: BytesMut::new(), _open: open, messages: PhantomData }
    }

    /// Queues a frame; never waits.
    ///
    /// # Errors
    /// If the connection is lost or the stream has ended.
    pub fn send(&mut self, frame: Bytes) -> Result<(), CallError> {
        Ok(self.send.send_data(frame, false)?)
    }

    /// Closes the sending side.
    pub fn finish(&mut self) {
        self.end_with(Bytes::new());
    }

    /// Sends the last frame and ignores errors, because a server may send its complete response and
    /// close the stream without waiting for this frame. [`Stream::next`] returns the outcome of the
    /// call.
    fn end_with(&mut self, frame: Bytes) {
        self.send.send_data(frame, true).ok();
    }

    /// Returns the next message, still encoded.
    ///
    /// # Errors
    /// The status with which the server ended the stream ([`CallError::Ended`] for OK), or the
    /// failure that broke it.
    pub async fn next(&mut self) -> Result<Bytes, CallError> {
        loop {
            if let Some(len) = split(&self.buffer)? {
                let mut message = self.buffer.split_to(len);
                message.advance(HEADER);
                return Ok(message.freeze());
            }
            match &mut self.receive {
                RecvState::Waiting(response) => {
                    let response = match response.await {
                        Ok(response) => response,
                        Err(error) => return Err(self.failed(error.into())),
                    };
                    // A server that refuses a stream may reset it at once. Reading the body would
                    // then report the reset instead of the status.
                    if let Some(refusal) = CallError::of_head(&response) {
                        return Err(self.failed(refusal));
                    }
                    let (parts, body) = response.into_parts();
                    self.receive = RecvState::Open { body, headers: parts.headers };
                }
                RecvState::Open { body, headers } => match body.data().await {
                    Some(Ok(chunk)) => {
                        body.flow_control().release_capacity(chunk.len())?;
                        self.buffer.extend_from_slice(&chunk);
                    }
                    Some(Err(error)) => return Err(self.failed(error.into())),
                    None => {
                        let status = match body.trailers().await {
                            Ok(Some(trailers)) => check_status(&trailers),
                            Ok(None) => check_status(headers),
                            Err(error) => Err(error.into()),
                        };
                        return Err(self.failed(status.err().unwrap_or(CallError::Ended)));
                    }
                },
                RecvState::Failed => return Err(CallError::Ended),
            }
        }
    }

    /// Marks the stream as ended, because a finished response must not be polled again.
    fn failed(&mut self, error: CallError) -> CallError {
        self.receive = RecvState::Failed;
        error
    }
}

impl<Q: Message, R: Message + Default> Stream<Q, R> {
    /// Like [`Stream::send`], but encodes the message.
    pub fn send_message(&mut self, message: &Q) -> Result<(), CallError> {
        self.send(encoded(message))
    }

    /// Sends the single request of a server-streaming call.
    pub fn send_only(&mut self, message: &Q) {
        self.end_with(encoded(message));
    }

    /// Returns the next message, or `None` if the server has ended the stream with the status OK.
    ///
    /// # Errors
    /// As for [`Stream::next`], or if the message does not decode as an `R`.
    pub async fn message(&mut self) -> Result<Option<R>, CallError> {
        match self.next().await {
            Ok(message) => Ok(Some(decoded(message)?)),
            Err(CallError::Ended) => Ok(None),
            Err(error) => Err(error),
        }
    }
}
