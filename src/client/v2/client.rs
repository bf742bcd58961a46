//! A v2 cluster client that fails over between several servers.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use quorate_net::tls::TlsError;
use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::error::{Error, Failure, KeyError};
use super::exchange::{HttpClient, Options, Reply};
use super::request::Request;
use crate::Endpoint;

/// A client for the members of one cluster. It is a handle that is cheap to clone.
///
/// All requests go to the same server until it fails, and then to the next server. The failed
/// request is retried there if it was not executed or is idempotent.
#[derive(Clone, Debug)]
pub struct Client(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    exchange: Arc<HttpClient>,
    endpoints: Vec<Endpoint>,
    /// The index of the server that gets the requests.
    current: AtomicUsize,
}

/// The error body of a request for members, users, roles or statistics.
#[derive(Deserialize)]
struct Message {
    message: String,
}

impl Client {
    /// Creates a client and loads its TLS files. The client connects on its first request.
    ///
    /// # Panics
    /// If there is no endpoint.
    pub fn new(options: &Options, endpoints: Vec<Endpoint>) -> Result<Self, TlsError> {
        Ok(Client::of(Arc::new(HttpClient::new(options)?), endpoints))
    }

    /// Like [`Client::new`], but also reaches the `/metrics` of a member that waits for a quorum.
    /// See [`Dialer::for_status`](crate::Dialer::for_status).
    ///
    /// # Panics
    /// If there is no endpoint.
    pub fn for_status(options: &Options, endpoints: Vec<Endpoint>) -> Result<Self, TlsError> {
        let protocols = &["http/1.1", quorate_net::status_client::PROTOCOL];
        Ok(Client::of(Arc::new(HttpClient::offering(options, protocols)?), endpoints))
    }

    fn of(exchange: Arc<HttpClient>, endpoints: Vec<Endpoint>) -> Self {
        assert!(!endpoints.is_empty(), "a client needs an endpoint");
        Client(Arc::new(Inner { exchange, endpoints, current: AtomicUsize::new(0) }))
    }

    /// Returns a client with the same options for other endpoints.
    ///
    /// # Panics
    /// If there is no endpoint.
    #[must_use]
    pub fn with_endpoints(&self, endpoints: Vec<Endpoint>) -> Self {
        Client::of(self.0.exchange.clone(), endpoints)
    }

    /// The URLs of the servers, in the order in which they are tried.
    pub fn urls(&self) -> Vec<String> {
        self.0.endpoints.iter().map(|endpoint| self.0.exchange.url(endpoint)).collect()
    }

    /// Tries the servers in turn, and returns the first response with a status below 500.
    pub async fn send(&self, request: &Request) -> Result<Reply, Error> {
        let Inner { exchange, endpoints, current } = &*self.0;
        let first = current.load(Ordering::Relaxed);
        let mut failures = Vec::new();
        for at in (0..endpoints.len()).map(|n| (first + n) % endpoints.len()) {
            let endpoint = &endpoints[at];
            let failure = match exchange.ask(endpoint, request).await {
                Ok(reply) if !reply.status.is_server_error() => {
                    current.store(at, Ordering::Relaxed);
                    return Ok(reply);
                }
                Ok(reply) => failure_of(exchange.url(endpoint), &reply),
                Err(failure) => failure,
            };
            let goes_on = request.repeatable || failure.is_before_execution();
            failures.push(failure);
            if !goes_on {
                current.store((at + 1) % endpoints.len(), Ordering::Relaxed);
                break;
            }
        }
        Err(Error::Unavailable(failures))
    }

    /// Sends a request and decodes the JSON response.
    ///
    /// # Errors
    /// `Unavailable` if no server responds, `Status` for a status of 300 or above, or `NotJson`.
    pub async fn call<R: DeserializeOwned>(&self, request: &Request) -> Result<R, Error> {
        let reply = self.send(request).await?.accepted()?;
        serde_json::from_slice(&reply.body).map_err(|_| Error::NotJson)
    }
}

impl Reply {
    /// Returns the response if its status is a success.
    ///
    /// # Errors
    /// `Status`, with the server's message if there is one.
    pub fn accepted(self) -> Result<Self, Error> {
        if self.status.is_success() {
            return Ok(self);
        }
        let message = match serde_json::from_slice(&self.body) {
            Ok(Message { message }) => message,
            Err(_) => format!("unexpected status code {}", self.status.as_u16()),
        };
        Err(Error::Status { status: self.status, message })
    }
}

/// Converts a 5xx response to a failure. Servers without a leader return 500 or 503.
fn failure_of(url: String, reply: &Reply) -> Failure {
    match reply.status.as_u16() {
        500 | 503 => {
            let refused: Option<KeyError> = serde_json::from_slice(&reply.body).ok();
            Failure::NoLeader {
                url,
                cause: refused.map(|refused| refused.cause).unwrap_or_default(),
            }
        }
        _ => Failure::Server { url, status: reply.status },
    }
}
