//! An in-memory gRPC transport from the console to this member.
//!
//! The calls carry the account, address and certificate of the visitor's connection. So
//! authentication, admission control and the audit log treat them as the visitor's own.

use std::convert::Infallible;
use std::rc::Rc;
use std::sync::Arc;

use http::{Extensions, Request};
use hyper::body::Incoming;
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use quorate_client::Connector;
use tokio::io::{DuplexStream, duplex};

use crate::admission::memory_budget::Account;
use crate::admission::metered_body::MeteredRequest;
use crate::api::listener::{LocalExecutor, Services};
use crate::runtime::spawn::task;

/// The buffer size in each direction.
const BUFFER: usize = 64 << 10;

/// Returns a connector to `services`. Must be called on a transport thread, which then serves the
/// calls.
pub fn connector(services: Arc<Services>, connection: Extensions) -> Connector {
    let thread = actix::Arbiter::current();
    Arc::new(move || {
        let (near, far) = duplex(BUFFER);
        let (services, connection) = (services.clone(), connection.clone());
        // If the thread has ended, `far` is dropped, and the call fails.
        thread.spawn_fn(move || {
            task(serve(far, services, connection));
        });
        near
    })
}

/// Serves one in-memory connection. Returns when the console drops its client, which cancels the
/// remaining calls.
async fn serve(stream: DuplexStream, services: Arc<Services>, connection: Extensions) {
    let Some(account) = connection.get::<Arc<Account>>().cloned() else { return };
    let connection = Rc::new(connection);
    let service = service_fn(move |request: Request<Incoming>| {
        let (services, connection) = (services.clone(), connection.clone());
        let request = request.map(|body| MeteredRequest::new(body, &account));
        async move { Ok::<_, Infallible>(services.call(request, &connection).await) }
    });
    let served = http2::Builder::new(LocalExecutor).serve_connection(TokioIo::new(stream), service);
    if let Err(error) = served.await {
        tracing::debug!(%error, "lost a connection of the console");
    }
}
