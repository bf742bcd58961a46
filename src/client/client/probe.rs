//! Keeps calls away from a hung server until it answers a probe.
//!
//! Backoff alone is not enough: after each backoff, a call would have to time out to show that the
//! server still hangs.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use http::{HeaderMap, HeaderValue};
use quorate_proto::etcdserverpb::RangeRequest;
use tokio::runtime::Handle;
use tokio::time::{sleep, timeout};

use super::{Inner, Server};
use crate::error::CallError;
use crate::frame::encoded;
use crate::{Dialer, Endpoint, methods, spawn};

const TIMEOUT: Duration = Duration::from_secs(5);
const PAUSE: Duration = Duration::from_secs(1);

/// Whether each endpoint is suspect. The clients of a dialer share these flags, so that only one
/// client loses a call to a hung server.
#[derive(Default)]
pub(crate) struct EndpointHealth(Mutex<Vec<(Endpoint, Arc<AtomicBool>)>>);

impl EndpointHealth {
    pub(super) fn flag(&self, endpoint: &Endpoint) -> Arc<AtomicBool> {
        let mut flags = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        flags.retain(|(_, flag)| Arc::strong_count(flag) > 1);
        if let Some((_, flag)) = flags.iter().find(|(known, _)| known == endpoint) {
            return flag.clone();
        }
        let flag = Arc::<AtomicBool>::default();
        flags.push((endpoint.clone(), flag.clone()));
        flag
    }
}

/// Marks `server` as suspect, so that it is tried last until it answers a probe. A false alarm is
/// cleared after one round trip.
pub(super) fn suspect(client: &Arc<Inner>, server: &Server) {
    let Some(flag) = &server.suspect else { return };
    // A call may be dropped after its runtime has shut down, when no task can be spawned.
    if Handle::try_current().is_err() || flag.swap(true, Ordering::Relaxed) {
        return;
    }
    let (client, endpoint, flag) = (Arc::downgrade(client), server.endpoint.clone(), flag.clone());
    spawn(async move {
        while still_fails(&client, &endpoint).await == Some(true) {
            sleep(PAUSE).await;
        }
        flag.store(false, Ordering::Relaxed);
    });
}

/// Probes the endpoint and returns whether it still fails, or `None` if the client has been
/// dropped.
async fn still_fails(client: &Weak<Inner>, endpoint: &Endpoint) -> Option<bool> {
    let client = client.upgrade()?;
    let server = client.servers.iter().find(|server| server.endpoint == *endpoint)?;
    let answer = timeout(TIMEOUT, probe(server, &client.dialer)).await;
    // An auth error for the unauthenticated probe still shows that the server responds.
    Some(answer.unwrap_or(Err(CallError::Late(TIMEOUT))).is_err_and(|error| error.is_of_endpoint()))
}

/// Makes a linearizable read, so that the probe also fails on a server that is partitioned from its
/// cluster.
async fn probe(server: &Server, dialer: &Dialer) -> Result<(), CallError> {
    let request = RangeRequest { key: "health".into(), count_only: true, ..Default::default() };
    let mut headers = HeaderMap::new();
    headers.insert("hasleader", HeaderValue::from_static("true"));
    let mut channel = server.channel(dialer).await?;
    channel.forward(methods::RANGE.path, &headers, encoded(&request)).await.map(drop)
}
