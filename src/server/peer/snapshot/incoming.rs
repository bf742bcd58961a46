//! Reads the body of a snapshot's request, for raft or for a repair.

use std::pin::pin;
use std::time::Duration;

use axum::body::Body;
use bytes::{Buf, Bytes, BytesMut};
use futures_util::StreamExt;
use quorate_core::bbolt::{SIZE_PREFIX_BYTES, size_by_prefix};
use quorate_proto::raftpb::Message as RaftMessage;
use quorate_storage::install::{IncomingSnapshot, InstallError};

use super::Progress;
use crate::peer::codec::{CodecError, MESSAGE_BYTES_MAX, decode_message};
use crate::runtime::spawn::blocking;

/// The bytes that are read from the connection while the previous ones are stored.
const STEP_BYTES: usize = 2 << 20;

/// Why a snapshot was not received.
#[derive(thiserror::Error, Debug)]
pub enum ReceiveError {
    #[error("it was cut short after {0} bytes")]
    Short(u64),
    #[error("nothing arrived for {0:?}")]
    Silent(Duration),
    #[error("connection failed: {0}")]
    Body(#[from] axum::Error),
    #[error("the message is {0} bytes long, more than {MESSAGE_BYTES_MAX}")]
    TooLarge(u64),
    #[error(transparent)]
    Codec(#[from] CodecError),
    #[error("a snapshot at index {0} is being received already")]
    Twice(u64),
    #[error(transparent)]
    Store(#[from] InstallError),
    #[error("writes need the disk space that it was given")]
    Revoked,
    #[error("member is stopping")]
    Stopped,
}

/// The body of a snapshot's request.
pub struct Incoming {
    frames: axum::body::BodyDataStream,
    patience: Duration,
    /// Bytes that were read from the body but not consumed yet.
    rest: Bytes,
    /// Bytes read so far.
    received: u64,
}

impl Incoming {
    /// `patience` is the idle timeout. There is no timeout for the transfer as a whole.
    pub fn new(body: Body, patience: Duration) -> Self {
        Incoming { frames: body.into_data_stream(), patience, rest: Bytes::new(), received: 0 }
    }

    /// The next bytes. `None` at the end.
    async fn next(&mut self) -> Result<Option<Bytes>, ReceiveError> {
        if !self.rest.is_empty() {
            return Ok(Some(std::mem::take(&mut self.rest)));
        }
        match tokio::time::timeout(self.patience, self.frames.next()).await {
            Ok(None) => Ok(None),
            Ok(Some(frame)) => {
                let frame = frame?;
                self.received += frame.len() as u64;
                Ok(Some(frame))
            }
            Err(_) => Err(ReceiveError::Silent(self.patience)),
        }
    }

    /// The next `count` bytes, or all that remain.
    async fn up_to(&mut self, count: usize) -> Result<Bytes, ReceiveError> {
        // The count comes from the network and is untrusted, so the initial allocation is capped.
        let mut bytes = BytesMut::with_capacity(count.min(STEP_BYTES));
        while bytes.len() < count
            && let Some(mut part) = self.next().await?
        {
            bytes.extend_from_slice(&part.split_to(part.len().min(count - bytes.len())));
            self.rest = part;
        }
        Ok(bytes.freeze())
    }

    async fn exactly(&mut self, count: usize) -> Result<Bytes, ReceiveError> {
        let bytes = self.up_to(count).await?;
        if bytes.len() == count { Ok(bytes) } else { Err(ReceiveError::Short(self.received)) }
    }

    /// Reads the raft message at the start of the body.
    pub async fn message(&mut self) -> Result<RaftMessage, ReceiveError> {
        let bytes = self.exactly(8).await?.get_u64();
        if bytes > MESSAGE_BYTES_MAX as u64 {
            return Err(ReceiveError::TooLarge(bytes));
        }
        Ok(decode_message(self.exactly(bytes as usize).await?)?)
    }

    /// Returns the length of the file that follows, or 0 if it is no database. Consumes nothing.
    pub async fn file_size(&mut self) -> Result<u64, ReceiveError> {
        let prefix = self.up_to(SIZE_PREFIX_BYTES).await?;
        self.rest = [&prefix[..], &self.rest].concat().into();
        Ok(size_by_prefix(&prefix).unwrap_or(0))
    }

    /// Writes the rest of the body to `transfer`, and returns that unfinished.
    ///
    /// # Errors
    /// Those of the connection and the disk, or the one that `abort` ends with. The transfer's
    /// files are gone on return.
    pub async fn store(
        &mut self,
        transfer: IncomingSnapshot,
        progress: &mut Progress,
        abort: impl Future<Output = ReceiveError>,
    ) -> Result<IncomingSnapshot, ReceiveError> {
        let write = |mut transfer: IncomingSnapshot, frames: Vec<Bytes>| {
            blocking(move || frames.iter().try_for_each(|it| transfer.write(it)).map(|()| transfer))
        };
        let (mut abort, mut writing) = (pin!(abort), write(transfer, Vec::new()));
        loop {
            let read = tokio::select! {
                biased;
                error = &mut abort => Err(error),
                read = self.step(progress) => read,
            };
            let transfer = writing.await.map_err(|_| ReceiveError::Stopped)??;
            match read {
                Ok(frames) if frames.is_empty() => return Ok(transfer),
                Ok(frames) => writing = write(transfer, frames),
                Err(error) => {
                    blocking(move || drop(transfer)).await.ok();
                    return Err(error);
                }
            }
        }
    }

    /// Reads about [`STEP_BYTES`], or nothing at the end.
    async fn step(&mut self, progress: &mut Progress) -> Result<Vec<Bytes>, ReceiveError> {
        let (mut frames, mut bytes) = (Vec::new(), 0);
        while bytes < STEP_BYTES
            && let Some(frame) = self.next().await?
        {
            bytes += frame.len();
            progress.add(frame.len());
            frames.push(frame);
        }
        Ok(frames)
    }
}
