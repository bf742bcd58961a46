//! `--proxy on|readonly`: forwards HTTP and gRPC requests to the members of a cluster, and tracks
//! membership changes.
//!
//! This is etcd's v2 proxy. Unlike etcd's, it also forwards gRPC, and relays each chunk of a
//! response at once, so that event streams work.

mod calls;
mod endpoints;
mod identity;
mod lookup;
mod metrics;
mod pages;
mod probe;
mod proxy;
mod read_only;

#[cfg(test)]
mod tests;

use std::convert::Infallible;
use std::io;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use quorate_client::{Dialer, KeepAlive, spawn};
use quorate_net::sites::Sites;
use quorate_net::tls::TlsError;
use tokio::net::TcpListener;
use tokio::time::sleep;

use self::metrics::Metrics;
use self::proxy::{Inner, Proxy};
use crate::connection_limit::{ConnectionLimit, upstream_files};
use crate::threads::{Threads, allow_many_files};
use crate::web::http1_client::{self, Http1Client, IDLE_MAX};
use crate::web::io_timeout::Limits;
use crate::web::server::{ServerOptions, serve};

pub use lookup::FileError;
pub use quorate_client::Security;

/// The refresh interval while no endpoint is available.
const IMPATIENT_INTERVAL: Duration = Duration::from_secs(1);
/// A configured refresh interval below this is used unchanged, even while no endpoint is available.
const PATIENT_FROM: Duration = Duration::from_secs(30);
/// The keepalive pings to members while a call is open.
const PINGS: KeepAlive =
    KeepAlive { every: Duration::from_secs(30), timeout: Duration::from_secs(20) };

/// The settings of the proxy.
pub struct Settings {
    pub listeners: Vec<Listener>,
    /// Whether to refuse all requests that change anything.
    pub is_readonly: bool,
    /// The file in which the cluster's peer URLs are saved.
    pub cluster_file: PathBuf,
    /// The members' peer URLs, for the first start.
    pub peer_urls: Vec<String>,
    /// The TLS client for HTTP/1.1 requests to peer URLs.
    pub peer_tls: quorate_net::tls::Client,
    /// The TLS settings for client URLs.
    pub security: Security,
    /// Whether gRPC clients without a login act as the user that the certificate in `security`
    /// names.
    pub lends_certificate: bool,
    /// How long an endpoint is skipped after a failure.
    pub failure_wait: Duration,
    /// How often the member list is refreshed.
    pub refresh_interval: Duration,
    /// The timeout for connecting to a member. Zero means 20 s.
    pub dial_timeout: Duration,
    /// The timeout for each write to a member. Zero means no timeout.
    pub write_timeout: Duration,
    /// The timeout for each read from a member. Zero means no timeout.
    pub read_timeout: Duration,
    /// The sites whose pages may use the proxy.
    pub sites: Sites,
}

/// A bound socket for client connections.
pub struct Listener {
    pub socket: std::net::TcpListener,
    /// `None` for plaintext.
    pub tls: Option<quorate_net::tls::Server>,
}

/// The future of a running proxy. It is boxed, so that the proxy is compiled here and not again in
/// the crate that runs it.
pub type ProxyFuture = Pin<Box<dyn Future<Output = Result<Infallible, ForwardError>>>>;

/// Why the proxy failed to start.
#[derive(thiserror::Error, Debug)]
pub enum ForwardError {
    #[error(transparent)]
    File(#[from] FileError),
    #[error(transparent)]
    Tls(#[from] TlsError),
    #[error("no address to listen on")]
    NoListener,
    #[error("cannot start the proxy: {0}")]
    Start(#[from] io::Error),
}

impl Settings {
    /// Runs the proxy until its process ends. Calls `ready` when it accepts connections.
    pub fn run(self, ready: fn()) -> ProxyFuture {
        Box::pin(self.work(ready))
    }

    async fn work(self, ready: fn()) -> Result<Infallible, ForwardError> {
        let kept = lookup::read_file(&self.cluster_file)?;
        let peer_urls = match kept {
            Some(kept) => {
                tracing::info!(
                    path = %self.cluster_file.display(),
                    "peer-urls" = kept.join(","),
                    "using peer urls from the cluster file"
                );
                kept
            }
            None => self.peer_urls.clone(),
        };
        let threads = Threads::start()?;
        let files = allow_many_files();
        let proxy = self.proxy(threads.count())?;
        let dial_timeout = proxy.0.dialer.options().dial_timeout;
        let mut follower = EndpointRefresher {
            proxy: proxy.clone(),
            peers: Http1Client::new(self.peer_tls, dial_timeout, Limits::default()),
            peer_urls,
            cluster_file: self.cluster_file,
            is_lost: false,
        };
        // Refresh before serving, so that the first clients already find endpoints.
        follower.refresh().await;
        spawn(follower.follow(self.refresh_interval));
        spawn(probe::run(
            proxy.clone(),
            Http1Client::new(http1_client::tls(&self.security)?, dial_timeout, Limits::default()),
        ));
        let members = proxy.0.endpoints.lock().available(Instant::now()).count();
        // Also reserve descriptors for an HTTP/1.1 pool, because connections to a member that
        // cannot serve stay idle while clients use other members.
        let reserve =
            upstream_files(threads.count(), members) + (threads.count() * IDLE_MAX) as u64;
        // Each client needs two descriptors, because an HTTP/1.1 request occupies a connection to a
        // member.
        let connection_limit = ConnectionLimit::new(files, 2, reserve);
        let mut serving = Vec::new();
        for Listener { socket, tls } in self.listeners {
            socket.set_nonblocking(true)?;
            let listener = TcpListener::from_std(socket)?;
            let sites = Arc::new(self.sites.clone());
            let server_options = ServerOptions { tls, sites, ..ServerOptions::default() };
            let (threads, connection_limit) = (threads.clone(), connection_limit.clone());
            serving.push(tokio::spawn(serve(
                listener,
                threads,
                server_options,
                connection_limit,
                proxy.clone(),
            )));
        }
        ready();
        // A listener's task ends only if it panics.
        match serving.into_iter().next().ok_or(ForwardError::NoListener)?.await {
            Ok(never) => match never {},
            Err(error) => Err(io::Error::other(error).into()),
        }
    }

    /// Builds the proxy, with no endpoints yet.
    fn proxy(&self, threads: usize) -> Result<Proxy, TlsError> {
        let limits = Limits { read: self.read_timeout, write: self.write_timeout };
        let name = self.security.common_name();
        if let Some(name) = &name {
            identity::report(name, &self.security.cert, self.lends_certificate);
        }
        let withholds_name = !self.lends_certificate && !self.security.cert.as_os_str().is_empty();
        // v2 requests pass unmarked under a certificate without a name, so it must not gain one.
        let is_nameless = withholds_name && name.is_none();
        let tls = http1_client::tls(&Security { is_nameless, ..self.security.clone() })?;
        let options = quorate_client::Options {
            security: self.security.clone(),
            dial_timeout: self.dial_timeout,
            keep_alive: Some(PINGS),
            ..Default::default()
        };
        let dialer = Dialer::new(options)?;
        let plain = |_| Http1Client::new(tls.clone(), dialer.options().dial_timeout, limits);
        Ok(Proxy(Arc::new(Inner {
            endpoints: Mutex::default(),
            plain: (0..threads).map(plain).collect(),
            dialer,
            clients: (0..threads).map(|_| Mutex::default()).collect(),
            is_readonly: self.is_readonly,
            withholds_name,
            withholds_v2_name: withholds_name && !is_nameless,
            failure_wait: self.failure_wait,
            metrics: Metrics::default(),
        })))
    }
}

/// Keeps the endpoints up to date.
struct EndpointRefresher {
    proxy: Proxy,
    peers: Http1Client,
    peer_urls: Vec<String>,
    cluster_file: PathBuf,
    /// Whether the last lookup failed.
    is_lost: bool,
}

impl EndpointRefresher {
    async fn follow(mut self, interval: Duration) {
        loop {
            let has_endpoint =
                self.proxy.0.endpoints.lock().available(Instant::now()).next().is_some();
            let is_impatient = !has_endpoint && interval >= PATIENT_FROM;
            let pause = if is_impatient { IMPATIENT_INTERVAL } else { interval };
            sleep(pause.max(Duration::from_millis(10))).await;
            self.refresh().await;
        }
    }

    /// Refreshes the member list. If no member responds, the old endpoints are kept, because the
    /// members may still serve clients.
    async fn refresh(&mut self) {
        let Some(found) = lookup::ask(&self.peers, &self.peer_urls).await else {
            if !std::mem::replace(&mut self.is_lost, true) {
                tracing::warn!(
                    "peer-urls" = self.peer_urls.join(","),
                    "could not retrieve the members of the cluster"
                );
            }
            return;
        };
        self.is_lost = false;
        if found.peer_urls != self.peer_urls {
            tracing::info!("peer-urls" = found.peer_urls.join(","), "updated peer urls");
        }
        if let Err(error) = lookup::write_file(&self.cluster_file, &found.peer_urls) {
            let path = self.cluster_file.display();
            tracing::warn!(%path, %error, "cannot keep the peer urls for the next start");
        }
        self.peer_urls = found.peer_urls;
        self.proxy.0.endpoints.lock().replace(found.client_urls);
    }
}
