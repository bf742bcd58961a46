//! A v2 discovery service, through which the members of other clusters find each other.
//!
//! | request | response |
//! | --- | --- |
//! | `/new?size=3`, with any method | the URL of a new token for three members |
//! | `/TOKEN`, `/TOKEN/...` | the v2 API's response for `/v2/keys/_etcd/registry/TOKEN`, `/v2/keys/_etcd/registry/TOKEN/...` |
//!
//! An unused token expires. The first write below a token makes it permanent.

use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::response::Response;
use axum::routing::any;
use http::header::CONTENT_TYPE;
use http::{HeaderValue, Method, StatusCode, Uri};
use tower::Service as _;

use super::SuppressEvents;
use crate::admission::client_of;
use crate::api::http::pages::query_values;
use crate::api::http::response::{PLAIN_TEXT, method_not_allowed, not_found, page, text_error};

const REGISTRY: &str = "/v2/keys/_etcd/registry";
/// The default size of a new cluster.
const SIZE: u32 = 3;
/// The maximum size of a new cluster. More members do not make a cluster safer, only slower. etcd's
/// documentation advises at most seven.
const SIZE_MAX: u32 = 99;
/// Seconds after which an unused token expires.
const UNUSED_S: u32 = 24 * 3600;

#[derive(Clone)]
struct Service {
    /// The URL at which members reach this service, without a trailing slash.
    url: Arc<str>,
    /// The v2 API, which stores the tokens.
    v2: Router,
}

/// Serves `/new` and the paths of tokens. `url` is the address of the service for the members of
/// other clusters, and `v2` is the router of the v2 API.
pub fn router(url: &str, v2: Router) -> Router {
    Router::new()
        .route("/new", any(create))
        .route("/{token}", any(forward))
        .route("/{token}/{*rest}", any(forward))
        .with_state(Service { url: url.trim_end_matches('/').into(), v2 })
}

/// Parses the `size` parameter of a request for a new token.
fn size(uri: &Uri) -> Result<u32, String> {
    let Some(text) = query_values(uri, "size").into_iter().next() else { return Ok(SIZE) };
    match text.parse() {
        Ok(size @ 1..=SIZE_MAX) => Ok(size),
        _ => Err(format!("size {text:?}: want a number of members from 1 to {SIZE_MAX}")),
    }
}

/// Maps `/TOKEN/...` to the token and the corresponding v2 API path. Returns `None` if `path` does
/// not start with a well-formed token.
fn registered(path: &str) -> Option<(String, String)> {
    let path = path.strip_prefix('/')?;
    let token = path.split('/').next()?;
    let is_digit = |byte: u8| matches!(byte, b'0'..=b'9' | b'a'..=b'f');
    let is_token = token.len() == 32 && token.bytes().all(is_digit);
    is_token.then(|| (token.to_owned(), format!("{REGISTRY}/{path}")))
}

async fn create(State(service): State<Service>, request: Request) -> Response {
    let size = match size(request.uri()) {
        Ok(size) => size,
        Err(why) => return text_error(StatusCode::BAD_REQUEST, &why),
    };
    let mut random = [0; 16];
    if getrandom::fill(&mut random).is_err() {
        return text_error(StatusCode::INTERNAL_SERVER_ERROR, "no random numbers");
    }
    let token = format!("{:032x}", u128::from_be_bytes(random));
    for (path, form) in [
        (format!("{REGISTRY}/{token}?dir=true&prevExist=false"), format!("ttl={UNUSED_S}")),
        (format!("{REGISTRY}/{token}/_config/size?prevExist=false"), format!("value={size}")),
    ] {
        let write = put(&path, form, &request);
        let answer = service.ask(write).await;
        if !answer.status().is_success() {
            return answer;
        }
    }
    page(StatusCode::OK, PLAIN_TEXT, format!("{}/{token}", service.url))
}

async fn forward(State(service): State<Service>, mut request: Request) -> Response {
    let Some((token, mut path)) = registered(request.uri().path()) else {
        return not_found().await;
    };
    match *request.method() {
        Method::GET | Method::HEAD | Method::DELETE => {}
        Method::PUT => {
            // A write shows that the token is in use, so remove its TTL. `prevExist` keeps an
            // expired token from being recreated without its size. The event is suppressed, because
            // waiting etcd members would mistake it for a new member.
            let path = format!("{REGISTRY}/{token}?dir=true&prevExist=true");
            let mut keep = put(&path, String::new(), &request);
            keep.extensions_mut().insert(SuppressEvents);
            let answer = service.ask(keep).await;
            if !answer.status().is_success() {
                return answer;
            }
        }
        _ => return method_not_allowed("HEAD,GET,PUT,DELETE"),
    }
    if let Some(query) = request.uri().query() {
        path = format!("{path}?{query}");
    }
    match path.parse() {
        Ok(uri) => *request.uri_mut() = uri,
        Err(_) => return text_error(StatusCode::BAD_REQUEST, "400 Bad Request"),
    }
    service.ask(request).await
}

/// Builds a PUT request on behalf of the client that sent `origin`.
fn put(path: &str, form: String, origin: &Request) -> Request {
    let mut request = Request::new(Body::from(form));
    request.extensions_mut().insert(client_of(origin.extensions()));
    *request.method_mut() = Method::PUT;
    *request.uri_mut() = path.parse().expect("the paths of tokens are valid");
    let form = HeaderValue::from_static("application/x-www-form-urlencoded");
    request.headers_mut().insert(CONTENT_TYPE, form);
    request
}

impl Service {
    async fn ask(&self, request: Request) -> Response {
        let answer = self.v2.clone().call(request).await;
        answer.unwrap_or_else(|never| match never {})
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use http_body_util::BodyExt;

    use super::*;
    use crate::api::http::test_support::{Answer, TEXT, send};

    type Asked = Arc<Mutex<Vec<String>>>;

    /// Returns a service on top of a fake v2 API, which records all requests and responds with
    /// `status`.
    fn service(status: u16) -> (Router, Asked) {
        let asked = Asked::default();
        let kept = asked.clone();
        let v2 = Router::new().fallback(move |request: Request| {
            let kept = kept.clone();
            async move {
                let (parts, body) = request.into_parts();
                let body = body.collect().await.unwrap().to_bytes();
                let body = String::from_utf8_lossy(&body).into_owned();
                let unseen =
                    if parts.extensions.get::<SuppressEvents>().is_some() { "unseen" } else { "" };
                let asked = format!("{} {} {body}{unseen}", parts.method, parts.uri);
                kept.lock().unwrap().push(asked);
                page(StatusCode::from_u16(status).unwrap(), PLAIN_TEXT, "from the tree")
            }
        });
        (router("https://find.test/", v2), asked)
    }

    async fn ask(status: u16, method: &str, path: &str) -> (Answer, Vec<String>) {
        let (router, asked) = service(status);
        let answer = send(router, Request::builder().method(method).uri(path)).await;
        let asked = asked.lock().unwrap().clone();
        (answer, asked)
    }

    #[tokio::test]
    async fn a_new_token_has_a_size_and_expires_unless_it_is_used() {
        let (answer, asked) = ask(201, "GET", "/new?size=5").await;
        let token = answer.text().strip_prefix("https://find.test/").unwrap();
        assert_eq!((answer.status, token.len()), (200, 32));
        assert_eq!(
            asked,
            [
                format!("PUT {REGISTRY}/{token}?dir=true&prevExist=false ttl=86400"),
                format!("PUT {REGISTRY}/{token}/_config/size?prevExist=false value=5"),
            ]
        );
        let (second, asked) = ask(201, "POST", "/new").await;
        assert_ne!(second.text(), answer.text());
        assert!(asked[1].ends_with(" value=3"), "{asked:?}");
        for wrong in ["0", "-1", "x", "100", ""] {
            let (answer, asked) = ask(201, "GET", &format!("/new?size={wrong}")).await;
            assert_eq!((answer.status, asked.len()), (400, 0), "{wrong}");
        }
        let (answer, _) = ask(500, "GET", "/new").await;
        assert_eq!((answer.status, answer.text()), (500, "from the tree"));
    }

    #[tokio::test]
    async fn requests_of_members_go_to_the_tree_and_the_first_write_keeps_the_token() {
        let token = "0123456789abcdef0123456789abcdef";
        let (answer, asked) = ask(200, "GET", &format!("/{token}/_config/size?quorum=false")).await;
        assert_eq!(answer.text(), "from the tree");
        assert_eq!(asked, [format!("GET {REGISTRY}/{token}/_config/size?quorum=false ")]);
        let (_, asked) = ask(200, "PUT", &format!("/{token}/ab?prevExist=false")).await;
        let kept = format!("PUT {REGISTRY}/{token}?dir=true&prevExist=true unseen");
        assert_eq!(asked, [kept.clone(), format!("PUT {REGISTRY}/{token}/ab?prevExist=false ")]);
        let (answer, asked) = ask(404, "PUT", &format!("/{token}/ab")).await;
        assert_eq!((answer.status, asked), (404, vec![kept]), "it has expired");
        assert_eq!(ask(200, "POST", &format!("/{token}")).await.0.status, 405);
    }

    #[tokio::test]
    async fn other_paths_are_not_found() {
        for path in ["/0123", "/0123456789ABCDEF0123456789ABCDEF", "/keys/a"] {
            let (answer, asked) = ask(200, "GET", path).await;
            assert_eq!(answer.seen(), (404, TEXT, true, "404 page not found\n"), "{path}");
            assert!(asked.is_empty());
        }
    }
}
