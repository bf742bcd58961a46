//! Calls whose headers come from somebody else: a proxy makes them for its clients.

use std::sync::Arc;

use bytes::Bytes;
use h2::SendStream;
use h2::client::ResponseFuture;
use http::HeaderMap;

use super::{Channel, exchange};
use crate::error::CallError;

/// A call that has begun: both directions are open.
pub struct RawCall {
    pub send: SendStream<Bytes>,
    pub response: ResponseFuture,
    /// Tells the connection that a stream is open. Keep it as long as the call.
    pub open: Option<Arc<()>>,
}

impl Channel {
    /// Opens a call with `headers` beside the channel's own.
    ///
    /// # Errors
    /// If the connection is lost. The server has not taken the call.
    pub(crate) async fn begin(
        &mut self,
        path: &'static str,
        headers: &HeaderMap,
    ) -> Result<RawCall, CallError> {
        let (response, send) = self.start(path, None, headers).await?;
        Ok(RawCall { send, response, open: self.hold() })
    }

    /// Makes a call with `headers` beside the channel's own, and a request in a frame. Returns the
    /// frame of the reply.
    ///
    /// # Errors
    /// Every outcome except a single message followed by the status OK.
    pub(crate) async fn forward(
        &mut self,
        path: &'static str,
        headers: &HeaderMap,
        frame: Bytes,
    ) -> Result<Bytes, CallError> {
        let (response, send) = self.start(path, None, headers).await?;
        let _open = self.live.open.streams.upgrade();
        exchange(response, send, frame).await
    }
}
