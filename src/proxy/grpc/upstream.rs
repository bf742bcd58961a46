//! The proxy's upstream clients, one set per thread.

use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use quorate_client::{Client, Dialer, Endpoint, methods};
use quorate_proto::etcdserverpb::MemberListRequest;
use tokio::time::sleep;

/// The clients of a thread; a handle that is cheap to clone.
#[derive(Clone)]
pub(crate) struct Upstreams(Arc<Pair>);

struct Pair {
    /// The client for calls whose responses the proxy reads at once.
    quick: ArcSwap<Client>,
    /// The client for streams that are relayed to the proxy's clients, which may read slowly.
    bulk: ArcSwap<Client>,
}

impl Upstreams {
    pub(crate) fn new(dialer: &Dialer, endpoints: &[Endpoint]) -> Self {
        let client = |dialer| ArcSwap::from_pointee(Client::new(dialer, endpoints.to_vec()));
        let (quick, bulk) = (client(dialer.clone()), client(dialer.for_slow_readers()));
        Upstreams(Arc::new(Pair { quick, bulk }))
    }

    pub(crate) fn client(&self) -> Arc<Client> {
        self.0.quick.load_full()
    }

    pub(crate) fn bulk_client(&self) -> Arc<Client> {
        self.0.bulk.load_full()
    }

    /// Switches later calls to these endpoints. Calls in flight finish on the old ones.
    pub(super) fn replace(&self, dialer: &Dialer, endpoints: &[Endpoint]) {
        let client = |dialer| Arc::new(Client::new(dialer, endpoints.to_vec()));
        self.0.quick.store(client(dialer.clone()));
        self.0.bulk.store(client(dialer.for_slow_readers()));
    }
}

/// Periodically refreshes the endpoints from the cluster's member list.
pub(crate) async fn follow(
    upstreams: Vec<Upstreams>,
    dialer: Dialer,
    mut endpoints: Vec<Endpoint>,
    every: Duration,
) {
    let Some(first) = upstreams.first() else { return };
    loop {
        sleep(every).await;
        let members =
            match first.client().call(methods::MEMBER_LIST, &MemberListRequest::default()).await {
                Ok(reply) => reply.members,
                Err(error) => {
                    tracing::warn!(%error, "cannot read the endpoints from the member list");
                    continue;
                }
            };
        let serving = members.iter().filter(|member| !member.name.is_empty() && !member.is_learner);
        let urls = serving.flat_map(|member| &member.client_ur_ls);
        let found: Vec<Endpoint> = urls.filter_map(|url| url.parse().ok()).collect();
        if !found.is_empty() && found != endpoints {
            let list: Vec<String> = found.iter().map(Endpoint::to_string).collect();
            tracing::info!(endpoints = list.join(","), "the members have other endpoints");
            upstreams.iter().for_each(|upstreams| upstreams.replace(&dialer, &found));
            endpoints = found;
        }
    }
}
