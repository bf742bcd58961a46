//! Probes a peer every few seconds for reachability and clock drift. The results only feed logs and
//! metrics, which reveal a slow link before it affects raft.
//!
//! Open streams keep working after a certificate becomes invalid. So one of the two probers makes a
//! new TLS handshake each time, to verify that the members could reconnect.

use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::body::Body;
use bytes::Bytes;
use http::{Request, header};
use http_body_util::{BodyExt, Limited};
use jiff::Timestamp;
use quorate_config::Url;
use quorate_config::duration::GoDuration;
use quorate_core::types::MemberId;
use quorate_telemetry::metrics::PeerMetrics;
use serde::Deserialize;

use super::client;
use super::context::PeerContext;
use super::pipeline::{Connection, PostError};
use super::urls::SharedUrls;

/// The names of etcd's two probers in its log, one for each transport to a peer.
pub const NAMES: [&str; 2] = ["ROUND_TRIPPER_RAFT_MESSAGE", "ROUND_TRIPPER_SNAPSHOT"];
const EVERY: Duration = Duration::from_secs(4);
/// The probe interval after a failure. It is short, so that a recovered peer does not count as
/// unreachable for long.
const RETRY: Duration = Duration::from_millis(500);
/// The reporting intervals while the peer is healthy and while it is unhealthy.
const REPORT: Duration = Duration::from_secs(30);
const REPORT_UNHEALTHY: Duration = Duration::from_secs(5);
/// A larger clock drift is logged.
const DRIFT_MAX: Duration = Duration::from_secs(1);
const ANSWER_MAX: usize = 64 << 10;
/// The weight of the newest sample in the smoothed round-trip time.
const WEIGHT: f64 = 0.125;

/// The answer of a peer.
#[derive(Deserialize)]
struct Answer {
    #[serde(rename = "OK")]
    ok: bool,
    #[serde(rename = "Now")]
    now: String,
}

/// Probes a peer, as one of its two probers, until it is dropped.
pub struct Prober {
    pub net: Arc<PeerContext>,
    pub remote: MemberId,
    pub name: &'static str,
    pub urls: SharedUrls,
    pub metrics: PeerMetrics,
}

/// The results of the probes so far.
#[derive(Default)]
struct Health {
    error: Option<String>,
    /// The smoothed round trip, in seconds.
    smoothed: f64,
    /// Seconds that the peer's clock is ahead.
    drift: f64,
    probed: bool,
    has_failed_twice: bool,
}

impl Health {
    fn record(&mut self, result: Result<(Duration, f64), String>) {
        self.probed = true;
        self.has_failed_twice = self.error.is_some() && result.is_err();
        match result {
            Ok((round_trip, drift)) => {
                let seconds = round_trip.as_secs_f64();
                self.smoothed = self.smoothed * (1.0 - WEIGHT) + seconds * WEIGHT;
                self.drift = drift;
                self.error = None;
            }
            Err(error) => self.error = Some(error),
        }
    }

    /// Returns whether the peer accepts new connections, or `None` after a single failure, which
    /// may only mean a busy machine.
    fn is_reconnectable(&self) -> Option<bool> {
        (self.error.is_none() || self.has_failed_twice).then_some(self.error.is_none())
    }
}

impl Prober {
    /// Probes, and reports the results.
    pub async fn run(self) {
        let mut health = Health::default();
        let mut kept: Option<(Url, Connection)> = None;
        let mut next_report = tokio::time::Instant::now() + REPORT;
        let mut pace = tokio::time::interval(EVERY);
        pace.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                _ = pace.tick() => {
                    let url = self.urls.pick();
                    let redials = self.tests_handshakes() && url.scheme().is_tls();
                    let connection =
                        kept.take().filter(|(to, _)| *to == url).map(|(_, connection)| connection);
                    let probing = self.probe(&url, connection);
                    let probed = tokio::time::timeout(EVERY, probing).await;
                    health.record(match probed {
                        Ok(Ok((connection, round_trip, drift))) => {
                            kept = (!redials).then_some((url, connection));
                            Ok((round_trip, drift))
                        }
                        Ok(Err(error)) => Err(error),
                        Err(_) => Err(format!("no answer within {EVERY:?}")),
                    });
                    if self.tests_handshakes() {
                        if let Some(is_reconnectable) = health.is_reconnectable() {
                            self.metrics.reconnectable.set(f64::from(u8::from(is_reconnectable)));
                        }
                        if health.error.is_some() {
                            pace.reset_after(RETRY);
                        }
                    }
                }
                () = tokio::time::sleep_until(next_report) => {
                    self.report(&health);
                    let healthy = health.error.is_none();
                    next_report += if healthy { REPORT } else { REPORT_UNHEALTHY };
                }
            }
        }
    }

    fn tests_handshakes(&self) -> bool {
        self.name == NAMES[1]
    }

    fn report(&self, health: &Health) {
        if let Some(error) = &health.error {
            tracing::warn!(
                "round-tripper-name" = self.name,
                "remote-peer-id" = %self.remote,
                rtt = %GoDuration::from(Duration::from_secs_f64(health.smoothed)),
                error,
                "prober detected unhealthy status"
            );
        } else if health.drift.abs() > DRIFT_MAX.as_secs_f64() {
            tracing::warn!(
                "round-tripper-name" = self.name,
                "remote-peer-id" = %self.remote,
                "clock-drift" = %GoDuration::from(Duration::from_secs_f64(health.drift.abs())),
                rtt = %GoDuration::from(Duration::from_secs_f64(health.smoothed)),
                "prober found high clock drift"
            );
        }
        if health.probed {
            self.metrics.round_trip_seconds.record(health.smoothed);
        }
    }

    async fn probe(
        &self,
        url: &Url,
        kept: Option<Connection>,
    ) -> Result<(Connection, Duration, f64), String> {
        let error_text = |error: PostError| quorate_telemetry::logging::with_causes(&error);
        let mut connection = match kept.filter(Connection::is_fresh) {
            Some(connection) => connection,
            None => Connection::open(&self.net, url).await.map_err(error_text)?,
        };
        let started = Instant::now();
        let request = Request::get("/raft/probing")
            .header(header::HOST, client::host_header(url))
            .body(Body::empty())
            .expect("a parsed host is a header value");
        let response = connection.ask(request).await.map_err(error_text)?;
        let status = response.status();
        if !status.is_success() {
            return Err(format!("answered with status {status}"));
        }
        let body = Limited::new(response.into_body(), ANSWER_MAX).collect().await;
        let body: Bytes = body.map_err(|error| error.to_string())?.to_bytes();
        let round_trip = started.elapsed();
        let answer: Answer = serde_json::from_slice(&body).map_err(|error| error.to_string())?;
        if !answer.ok {
            return Err("the peer says that it is not well".to_string());
        }
        let ahead = parse_time(&answer.now)?.duration_since(Timestamp::now());
        // The peer read its clock half a round trip ago.
        let drift = ahead.as_secs_f64() + round_trip.as_secs_f64() / 2.0;
        Ok((connection, round_trip, drift))
    }
}

/// Parses the RFC 3339 timestamp in a probe response.
fn parse_time(text: &str) -> Result<Timestamp, String> {
    text.parse().map_err(|error| format!("its time {text:?} is not as in RFC 3339: {error}"))
}

#[cfg(test)]
mod tests {
    use std::time::UNIX_EPOCH;

    use super::*;

    #[test]
    fn times_are_read_as_members_write_them() {
        let at = Duration::from_millis(1_717_200_000_250);
        let go = "2024-06-01T02:00:00.25+02:00";
        for text in [go, &quorate_telemetry::logging::rfc3339_nanos(UNIX_EPOCH + at)] {
            assert_eq!(parse_time(text), Ok(Timestamp::UNIX_EPOCH + at), "{text}");
        }
        for bad in ["", "now", "2024-06-01", "2024-13-01T00:00:00Z", "2024-06-01T00:00:00"] {
            let error = parse_time(bad).expect_err(bad);
            assert!(error.contains("RFC 3339"), "{error}");
        }
    }

    #[test]
    fn round_trips_are_smoothed_and_errors_kept_until_the_next_success() {
        let mut health = Health::default();
        health.record(Ok((Duration::from_secs(8), 0.0)));
        assert!((health.smoothed - 1.0).abs() < 1e-9);
        health.record(Err("gone".into()));
        assert_eq!(health.error.as_deref(), Some("gone"));
        health.record(Ok((Duration::from_secs(1), 2.0)));
        assert!(health.error.is_none() && (health.smoothed - 1.0).abs() < 1e-9);
        assert!(health.drift > 1.0);
    }

    #[test]
    fn only_a_second_failure_in_a_row_refutes_a_reconnect() {
        let mut health = Health::default();
        let verdicts = [true, false, true, false, false, true].map(|is_answered| {
            health.record(if is_answered { Ok((Duration::ZERO, 0.0)) } else { Err(String::new()) });
            health.is_reconnectable()
        });
        assert_eq!(verdicts, [Some(true), None, Some(true), None, Some(false), Some(true)]);
    }
}
