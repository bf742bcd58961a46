//! Middleware for every HTTP request on a client port, ahead of the pages and the JSON gateway: the
//! check of [`Sites`], and path rewriting. gRPC requests bypass it. The peer port checks too.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::middleware::{self, Next};
use axum::response::Response;
use http::{Method, StatusCode, Uri};
use http_body_util::BodyExt;
use quorate_config::Url;
use quorate_net::sites::{Refusal, Sites};

use super::audit::Denial;
use super::pages::PageSource;
use super::response::text_error;
use crate::auth::identity::ClientCert;
use crate::member::Member;
use crate::socket::OverTls;

/// The rules of a client port.
pub struct ClientRules {
    sites: Sites,
    member: Arc<dyn PageSource>,
}

impl ClientRules {
    pub fn new(sites: Sites, member: Arc<dyn PageSource>) -> Self {
        ClientRules { sites, member }
    }

    /// Wraps `router`, which then gets only requests that pass the rules. Paths below `/v3beta/`
    /// are rewritten to `/v3/`.
    pub fn guard(self, router: Router) -> Router {
        // As a fallback service, `router` sees the rewritten path. A layer on `router` itself would
        // run after the route is chosen.
        Router::new()
            .fallback_service(router)
            .layer(middleware::from_fn_with_state(Arc::new(self), pass))
    }
}

/// Wraps the router of a peer port, whose streams carry every change. Peers dial the URLs that the
/// cluster has stored, so their names count beside the configured ones in `sites`.
pub fn guard_peers(router: Router, sites: Sites, member: Arc<Member>) -> Router {
    router.layer(middleware::from_fn_with_state(Arc::new((sites, member)), pass_peer))
}

async fn pass_peer(
    State(rules): State<Arc<(Sites, Arc<Member>)>>,
    request: Request,
    next: Next,
) -> Response {
    let (sites, member) = &*rules;
    let is_stored = |name: &str| {
        let now = member.now();
        let urls = now.members.get(member.id()).into_iter().flat_map(|own| &own.peer_urls);
        urls.filter_map(|url| Url::parse(url).ok())
            .any(|url| url.host_name().eq_ignore_ascii_case(name))
    };
    match sites.admit(&request, is_tls(&request)) {
        Ok(_) => next.run(request).await,
        Err(Refusal::Host(name)) if is_stored(&name) => next.run(request).await,
        Err(refusal) => {
            let text = "the peer port answers only members that dial a peer URL of this member";
            tracing::warn!(host = ?request.headers().get(http::header::HOST), "{text}");
            text_error(refusal.status(), text)
        }
    }
}

fn is_tls(request: &Request) -> bool {
    request.extensions().get::<OverTls>().is_some()
}

async fn pass(State(rules): State<Arc<ClientRules>>, mut request: Request, next: Next) -> Response {
    if let Some(uri) = renamed(request.uri()) {
        *request.uri_mut() = uri;
    }
    let admitted = match rules.sites.admit(&request, is_tls(&request)) {
        Ok(admitted) => admitted,
        Err(refusal) => {
            refusal.log();
            hear_out(request.into_body()).await;
            return denied(text_error(refusal.status(), &refusal.to_string()), refusal.reason());
        }
    };
    if request.uri().path().starts_with("/v3/")
        && request.extensions().get::<ClientCert>().is_some_and(|c| c.common_name.is_some())
        && rules.member.auth_enabled()
    {
        hear_out(request.into_body()).await;
        let response = text_error(
            StatusCode::BAD_REQUEST,
            "CommonName of client sending a request against gateway will be ignored and not used as expected",
        );
        return denied(response, "the JSON gateway takes no certificate with a Common Name");
    }
    let mut response = if request.method() == Method::OPTIONS {
        Response::new(Body::empty())
    } else {
        next.run(request).await
    };
    admitted.mark(response.headers_mut());
    response
}

fn denied(mut response: Response, reason: &'static str) -> Response {
    response.extensions_mut().insert(Denial(reason));
    response
}

/// The size and time limits for draining the body of a rejected request.
const REFUSED_BODY_MAX: usize = 64 * 1024;
const REFUSED_BODY_WAIT: Duration = Duration::from_secs(1);

/// Drains the body of a request that is rejected because of its headers. Responding on an HTTP/2
/// stream before its body is read resets the stream, and a client that is still sending would
/// report the reset instead of the response.
async fn hear_out(mut body: Body) {
    let read = async {
        let mut left = REFUSED_BODY_MAX;
        while let Some(Ok(frame)) = body.frame().await {
            match left.checked_sub(frame.data_ref().map_or(0, |data| data.len())) {
                Some(less) => left = less,
                None => return,
            }
        }
    };
    // A client that never finishes its body still gets the response.
    tokio::time::timeout(REFUSED_BODY_WAIT, read).await.ok();
}

/// Rewrites a path below `/v3beta/` to `/v3/`. Returns `None` for other paths.
fn renamed(uri: &Uri) -> Option<Uri> {
    let rest = uri.path_and_query()?.as_str().strip_prefix("/v3beta/")?;
    let mut parts = uri.clone().into_parts();
    parts.path_and_query = Some(format!("/v3/{rest}").parse().ok()?);
    Uri::from_parts(parts).ok()
}

#[cfg(test)]
mod tests {
    use axum::routing::any;
    use tower::Service;

    use super::super::pages::client_router;
    use super::super::test_support::{Fake, TEXT, leaked, send};
    use super::*;

    fn guarded(hosts: &[&str], origins: &[&str], auth: bool) -> Router {
        let member: Arc<dyn PageSource> = Arc::new(Fake { auth, ..Fake::default() });
        let echo = any(|uri: Uri| async move { uri.to_string() });
        let router = client_router(member.clone(), leaked()).route("/v3/{*rest}", echo);
        ClientRules::new(Sites::new(origins, hosts, &[]), member).guard(router)
    }

    #[tokio::test]
    async fn hosts_off_the_list_are_misdirected_in_plaintext_only() {
        let cases = [
            (&["a.example", "::1"][..], "a.example", true, 200),
            (&["a.example", "::1"], "a.example:2379", true, 200),
            (&["a.example", "::1"], "[::1]:2379", true, 200),
            (&["a.example", "::1"], "[::1]", true, 200),
            (&["a.example", "::1"], "evil.example", true, 421),
            (&["a.example", "::1"], "A.example", true, 200),
            (&["a.example", "::1"], "evil.example", false, 200),
            (&["*"], "evil.example", true, 200),
            (&[], "evil.example", true, 200),
        ];
        for (hosts, host, plaintext, status) in cases {
            let router = guarded(hosts, &[], false);
            let mut request = Request::get("/version").header("host", host);
            if !plaintext {
                request = request.extension(OverTls);
            }
            let answer = send(router, request).await;
            assert_eq!(answer.status, status, "{host} of {hosts:?}");
            if status == 421 {
                assert_eq!(answer.header("content-type"), TEXT);
                assert!(answer.text().contains("CVE-2018-5702") && answer.text().contains(host));
            }
        }
        // In HTTP/2 and in absolute-form requests, the host in the URI counts. The second request
        // names no host at all.
        let router = guarded(&["a.example"], &[], false);
        let request = Request::get("http://a.example:80/version").header("host", "evil.example");
        assert_eq!(send(router.clone(), request).await.status, 200);
        assert_eq!(send(router, Request::get("/version")).await.status, 421);
    }

    #[tokio::test]
    async fn origins_allowed_are_told_so() {
        let cases = [
            (&[][..], None, None),
            (&["*"], Some("http://b"), Some("*")),
            (&["http://a", "http://b"], Some("http://b"), Some("http://b")),
            (&["http://a"], None, None),
        ];
        for (origins, origin, allowed) in cases {
            for method in ["GET", "OPTIONS"] {
                let mut request = Request::builder().method(method).uri("/version");
                if let Some(origin) = origin {
                    request = request.header("origin", origin);
                }
                let answer = send(guarded(&[], origins, false), request).await;
                assert_eq!(answer.status, 200);
                assert_eq!(answer.body.is_empty(), method == "OPTIONS");
                assert_eq!(answer.header("access-control-allow-origin"), allowed, "{origins:?}");
                let [methods, headers] = ["methods", "headers"].map(|n| {
                    answer.header(&format!("access-control-allow-{n}")).map(str::to_owned)
                });
                let is_allowed = allowed.is_some();
                assert_eq!(methods, is_allowed.then(|| "POST, GET, OPTIONS, PUT, DELETE".into()));
                assert_eq!(
                    headers,
                    is_allowed.then(|| "accept, content-type, authorization".into())
                );
            }
        }
    }

    #[tokio::test]
    async fn other_origins_reach_no_route() {
        for origins in [&[][..], &["http://a"]] {
            for method in ["POST", "OPTIONS"] {
                let request = Request::builder().method(method).uri("/v3beta/kv/put");
                let request = request.header("origin", "http://b");
                let answer = send(guarded(&[], origins, false), request).await;
                assert_eq!(answer.status, 403);
                assert_eq!(answer.header("access-control-allow-origin"), None);
                assert!(answer.text().contains("http://b") && answer.text().contains("--cors"));
            }
        }
    }

    #[tokio::test]
    async fn options_are_answered_even_for_unknown_paths() {
        let request = Request::builder().method("OPTIONS").uri("/nope");
        let answer = send(guarded(&[], &[], false), request).await;
        assert_eq!((answer.status, answer.text()), (200, ""));
    }

    #[tokio::test]
    async fn old_gateway_paths_are_renamed_once() {
        for (path, seen) in [
            ("/v3beta/kv/range?a=b", "/v3/kv/range?a=b"),
            ("/v3beta/v3beta/x", "/v3/v3beta/x"),
            ("/v3/kv/put", "/v3/kv/put"),
        ] {
            assert_eq!(send(guarded(&[], &[], false), Request::post(path)).await.text(), seen);
        }
        for path in ["/v3alpha/kv/range", "/v3beta"] {
            let answer = send(guarded(&[], &[], false), Request::post(path)).await;
            assert_eq!(answer.status, 404, "{path}");
        }
    }

    #[tokio::test]
    async fn a_certificate_with_a_name_cannot_use_the_gateway_once_auth_is_on() {
        let cases = [
            (true, "/v3/kv/range", "root", 400),
            (true, "/v3beta/kv/range", "root", 400),
            (true, "/v3/kv/range", "", 200),
            (true, "/version", "root", 200),
            (false, "/v3/kv/range", "root", 200),
        ];
        for (auth, path, name, status) in cases {
            let common_name = Some(name.to_owned()).filter(|name| !name.is_empty());
            let request =
                Request::get(path).extension(OverTls).extension(ClientCert { common_name });
            let answer = send(guarded(&[], &[], auth), request).await;
            assert_eq!(answer.status, status, "{path} by {name:?}, auth {auth}");
            if status == 400 {
                assert!(answer.text().starts_with("CommonName of client sending a request"));
            }
        }
    }

    fn refused_for_their_heads(body: impl Fn() -> Body) -> [(Request, u16); 2] {
        let named = ClientCert { common_name: Some("root".to_owned()) };
        let turned_away = Request::post("/v3/kv/range").extension(OverTls).extension(named);
        let misdirected = Request::post("/v3/kv/range").header("host", "evil.example");
        [(turned_away.body(body()).unwrap(), 400), (misdirected.body(body()).unwrap(), 421)]
    }

    #[tokio::test]
    async fn who_is_refused_for_the_head_of_a_request_may_finish_it() {
        let senders = std::cell::RefCell::new(Vec::new());
        let body = || {
            let (sender, pieces) = tokio::sync::mpsc::unbounded_channel::<&str>();
            senders.borrow_mut().push(sender);
            Body::from_stream(tokio_stream::StreamExt::map(
                tokio_stream::wrappers::UnboundedReceiverStream::new(pieces),
                Ok::<_, std::io::Error>,
            ))
        };
        for (request, status) in refused_for_their_heads(body) {
            let sender = senders.borrow_mut().remove(0);
            let mut router = guarded(&["a.example"], &[], true);
            let mut answer = std::pin::pin!(router.call(request));
            sender.send("{").unwrap();
            let mut context = std::task::Context::from_waker(std::task::Waker::noop());
            assert!(answer.as_mut().poll(&mut context).is_pending(), "{status}");
            sender.send("}").unwrap();
            drop(sender);
            assert_eq!(answer.await.unwrap().status().as_u16(), status);
        }
    }

    #[tokio::test]
    async fn who_is_refused_for_the_head_of_a_request_need_not_finish_it() {
        use futures_util::stream::{self, StreamExt};
        use std::sync::atomic::{AtomicUsize, Ordering};
        let read = Arc::new(AtomicUsize::new(0));
        let endless = || {
            let read = read.clone();
            Body::from_stream(stream::repeat([0; 1024].to_vec()).map(move |piece| {
                read.fetch_add(piece.len(), Ordering::Relaxed);
                Ok::<_, std::io::Error>(piece)
            }))
        };
        for (request, status) in refused_for_their_heads(endless) {
            let answer = guarded(&["a.example"], &[], true).call(request).await.unwrap();
            assert_eq!(answer.status().as_u16(), status);
            assert_eq!(read.swap(0, Ordering::Relaxed), REFUSED_BODY_MAX + 1024);
        }
        let silent = || Body::from_stream(stream::pending::<Result<Vec<u8>, std::io::Error>>());
        for (request, status) in refused_for_their_heads(silent) {
            let answer = guarded(&["a.example"], &[], true).call(request).await.unwrap();
            assert_eq!(answer.status().as_u16(), status);
        }
    }
}
