//! Forwards gRPC calls to members.

use std::pin::pin;
use std::sync::Arc;
use std::time::Instant;

use http::{HeaderMap, HeaderValue, Request, Response, header};
use quorate_client::{CallError, Client, Endpoint, Route};
use rustc_hash::FxHashMap;

use super::proxy::{BODY_MAX, Inner};
use super::read_only::{self, Verdict};
use crate::grpc::route;
use crate::web::RequestBody;
use crate::web::body::{Body, ForwardedBody};
use crate::web::server::Origin;
use crate::web::status::{Status, code};
use crate::web::upload::Upload;
use crate::web::{reply, request_frame};

/// The gRPC clients, keyed by URL and by whether they are for streams.
pub(super) type Clients = FxHashMap<(Arc<str>, bool), Client>;

fn nobody() -> Status {
    Status::new(code::UNAVAILABLE, "no member can be reached")
}

fn refused(path: &str) -> Status {
    Status::new(code::UNIMPLEMENTED, format!("this proxy is read-only: {path} is not served"))
}

impl Inner {
    /// Forwards a gRPC call. It is retried on the next member if it was not executed, or if it is a
    /// read that the member could not serve.
    pub(super) async fn call(
        &self,
        request: Request<RequestBody>,
        origin: Origin,
    ) -> Result<Response<Body>, Status> {
        let (mut parts, body) = request.into_parts();
        let (route, way) = route(parts.uri.path())?;
        if way.is_stream() {
            // Otherwise a member would take another client's login for that of this stream.
            parts.headers.append(header::VIA, HeaderValue::from_static("2 quorate"));
        }
        let (headers, path) = (&parts.headers, parts.uri.path());
        if self.is_readonly && read_only::grpc(path) == Verdict::Refuse {
            return Err(refused(path));
        }
        if way.is_stream() {
            return Box::pin(self.call_stream(route, headers, body, origin)).await;
        }
        let frame = request_frame(body, BODY_MAX).await?;
        let only_reads = || read_only::is_reading_call(path, &frame);
        if self.is_readonly && !only_reads() {
            return Err(refused(path));
        }
        let mut failed = nobody();
        for url in self.order(origin.address.ip()) {
            let client = self.client(&url, false, origin.thread)?;
            // The future is pinned here, because passing it by value would double the size of this
            // future.
            let answer = pin!(client.forward(route, headers, frame.clone()));
            let error = match self.wait(&url, path, answer).await {
                Ok(answer) => return Ok(reply(answer)),
                Err(error) => error,
            };
            failed = Status::from(&error);
            let error = error.error;
            if !error.is_of_endpoint() {
                break;
            }
            self.note(&url, &error);
            if !(error.is_before_execution() || route.repeatable || only_reads()) {
                break;
            }
        }
        Err(failed)
    }

    /// Forwards a streaming call. Every stream is safe to retry, because it either reads or renews
    /// leases.
    async fn call_stream(
        &self,
        route: Route,
        headers: &HeaderMap,
        body: RequestBody,
        origin: Origin,
    ) -> Result<Response<Body>, Status> {
        let upload = Upload::new(body);
        let mut failed = nobody();
        for url in self.order(origin.address.ip()) {
            let Some(request) = upload.begin() else { break };
            let client = self.client(&url, true, origin.thread)?;
            let begun = match client.pass(route, headers).await {
                Ok(passing) => ForwardedBody::begin(passing, request).await,
                Err(error) => Err(error.error),
            };
            match begun {
                Ok(response) => {
                    upload.settle();
                    return Ok(response);
                }
                Err(error) => {
                    failed = Status::from(&error);
                    if upload.is_broken() {
                        break;
                    }
                    self.note(&url, &error);
                }
            }
        }
        Err(failed)
    }

    /// Records a member's failure. A member that returned a status is tried last for a while, and
    /// any other is skipped.
    fn note(&self, url: &str, error: &CallError) {
        match error {
            CallError::Status { .. } => self.defer(url, error),
            _ => self.fail(url, error),
        }
    }

    /// Returns the calling thread's client for an endpoint. Streams use a separate connection,
    /// because the proxy's clients may read them slowly.
    fn client(&self, url: &Arc<str>, for_streams: bool, thread: usize) -> Result<Client, Status> {
        let mut clients = self.clients[thread].lock();
        if let Some(client) = clients.get(&(url.clone(), for_streams)) {
            return Ok(client.clone());
        }
        let endpoint = url.parse::<Endpoint>().map_err(|error| {
            Status::new(code::UNAVAILABLE, format!("a member cannot be used: {error}"))
        })?;
        let dialer = match for_streams {
            true => self.dialer.for_slow_readers(),
            false => self.dialer.clone(),
        };
        let client = Client::new(dialer, vec![endpoint]);
        // Drop the clients of members that are no longer available.
        let endpoints = self.endpoints.lock();
        let now = Instant::now();
        clients.retain(|(known, _), _| endpoints.available(now).any(|url| url == known));
        clients.insert((url.clone(), for_streams), client.clone());
        Ok(client)
    }
}
