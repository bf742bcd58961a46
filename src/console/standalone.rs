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
use quorate_client::{Client, Dialer, Endpoint, Options, spawn};
use quorate_health::{Code, Error, Target};
use quorate_net::drain_body::DrainOnDrop;
use tokio::net::TcpListener;

use crate::{Backup, Console, Host, Response, Visitor, guard};

/// The pause after a failed accept, which usually means that file descriptors have run out.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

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
    backup: Option<Arc<Backup>>,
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
        let options = self.target.options();
        Visitor {
            access: self.target.access(token),
            flags: flags(options, self.target.endpoints()),
            has_password: options.credentials.is_some(),
            backup: self.backup.clone(),
        }
    }

    fn login_client(&self, _: &Parts) -> Result<Client, Error> {
        let options = Options { credentials: None, ..self.target.options().clone() };
        let dialer = Dialer::new(options).map_err(|error| Error::new(Code::Failed, error))?;
        Ok(Client::new(dialer, self.target.endpoints().to_vec()))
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

    pub async fn serve(self, target: Target, backup: Option<Backup>) -> Infallible {
        let command = Command { target, backup: backup.map(Arc::new), address: self.address };
        let console = Console::new(Arc::new(command));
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
