//! The health endpoints `/health`, `/livez` and `/readyz`. Each supports one decision of its
//! caller.
//!
//! - `/livez`: would a restart help? Fails only if this process cannot read its own state and is
//!   not repairing it.
//! - `/readyz`: should clients be sent here? Fails if committed data cannot be read here, or if
//!   nothing can be written because the WAL's disk is stalled.
//! - `/health`: does an operator have to look? Also fails on any alarm. With `serializable=true`,
//!   it checks the same as `/livez`, plus alarms.
//!
//! Probes have short timeouts, so a check that is already known to fail responds immediately.

use std::fmt::Write as _;

use axum::Router;
use axum::extract::{Request, State};
use axum::response::Response;
use axum::routing::any;
use http::{Method, StatusCode};
use quorate_proto::etcdserverpb::AlarmType;

use super::pages::{PageSource, Subject, query_values};
use super::response::{PLAIN_TEXT, json_string, method_not_allowed, page, plain, text_error};
use crate::member::quorum_wait::AWAITS_QUORUM;

/// Marks a request on a client port of a member that waits for a quorum. That port serves no data
/// yet, so no query makes `/health` or `/readyz` pass there.
#[derive(Clone, Copy)]
pub struct AwaitsQuorum;

/// Returns the routes of the three endpoints, and of each individual check.
pub(super) fn routes() -> Router<Subject> {
    let mut router = Router::new().route("/health", any(health));
    for probe in [Probe::Livez, Probe::Readyz] {
        let root = format!("/{}", probe.name());
        for check in probe.checks() {
            let path = format!("{root}/{}", check.name());
            let run = move |State(subject): State<Subject>, request: Request| async move {
                probe_page(subject, request, probe, &[*check]).await
            };
            router = router.route(&path, any(run));
        }
        let run = move |State(subject): State<Subject>, request: Request| async move {
            let excluded = query_values(request.uri(), "exclude");
            let checks = probe.checks();
            for name in excluded.iter().filter(|n| checks.iter().all(|c| c.name() != n.as_str())) {
                tracing::warn!(path = probe.name(), check = %name, "no such health check to exclude");
            }
            let left: Vec<_> =
                checks.iter().copied().filter(|c| excluded.iter().all(|n| n != c.name())).collect();
            probe_page(subject, request, probe, &left).await
        };
        router = router.route(&root, any(run));
    }
    router
}

async fn health(State(subject): State<Subject>, request: Request) -> Response {
    if request.method() != Method::GET {
        return method_not_allowed("GET");
    }
    let excluded = query_values(request.uri(), "exclude");
    let serializable = query_values(request.uri(), "serializable");
    let serializable = serializable.first().is_some_and(|v| v == "true");
    let reason = match request.extensions().get() {
        Some(AwaitsQuorum) => Some(format!("RAFT NO LEADER:{AWAITS_QUORUM}")),
        None => ill(&*subject.member, &excluded, serializable).await,
    };
    match reason {
        None => {
            subject.metrics.health_success.increment(1);
            page(StatusCode::OK, PLAIN_TEXT, "{\"health\":\"true\",\"reason\":\"\"}")
        }
        Some(reason) => {
            tracing::warn!(reason, "serving /health false");
            subject.metrics.health_failures.increment(1);
            let reason = json_string(&reason);
            text_error(
                StatusCode::SERVICE_UNAVAILABLE,
                &format!("{{\"health\":\"false\",\"reason\":{reason}}}"),
            )
        }
    }
}

/// Returns why `/health` is false, or `None` if the member is healthy.
async fn ill(member: &dyn PageSource, excluded: &[String], serializable: bool) -> Option<String> {
    if member.is_damaged() {
        // Older kubeadm and RKE2 probe liveness with `serializable=true`, and a restart would only
        // interrupt the repair.
        return (!serializable).then(|| "MEMBER DAMAGED".into());
    }
    let alarms = member.alarms();
    let alarm = alarms.iter().find(|a| excluded.iter().all(|e| e != a.as_str_name()));
    match alarm {
        Some(AlarmType::Nospace) => return Some("ALARM NOSPACE".into()),
        Some(AlarmType::Corrupt) => return Some("ALARM CORRUPT".into()),
        Some(AlarmType::None) => return Some("ALARM UNKNOWN".into()),
        None => {}
    }
    if !serializable && member.leader().is_none() {
        return Some("RAFT NO LEADER".into());
    }
    if !serializable && let Err(error) = member.log_disk().await {
        return Some(format!("DISK STALLED:{error}"));
    }
    member.read(serializable).await.err().map(|error| format!("RANGE ERROR:{error}"))
}

/// An orchestrator's two probes: liveness and readiness.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Probe {
    Livez,
    Readyz,
}

impl Probe {
    fn name(self) -> &'static str {
        match self {
            Probe::Livez => "livez",
            Probe::Readyz => "readyz",
        }
    }

    fn checks(self) -> &'static [Check] {
        match self {
            Probe::Livez => &[Check::SerializableRead],
            Probe::Readyz => &[
                Check::DataCorruption,
                Check::SerializableRead,
                Check::LinearizableRead,
                Check::NonLearner,
            ],
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Check {
    DataCorruption,
    SerializableRead,
    LinearizableRead,
    NonLearner,
}

impl Check {
    fn name(self) -> &'static str {
        match self {
            Check::DataCorruption => "data_corruption",
            Check::SerializableRead => "serializable_read",
            Check::LinearizableRead => "linearizable_read",
            Check::NonLearner => "non_learner",
        }
    }

    async fn run(self, member: &dyn PageSource) -> Result<(), String> {
        match self {
            _ if self != Check::NonLearner && member.is_damaged() => {
                Err(crate::status::damaged().message().into())
            }
            Check::DataCorruption if member.alarms().contains(&AlarmType::Corrupt) => {
                Err("alarm activated: CORRUPT".into())
            }
            Check::NonLearner if member.is_learner() => Err("not supported for learner".into()),
            Check::DataCorruption | Check::NonLearner => Ok(()),
            Check::SerializableRead => member.read(true).await,
            // A sole member still serves reads while its disk hangs. The member is not ready,
            // though, because every write would block.
            Check::LinearizableRead => {
                member.log_disk().await?;
                member.read(false).await
            }
        }
    }
}

async fn probe_page(
    Subject { member, metrics }: Subject,
    request: Request,
    probe: Probe,
    checks: &[Check],
) -> Response {
    if request.method() != Method::GET {
        return method_not_allowed("GET");
    }
    let mut lines = String::new();
    let mut healthy = probe == Probe::Livez || request.extensions().get::<AwaitsQuorum>().is_none();
    if !healthy {
        lines = format!("[-]quorum failed: {AWAITS_QUORUM}\n");
    }
    for check in checks {
        let labels = [probe.name(), check.name()];
        let result = match check.run(&*member).await {
            // A restart would only interrupt the repair.
            Err(_) if probe == Probe::Livez && member.is_damaged() => Ok(()),
            result => result,
        };
        let status = if result.is_ok() { "success" } else { "error" };
        metrics.healthcheck.with(&labels).set(f64::from(result.is_ok()));
        metrics.healthchecks.with(&[labels[0], labels[1], status]).increment(1);
        let _ = match result {
            Ok(()) => writeln!(lines, "[+]{} ok", check.name()),
            Err(error) => {
                healthy = false;
                writeln!(lines, "[-]{} failed: {error}", check.name())
            }
        };
    }
    if !healthy {
        tracing::warn!(path = request.uri().path(), reason = lines, "health check failed");
        return text_error(StatusCode::SERVICE_UNAVAILABLE, &lines);
    }
    if query_values(request.uri(), "verbose").is_empty() {
        lines.clear();
    }
    lines.push_str("ok\n");
    plain(StatusCode::OK, lines)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::super::pages::client_router;
    use super::super::test_support::{Fake, TEXT, count, get, leaked, send};
    use super::*;

    #[tokio::test]
    async fn health_is_a_sniffed_text_without_newline() {
        let answer = get(Fake::default(), "/health").await;
        assert_eq!(answer.seen(), (200, TEXT, false, r#"{"health":"true","reason":""}"#));
    }

    #[tokio::test]
    async fn health_gives_the_first_reason_and_obeys_its_query() {
        use AlarmType::{Corrupt, Nospace};
        let alarmed = |alarms: &[AlarmType]| Fake { alarms: alarms.into(), ..Fake::default() };
        let no_leader = || Fake { no_leader: true, ..Fake::default() };
        let cases = [
            (alarmed(&[Nospace, Corrupt]), "/health", Some("ALARM NOSPACE")),
            (alarmed(&[Nospace, Corrupt]), "/health?exclude=NOSPACE", Some("ALARM CORRUPT")),
            (alarmed(&[Nospace, Corrupt]), "/health?exclude=NOSPACE&exclude=CORRUPT", None),
            (alarmed(&[Nospace]), "/health?exclude=nospace&exclude=", Some("ALARM NOSPACE")),
            (alarmed(&[AlarmType::None]), "/health", Some("ALARM UNKNOWN")),
            (no_leader(), "/health", Some("RAFT NO LEADER")),
            (no_leader(), "/health?serializable=true", None),
            (no_leader(), "/health?serializable=TRUE", Some("RAFT NO LEADER")),
            (no_leader(), "/health?serializable=1&serializable=true", Some("RAFT NO LEADER")),
            (
                Fake { remote_error: Some("etcdserver: <\"t\">".into()), ..Fake::default() },
                "/health",
                Some(r#"RANGE ERROR:etcdserver: \u003c\"t\"\u003e"#),
            ),
            (
                Fake { remote_error: Some("x".into()), ..Fake::default() },
                "/health?serializable=true",
                None,
            ),
            (Fake { learner: true, ..Fake::default() }, "/health", None),
        ];
        for (fake, path, reason) in cases {
            let metrics = leaked();
            let answer = send(client_router(Arc::new(fake), metrics), Request::get(path)).await;
            let (failures, successes) = match reason {
                Some(reason) => {
                    let body = format!("{{\"health\":\"false\",\"reason\":\"{reason}\"}}\n");
                    assert_eq!(answer.seen(), (503, TEXT, true, body.as_str()), "{path}");
                    (1.0, 0.0)
                }
                None => {
                    assert_eq!(answer.status, 200, "{path}: {}", answer.text());
                    (0.0, 1.0)
                }
            };
            assert_eq!(count(metrics, "etcd_server_health_failures"), Some(failures));
            assert_eq!(count(metrics, "etcd_server_health_success"), Some(successes));
        }
    }

    #[tokio::test]
    async fn health_reads_locally_only_if_asked_to() {
        for (path, serializable) in [("/health", false), ("/health?serializable=true", true)] {
            let fake = Arc::new(Fake::default());
            send(client_router(fake.clone(), leaked()), Request::get(path)).await;
            assert_eq!(*fake.reads.lock().expect("not poisoned"), [serializable], "{path}");
        }
    }

    #[tokio::test]
    async fn probes_say_ok_and_their_checks_when_verbose() {
        for path in ["/livez", "/readyz", "/livez/serializable_read", "/readyz/linearizable_read"] {
            let answer = get(Fake::default(), path).await;
            assert_eq!(answer.seen(), (200, TEXT, true, "ok\n"), "{path}");
        }
        for path in ["/readyz?verbose", "/readyz?verbose=0"] {
            let answer = get(Fake::default(), path).await;
            let body = "[+]data_corruption ok\n[+]serializable_read ok\n[+]linearizable_read ok\n[+]non_learner ok\nok\n";
            assert_eq!(answer.seen(), (200, TEXT, true, body));
        }
        let answer = get(Fake::default(), "/livez/serializable_read?verbose").await;
        assert_eq!(answer.text(), "[+]serializable_read ok\nok\n");
    }

    #[tokio::test]
    async fn a_failed_check_shows_all_lines_and_can_be_excluded() {
        let sick = || Fake {
            alarms: vec![AlarmType::Nospace, AlarmType::Corrupt],
            learner: true,
            remote_error: Some("no leader".into()),
            ..Fake::default()
        };
        let answer = get(sick(), "/readyz").await;
        let body = "[-]data_corruption failed: alarm activated: CORRUPT\n\
                    [+]serializable_read ok\n\
                    [-]linearizable_read failed: no leader\n\
                    [-]non_learner failed: not supported for learner\n\n";
        assert_eq!(answer.seen(), (503, TEXT, true, body));
        let path =
            "/readyz?exclude=data_corruption&exclude=linearizable_read&exclude=nonsense&verbose";
        let answer = get(sick(), path).await;
        let body = "[+]serializable_read ok\n[-]non_learner failed: not supported for learner\n\n";
        assert_eq!((answer.status, answer.text()), (503, body));
        let answer = get(sick(), &format!("{path}&exclude=non_learner")).await;
        assert_eq!((answer.status, answer.text()), (200, "[+]serializable_read ok\nok\n"));
        // A check that is requested by name cannot be excluded. `/livez` runs none of the failing
        // checks.
        let answer = get(sick(), "/readyz/non_learner?exclude=non_learner").await;
        assert_eq!(answer.status, 503);
        assert_eq!(get(sick(), "/livez").await.status, 200);
        let answer =
            get(Fake { local_error: Some("gone".into()), ..Fake::default() }, "/livez").await;
        assert_eq!((answer.status, answer.text()), (503, "[-]serializable_read failed: gone\n\n"));
    }

    #[tokio::test]
    async fn a_member_that_waits_for_a_quorum_is_alive_and_by_no_query_ready() {
        for (path, status) in [
            ("/health?serializable=true", 503),
            ("/readyz?exclude=linearizable_read&exclude=quorum", 503),
            ("/readyz/serializable_read", 503),
            ("/livez", 200),
        ] {
            let router = client_router(Arc::new(Fake::default()), leaked());
            let answer = send(router, Request::get(path).extension(AwaitsQuorum)).await;
            assert_eq!(answer.status, status, "{path}");
            assert_eq!(answer.text().contains(AWAITS_QUORUM), status == 503, "{path}");
        }
    }

    #[tokio::test]
    async fn lack_of_space_fails_no_probe() {
        for path in ["/livez", "/readyz"] {
            let fake = Fake { alarms: vec![AlarmType::Nospace], ..Fake::default() };
            assert_eq!(get(fake, path).await.status, 200, "{path}");
        }
    }

    #[tokio::test]
    async fn every_check_is_counted() {
        let metrics = leaked();
        let fake = Arc::new(Fake { learner: true, ..Fake::default() });
        let router = client_router(fake, metrics);
        send(router.clone(), Request::get("/readyz")).await;
        send(router.clone(), Request::get("/readyz/non_learner")).await;
        send(router, Request::get("/livez")).await;
        let name = "etcd_server_healthcheck";
        for (series, value) in [
            (r#"{name="non_learner",type="readyz"}"#, 0.0),
            (r#"{name="linearizable_read",type="readyz"}"#, 1.0),
            (r#"{name="serializable_read",type="livez"}"#, 1.0),
            (r#"s_total{name="non_learner",status="error",type="readyz"}"#, 2.0),
            (r#"s_total{name="serializable_read",status="success",type="livez"}"#, 1.0),
        ] {
            assert_eq!(count(metrics, &format!("{name}{series}")), Some(value), "{series}");
        }
    }

    #[tokio::test]
    async fn a_disk_that_hangs_is_a_reason_to_send_clients_elsewhere_and_none_to_restart() {
        let hung = || Fake { disk_error: Some("it hangs".into()), ..Fake::default() };
        let answer = get(hung(), "/health").await;
        let body = "{\"health\":\"false\",\"reason\":\"DISK STALLED:it hangs\"}\n";
        assert_eq!(answer.seen(), (503, TEXT, true, body));
        let lines = "[+]data_corruption ok\n[+]serializable_read ok\n\
                     [-]linearizable_read failed: it hangs\n[+]non_learner ok\n\n";
        let answer = get(hung(), "/readyz").await;
        assert_eq!(answer.seen(), (503, TEXT, true, lines));
        for (path, status) in [
            ("/readyz/linearizable_read", 503),
            ("/readyz?exclude=linearizable_read", 200),
            ("/livez", 200),
            ("/health?serializable=true", 200),
        ] {
            assert_eq!(get(hung(), path).await.status, status, "{path}");
        }
    }
}
