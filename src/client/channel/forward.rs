//! Calls that a proxy forwards on behalf of its clients, with their headers.

use std::sync::Arc;

use bytes::Bytes;
use h2::SendStream;
use h2::client::ResponseFuture;
use http::HeaderMap;

use super::{Channel, exchange};
use crate::error::CallError;

/// A call that has started, with both directions open.
pub struct RawCall {
    pub send: SendStream<Bytes>,
    pub response: ResponseFuture,
    /// Counts as an open stream of the connection. Keep this guard for as long as the call lasts.
    pub open: Option<Arc<()>>,
}

impl Channel {
    /// Opens a call with `headers` in addition to the channel's own headers.
    ///
    /// # Errors
    /// If the connection is lost. The server has not accepted the call.
    pub(crate) async fn begin(
        &mut self,
        path: &'static str,
        headers: &HeaderMap,
    ) -> Result<RawCall, CallError> {
        let (response, send) = self.start(path, None, headers).await?;
        Ok(RawCall { send, response, open: self.hold() })
    }

    /// Makes a unary call with a framed request, and with `headers` in addition to the channel's
    /// own headers. Returns the framed response.
    ///
    /// # Errors
    /// Unless the server sends a single message followed by the status OK.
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
