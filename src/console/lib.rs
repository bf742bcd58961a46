//! The web console: its page, and the API that the page calls. docs/console.md is the manual.
//!
//! Two [`Host`]s serve the console: `quorate console` ([`standalone`]), and a member. The console
//! has no privileges of its own. It turns each request into v3 API calls with the
//! [`Visitor`]'s credentials, and the cluster authorises them.

#![forbid(unsafe_code)]

mod api;
mod assets;
mod backup;
mod error;
mod guard;
mod host;
mod json;
pub mod standalone;

use std::sync::Arc;

use bytes::Bytes;
use http::header::{CONTENT_TYPE, LOCATION};
use http::request::Parts;
use http::{HeaderValue, Request, StatusCode};
use http_body_util::Full;
use hyper::body::Body;

use api::Api;
pub use backup::{Backup, Replay, Replayed};
pub use error::ForeignSite;
use error::{Code, Error};
pub use host::{Host, Visitor};

pub type Response = http::Response<Full<Bytes>>;
type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// The page and its API.
pub struct Console {
    host: Arc<dyn Host>,
    api: Api,
}

impl Console {
    pub fn new(host: Arc<dyn Host>) -> Self {
        Console { api: Api::new(host.clone()), host }
    }

    /// Handles a request. `path` is what follows the console's base, and begins with a slash unless
    /// it is empty. Dropping the future cancels the request.
    pub async fn answer<B>(&self, path: &str, request: Request<B>) -> Response
    where
        B: Body<Data = Bytes> + Send,
        B::Error: Into<BoxError>,
    {
        let (head, body) = request.into_parts();
        let refusal = if path.starts_with("/api/") { error::as_json } else { error::as_text };
        guard::protected(self.route(path, head, body).await.unwrap_or_else(refusal))
    }

    async fn route<B>(&self, path: &str, head: Parts, body: B) -> Result<Response, Error>
    where
        B: Body<Data = Bytes> + Send,
        B::Error: Into<BoxError>,
    {
        let authority = guard::authority(&head)?;
        self.host.check_name(&head, &authority).map_err(|hint| {
            let message = format!("the console does not answer under the name {authority}");
            Error::new(Code::Forbidden, message).hint(hint)
        })?;
        let Some(route) = path.strip_prefix("/api/") else {
            return match path.strip_prefix('/') {
                Some(file) => assets::serve(&head.method, file),
                None => with_slash(&head),
            };
        };
        guard::check_site(&head, &authority, self.host.is_tls(&head))?;
        match route {
            "watch" => self.api.upgrade(head),
            _ => self.api.call(route, head, body).await,
        }
    }
}

/// Redirects to the base with a trailing slash, because the page's URLs are relative to it.
fn with_slash(head: &Parts) -> Result<Response, Error> {
    let last = head.uri.path().rsplit('/').next().unwrap_or_default();
    let location = HeaderValue::try_from(format!("{last}/")).map_err(Error::invalid)?;
    let mut response = response(StatusCode::FOUND, "text/plain", Bytes::new());
    response.headers_mut().insert(LOCATION, location);
    Ok(response)
}

fn response(status: StatusCode, content_type: &'static str, body: impl Into<Bytes>) -> Response {
    let mut response = Response::new(Full::new(body.into()));
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}
