//! The proxy's shared state, which decides the member for a request and the failover order.

use std::fmt::Display;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use http::{Request, Response};
use parking_lot::Mutex;
use quorate_client::Dialer;

use super::calls::Clients;
use super::endpoints::Endpoints;
use super::metrics::Metrics;
use super::{identity, read_only};
use crate::web::RequestBody;
use crate::web::body::Body;
use crate::web::http1_client::Http1Client;
use crate::web::is_grpc;
use crate::web::server::{Origin, Service};

/// The maximum size of a request body that is buffered in full.
pub(super) const BODY_MAX: usize = 64 << 20;

/// If a client cancels after waiting at least this long, its member is suspected of hanging.
pub(super) const SILENCE: Duration = Duration::from_secs(1);

/// The proxy; a handle that is cheap to clone.
#[derive(Clone)]
pub(super) struct Proxy(pub(super) Arc<Inner>);

pub(super) struct Inner {
    pub(super) endpoints: Mutex<Endpoints>,
    /// The HTTP/1.1 client of each thread.
    pub(super) plain: Vec<Http1Client>,
    pub(super) dialer: Dialer,
    /// The gRPC clients of each thread.
    pub(super) clients: Vec<Mutex<Clients>>,
    pub(super) is_readonly: bool,
    /// Whether members have to ignore the name in the proxy's certificate.
    pub(super) withholds_name: bool,
    /// The same for the v2 API, if the certificate has a name.
    pub(super) withholds_v2_name: bool,
    pub(super) failure_wait: Duration,
    pub(super) metrics: Metrics,
}

impl Inner {
    /// Returns the members in the order in which to try them for `client`.
    pub(super) fn order(&self, client: IpAddr) -> Vec<Arc<str>> {
        self.endpoints.lock().order(client, Instant::now())
    }

    /// Skips a member for a while, because it was unreachable or broke its connection.
    pub(super) fn fail(&self, url: &str, error: &dyn Display) {
        tracing::warn!(url, %error, "marked endpoint unavailable");
        self.endpoints.lock().fail(url, Instant::now() + self.failure_wait);
    }

    /// Tries a member last for a while, because it is reachable but cannot serve requests.
    pub(super) fn defer(&self, url: &str, reason: &dyn Display) {
        tracing::debug!(url, %reason, "other members are asked first");
        self.endpoints.lock().defer(url, Instant::now() + self.failure_wait);
    }

    /// Waits for a member's response. If the client cancels, the member may be hung, and the
    /// client's retry would go to the same member. So the member is then moved to the back of the
    /// order.
    pub(super) async fn wait<T>(
        &self,
        url: &str,
        path: &str,
        answer: impl Future<Output = T>,
    ) -> T {
        let mut waiting = PendingRequest { proxy: Some(self), url, path, since: Instant::now() };
        let answer = answer.await;
        waiting.proxy = None;
        answer
    }
}

struct PendingRequest<'a> {
    /// `None` once the member has responded.
    proxy: Option<&'a Inner>,
    url: &'a str,
    path: &'a str,
    since: Instant,
}

impl Drop for PendingRequest<'_> {
    fn drop(&mut self) {
        if let Some(proxy) = self.proxy
            && self.since.elapsed() >= SILENCE
            && !read_only::waits_for_clients(self.path)
        {
            proxy.defer(self.url, &"a client has waited in vain");
            proxy.endpoints.lock().set_suspect(self.url, true);
        }
    }
}

impl Service for Proxy {
    async fn answer(&self, mut request: Request<RequestBody>, origin: Origin) -> Response<Body> {
        if self.0.withholds_name {
            identity::withhold_name(request.headers_mut());
        }
        match is_grpc(&request) {
            true => self.0.call(request, origin).await.unwrap_or_else(|status| status.response()),
            // This future is boxed, because it would enlarge the future of every gRPC call.
            false => Box::pin(self.0.page(request, origin)).await,
        }
    }
}
