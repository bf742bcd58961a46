//! Probes members that left a client without a response, so that their recovery is detected without
//! another client timing out.

use std::time::Duration;

use http::{Request, StatusCode, Uri};
use tokio::time::{sleep, timeout};

use super::proxy::Proxy;
use crate::web::body::Body;
use crate::web::http1_client::Http1Client;

const INTERVAL: Duration = Duration::from_secs(1);
const TIMEOUT: Duration = Duration::from_secs(2);
/// The health check. It excludes alarms, because they are the same on all members.
const HEALTH: &str = "/health?exclude=NOSPACE&exclude=CORRUPT";

/// Probes the suspect endpoints in an endless loop.
pub(super) async fn run(Proxy(proxy): Proxy, plain: Http1Client) {
    loop {
        sleep(INTERVAL).await;
        let suspects = proxy.endpoints.lock().suspects();
        for url in suspects {
            let mut request = Request::new(Body::empty());
            *request.uri_mut() = Uri::from_static(HEALTH);
            let is_back = match timeout(TIMEOUT, plain.send(&url, request)).await {
                Ok(Ok(reply)) => reply.status() != StatusCode::SERVICE_UNAVAILABLE,
                // A gRPC-only port accepts the request and closes the connection, which shows that
                // the member is alive.
                Ok(Err(error)) => !error.is_before_execution(),
                Err(_) => false,
            };
            if is_back {
                proxy.endpoints.lock().set_suspect(&url, false);
            }
        }
    }
}
