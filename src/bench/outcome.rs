//! Prints the results of a workload as a table and as JSON.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::time::Duration;

use hdrhistogram::Histogram;
use serde::Serialize;

use super::process::Usage;
use super::report::table::aligned;
use super::session::SliceResult;
use super::steal::Ticks;
use super::tally::Tally;
use super::workload::Work;

/// The totals over all slices of a server.
#[derive(Debug)]
pub struct ServerTotals {
    /// The endpoints as given on the command line.
    pub server: String,
    pub version: String,
    pub tally: Tally,
    pub elapsed: Duration,
    pub client_cpu: Duration,
    ticks: Ticks,
    slices: Vec<Slice>,
    pub created: Histogram<u64>,
    /// The cumulative usage of the server's processes, before the first round and after each round.
    /// Empty if their PIDs are unknown.
    pub usages: Vec<Usage>,
}

#[derive(Debug, Clone, Copy)]
struct Slice {
    requests: u64,
    per_second: f64,
}

impl ServerTotals {
    pub fn new(server: String, version: String, created: Histogram<u64>, kinds: usize) -> Self {
        ServerTotals {
            server,
            version,
            tally: Tally::new(kinds),
            elapsed: Duration::ZERO,
            client_cpu: Duration::ZERO,
            ticks: Ticks::default(),
            slices: Vec::new(),
            created,
            usages: Vec::new(),
        }
    }

    pub fn add(&mut self, slice: &SliceResult, work: &Work) {
        let requests: u64 =
            slice.tally.kinds[..work.request_kinds()].iter().map(Histogram::len).sum();
        self.slices.push(Slice { requests, per_second: per_second(requests, slice.elapsed) });
        self.tally.merge(&slice.tally);
        self.elapsed += slice.elapsed;
        self.client_cpu += slice.client_cpu;
        self.ticks += slice.ticks;
    }

    fn rounds(&self) -> Vec<Round> {
        let mut used = self.usages.windows(2).map(|pair| pair[1].cpu.saturating_sub(pair[0].cpu));
        let round = |slice: &Slice| Round {
            per_second: slice.per_second,
            server_cpu_us: used.next().and_then(|cpu| each(us(cpu), slice.requests)),
        };
        self.slices.iter().map(round).collect()
    }
}

/// A server's results in one round.
#[derive(Debug, Clone, Copy)]
pub struct Round {
    pub per_second: f64,
    /// The server's CPU time per request. `None` if it is unknown, or no request succeeded.
    pub server_cpu_us: Option<f64>,
}

fn us(time: Duration) -> f64 {
    time.as_secs_f64() * 1e6
}

/// Returns `sum` per request, or `None` if there were no requests.
fn each(sum: f64, requests: u64) -> Option<f64> {
    (requests > 0).then(|| sum / requests as f64)
}

fn per_second(count: u64, elapsed: Duration) -> f64 {
    if elapsed.is_zero() { 0.0 } else { count as f64 / elapsed.as_secs_f64() }
}

/// Latencies in microseconds; all 0 when nothing succeeded.
#[derive(Serialize, Debug, Clone, Copy, PartialEq)]
pub struct Latency {
    pub average: f64,
    pub min: f64,
    pub p50: f64,
    pub p90: f64,
    pub p99: f64,
    #[serde(rename = "p99.9")]
    pub p999: f64,
    pub max: f64,
}

impl Latency {
    fn of(histogram: &Histogram<u64>) -> Self {
        let us = |ns: u64| ns as f64 / 1e3;
        let at = |quantile| us(histogram.value_at_quantile(quantile));
        Latency {
            average: histogram.mean() / 1e3,
            min: us(histogram.min()),
            p50: at(0.5),
            p90: at(0.9),
            p99: at(0.99),
            p999: at(0.999),
            max: us(histogram.max()),
        }
    }
}

/// The results for one kind of operation.
#[derive(Serialize, Debug)]
pub struct Kind {
    pub name: &'static str,
    /// Operations that completed without error.
    pub count: u64,
    pub per_second: f64,
    pub latency_us: Latency,
}

/// The creation of the watchers, before the measurement.
#[derive(Serialize, Debug)]
pub struct WatchCreation {
    pub count: u64,
    pub latency_us: Latency,
}

/// The resource usage of the server's processes.
#[derive(Serialize, Debug)]
pub struct Server {
    /// The CPU time from the first measured slice to the last. The other server's turns are
    /// included, so that deferred work counts too. This field and the next three are `null` if no
    /// request succeeded.
    pub cpu_us_per_request: Option<f64>,
    /// Context switches of all threads.
    pub switches_per_request: Option<f64>,
    /// `write_bytes` of `/proc/PID/io`, which can exceed what reaches the disk. Also `null` if the
    /// file cannot be read.
    pub write_bytes_per_request: Option<f64>,
    /// `cancelled_write_bytes` of the same file.
    pub cancelled_write_bytes_per_request: Option<f64>,
    /// The resident set at the end.
    pub rss_bytes: u64,
    pub rss_max_bytes: u64,
}

impl Server {
    /// Computes the usage between the first and the last sample. `None` if there are no samples.
    fn over(usages: &[Usage], requests: u64) -> Option<Self> {
        let (before, after) = (usages.first()?, usages.last()?);
        let since = |before: u64, after: u64| each(after.saturating_sub(before) as f64, requests);
        let writes = before.writes.zip(after.writes);
        Some(Server {
            cpu_us_per_request: each(us(after.cpu.saturating_sub(before.cpu)), requests),
            switches_per_request: since(before.switches, after.switches),
            write_bytes_per_request: writes
                .and_then(|(before, after)| since(before.bytes, after.bytes)),
            cancelled_write_bytes_per_request: writes
                .and_then(|(before, after)| since(before.cancelled_bytes, after.cancelled_bytes)),
            rss_bytes: after.rss_bytes,
            rss_max_bytes: after.rss_max_bytes,
        })
    }
}

/// The result of a server.
#[derive(Serialize, Debug)]
pub struct Outcome {
    pub server: String,
    pub version: String,
    /// Requests that succeeded.
    pub requests: u64,
    pub error_count: u64,
    /// The number of occurrences of each error message.
    pub errors: BTreeMap<String, u64>,
    /// Requests that were due at the target rate, but were not sent before the time ran out.
    pub unsent: u64,
    pub elapsed_s: f64,
    pub requests_per_second: f64,
    pub kinds: Vec<Kind>,
    /// The index in `kinds` of the workload's main operation.
    #[serde(skip)]
    main_kind: usize,
    #[serde(skip)]
    rounds: Vec<Round>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub watchers_created: Option<WatchCreation>,
    /// CPU time of this program, all threads. `null` if no request succeeded.
    pub client_cpu_us_per_request: Option<f64>,
    /// The steal time during this server's turns, as a share of the machine's CPU time. `null` if
    /// it is unknown.
    pub steal_percent: Option<f64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub server_usage: Option<Server>,
}

impl Outcome {
    pub fn new(column: &ServerTotals, work: &Work) -> Self {
        let kinds: Vec<Kind> = work
            .kinds()
            .iter()
            .zip(&column.tally.kinds)
            .map(|(name, histogram)| Kind {
                name,
                count: histogram.len(),
                per_second: per_second(histogram.len(), column.elapsed),
                latency_us: Latency::of(histogram),
            })
            .collect();
        let requests: u64 = kinds[..work.request_kinds()].iter().map(|kind| kind.count).sum();
        Outcome {
            server: column.server.clone(),
            version: column.version.clone(),
            requests,
            error_count: column.tally.error_count(),
            errors: column.tally.errors.clone(),
            unsent: column.tally.unsent,
            elapsed_s: column.elapsed.as_secs_f64(),
            requests_per_second: per_second(requests, column.elapsed),
            kinds,
            main_kind: work.main_kind(),
            rounds: column.rounds(),
            watchers_created: (!column.created.is_empty()).then(|| WatchCreation {
                count: column.created.len(),
                latency_us: Latency::of(&column.created),
            }),
            client_cpu_us_per_request: each(us(column.client_cpu), requests),
            steal_percent: column.ticks.stolen_percent(),
            server_usage: Server::over(&column.usages, requests),
        }
    }
}

/// The second server's results divided by the first's. A ratio is `null` if its denominator is 0.
#[derive(Serialize, Debug)]
pub struct Ratio {
    pub requests_per_second: Option<f64>,
    /// The minimum, median and maximum of the per-round ratios, which show how far the overall
    /// ratio can be trusted.
    pub rounds_min: Option<f64>,
    pub rounds_median: Option<f64>,
    pub rounds_max: Option<f64>,
    pub latency_average: Option<f64>,
    pub latency_p50: Option<f64>,
    pub latency_p99: Option<f64>,
    pub server_cpu_per_request: Option<f64>,
    /// The minimum, median and maximum of the per-round ratios of CPU time. Each round includes
    /// both servers' turns, so that deferred work counts too.
    pub server_cpu_rounds_min: Option<f64>,
    pub server_cpu_rounds_median: Option<f64>,
    pub server_cpu_rounds_max: Option<f64>,
    pub server_switches_per_request: Option<f64>,
    pub server_rss: Option<f64>,
}

fn ratio(a: f64, b: f64) -> Option<f64> {
    (a > 0.0).then(|| b / a)
}

/// Returns the minimum, median and maximum of the per-round ratios.
fn spread(a: &Outcome, b: &Outcome, pick: fn(&Round) -> Option<f64>) -> [Option<f64>; 3] {
    let rounds = a.rounds.iter().zip(&b.rounds);
    let mut each: Vec<f64> = rounds.filter_map(|(a, b)| ratio(pick(a)?, pick(b)?)).collect();
    each.sort_by(f64::total_cmp);
    [each.first(), each.get(each.len() / 2), each.last()].map(Option::<&f64>::copied)
}

impl Ratio {
    /// Compares `b` with `a`. Latencies are compared for the workload's main operation.
    pub fn new(a: &Outcome, b: &Outcome) -> Self {
        let [rounds_min, rounds_median, rounds_max] = spread(a, b, |round| Some(round.per_second));
        let [server_cpu_rounds_min, server_cpu_rounds_median, server_cpu_rounds_max] =
            spread(a, b, |round| round.server_cpu_us);
        let latency = |pick: fn(&Latency) -> f64| {
            let of = |outcome: &Outcome| {
                outcome.kinds.get(outcome.main_kind).map(|kind| pick(&kind.latency_us))
            };
            ratio(of(a)?, of(b)?)
        };
        let usage = |pick: fn(&Server) -> Option<f64>| {
            let of = |outcome: &Outcome| outcome.server_usage.as_ref().and_then(pick);
            ratio(of(a)?, of(b)?)
        };
        Ratio {
            requests_per_second: ratio(a.requests_per_second, b.requests_per_second),
            rounds_min,
            rounds_median,
            rounds_max,
            latency_average: latency(|latency| latency.average),
            latency_p50: latency(|latency| latency.p50),
            latency_p99: latency(|latency| latency.p99),
            server_cpu_per_request: usage(|server| server.cpu_us_per_request),
            server_cpu_rounds_min,
            server_cpu_rounds_median,
            server_cpu_rounds_max,
            server_switches_per_request: usage(|server| server.switches_per_request),
            server_rss: usage(|server| Some(server.rss_bytes as f64)),
        }
    }
}

/// The results of a run.
#[derive(Serialize, Debug)]
pub struct Report<O: Serialize> {
    pub workload: &'static str,
    pub options: O,
    /// A single server, or the two servers that are compared.
    pub servers: Vec<Outcome>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ratio: Option<Ratio>,
}

/// A row of the table: a name, one value per server, and whether their ratio is meaningful.
struct Row {
    name: String,
    values: Vec<Option<f64>>,
    show: fn(f64) -> String,
    compare: bool,
}

impl Row {
    fn cells(&self) -> Vec<String> {
        let shown = |value: &Option<f64>| value.map_or("-".to_owned(), self.show);
        let mut cells = vec![self.name.clone()];
        cells.extend(self.values.iter().map(shown));
        if let [Some(a), Some(b)] = self.values[..]
            && self.compare
        {
            cells.push(ratio(a, b).map_or("-".to_owned(), |ratio| format!("{ratio:.3}")));
        }
        cells
    }
}

/// Builds the table rows that hold numbers.
fn rows(servers: &[Outcome]) -> Vec<Row> {
    let row = |name: &str, show, compare, pick: &dyn Fn(&Outcome) -> Option<f64>| Row {
        name: name.to_owned(),
        values: servers.iter().map(pick).collect(),
        show,
        compare,
    };
    let whole: fn(f64) -> String = |value| format!("{value:.0}");
    let ms: fn(f64) -> String = |us| format!("{:.3} ms", us / 1e3);
    let us: fn(f64) -> String = |us| format!("{us:.1} us");
    let mib: fn(f64) -> String = |bytes| format!("{:.1} MiB", bytes / f64::from(1 << 20));
    let mut rows = vec![
        row("requests", whole, false, &|o| Some(o.requests as f64)),
        row("errors", whole, false, &|o| Some(o.error_count as f64)),
    ];
    if servers.iter().any(|outcome| outcome.unsent > 0) {
        rows.push(row("due and not sent", whole, false, &|o| Some(o.unsent as f64)));
    }
    rows.push(row("elapsed", |s| format!("{s:.3} s"), false, &|o| Some(o.elapsed_s)));
    rows.push(row("requests/s", |rate| format!("{rate:.1}"), true, &|o| {
        Some(o.requests_per_second)
    }));
    let kinds = servers.first().map_or(0, |outcome| outcome.kinds.len());
    for kind in 0..kinds {
        let name = servers[0].kinds[kind].name;
        if kinds > 1 {
            rows.push(row(&format!("{name}s"), whole, false, &|o| {
                Some(o.kinds[kind].count as f64)
            }));
            rows.push(row(&format!("{name}s/s"), |rate| format!("{rate:.1}"), true, &|o| {
                Some(o.kinds[kind].per_second)
            }));
        }
        let picks: [(&str, fn(&Latency) -> f64); 6] = [
            ("average", |latency| latency.average),
            ("p50", |latency| latency.p50),
            ("p90", |latency| latency.p90),
            ("p99", |latency| latency.p99),
            ("p99.9", |latency| latency.p999),
            ("max", |latency| latency.max),
        ];
        for (quantity, pick) in picks {
            rows.push(row(&format!("{name} {quantity}"), ms, true, &|o| {
                Some(pick(&o.kinds[kind].latency_us))
            }));
        }
    }
    if servers.iter().any(|outcome| outcome.watchers_created.is_some()) {
        rows.push(row("watchers created", whole, false, &|o| {
            o.watchers_created.as_ref().map(|created| created.count as f64)
        }));
        rows.push(row("watcher creation p50", ms, true, &|o| {
            o.watchers_created.as_ref().map(|created| created.latency_us.p50)
        }));
    }
    if servers.iter().any(|outcome| outcome.server_usage.is_some()) {
        let usage = |pick: fn(&Server) -> Option<f64>| {
            move |outcome: &Outcome| outcome.server_usage.as_ref().and_then(pick)
        };
        rows.push(row("server CPU/request", us, true, &usage(|server| server.cpu_us_per_request)));
        let switches = usage(|server| server.switches_per_request);
        rows.push(row("server switches/request", |count| format!("{count:.3}"), true, &switches));
        let writes = usage(|server| server.write_bytes_per_request);
        rows.push(row("server writes/request", |bytes| format!("{bytes:.0} B"), true, &writes));
        rows.push(row("server memory", mib, true, &usage(|server| Some(server.rss_bytes as f64))));
        rows.push(row(
            "server memory, most",
            mib,
            true,
            &usage(|server| Some(server.rss_max_bytes as f64)),
        ));
    }
    rows.push(row("client CPU/request", us, true, &|o| o.client_cpu_us_per_request));
    if servers.iter().any(|outcome| outcome.steal_percent > Some(0.0)) {
        rows.push(row("steal time", |share| format!("{share:.1} %"), false, &|o| o.steal_percent));
    }
    rows
}

/// Formats the report as a table with a column for each server and one for their ratio.
pub fn table<O: Serialize>(report: &Report<O>) -> String {
    let servers = &report.servers;
    let mut lines: Vec<Vec<String>> = vec![
        std::iter::once(report.workload.to_owned())
            .chain(servers.iter().map(|outcome| outcome.server.clone()))
            .chain((servers.len() == 2).then(|| "ratio".to_owned()))
            .collect(),
        std::iter::once("version".to_owned())
            .chain(servers.iter().map(|outcome| outcome.version.clone()))
            .collect(),
    ];
    lines.extend(rows(servers).iter().map(Row::cells));
    let mut text = aligned(&lines);
    if let Some(of) = &report.ratio {
        let cpu = [of.server_cpu_rounds_min, of.server_cpu_rounds_median, of.server_cpu_rounds_max];
        for (name, rounds) in [
            ("requests/s", [of.rounds_min, of.rounds_median, of.rounds_max]),
            ("server CPU/request", cpu),
        ] {
            if let [Some(min), Some(median), Some(max)] = rounds {
                writeln!(
                    text,
                    "{name}, ratio by round: median {median:.3}, from {min:.3} to {max:.3}"
                )
                .expect("a string grows");
            }
        }
    }
    for outcome in servers.iter().filter(|outcome| outcome.error_count > 0) {
        writeln!(text, "errors of {}:", outcome.server).expect("a string grows");
        for (error, count) in &outcome.errors {
            writeln!(text, "{count:>10}  {error}").expect("a string grows");
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use super::super::process::Writes;
    use super::*;

    fn outcome(latency: Duration) -> Outcome {
        let start = Instant::now();
        let mut tally = Tally::new(1);
        for _ in 0..100 {
            tally.record(0, start, start + latency);
        }
        let slice = SliceResult {
            tally,
            elapsed: Duration::from_secs(2),
            client_cpu: Duration::from_millis(1),
            ticks: Ticks { stolen: 10, all: 400 },
        };
        let empty = super::super::tally::latencies();
        let mut column = ServerTotals::new("a:1".into(), "3.7.1".into(), empty, 1);
        column.add(&slice, &Work::Put { logins: false });
        let writes = |bytes| Some(Writes { bytes, cancelled_bytes: 0 });
        let after = Usage {
            anonymous_bytes: 0,
            cpu: Duration::from_millis(5),
            switches: 250,
            writes: writes(4000),
            rss_bytes: 1 << 20,
            rss_max_bytes: 2 << 20,
        };
        column.usages = vec![Usage { writes: writes(3000), ..Usage::default() }, after];
        Outcome::new(&column, &Work::Put { logins: false })
    }

    #[test]
    fn figures_add_up() {
        let outcome = outcome(Duration::from_millis(1));
        assert_eq!((outcome.requests, outcome.requests_per_second), (100, 50.0));
        assert_eq!(outcome.client_cpu_us_per_request, Some(10.0));
        let usage = outcome.server_usage.as_ref().unwrap();
        assert_eq!(usage.cpu_us_per_request, Some(50.0));
        assert_eq!(
            (usage.switches_per_request, usage.write_bytes_per_request),
            (Some(2.5), Some(10.0))
        );
        assert!((outcome.kinds[0].latency_us.p50 - 1000.0).abs() < 1.0);
    }

    #[test]
    fn steal_time_has_a_line_only_if_there_is_some() {
        let mut servers = [outcome(Duration::from_millis(1))];
        let last = |servers: &[Outcome]| rows(servers).pop().unwrap().cells();
        assert_eq!(last(&servers), ["steal time", "2.5 %"]);
        for share in [None, Some(0.0)] {
            servers[0].steal_percent = share;
            assert_eq!(last(&servers)[0], "client CPU/request");
        }
    }

    #[test]
    fn two_servers_make_a_ratio() {
        let (mut a, mut b) = (outcome(Duration::from_millis(1)), outcome(Duration::from_millis(2)));
        let round = |per_second| Round { per_second, server_cpu_us: Some(1.0) };
        let rounds = |per_second: [f64; 4]| per_second.map(round).to_vec();
        (a.rounds, b.rounds) = (rounds([10.0, 10.0, 10.0, 0.0]), rounds([5.0, 20.0, 10.0, 1.0]));
        b.rounds[0].server_cpu_us = Some(4.0);
        b.rounds[1].server_cpu_us = None;
        let ratio = Ratio::new(&a, &b);
        let rounds = (ratio.rounds_min, ratio.rounds_median, ratio.rounds_max);
        assert_eq!(rounds, (Some(0.5), Some(1.0), Some(2.0)));
        let cpu = (ratio.server_cpu_rounds_min, ratio.server_cpu_rounds_max);
        assert_eq!(cpu, (Some(1.0), Some(4.0)));
        assert!((ratio.latency_p50.unwrap() - 2.0).abs() < 0.01);
        let report =
            Report { workload: "put", options: (), servers: vec![a, b], ratio: Some(ratio) };
        let text = table(&report);
        let p50 = text.lines().find(|line| line.starts_with("put p50")).unwrap();
        let cells: Vec<&str> = p50.split_whitespace().collect();
        assert_eq!(cells, ["put", "p50", "1.000", "ms", "2.001", "ms", "2.000"], "{text}");
        assert!(text.contains("median 1.000, from 0.500 to 2.000"), "{text}");
    }
}
