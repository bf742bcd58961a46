//! The members that a proxy forwards to, and the member for each client.

use std::hash::{Hash, Hasher};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;

use rustc_hash::FxHasher;

/// Client URLs of members.
#[derive(Default)]
pub(super) struct Endpoints(Vec<Endpoint>);

struct Endpoint {
    url: Arc<str>,
    /// It is left out until then.
    failed_until: Option<Instant>,
    /// It comes last until then.
    deferred_until: Option<Instant>,
    /// It may hang, and comes last until it answers a probe.
    is_suspect: bool,
}

impl Endpoints {
    /// Takes the result of a look-up. All endpoints are available again, but suspects stay suspects.
    pub(super) fn replace(&mut self, urls: impl IntoIterator<Item = String>) {
        let suspects = self.suspects();
        let endpoint = |url: String| Endpoint {
            is_suspect: suspects.iter().any(|suspect| **suspect == *url),
            url: url.into(),
            failed_until: None,
            deferred_until: None,
        };
        self.0 = urls.into_iter().map(endpoint).collect();
    }

    /// Leaves an endpoint out for a while.
    pub(super) fn fail(&mut self, url: &str, until: Instant) {
        for endpoint in self.0.iter_mut().filter(|endpoint| *endpoint.url == *url) {
            endpoint.failed_until = Some(until);
        }
    }

    /// Has an endpoint come last for a while.
    pub(super) fn defer(&mut self, url: &str, until: Instant) {
        for endpoint in self.0.iter_mut().filter(|endpoint| *endpoint.url == *url) {
            endpoint.deferred_until = Some(until);
        }
    }

    pub(super) fn set_suspect(&mut self, url: &str, is_suspect: bool) {
        for endpoint in self.0.iter_mut().filter(|endpoint| *endpoint.url == *url) {
            endpoint.is_suspect = is_suspect;
        }
    }

    pub(super) fn suspects(&self) -> Vec<Arc<str>> {
        let suspects = self.0.iter().filter(|endpoint| endpoint.is_suspect);
        suspects.map(|endpoint| endpoint.url.clone()).collect()
    }

    fn remaining(&self, now: Instant) -> impl Iterator<Item = &Endpoint> {
        self.0.iter().filter(move |endpoint| endpoint.failed_until.is_none_or(|until| until <= now))
    }

    /// The available endpoints, as they were found.
    pub(super) fn available(&self, now: Instant) -> impl Iterator<Item = &Arc<str>> {
        self.remaining(now).map(|endpoint| &endpoint.url)
    }

    /// The available endpoints in the order in which a client is to try them.
    ///
    /// Clients are spread over the endpoints. A client stays with its endpoint as long as it can: reads of the v2 API are
    /// answered by each member from its own state, so another member may not know the client's last write yet.
    pub(super) fn order(&self, client: IpAddr, now: Instant) -> Vec<Arc<str>> {
        let mut order: Vec<&Endpoint> = self.remaining(now).collect();
        order.sort_by_cached_key(|endpoint| {
            let mut hasher = FxHasher::default();
            (client, &endpoint.url).hash(&mut hasher);
            let is_deferred = endpoint.deferred_until.is_some_and(|until| until > now);
            (endpoint.is_suspect, is_deferred, hasher.finish(), endpoint.url.clone())
        });
        order.into_iter().map(|endpoint| endpoint.url.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::time::Duration;

    use super::*;

    #[test]
    fn clients_are_spread_and_stay_with_their_endpoint() {
        let urls = ["http://a:1", "http://b:1", "http://c:1"].map(str::to_owned);
        let mut endpoints = Endpoints::default();
        endpoints.replace(urls.clone());
        let now = Instant::now();
        let clients = (0..=255).map(|last| IpAddr::from([10, 0, 0, last]));
        let first = |endpoints: &Endpoints| -> Vec<Arc<str>> {
            clients.clone().map(|client| endpoints.order(client, now)[0].clone()).collect()
        };
        let before = first(&endpoints);
        let mut counts = BTreeMap::new();
        before.iter().for_each(|url| *counts.entry(url.clone()).or_insert(0) += 1);
        assert!(counts.len() == 3 && counts.values().all(|count| *count > 40), "{counts:?}");
        // The order of a look-up says nothing.
        endpoints.replace(urls.clone().into_iter().rev());
        assert_eq!(first(&endpoints), before);
        let wait = Duration::from_secs(5);
        let moves_only_from_b = |endpoints: &Endpoints| {
            for (was, is) in before.iter().zip(first(endpoints)) {
                assert_eq!(is == *was, **was != *"http://b:1", "{was} {is}");
            }
        };
        endpoints.set_suspect("http://b:1", true);
        endpoints.replace(urls);
        moves_only_from_b(&endpoints);
        endpoints.set_suspect("http://b:1", false);
        assert_eq!(first(&endpoints), before);
        endpoints.defer("http://b:1", now + wait);
        moves_only_from_b(&endpoints);
        let last = endpoints.order(IpAddr::from([10, 0, 0, 1]), now).pop();
        assert_eq!(last.as_deref(), Some("http://b:1"));
        endpoints.fail("http://b:1", now + wait);
        moves_only_from_b(&endpoints);
        assert_eq!(endpoints.available(now).count(), 2);
        assert_eq!(endpoints.available(now + wait).count(), 3);
    }
}
