//! Calls that a proxy forwards on behalf of its clients, with their headers.

use std::time::Duration;

use bytes::Bytes;
use http::HeaderMap;
use tokio::time::timeout;

use super::{Client, ClientError};
use crate::channel::RawCall;
use crate::error::CallError;
use crate::methods::Method;
use crate::stream::Stream;

/// A gRPC method without its message types.
#[derive(Clone, Copy, Debug)]
pub struct Route {
    pub path: &'static str,
    /// Whether the method is idempotent, so that a failed call can be retried on another server.
    pub repeatable: bool,
}

impl<Q, R> From<Method<Q, R>> for Route {
    fn from(method: Method<Q, R>) -> Self {
        Route { path: method.path, repeatable: method.repeatable }
    }
}

impl Client {
    /// Forwards a unary call with the original `headers` and the framed request as it was received.
    /// Returns the framed response.
    pub async fn forward(
        &self,
        route: Route,
        headers: &HeaderMap,
        frame: Bytes,
    ) -> Result<Bytes, ClientError> {
        let mut tries = self.tries(route.repeatable);
        loop {
            let mut channel = tries.channel().await?;
            let done = channel.forward(route.path, headers, frame.clone()).await;
            if let Some(outcome) = tries.outcome(channel, done) {
                return outcome;
            }
        }
    }

    /// Like [`Client::forward`], but each attempt times out after `limit`. Meant for calls that a
    /// server answers either quickly or never.
    pub async fn forward_within(
        &self,
        limit: Duration,
        route: Route,
        headers: &HeaderMap,
        frame: Bytes,
    ) -> Result<Bytes, ClientError> {
        let mut tries = self.tries(route.repeatable);
        loop {
            let mut channel = tries.channel().await?;
            let done = timeout(limit, channel.forward(route.path, headers, frame.clone())).await;
            let done = done.unwrap_or(Err(CallError::Late(limit)));
            if let Some(outcome) = tries.outcome(channel, done) {
                return outcome;
            }
        }
    }

    /// Opens a forwarded call. The caller then relays the messages in both directions.
    ///
    /// # Errors
    /// If no server can be reached.
    pub async fn pass(&self, route: Route, headers: &HeaderMap) -> Result<RawCall, ClientError> {
        let mut tries = self.tries(true);
        loop {
            let mut channel = tries.channel().await?;
            let done = channel.begin(route.path, headers).await;
            if let Some(outcome) = tries.outcome(channel, done) {
                return outcome;
            }
        }
    }

    /// Like [`Client::stream`], but forwards `headers`.
    ///
    /// # Errors
    /// If no server can be reached.
    pub async fn stream_with<Q, R>(
        &self,
        method: Method<Q, R>,
        headers: &HeaderMap,
    ) -> Result<Stream<Q, R>, ClientError> {
        let RawCall { send, response, open } = self.pass(method.into(), headers).await?;
        Ok(Stream::new(send, response, open))
    }
}
