//! The members that a proxy forwards to, and the order in which each client tries them.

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
    /// The endpoint is skipped until this time.
    failed_until: Option<Instant>,
    /// The endpoint is tried last until this time.
    deferred_until: Option<Instant>,
    /// Whether the endpoint may be hung. If so, it is tried last until it answers a probe.
    is_suspect: bool,
}

impl Endpoints {
    /// Replaces the endpoints with the result of a lookup. Failures and deferrals are cleared, but
    /// suspect endpoints stay suspect.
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

    /// Skips an endpoint until `until`.
    pub(super) fn fail(&mut self, url: &str, until: Instant) {
        for endpoint in self.0.iter_mut().filter(|endpoint| *endpoint.url == *url) {
            endpoint.failed_until = Some(until);
        }
    }

    /// Moves an endpoint to the back of the order until `until`.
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

    /// Returns the available endpoints, in the order of the lookup.
    pub(super) fn available(&self, now: Instant) -> impl Iterator<Item = &Arc<str>> {
        self.remaining(now).map(|endpoint| &endpoint.url)
    }

    /// Returns the available endpoints in the order in which to try them for `client`.
    ///
    /// Clients are spread over the endpoints by hash, and each sticks to its endpoint for as long
    /// as it can. Members serve v2 reads from their local state, so another member may not have
    /// applied the client's last write yet.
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
        // The order of the lookup's results has no effect.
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
