//! The plain HTTP pages about this member: version, metrics, debug variables, and the health
//! endpoints (docs/internals/etcd/operations.md, "HTTP pages").
//!
//! All futures here are `Send` and none is spawned, so the routers work on any runtime, including a
//! single-threaded one.

use std::future::Future;
use std::io::Write as _;
use std::pin::Pin;
use std::sync::Arc;

use axum::Router;
use axum::extract::{Request, State};
use axum::response::Response;
use axum::routing::any;
use http::header::{ACCEPT_ENCODING, CONTENT_ENCODING};
use http::{HeaderMap, HeaderValue, Method, StatusCode, Uri};
use quorate_core::types::MemberId;
use quorate_proto::etcdserverpb::AlarmType;
use quorate_telemetry::metrics::{Metrics, OpenFiles, resident_bytes};

use super::health;
use super::response::{json_string, method_not_allowed, not_found, page};

/// The member that the pages describe.
pub trait PageSource: Send + Sync {
    /// Returns the etcd release whose behaviour this server reproduces, such as `3.7.1`.
    fn server_version(&self) -> String;

    /// Returns the cluster version, such as `3.7.0`, or `None` until the cluster has decided on
    /// one.
    fn cluster_version(&self) -> Option<String>;

    /// Returns the version of the storage schema, such as `3.7.0`, or `None` until it is known.
    fn storage_version(&self) -> Option<String>;

    /// The active alarms of all members.
    fn alarms(&self) -> Vec<AlarmType>;

    /// The leader that this member knows of.
    fn leader(&self) -> Option<MemberId>;

    fn is_learner(&self) -> bool;

    /// Whether the member has found damage, and is not repaired yet.
    fn is_damaged(&self) -> bool {
        false
    }

    /// Whether users and roles are enforced.
    fn auth_enabled(&self) -> bool;

    /// Reads a single key without its value, as root. Reads locally if `serializable`, and
    /// otherwise after a read-index round. Completes within the request timeout. The error text is
    /// shown unchanged.
    fn read(&self, serializable: bool) -> ReadFuture;

    /// Waits until everything appended to the WAL so far is on disk. Fails as soon as the disk is
    /// known to be stalled.
    fn log_disk(&self) -> ReadFuture;

    /// The object `raft.status` of `/debug/vars`: id, term, vote, commit, lead, raftState, applied,
    /// progress (id → match, next, state; on a leader), leadtransferee. IDs are hex strings.
    fn raft_status(&self) -> serde_json::Value;
}

/// The future that [`PageSource::read`] returns.
pub type ReadFuture = Pin<Box<dyn Future<Output = Result<(), String>> + Send>>;

/// The state that the page handlers share.
#[derive(Clone)]
pub(super) struct Subject {
    pub(super) member: Arc<dyn PageSource>,
    pub(super) metrics: &'static Metrics,
}

/// Serves `/version`, `/debug/vars` and the pages of [`metrics_router`]. Other paths get 404. The
/// caller merges this router with the other routes of a client port, and wraps the result in
/// [`super::rules::ClientRules::guard`].
pub fn client_router(member: Arc<dyn PageSource>, metrics: &'static Metrics) -> Router {
    let subject = Subject { member: member.clone(), metrics };
    Router::new()
        .route("/version", any(version))
        .route("/debug/vars", any(variables))
        .with_state(subject)
        .merge(metrics_router(member, metrics))
}

/// Serves the pages of a `--listen-metrics-urls` port: `/metrics`, `/health`, `/livez` and
/// `/readyz`. Other paths get 404.
pub fn metrics_router(member: Arc<dyn PageSource>, metrics: &'static Metrics) -> Router {
    let router = Router::new().route("/metrics", any(scrape)).merge(health::routes());
    router.fallback(not_found).with_state(Subject { member, metrics })
}

/// Returns the program's name and arguments, without their secrets.
pub(super) fn command_line() -> Vec<String> {
    let args = std::env::args_os().map(|arg| arg.to_string_lossy().into_owned());
    quorate_config::flags::shown_args(&Vec::from_iter(args))
}

async fn version(State(Subject { member, .. }): State<Subject>, request: Request) -> Response {
    version_page(&*member, &member.server_version(), request.method())
}

/// Renders `/version`, which the peer port also serves.
pub fn version_page(member: &dyn PageSource, server: &str, method: &Method) -> Response {
    if method != Method::GET {
        return method_not_allowed("GET");
    }
    let cluster = member.cluster_version();
    let storage = member.storage_version();
    let body = format!(
        "{{\"etcdserver\":{},\"etcdcluster\":{},\"storage\":{}}}",
        json_string(server),
        json_string(cluster.as_deref().unwrap_or("not_decided")),
        json_string(storage.as_deref().unwrap_or("unknown")),
    );
    page(StatusCode::OK, HeaderValue::from_static("application/json"), body)
}

async fn scrape(State(Subject { metrics, .. }): State<Subject>, headers: HeaderMap) -> Response {
    metrics.scrapes_in_flight.increment(1);
    let body = metrics.render();
    metrics.scrapes_in_flight.decrement(1);
    metrics.scrapes.with(&["200"]).increment(1);
    let content_type = HeaderValue::from_static("text/plain; version=0.0.4; charset=utf-8");
    if !accepts_gzip(&headers) {
        return page(StatusCode::OK, content_type, body);
    }
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    let packed = encoder.write_all(body.as_bytes()).and_then(|()| encoder.finish());
    let packed = packed.expect("a vector takes every byte");
    let mut response = page(StatusCode::OK, content_type, packed);
    response.headers_mut().insert(CONTENT_ENCODING, HeaderValue::from_static("gzip"));
    response
}

/// Whether the client accepts gzip with a non-zero weight.
fn accepts_gzip(headers: &HeaderMap) -> bool {
    let values = headers.get_all(ACCEPT_ENCODING).iter().filter_map(|v| v.to_str().ok());
    values.flat_map(|v| v.split(',')).any(|coding| {
        let mut parts = coding.split(';').map(str::trim);
        parts.next() == Some("gzip")
            && parts.all(|p| p.strip_prefix("q=").is_none_or(|q| q.parse() != Ok(0.0)))
    })
}

async fn variables(State(Subject { member, .. }): State<Subject>, request: Request) -> Response {
    if request.method() != Method::GET {
        return method_not_allowed("GET");
    }
    // The other fields of `memstats` describe Go's garbage collector, so they are omitted.
    let memory = serde_json::json!({ "Sys": resident_bytes() });
    let limit = OpenFiles::count().map_or(0, |files| files.limit);
    let body = format!(
        "{{\n\"cmdline\": {},\n\"file_descriptor_limit\": {limit},\n\"memstats\": {memory},\n\"raft.status\": {}\n}}\n",
        serde_json::Value::from(command_line()),
        member.raft_status(),
    );
    page(StatusCode::OK, HeaderValue::from_static("application/json; charset=utf-8"), body)
}

/// All values of a query parameter, decoded, in order.
pub fn query_values(uri: &Uri, name: &str) -> Vec<String> {
    let query = uri.query().unwrap_or_default();
    let pairs = form_urlencoded::parse(query.as_bytes());
    pairs.filter(|(key, _)| key == name).map(|(_, value)| value.into_owned()).collect()
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use super::super::test_support::{Fake, TEXT, get, leaked, send};
    use super::*;

    #[tokio::test]
    async fn version_names_three_versions_and_says_what_is_not_known() {
        let answer = get(Fake::default(), "/version").await;
        let body = r#"{"etcdserver":"3.7.1","etcdcluster":"3.7.0","storage":"3.7.0"}"#;
        assert_eq!(answer.seen(), (200, Some("application/json"), false, body));
        let answer = get(Fake { undecided: true, ..Fake::default() }, "/version").await;
        let body = r#"{"etcdserver":"3.7.1","etcdcluster":"not_decided","storage":"unknown"}"#;
        assert_eq!(answer.text(), body);
    }

    #[tokio::test]
    async fn other_methods_are_refused_with_the_one_allowed() {
        let paths = [
            "/version",
            "/health",
            "/livez",
            "/livez/serializable_read",
            "/readyz",
            "/readyz/non_learner",
            "/debug/vars",
        ];
        for path in paths {
            for method in ["POST", "HEAD", "PUT", "DELETE", "OPTIONS"] {
                let router = client_router(Arc::new(Fake::default()), leaked());
                let answer = send(router, Request::builder().method(method).uri(path)).await;
                let body = if method == "HEAD" { "" } else { "Method Not Allowed\n" };
                assert_eq!(answer.seen(), (405, TEXT, true, body), "{method} {path}");
                assert_eq!(answer.header("allow"), Some("GET"), "{path}");
            }
        }
    }

    #[tokio::test]
    async fn unknown_paths_are_not_found() {
        for path in
            ["/", "/nope", "/health/", "/livez/", "/livez/non_learner", "/readyz/x", "/debug"]
        {
            let answer = get(Fake::default(), path).await;
            assert_eq!(answer.seen(), (404, TEXT, true, "404 page not found\n"), "{path}");
        }
        // The metrics port serves fewer pages.
        for path in ["/version", "/debug/vars"] {
            let router = metrics_router(Arc::new(Fake::default()), leaked());
            assert_eq!(send(router, Request::get(path)).await.status, 404, "{path}");
        }
    }

    #[tokio::test]
    async fn metrics_answer_any_method_and_pack_if_asked() {
        let metrics = leaked();
        metrics.mvcc_put.increment(12);
        let router = metrics_router(Arc::new(Fake::default()), metrics);
        let plain = send(router.clone(), Request::post("/metrics")).await;
        let content_type = "text/plain; version=0.0.4; charset=utf-8";
        assert_eq!((plain.status, plain.header("content-type")), (200, Some(content_type)));
        assert_eq!(plain.header("content-encoding"), None);
        assert!(plain.text().contains("\netcd_mvcc_put_total 12\n"));
        assert!(plain.text().contains("\npromhttp_metric_handler_requests_in_flight 1\n"));

        let request = Request::get("/metrics").header("accept-encoding", "br, gzip;q=0.5");
        let packed = send(router.clone(), request).await;
        assert_eq!(packed.header("content-encoding"), Some("gzip"));
        assert_eq!(packed.header("content-type"), Some(content_type));
        assert!(packed.body.len() * 5 < plain.body.len());
        let mut page = String::new();
        let mut reader = flate2::read::GzDecoder::new(packed.body.as_slice());
        reader.read_to_string(&mut page).expect("it is gzip");
        assert!(page.contains("\npromhttp_metric_handler_requests_total{code=\"200\"} 1\n"));

        let request = Request::get("/metrics").header("accept-encoding", "gzip;q=0, identity");
        assert_eq!(send(router, request).await.header("content-encoding"), None);
    }

    #[tokio::test]
    async fn variables_are_one_json_object() {
        let answer = get(Fake::default(), "/debug/vars").await;
        assert_eq!(answer.header("content-type"), Some("application/json; charset=utf-8"));
        let object: serde_json::Value = serde_json::from_slice(&answer.body).expect("it is JSON");
        assert_eq!(object["cmdline"][0], std::env::args().next().unwrap());
        assert_eq!(object["raft.status"]["raftState"], "StateLeader");
        assert!(object["file_descriptor_limit"].as_u64().expect("a number") > 0);
        assert!(object["memstats"]["Sys"].as_u64().expect("a number") > 0);
    }
}
