//! The metrics of the proxy, under etcd's names.

use std::fmt::Write;
use std::sync::atomic::{AtomicU64, Ordering};

#[derive(Default)]
pub(crate) struct Metrics {
    /// The number of client watchers minus the number of upstream watchers.
    watchers_shared: AtomicU64,
    pub(crate) events_shared: Count,
    pub(crate) cache_hits: Count,
    pub(crate) cache_misses: Count,
    pub(crate) leased_keys: Count,
    pub(crate) leased_reads: Count,
}

#[derive(Default)]
pub(crate) struct Count(AtomicU64);

impl Count {
    pub(crate) fn add(&self, number: u64) {
        self.0.fetch_add(number, Ordering::Relaxed);
    }

    pub(crate) fn set(&self, number: u64) {
        self.0.store(number, Ordering::Relaxed);
    }

    fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

impl Metrics {
    /// Updates a group's share of the gauge from `counted` to `now`. Both are counts of client
    /// watchers and of feeds.
    pub(crate) fn count_watchers(&self, counted: &mut (usize, usize), now: (usize, usize)) {
        let shared = |(watchers, feeds): (usize, usize)| watchers.saturating_sub(feeds) as u64;
        let (before, after) = (shared(std::mem::replace(counted, now)), shared(now));
        if before != after {
            self.watchers_shared.fetch_add(after.wrapping_sub(before), Ordering::Relaxed);
        }
    }

    /// Renders the metrics in Prometheus's text format.
    pub(crate) fn page(&self, cached: usize) -> String {
        let mut page = String::new();
        for (name, kind, help, value) in [
            (
                "etcd_grpc_proxy_watchers_coalescing_total",
                "gauge",
                "Total number of current watchers coalescing",
                self.watchers_shared.load(Ordering::Relaxed),
            ),
            (
                "etcd_grpc_proxy_events_coalescing_total",
                "counter",
                "Total number of events coalescing",
                self.events_shared.get(),
            ),
            (
                "etcd_grpc_proxy_cache_keys_total",
                "gauge",
                "Total number of keys/ranges cached",
                cached as u64,
            ),
            (
                "etcd_grpc_proxy_cache_hits_total",
                "gauge",
                "Total number of cache hits",
                self.cache_hits.get(),
            ),
            (
                "etcd_grpc_proxy_cache_misses_total",
                "gauge",
                "Total number of cache misses",
                self.cache_misses.get(),
            ),
            (
                "quorate_grpc_proxy_leased_keys",
                "gauge",
                "Keys that this proxy owns, with --experimental-leasing-prefix",
                self.leased_keys.get(),
            ),
            (
                "quorate_grpc_proxy_leased_reads_total",
                "counter",
                "Reads of owned keys that were answered from memory",
                self.leased_reads.get(),
            ),
        ] {
            let _ = writeln!(page, "# HELP {name} {help}\n# TYPE {name} {kind}\n{name} {value}");
        }
        page.push_str(&crate::process::page());
        page
    }
}
