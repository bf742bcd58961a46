//! The metrics of the proxy, under etcd's names.

use metrics::{Counter, Gauge};
use quorate_telemetry::metrics::ProxyPage;

pub(crate) struct Metrics {
    page: ProxyPage,
    /// The number of client watchers minus the number of upstream watchers.
    watchers_shared: Gauge,
    cached_keys: Gauge,
    pub(crate) events_shared: Counter,
    pub(crate) cache_hits: Gauge,
    pub(crate) cache_misses: Gauge,
    pub(crate) leased_keys: Gauge,
    pub(crate) leased_reads: Counter,
}

impl Default for Metrics {
    fn default() -> Self {
        let page = ProxyPage::default();
        let gauge = |name, help| page.registry.register(name, &[], &[], help);
        let counter = |name, help| page.registry.register(name, &[], &[], help);
        Metrics {
            watchers_shared: gauge(
                "etcd_grpc_proxy_watchers_coalescing_total",
                "Watchers that share the upstream watcher of another.",
            ),
            events_shared: counter(
                "etcd_grpc_proxy_events_coalescing_total",
                "Events that were sent to such watchers.",
            ),
            cached_keys: gauge("etcd_grpc_proxy_cache_keys_total", "Keys and ranges in the cache."),
            cache_hits: gauge("etcd_grpc_proxy_cache_hits_total", "Reads that the cache answered."),
            cache_misses: gauge(
                "etcd_grpc_proxy_cache_misses_total",
                "Reads that missed the cache.",
            ),
            leased_keys: gauge(
                "quorate_grpc_proxy_leased_keys",
                "Keys that this proxy owns, with --experimental-leasing-prefix.",
            ),
            leased_reads: counter(
                "quorate_grpc_proxy_leased_reads_total",
                "Reads of owned keys that were answered from memory.",
            ),
            page,
        }
    }
}

impl Metrics {
    /// Updates a group's share of the gauge from `counted` to `now`. Both are counts of client
    /// watchers and of feeds.
    pub(crate) fn count_watchers(&self, counted: &mut (usize, usize), now: (usize, usize)) {
        let shared = |(watchers, feeds): (usize, usize)| watchers.saturating_sub(feeds) as f64;
        let (before, after) = (shared(std::mem::replace(counted, now)), shared(now));
        if before != after {
            self.watchers_shared.increment(after - before);
        }
    }

    /// Renders the metrics in Prometheus's text format.
    pub(crate) fn page(&self, cached: usize) -> String {
        self.cached_keys.set(cached as f64);
        self.page.render()
    }
}
