//! The routes below `api/`: JSON in, JSON out. web/src/api.ts has their types.

mod history;
mod keys;
mod leases;
mod logouts;
mod plan_store;
mod plans;
mod session;
mod shares;
mod sockets;
mod space;
mod tokens;
mod top;
mod tree;
mod users;
mod watch;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use http::header::{AUTHORIZATION, CONTENT_TYPE};
use http::request::Parts;
use http::{HeaderValue, Method, StatusCode};
use http_body_util::{BodyExt, LengthLimitError, Limited};
use hyper::body::Body;
use quorate_client::ServerError;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::time::timeout;

use self::plan_store::{PlanStore, Plans};
use self::shares::{Owner, Place, Pool};
use self::sockets::Sockets;
use self::tokens::Tokens;
use crate::error::{Code, Error};
use crate::host::{Host, Visitor};
use crate::{BoxError, Response, json};

/// The maximum number of concurrent requests. Further requests wait. The limit is needed because
/// the requests' JSON does not count towards a member's memory budget.
const REQUESTS_MAX: usize = 16;
/// The share of a user, which is as many requests as a browser sends at once.
const REQUESTS_PER_USER: usize = 6;
/// The share of all requests without a known user together.
const REQUESTS_WITHOUT_USER: usize = 8;
/// The maximum number of concurrent requests for a login or a logout. They have places of their
/// own, so that no other request can keep a user from either.
const LOGINS_MAX: usize = 8;
/// The maximum body size of such a request, which is read before it gets a place.
const LOGIN_BODY_MAX: usize = 16 << 10;
/// The maximum body size. It fits a base64 value of 3 MiB, twice the default of
/// `--max-request-bytes`.
const BODY_MAX: usize = 4 << 20;
/// The timeout for a request to get a slot, and then again to send its body.
const WAIT_MAX: Duration = Duration::from_secs(10);

/// The maximum number of concurrent gRPC calls per request.
const CALLS_AT_ONCE: usize = 8;

/// Under `local/`, these routes use serializable reads, which need no quorum.
const LOCAL_ROUTES: [&str; 3] = ["ls", "search", "get"];

pub struct Api {
    host: Arc<dyn Host>,
    tokens: Tokens,
    requests: Pool,
    logins: Pool,
    sockets: Arc<Sockets>,
    plans: PlanStore,
}

type Reply<'a> = BoxFuture<'a, Result<Response, Error>>;

impl Api {
    pub fn new(host: Arc<dyn Host>) -> Self {
        Api {
            host,
            tokens: Tokens::new(),
            requests: Pool::new(REQUESTS_MAX, |owner| match owner {
                Owner::User(_) => REQUESTS_PER_USER,
                _ => REQUESTS_WITHOUT_USER,
            }),
            logins: Pool::new(LOGINS_MAX, |_| LOGINS_MAX),
            sockets: Arc::default(),
            plans: PlanStore::default(),
        }
    }

    pub fn upgrade(&self, head: Parts) -> Result<Response, Error> {
        watch::upgrade(self.host.clone(), self.tokens.clone(), self.sockets.clone(), head)
    }

    pub async fn call<B>(&self, route: &str, head: Parts, body: B) -> Result<Response, Error>
    where
        B: Body<Data = Bytes> + Send,
        B::Error: Into<BoxError>,
    {
        check_form(&head)?;
        let token = head.headers.get(AUTHORIZATION).and_then(bearer);
        let (mut visitor, owner) = self.tokens.visitor(&*self.host, &head, token)?;
        // This calls no cluster, and must not wait behind logins that do.
        if route == "logout" {
            self.tokens.log_out(&visitor, &owner);
            return Ok(json::response(StatusCode::OK, &serde_json::json!({})));
        }
        let is_login = route == "login" || (route == "session" && owner == Owner::Nobody);
        let (_place, body) = if is_login {
            let body = read(body, LOGIN_BODY_MAX).await?;
            (place(&self.logins, &Owner::Nobody).await?, body)
        } else {
            // Even a request without credentials can hold its place, by sending its body slowly.
            let sender = if owner == Owner::Nobody { &Owner::Unnamed } else { &owner };
            (place(&self.requests, sender).await?, read(body, BODY_MAX).await?)
        };
        let local = route.strip_prefix("local/").filter(|route| LOCAL_ROUTES.contains(route));
        visitor.access.serializable = local.is_some();
        let plans = self.plans.of(owner);
        let reply = match route {
            "login" => run(&body, |request| {
                session::login(&self.tokens, self.host.login_client(&head), request)
            }),
            _ => dispatch(local.unwrap_or(route), &plans, &visitor, &body),
        };
        match reply?.await {
            // A write explains its own errors, because they say whether it may have been applied.
            Err(error) if matches!(route, "put" | "delete") => Err(with_cause(error)),
            Err(error) => {
                let error = if route == "login" { error } else { with_cause(error) };
                Err(quorate_health::leader::explain(&visitor.access, error).await)
            }
            reply => reply,
        }
    }
}

/// Outside of a login, only the password with which the command was started can be wrong.
fn with_cause(error: Error) -> Error {
    match error.is(ServerError::AuthFailed) {
        true => error.hint(
            "The password that `quorate console` was started with is no longer valid. Log in \
             here, or start the command again.",
        ),
        false => error,
    }
}

async fn place(pool: &Pool, owner: &Owner) -> Result<Place, Error> {
    timeout(WAIT_MAX, pool.take(owner)).await.map_err(|_| {
        Error::new(Code::Unavailable, "the console is busy with other requests").hint("Try again.")
    })
}

fn dispatch<'a>(
    route: &str,
    store: &'a Plans,
    visitor: &'a Visitor,
    body: &[u8],
) -> Result<Reply<'a>, Error> {
    match route {
        "session" => run(body, |request| session::session(visitor, request)),
        "cluster" => run(body, |json::Empty {}| quorate_health::overview(&visitor.access)),
        "top" => run(body, |request| top::top(&visitor.access, request)),
        "limits" => run(body, |json::Empty {}| quorate_health::limits::overview(&visitor.access)),
        "ls" => run(body, |request| tree::ls(visitor, request)),
        "search" => run(body, |request| tree::search(visitor, request)),
        "du" => run(body, |request| space::du(visitor, request)),
        "get" => run(body, |request| keys::get(visitor, request)),
        "put" => run(body, |request| keys::put(visitor, request)),
        "delete" => run(body, |request| keys::delete(visitor, request)),
        "leases" => run(body, |request| leases::list(visitor, request)),
        "lease" => run(body, |request| leases::one(visitor, request)),
        "users" => run(body, |json::Empty {}| users::list(visitor)),
        "history" => run(body, |request| history::history(visitor, request)),
        "diff" => run(body, |request| history::diff(visitor, request)),
        "revision" => run(body, |request| history::revision(visitor, request)),
        "revert/plan" => run(body, |request| plans::revert(store, visitor, request)),
        "undo/plan" => run(body, |request| plans::undo(store, visitor, request)),
        "plan/steps" => run(body, |request| plans::steps(store, visitor, request)),
        "plan/values" => run(body, |request| plans::values(store, visitor, request)),
        "plan/unmark" => run(body, |request| plans::unmark(store, visitor, request)),
        "plan/apply" => run(body, |request| plans::apply(store, visitor, request)),
        "plan/drop" => run(body, |request| plans::forget(store, visitor, request)),
        "backup/get" => run(body, |request| history::backup_get(visitor, request)),
        _ => Err(Error::new(Code::NotFound, "the console's API has no such route")),
    }
}

fn run<'a, Q: DeserializeOwned, R: Serialize, F>(
    body: &[u8],
    handler: impl FnOnce(Q) -> F,
) -> Result<Reply<'a>, Error>
where
    F: Future<Output = Result<R, Error>> + Send + 'a,
{
    let work = handler(serde_json::from_slice(body).map_err(Error::invalid)?);
    Ok(work.map(|reply| Ok(json::response(StatusCode::OK, &reply?))).boxed())
}

/// Requires a POST with a JSON body. A browser sends that cross-site only after a CORS preflight,
/// which the console never grants.
fn check_form(head: &Parts) -> Result<(), Error> {
    if head.method != Method::POST {
        return Err(Error::invalid("the API takes POST").status(StatusCode::METHOD_NOT_ALLOWED));
    }
    let given = head.headers.get(CONTENT_TYPE).and_then(|value| value.to_str().ok());
    let essence = given.and_then(|given| given.split(';').next()).unwrap_or_default();
    if !essence.trim().eq_ignore_ascii_case("application/json") {
        let error = Error::invalid("the API takes Content-Type: application/json");
        return Err(error.status(StatusCode::UNSUPPORTED_MEDIA_TYPE));
    }
    Ok(())
}

/// Returns the bearer token. Other schemes are ignored, because they are meant for a reverse proxy.
fn bearer(authorization: &HeaderValue) -> Option<&str> {
    let (scheme, token) = authorization.to_str().ok()?.split_once(' ')?;
    scheme.eq_ignore_ascii_case("Bearer").then_some(token)
}

async fn read<B>(body: B, max: usize) -> Result<Bytes, Error>
where
    B: Body<Data = Bytes>,
    B::Error: Into<BoxError>,
{
    let too_long = || {
        match max {
            BODY_MAX => Error::invalid(format!("the request is longer than {} MiB", max >> 20))
                .hint("Write such a value with `quorate ctl put`."),
            _ => Error::invalid(format!("the login is longer than {} KiB", max >> 10)),
        }
        .status(StatusCode::PAYLOAD_TOO_LARGE)
    };
    if body.size_hint().lower() > max as u64 {
        return Err(too_long());
    }
    match timeout(WAIT_MAX, Limited::new(body, max).collect()).await {
        Ok(Ok(whole)) => Ok(whole.to_bytes()),
        Ok(Err(error)) if error.is::<LengthLimitError>() => Err(too_long()),
        Ok(Err(error)) => Err(Error::invalid(format!("cannot read the request: {error}"))),
        Err(_) => Err(Error::invalid("the request's body has not come in time")
            .status(StatusCode::REQUEST_TIMEOUT)),
    }
}
