//! The server of `quorate console`.
//!
//! The server holds its user's credentials, and every account on the machine can reach a loopback
//! port. So it only serves requests under a secret path. A cookie would not be safe, because
//! browsers send it to all ports of a host.

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use aws_lc_rs::constant_time::verify_slices_are_equal;
use futures_util::future::BoxFuture;
use http::request::Parts;
use http::uri::Authority;
use http::{HeaderValue, Request, StatusCode};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use quorate_client::{Endpoint, Options, TlsError, spawn};
use quorate_net::drain_body::DrainOnDrop;
use tokio::net::TcpListener;

use crate::api::user_of_jwt;
use crate::cluster::{Cluster, doctor, leader, limits, settled};
use crate::error::Code;
use crate::{Backup, Connections, Console, Host, Mode, Peers, Response, Visitor, guard};

/// The pause after a failed accept, which usually means that file descriptors have run out.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// The cluster that the command's flags name.
pub struct Target {
    connections: Arc<Connections>,
    endpoints: Vec<Endpoint>,
    user: Option<String>,
    flags: Vec<String>,
    backup: Option<Arc<Backup>>,
}

/// The error when no endpoint returned a member list.
#[derive(Debug)]
pub struct NoSurvey {
    pub message: String,
    pub hint: Option<String>,
    /// Whether the credentials were rejected, in which case retrying does not help.
    pub is_denied: bool,
}

impl Target {
    /// `metrics_urls` serve the metrics of members whose client URLs do not.
    ///
    /// # Errors
    /// If a TLS file is invalid.
    pub fn new(
        options: Options,
        endpoints: Vec<Endpoint>,
        metrics_urls: Vec<Endpoint>,
        backup: Option<Backup>,
    ) -> Result<Self, TlsError> {
        let user = match (&options.credentials, options.headers.get("token")) {
            (Some(credentials), _) => Some(credentials.name().to_owned()),
            (None, Some(token)) => user_of_jwt(token),
            (None, None) => options.security.common_name(),
        };
        let flags = flags(&options, &endpoints);
        let connections = Arc::new(Connections::new(options)?.with_metrics_urls(metrics_urls));
        Ok(Target { connections, endpoints, user, flags, backup: backup.map(Arc::new) })
    }

    /// A client with the credentials of the flags.
    pub fn client(&self) -> quorate_client::Client {
        self.connections.client(None, &self.endpoints)
    }

    /// A client of other endpoints, with the same credentials.
    pub fn client_of(&self, endpoints: &[Endpoint]) -> quorate_client::Client {
        self.connections.client(None, endpoints)
    }

    /// Surveys all members. `patience` is the timeout of each call, and `grace` is how long members
    /// may disagree.
    ///
    /// # Errors
    /// If no endpoint lists the members.
    pub async fn survey(&self, patience: Duration, grace: Duration) -> Result<Cluster, NoSurvey> {
        let found = settled(&Visitor { patience, ..self.visitor(None) }, grace).await;
        found.map(|(_, cluster)| cluster).map_err(no_survey)
    }

    /// Sends `request` to every member. `listing` is the timeout for listing the members, and
    /// `patience` the timeout for each member's response.
    ///
    /// # Errors
    /// If no endpoint lists the members.
    pub async fn ask_all<Q: prost::Message, R: limits::FromMember>(
        &self,
        method: quorate_client::Method<Q, R>,
        request: &Q,
        listing: Duration,
        patience: Duration,
    ) -> Result<Vec<limits::Answer<R>>, NoSurvey> {
        let visitor = Visitor { patience: listing, ..self.visitor(None) };
        limits::list_and_ask(visitor, method, request, patience).await.map_err(no_survey)
    }

    /// Whether members answer, but have no leader. This needs no login.
    pub async fn is_leaderless(&self) -> bool {
        leader::is_leaderless(&self.visitor(None)).await
    }

    /// Diagnoses the cluster. `patience` is the timeout of each call to a member.
    pub async fn examine(&self, patience: Duration, checks: doctor::Checks) -> doctor::Report {
        doctor::examine(Visitor { patience, ..self.visitor(None) }, checks).await
    }

    fn visitor(&self, token: Option<HeaderValue>) -> Visitor {
        let Target { connections, endpoints, user, flags, backup } = self;
        let dialer = connections.dialer();
        let needs_tls = endpoints.iter().all(|endpoint| dialer.speaks_tls(endpoint));
        Visitor {
            mode: Mode::Command,
            client: connections.client(token.as_ref(), endpoints),
            servers: endpoints.iter().map(|at| connections.server(token.as_ref(), at)).collect(),
            peers: Ok(Peers { connections: connections.clone(), needs_tls }),
            patience: dialer.options().dial_timeout,
            token,
            user: user.clone(),
            flags: flags.clone(),
            has_password: dialer.options().credentials.is_some(),
            backup: backup.clone(),
            serializable: false,
        }
    }
}

fn no_survey(error: crate::error::Error) -> NoSurvey {
    let is_denied = matches!(error.code, Code::Login | Code::Denied);
    NoSurvey { is_denied, message: error.message, hint: error.hint }
}

/// Returns the flags for commands that the user copies. Paths are absolute, because a command may
/// be pasted in any directory.
fn flags(options: &Options, endpoints: &[Endpoint]) -> Vec<String> {
    let endpoints: Vec<_> = endpoints.iter().map(ToString::to_string).collect();
    let mut flags = vec![format!("--endpoints={}", endpoints.join(","))];
    let tls = &options.security;
    let files: [(_, &Path); 3] = [("cacert", &tls.cacert), ("cert", &tls.cert), ("key", &tls.key)];
    for (flag, file) in files {
        // `absolute` fails for an empty path, which skips the flags that are not set.
        if let Ok(file) = std::path::absolute(file) {
            flags.push(format!("--{flag}={}", file.display()));
        }
    }
    if let Some(domain) = &tls.server_name {
        flags[0] = format!("--discovery-srv={domain}");
        flags.push("--insecure-discovery=false".to_owned());
    }
    flags.extend(tls.insecure_skip_tls_verify.then(|| "--insecure-skip-tls-verify".to_owned()));
    flags.extend((!tls.insecure_transport).then(|| "--insecure-transport=false".to_owned()));
    flags
}

struct Command {
    target: Target,
    address: SocketAddr,
}

impl Host for Command {
    fn check_name(&self, _: &Parts, name: &Authority) -> Result<(), String> {
        // No foreign site can have the name `localhost`.
        let is_own = name.host().eq_ignore_ascii_case("localhost")
            || name.host().trim_matches(['[', ']']).parse() == Ok(self.address.ip());
        if is_own && name.port_u16().unwrap_or(80) == self.address.port() {
            return Ok(());
        }
        Err("Open the address that `quorate console` has printed.".to_owned())
    }

    fn is_tls(&self, _: &Parts) -> bool {
        false
    }

    fn visitor(&self, _: &Parts, token: Option<HeaderValue>) -> Visitor {
        self.target.visitor(token)
    }

    fn hold_socket(&self, _: &Parts) -> Option<BoxFuture<'static, ()>> {
        Some(Box::pin(std::future::pending()))
    }
}

/// A bound port with its secret.
pub struct Listener {
    socket: TcpListener,
    address: SocketAddr,
    secret: String,
}

impl Listener {
    /// # Errors
    /// If the address is no loopback address, or is taken.
    pub async fn bind(address: SocketAddr) -> io::Result<Self> {
        if !address.ip().is_loopback() {
            return Err(io::Error::other("the console listens only on loopback"));
        }
        let socket = TcpListener::bind(address).await?;
        let mut random = [0; 16];
        aws_lc_rs::rand::fill(&mut random).map_err(|_| io::Error::other("no random numbers"))?;
        let secret = format!("{:032x}", u128::from_be_bytes(random));
        Ok(Listener { address: socket.local_addr()?, socket, secret })
    }

    /// The address of the page, with the secret.
    pub fn url(&self) -> String {
        format!("http://{}/{}/", self.address, self.secret)
    }

    pub async fn serve(self, target: Target) -> Infallible {
        let console = Console::new(Arc::new(Command { target, address: self.address }));
        let served = Arc::new((console, self.secret));
        loop {
            let Ok((stream, _)) = self.socket.accept().await else {
                tokio::time::sleep(ACCEPT_PAUSE).await;
                continue;
            };
            let served = served.clone();
            let service = service_fn(move |request| {
                let served = served.clone();
                async move { Ok::<_, Infallible>(answer(&served.0, &served.1, request).await) }
            });
            spawn(async move {
                stream.set_nodelay(true).ok();
                let mut builder = http1::Builder::new();
                // With a timer, hyper closes connections that send no request.
                builder.timer(TokioTimer::new());
                let connection = builder.serve_connection(TokioIo::new(stream), service);
                // Errors are ignored, because browsers drop connections at any time.
                connection.with_upgrades().await.ok();
            });
        }
    }
}

async fn answer(console: &Console, secret: &str, request: Request<Incoming>) -> Response {
    let uri = request.uri().clone();
    let path = uri.path().strip_prefix('/').unwrap_or_default();
    let (shown, rest) = path.split_at(path.find('/').unwrap_or(path.len()));
    if verify_slices_are_equal(shown.as_bytes(), secret.as_bytes()).is_err() {
        let text = "Open the whole address that `quorate console` has printed. It changes with each start.\n";
        return guard::protected(crate::response(StatusCode::NOT_FOUND, "text/plain", text));
    }
    // The body is drained, or a browser that is still sending would report a lost connection
    // instead of the error.
    console.answer(rest, request.map(|body| DrainOnDrop::new(body, false))).await
}
