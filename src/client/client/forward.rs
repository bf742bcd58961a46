//! Calls for the clients of a proxy, with their headers.

use std::time::Duration;

use bytes::Bytes;
use http::HeaderMap;
use tokio::time::timeout;

use super::{Client, ClientError};
use crate::channel::RawCall;
use crate::error::CallError;
use crate::methods::Method;
use crate::stream::Stream;

/// A method without the types of its messages.
#[derive(Clone, Copy, Debug)]
pub struct Route {
    pub path: &'static str,
    /// Whether a second execution changes nothing, so that another server can be asked after a failure.
    pub repeatable: bool,
}

impl<Q, R> From<Method<Q, R>> for Route {
    fn from(method: Method<Q, R>) -> Self {
        Route { path: method.path, repeatable: method.repeatable }
    }
}

impl Client {
    /// Makes a call for somebody else: `headers` go along, and `frame` is the request as it came.
    /// Returns the frame of the reply.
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

    /// [`Client::forward`] for a call that a server answers soon, or not at all. Each server has `limit` for its answer.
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

    /// Opens a call for somebody else, both directions still to be filled.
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

    /// [`Client::stream`] with the headers of somebody else.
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
