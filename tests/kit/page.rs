//! Helpers for `/metrics`: the expected metrics, a parser, and a real Prometheus that scrapes it.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::process::Command;

use launcher::{TIMEOUT, wait_for};
use quorate_telemetry::metrics::{CATALOGUE, Description};

use crate::kit::Process;

/// The metrics of the reference that a member has without further flags.
pub fn described() -> impl Iterator<Item = &'static Description> {
    let all = CATALOGUE.iter().flat_map(|(_, group)| *group);
    all.filter(|metric| !NEED_A_FLAG.iter().any(|prefix| metric.name.starts_with(prefix)))
}

const NEED_A_FLAG: [&str; 2] = ["quorate_tls_", "grpc_server_handling_seconds"];

/// The series of a name on the page.
#[derive(Default, PartialEq, Debug)]
pub struct Family {
    pub kind: String,
    pub help: bool,
    pub labels: BTreeSet<String>,
    /// The bounds as written, in order, of each series.
    pub bounds: BTreeMap<String, Vec<String>>,
    /// The samples by the text between the braces.
    pub samples: BTreeMap<String, f64>,
}

impl Family {
    /// The bounds of all series, which must be the same.
    pub fn bounds(&self) -> &[String] {
        let mut all = self.bounds.values();
        let first = all.next().map_or(&[][..], Vec::as_slice);
        assert!(all.all(|b| b == first), "series of one name differ in bounds");
        first
    }
}

/// Reads a page strictly: names in order, TYPE before samples, no sample outside of its family.
pub fn parse(page: &str) -> BTreeMap<String, Family> {
    let mut families = BTreeMap::<String, Family>::new();
    let mut current = String::new();
    let mut helped = None;
    for line in page.lines() {
        if let Some(rest) = line.strip_prefix("# HELP ") {
            helped = Some(rest.split_once(' ').expect("a help has a text").0.to_owned());
            continue;
        }
        if let Some(rest) = line.strip_prefix("# TYPE ") {
            let (name, kind) = rest.split_once(' ').expect("a type has a name");
            assert!(current.as_str() < name, "{name} after {current}");
            current = name.to_owned();
            let help = helped.take().is_some_and(|h| h == name);
            families.insert(name.into(), Family { kind: kind.into(), help, ..Family::default() });
            continue;
        }
        let family = families.get_mut(&current).expect("a type comes first");
        let (series, value) = line.rsplit_once(' ').expect("a sample has a value");
        let value: f64 = value.parse().expect("a value is a number");
        let (name, labels) = match series.split_once('{') {
            Some((name, rest)) => (name, rest.strip_suffix('}').expect("braces are closed")),
            None => (series, ""),
        };
        let suffix = name.strip_prefix(current.as_str()).expect("a sample is below its type");
        let plain = ["counter", "gauge"].contains(&family.kind.as_str());
        assert!(suffix.is_empty() || !plain, "{line}");
        let (labels, le) = match labels.rsplit_once("le=\"") {
            Some((labels, le)) if suffix == "_bucket" => {
                (labels.trim_end_matches(','), le.strip_suffix('"'))
            }
            _ => (labels, None),
        };
        for pair in labels.split("\",").filter(|l| !l.is_empty()) {
            family.labels.insert(pair.split_once("=\"").expect("a label has a value").0.into());
        }
        match (suffix, le) {
            ("_bucket", Some(le)) => {
                family.bounds.entry(labels.into()).or_default().push(le.into());
            }
            ("_sum", None) => {}
            ("" | "_count", None) => {
                family.samples.insert(labels.into(), value);
            }
            _ => panic!("unexpected sample: {line}"),
        }
    }
    families
}

/// The length that the head of an answer announces for its body.
pub fn body_length(head: &str) -> Option<usize> {
    let head = head.to_ascii_lowercase();
    let length = head.lines().find_map(|line| line.strip_prefix("content-length: "))?;
    Some(length.parse().expect("a length is a number"))
}

/// The whole body of a 200 answer. The server may be killed while it sends the body, which is an
/// error then.
pub fn fetch(address: SocketAddr, path: &str) -> std::io::Result<String> {
    let mut stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    write!(stream, "GET {path} HTTP/1.0\r\nHost: {address}\r\n\r\n")?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer)?;
    let (head, body) = answer.split_once("\r\n\r\n").unwrap_or((&answer, ""));
    match head.split(' ').nth(1) {
        Some("200") if body_length(head).is_some_and(|length| length != body.len()) => {
            Err(std::io::ErrorKind::UnexpectedEof.into())
        }
        Some("200") => Ok(body.to_owned()),
        _ => Err(std::io::Error::other(head.to_owned())),
    }
}

/// A Prometheus that scrapes one target every quarter of a second.
pub struct Prometheus {
    api: SocketAddr,
    _process: Process,
    _dir: tempfile::TempDir,
}

impl Prometheus {
    /// Returns once the target has been scraped.
    pub fn start(target: SocketAddr) -> Self {
        Self::with(&format!(
            "global: {{scrape_interval: 250ms, scrape_timeout: 250ms}}\n\
         scrape_configs:\n\
         - job_name: etcd\n  static_configs:\n  - targets: ['{target}']\n"
        ))
    }

    /// Runs with a configuration, and returns once every target has been scraped.
    pub fn with(text: &str) -> Self {
        let dir = tempfile::tempdir().expect("a directory can be made");
        let config = dir.path().join("prometheus.yml");
        std::fs::write(&config, text).expect("a file can be written");
        let mut command = Command::new("prometheus");
        command
            .arg(format!("--config.file={}", config.display()))
            .arg(format!("--storage.tsdb.path={}", dir.path().join("data").display()))
            .args(["--web.listen-address=127.0.0.1:0", "--log.format=json"]);
        let process = Process::capture(&mut command);
        let api: SocketAddr = wait_for("Prometheus to listen", || {
            let log = process.log();
            let address = log.lines().find_map(|line| {
                let line: serde_json::Value = serde_json::from_str(line).ok()?;
                (line["msg"] == "Listening on").then(|| line["address"].as_str()?.parse().ok())?
            });
            address.ok_or(log)
        });

        wait_for("the first scrapes", || {
            let body = fetch(api, "/api/v1/targets").map_err(|e| e.to_string())?;
            let state: serde_json::Value =
                serde_json::from_str(&body).map_err(|e| e.to_string())?;
            let targets = state["data"]["activeTargets"].as_array().ok_or("no targets")?;
            let waiting = targets.iter().find(|target| target["health"] != "up");
            match waiting {
                None if !targets.is_empty() => Ok(()),
                _ => Err(format!("{waiting:?}")),
            }
        });
        Prometheus { api, _process: process, _dir: dir }
    }

    /// Waits until the first series of the answer to `query` has this value.
    pub fn expect(&self, query: &str, expected: f64) {
        self.satisfies(query, &format!("{expected}"), |value| value == expected);
    }

    /// Waits until the first series of the answer to `query` is as `what` says.
    pub fn satisfies(&self, query: &str, what: &str, holds: impl Fn(f64) -> bool) {
        wait_for("an answer to the query", || {
            let series = evaluate(self.api, query)?;
            match series.first() {
                Some((_, value)) if holds(*value) => Ok(()),
                _ => Err(format!("{query} is not {what}: {series:?}")),
            }
        });
    }

    /// The answer to `query`: the labels of each series as JSON, and its value.
    ///
    /// Another thread waits for it, because the test's thread has to go on making the faults that
    /// an alert wants within a few seconds.
    pub async fn ask(&self, query: &str) -> Result<Vec<(String, f64)>, String> {
        let (api, query) = (self.api, query.to_owned());
        let answer = tokio::task::spawn_blocking(move || evaluate(api, &query));
        answer.await.expect("a query does not panic")
    }
}

fn evaluate(api: SocketAddr, query: &str) -> Result<Vec<(String, f64)>, String> {
    let encoded: String = form_urlencoded::byte_serialize(query.as_bytes()).collect();
    let body = fetch(api, &format!("/api/v1/query?query={encoded}"));
    let body = body.map_err(|e| format!("{query}: {e}"))?;
    let answer: serde_json::Value = serde_json::from_str(&body).map_err(|e| e.to_string())?;
    let series = answer["data"]["result"].as_array().ok_or_else(|| format!("{query}: {body}"))?;
    let value = |one: &serde_json::Value| one["value"][1].as_str()?.parse().ok();
    Ok(series.iter().filter_map(|one| Some((one["metric"].to_string(), value(one)?))).collect())
}
