//! Exports the first rows of `quorate ctl top` as metrics, for `--metrics-top-clients`.
//!
//! Clients choose these names. Prometheus keeps every series that it has seen, so a bound on each
//! scrape is not enough: the number of different names is bounded too.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quorate_core::admission::top::{REQUEST_WEIGHT, Report, Usage};
use quorate_server::member::Member;
use quorate_telemetry::metrics::Metrics;

const INTERVAL: Duration = Duration::from_secs(2);
/// The names in each list at one time.
const ROWS: usize = 10;
/// The different names in each list within [`MEMORY`]. Further ones count as [`OTHER`].
const NAMES_MAX: usize = 200;
const MEMORY: Duration = Duration::from_hours(24);
const OTHER: &str = "(other)";

/// Updates the gauges for as long as the process runs.
pub(super) async fn follow(member: Arc<Member>) {
    let mut lists = Lists::default();
    loop {
        tokio::time::sleep(INTERVAL).await;
        lists.show(&member.top(ROWS), Instant::now(), member.metrics());
    }
}

#[derive(Default)]
struct Lists([List; 3]);

#[derive(Default)]
struct List {
    /// When each name was last shown.
    known: BTreeMap<String, Instant>,
    shown: Vec<String>,
}

impl Lists {
    fn show(&mut self, report: &Report, now: Instant, metrics: &Metrics) {
        let gauges = [&metrics.top_cost, &metrics.top_requests, &metrics.top_bytes];
        let seconds = report.window.as_secs_f64().max(1.0);
        // A name needs 1 % of the work, and the cost of a small request each second. Otherwise each
        // key of an idle member would be among the costliest.
        let least = (report.total.weight / 100).max(seconds as u64 * REQUEST_WEIGHT);
        let rows =
            [("user", &report.users), ("address", &report.addresses), ("prefix", &report.prefixes)];
        for (list, (by, rows)) in self.0.iter_mut().zip(rows) {
            list.known.retain(|_, shown| now - *shown < MEMORY);
            let mut sums = BTreeMap::<String, Usage>::new();
            for row in rows.iter().filter(|row| row.usage.weight >= least) {
                *sums.entry(list.label(row.name.as_bytes(), now)).or_default() += row.usage;
            }
            for gone in list.shown.iter().filter(|name| !sums.contains_key(*name)) {
                gauges.iter().for_each(|gauge| gauge.remove(&[by, gone]));
            }
            for (name, usage) in &sums {
                let share = usage.weight as f64 / report.total.weight as f64;
                let values = [share, usage.requests as f64 / seconds, usage.bytes as f64 / seconds];
                gauges.iter().zip(values).for_each(|(gauge, it)| gauge.with(&[by, name]).set(it));
            }
            list.shown = sums.into_keys().collect();
        }
    }
}

impl List {
    fn label(&mut self, name: &[u8], now: Instant) -> String {
        let name = match name {
            [] => "(none)".to_owned(),
            _ => String::from_utf8_lossy(name).replace(char::is_control, "\u{fffd}"),
        };
        if self.known.len() >= NAMES_MAX && !self.known.contains_key(&name) {
            return OTHER.to_owned();
        }
        self.known.insert(name.clone(), now);
        name
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use quorate_core::admission::top::{Labels, Top};

    use super::*;

    /// Shows a report in which each of `users` has made `requests`. Returns the users' series.
    fn shown(
        lists: &mut Lists,
        at: Instant,
        users: &[String],
        requests: usize,
        metrics: &Metrics,
    ) -> Vec<String> {
        let (mut top, now) = (Top::default(), Duration::from_secs(20));
        for user in users.iter().cycle().take(users.len() * requests) {
            top.record(now, &Labels::default().with_user(Some(user)), Usage::request(1));
        }
        lists.show(&Report::of(&[top], now, ROWS), at, metrics);
        let page = metrics.render();
        let series = page
            .lines()
            .filter_map(|it| it.strip_prefix("quorate_top_cost_ratio{by=\"user\",name=\""));
        series.map(|rest| rest.rsplit_once('"').unwrap().0.to_owned()).collect()
    }

    #[test]
    fn changing_names_make_a_bounded_number_of_series() {
        let (metrics, mut lists, start) = (Metrics::new(), Lists::default(), Instant::now());
        let users = |round: usize| Vec::from_iter((0..15).map(|user| format!("{round}-{user}")));
        assert_eq!(shown(&mut lists, start, &users(0), 19, &metrics), [""; 0], "too little load");
        let mut all = BTreeSet::new();
        for round in 0..30 {
            let names = shown(&mut lists, start, &users(round), 20, &metrics);
            assert_eq!(names.len(), if round < 20 { 10 } else { 1 }, "{names:?}");
            all.extend(names);
        }
        assert_eq!((all.len(), all.contains("(other)")), (201, true));
        let odd = ["a\"\n".to_owned()];
        assert_eq!(shown(&mut lists, start + MEMORY, &odd, 20, &metrics), ["a\\\"\u{fffd}"]);
    }
}
