//! The web console at `/console/` of a client port. The crate `quorate-console` has the page and
//! its API.
//!
//! The console calls this member's gRPC services in-process, with the identity of the visitor's own
//! connection. It never uses the member's certificates.
//!
//! The server's crate does not know the console, so that a change of the console or of `doctor`
//! does not rebuild it.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::response::{IntoResponse, Response};
use axum::routing::any;
use futures_util::future::BoxFuture;
use http::header::{ACCEPT, HOST, LOCATION, VARY};
use http::request::Parts;
use http::uri::Authority;
use http::{HeaderMap, HeaderValue, Method, StatusCode};
use quorate_client::{Client, Dialer, Options, Security};
use quorate_config::Config;
use quorate_console::{Console, ForeignSite, Host, Visitor};
use quorate_health::{Access, Connections, MetricsPage, Mode, Peers, Server};
use quorate_server::admission::memory_budget::Account;
use quorate_server::api::console::connector;
use quorate_server::api::http::audit::Denial;
use quorate_server::api::listener::Services;
use quorate_server::auth::identity::ClientCert;
use quorate_server::socket::{ConnectionScoped, OverTls};
use quorate_telemetry::metrics::Metrics;
use tower::ServiceExt;

const BASE: &str = "/console";
/// How long the overview page waits for a member.
const TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout of each call that the console makes.
const CALL_TIMEOUT: Duration = Duration::from_secs(30);
/// Headers that show that a request came through a reverse proxy.
const PROXIED: [&str; 3] = ["forwarded", "x-forwarded-for", "via"];

/// Adds the console's routes in front of `rest`, which handles all other paths. `--cors` applies
/// only to `rest`.
pub(super) fn mount(config: &Config, services: Arc<Services>, rest: Router) -> Router {
    let console = Arc::new(Console::new(Arc::new(MemberHost::new(config, services))));
    Router::new()
        .route(BASE, any(serve))
        .route("/console/", any(serve))
        .route("/console/{*path}", any(serve))
        .with_state(console)
        .route("/", any(root).with_state(rest.clone()))
        .fallback_service(rest)
}

async fn serve(State(console): State<Arc<Console>>, request: Request) -> Response {
    let path = request.uri().path().strip_prefix(BASE).unwrap_or_default().to_owned();
    let mut response = console.answer(&path, request).await.map(Body::new);
    if response.extensions().get::<ForeignSite>().is_some() {
        response.extensions_mut().insert(Denial("foreign host name or origin"));
    }
    response
}

/// Redirects a browser from `/` to the console. Other clients get the same response as from etcd.
async fn root(State(rest): State<Router>, request: Request) -> Response {
    if matches!(*request.method(), Method::GET | Method::HEAD) && wants_html(request.headers()) {
        return (StatusCode::FOUND, [(LOCATION, "/console/"), (VARY, "Accept")]).into_response();
    }
    rest.oneshot(request).await.into_response()
}

fn wants_html(headers: &HeaderMap) -> bool {
    let lists = headers.get_all(ACCEPT).into_iter().filter_map(|list| list.to_str().ok());
    let mut types = lists.flat_map(|list| list.split([',', ';']));
    types.any(|name| name.trim().eq_ignore_ascii_case("text/html"))
}

struct MemberHost {
    services: Arc<Services>,
    /// The names in `--host-whitelist`, or `None` if it allows all hosts.
    whitelist: Option<BTreeSet<String>>,
    /// This member's known host names: those of its advertised client URLs, the whitelist, and
    /// `localhost`.
    names: BTreeSet<String>,
    /// Whether this member requires client certificates. If so, the other members most likely do
    /// too, and would log a failed handshake each time the console polls them.
    demands_certificates: bool,
    /// Whether a client certificate names the visitor.
    trusts_common_name: bool,
    /// Created on the first visit, because they load the system's CA certificates.
    dialers: OnceLock<(Dialer, Arc<Connections>)>,
}

impl MemberHost {
    fn new(config: &Config, services: Arc<Services>) -> Self {
        let lower = |name: &str| name.to_ascii_lowercase();
        let listed: BTreeSet<_> = config.listen.host_whitelist.iter().map(|it| lower(it)).collect();
        let advertised =
            config.cluster.advertise_client_urls.iter().map(|url| lower(url.host_name()));
        let tls = &config.client_tls;
        MemberHost {
            services,
            names: advertised.chain(listed.iter().cloned()).chain([lower("localhost")]).collect(),
            whitelist: Some(listed).filter(|names| !names.is_empty() && !names.contains("*")),
            demands_certificates: tls.client_cert_auth
                || !tls.trusted_ca_file.as_os_str().is_empty(),
            trusts_common_name: config.console_allow_cert_common_name,
            dialers: OnceLock::new(),
        }
    }

    fn dialers(&self) -> &(Dialer, Arc<Connections>) {
        self.dialers.get_or_init(|| {
            // Use no certificate and no password, so that a visitor cannot gain privileges through
            // the console.
            let options = Options {
                security: Security::default(),
                call_timeout: Some(CALL_TIMEOUT),
                ..Options::default()
            };
            let dialer = Dialer::new(options.clone()).expect("no file is read");
            let connections = Connections::new(options).expect("no file is read");
            (dialer.for_slow_readers(), Arc::new(connections))
        })
    }
}

impl Host for MemberHost {
    /// Checks the host name, to prevent DNS rebinding. Unlike etcd's routes, the console rejects
    /// unknown names by default.
    fn check_name(&self, head: &Parts, name: &Authority) -> Result<(), String> {
        let name = name.host().trim_matches(['[', ']']).to_ascii_lowercase();
        let is_own = match &self.whitelist {
            Some(whitelist) => whitelist.contains(&name),
            None => name.parse::<IpAddr>().is_ok() || name != "*" && self.names.contains(&name),
        };
        // Over TLS, the browser has checked the name against this member's certificate.
        match is_own || self.is_tls(head) {
            true => Ok(()),
            false => {
                Err("Use an advertised client URL, or add this name to --host-whitelist."
                    .to_owned())
            }
        }
    }

    fn is_tls(&self, head: &Parts) -> bool {
        head.extensions.get::<OverTls>().is_some()
    }

    fn visitor(&self, head: &Parts, token: Option<HeaderValue>) -> Visitor {
        let mut connection = head.extensions.clone();
        // A reverse proxy's client certificate does not identify the visitors behind it, and a
        // proxy need not show itself.
        if !self.trusts_common_name || PROXIED.iter().any(|name| head.headers.contains_key(*name)) {
            connection.remove::<ClientCert>();
        }
        let user = connection.get::<ClientCert>().and_then(|cert| cert.common_name.clone());
        let (dialer, connections) = self.dialers();
        let mut dialer = dialer.in_process(connector(self.services.clone(), connection));
        if let Some(token) = &token {
            dialer = dialer.with_token(token.clone());
        }
        let client = Client::new(dialer, vec!["localhost:0".parse().expect("a valid endpoint")]);
        let metrics = MetricsPage::Own(|| Metrics::global().render());
        let is_tls = self.is_tls(head);
        let host = head.headers.get(HOST).and_then(|host| host.to_str().ok());
        let host = head.uri.authority().map(Authority::as_str).or(host).unwrap_or_default();
        let scheme = if is_tls { "https" } else { "http" };
        let access = Access {
            mode: Mode::Member,
            servers: vec![Server { client: client.clone(), metrics }],
            client,
            peers: match self.demands_certificates {
                true => Err(
                    "it asks for a client certificate. Open its own console, or run `quorate console`",
                ),
                false => Ok(Peers { connections: connections.clone(), needs_tls: is_tls }),
            },
            patience: TIMEOUT,
            token,
            user,
            serializable: false,
        };
        Visitor {
            access,
            flags: vec![format!("--endpoints={scheme}://{host}")],
            has_password: false,
            backup: None,
        }
    }

    fn hold_socket(&self, head: &Parts) -> Option<BoxFuture<'static, ()>> {
        let account = head.extensions.get::<Arc<Account>>()?.clone();
        let held = (account.call()?, head.extensions.get::<ConnectionScoped>().cloned());
        let member = self.services.all().access.member.clone();
        Some(Box::pin(async move {
            let _held = held;
            // After the upgrade, the HTTP server no longer manages this connection, so watch for
            // its end here.
            tokio::select! {
                () = member.stopped() => {}
                _ = account.ended() => {}
            }
        }))
    }
}
