//! The sockets of a member, and the services on each socket.

use std::os::fd::OwnedFd;
use std::sync::Arc;

use axum::Router;
use quorate_config::{Config, Listen, Origins, Tls, Url};
use quorate_server::access::Access;
use quorate_server::api::console;
use quorate_server::api::gateway::Gateway;
use quorate_server::api::http::audit::log_denials;
use quorate_server::api::http::page_source::HttpMember;
use quorate_server::api::http::pages::{PageSource, client_router, metrics_router};
use quorate_server::api::http::pprof;
use quorate_server::api::http::rules::ClientRules;
use quorate_server::api::listener::{self, BoundSocket, ListenerServices, Services};
use quorate_server::api::v2::{self, discovery};
use quorate_server::peer::raft_routes::PeerHandler;
use quorate_server::peer::v2_api_support::Agreement;
use quorate_server::socket::{ListenerTls, Security};
use quorate_server::{peer, tls};
use quorate_telemetry::metrics::Metrics;

use super::error::StartError;

/// File descriptors for files and outgoing connections, and for the two allowances below.
const RESERVED_FILES: u64 = 150;
/// Connections to the peer port that even the lowest file limit allows.
const PEER_CONNECTIONS_MIN: usize = 32;
/// Connections to the metrics port beyond the limit of clients, so that busy clients cannot fail a liveness probe.
pub(super) const METRICS_HEADROOM: usize = 8;
/// The most connections to the peer port. A member needs only a few.
const PEER_CONNECTIONS_MAX: usize = 4096;
/// A gRPC message may be larger than a request by this much.
const GRPC_OVERHEAD: usize = 512 * 1024;

/// The callers at an address.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Port {
    /// The other members.
    Peer,
    /// Clients: gRPC, and HTTP as long as that has no address of its own.
    Client,
    /// Clients that speak HTTP.
    ClientHttp,
    /// Programs that collect metrics or check the member's health.
    Metrics,
}

impl Port {
    /// In the order in which they are bound.
    const ALL: [Port; 4] = [Port::Peer, Port::Client, Port::ClientHttp, Port::Metrics];

    fn urls(self, listen: &Listen) -> &[Url] {
        match self {
            Port::Peer => &listen.peer_urls,
            Port::Client => &listen.client_urls,
            Port::ClientHttp => &listen.client_http_urls,
            Port::Metrics => &listen.metrics_urls,
        }
    }

    /// Its name in log lines about connections.
    fn endpoint(self) -> &'static str {
        match self {
            Port::Peer => "peer",
            Port::Client | Port::ClientHttp => "client",
            Port::Metrics => "metrics",
        }
    }

    /// The log line when it begins to accept.
    pub(super) fn serving(self) -> &'static str {
        match self {
            Port::Peer => "serving peer traffic",
            Port::Client | Port::ClientHttp => "serving client traffic",
            Port::Metrics => "serving metrics",
        }
    }

    /// As in etcd, a port for members or metrics has rules of its own: its socket file is in clear whatever the URL
    /// says, and a certificate must name the address that it is shown from.
    fn is_for_machines(self) -> bool {
        matches!(self, Port::Peer | Port::Metrics)
    }

    /// The error if its URL asks for TLS and there is no certificate, in etcd's words.
    fn no_certificate(self, url: &Url) -> StartError {
        StartError::Refused(match self {
            Port::Peer => format!(
                "cannot listen on TLS for {}: KeyFile and CertFile are not presented",
                socket_of(url)
            ),
            Port::Metrics => "client TLS key/cert (--cert-file, --key-file) must be provided for \
                              metrics secure url"
                .to_string(),
            Port::Client | Port::ClientHttp => format!(
                "TLS key/cert (--cert-file, --key-file) must be provided for client url {url} \
                 with HTTPS scheme"
            ),
        })
    }
}

/// A URL's address without its scheme, as a listener shows it.
pub(super) fn socket_of(url: &Url) -> String {
    match url.socket_path() {
        Some(path) => path.display().to_string(),
        None => url.host().to_string(),
    }
}

/// A socket that is bound. It accepts nothing yet.
pub(super) struct Socket {
    pub(super) port: Port,
    /// The URLs with this address, at most one for each scheme.
    pub(super) urls: Vec<Url>,
    pub(super) bound: BoundSocket,
    pub(super) security: Security,
    pub(super) options: listener::Options,
}

/// The limits of all listeners.
pub(super) fn options(config: &Config) -> listener::Options {
    let listen = &config.listen;
    listener::Options {
        max_concurrent_streams: listen.max_concurrent_streams,
        keepalive_min_time: listen.keepalive_min_time,
        keepalive_interval: listen.keepalive_interval,
        keepalive_timeout: listen.keepalive_timeout,
        receive_max: config.limits.max_request_bytes as usize + GRPC_OVERHEAD,
        reuse_port: listen.reuse_port,
        reuse_address: listen.reuse_address,
        write_timeout: None,
        first_bytes_timeout: None,
        head_timeout: None,
        connection_age: Some(listen.connection_age).filter(|age| !age.is_zero()),
        connection_age_grace: Some(listen.connection_age_grace).filter(|grace| !grace.is_zero()),
    }
}

/// The most connections to the ports for clients and metrics.
pub(super) fn connections_max() -> Result<usize, StartError> {
    spare_files().map(|files| files - peer_share(files))
}

/// The most connections to the peer port. Peers have a limit of their own, so that clients cannot lock them out.
pub(super) fn peer_connections_max() -> Result<usize, StartError> {
    spare_files().map(|files| PEER_CONNECTIONS_MIN + peer_share(files))
}

fn peer_share(spare_files: usize) -> usize {
    (spare_files / 4).min(PEER_CONNECTIONS_MAX - PEER_CONNECTIONS_MIN)
}

/// Connections that the file limit leaves room for. The soft limit is raised to the hard one first: it
/// is low for the sake of programs that use select(2), and etcd's runtime raises it likewise.
fn spare_files() -> Result<usize, StartError> {
    use nix::sys::resource::{Resource, getrlimit, setrlimit};
    let (mut soft, hard) = getrlimit(Resource::RLIMIT_NOFILE)
        .map_err(|error| StartError::Refused(format!("cannot read the file limit: {error}")))?;
    if soft < hard {
        match setrlimit(Resource::RLIMIT_NOFILE, hard, hard) {
            Ok(()) => soft = hard,
            Err(error) => tracing::warn!(%error, soft, hard, "cannot raise the file limit"),
        }
    }
    if soft <= RESERVED_FILES {
        return Err(StartError::Refused(format!(
            "file descriptor limit of etcd process is too low; please set higher: {soft} is not \
             above {RESERVED_FILES}"
        )));
    }
    Ok(usize::try_from(soft - RESERVED_FILES).unwrap_or(usize::MAX))
}

/// Binds every address that is not `inherited`. URLs of one port that differ only in their scheme share a socket.
///
/// # Errors
/// An address is taken, or TLS cannot be set up.
pub(super) fn bind(
    config: &Config,
    mut inherited: Vec<(String, OwnedFd)>,
) -> Result<Vec<Socket>, StartError> {
    let mut certificates = Certificates { config, clients: None, peers: None };
    let mut sockets = Vec::new();
    // The configuration file may have changed, and an old socket could be in the way of a new one.
    let urls = || Port::ALL.into_iter().flat_map(|port| port.urls(&config.listen));
    inherited.retain(|(address, _)| urls().any(|url| socket_of(url) == *address));
    for port in Port::ALL {
        let mut options = options(config);
        if port.is_for_machines() {
            options.first_bytes_timeout = Some(config.raft.read_timeout);
        }
        if port == Port::Peer {
            // As in etcd. On the metrics port, a scraper keeps its connection from one scrape to the next.
            options.head_timeout = Some(config.raft.read_timeout);
            // A stream takes more for as long as its buffers do: this finds a peer that has gone.
            options.write_timeout = Some(config.raft.write_timeout);
            options.connection_age = None;
        }
        let mut addresses: Vec<Vec<Url>> = Vec::new();
        for url in port.urls(&config.listen) {
            let same = |other: &Vec<Url>| socket_of(&other[0]) == socket_of(url);
            match addresses.iter_mut().find(|other| same(other)) {
                Some(address) => address.push(url.clone()),
                None => addresses.push(vec![url.clone()]),
            }
        }
        for urls in addresses {
            let security = certificates.security(port, &urls)?;
            let bound =
                match inherited.iter().position(|(address, _)| *address == socket_of(&urls[0])) {
                    Some(at) => BoundSocket::inherited(&urls[0], inherited.remove(at).1),
                    None => listener::bind(&urls[0], &options)?,
                };
            sockets.push(Socket { port, urls, bound, security, options });
        }
    }
    Ok(sockets)
}

/// Loads the certificates that [`bind`] would, but binds nothing.
pub(super) fn check_certificates(config: &Config) -> Result<(), StartError> {
    let mut certificates = Certificates { config, clients: None, peers: None };
    for port in Port::ALL {
        certificates.security(port, port.urls(&config.listen))?;
    }
    Ok(())
}

/// The certificates of both sides, each loaded when the first socket needs it.
struct Certificates<'a> {
    config: &'a Config,
    clients: Option<tls::Server>,
    peers: Option<tls::Server>,
}

impl Certificates<'_> {
    /// How a socket is protected that `urls` share.
    fn security(&mut self, port: Port, urls: &[Url]) -> Result<Security, StartError> {
        let (side, settings) = match port {
            Port::Peer => (tls::TlsRole::Peer, &self.config.peer_tls),
            _ => (tls::TlsRole::Client, &self.config.client_tls),
        };
        let (secure, clear): (Vec<&Url>, Vec<&Url>) =
            urls.iter().partition(|url| url.scheme().is_tls());
        if port != Port::Metrics {
            clear.iter().for_each(|url| warn_of_clear(url, settings));
        }
        let Some(url) = secure.first() else { return Ok(Security::Clear) };
        let Some(server) = self.server(side)? else { return Err(port.no_certificate(url)) };
        if url.scheme().is_unix() && port.is_for_machines() {
            return Ok(Security::Clear);
        }
        let checks_address = port.is_for_machines() && !settings.skip_client_san_verification;
        let secured = ListenerTls::new(server, port.endpoint(), checks_address);
        Ok(if clear.is_empty() { Security::Tls(secured) } else { Security::Either(secured) })
    }

    fn server(&mut self, side: tls::TlsRole) -> Result<Option<tls::Server>, StartError> {
        let (slot, load): (_, fn(&Config, &'static Metrics) -> _) = match side {
            tls::TlsRole::Client => (&mut self.clients, tls::Server::for_clients),
            tls::TlsRole::Peer => (&mut self.peers, tls::Server::for_peers),
        };
        if slot.is_none() {
            *slot = load(self.config, Metrics::global())?;
        }
        Ok(slot.clone())
    }
}

/// Warns if certificates are configured and `url` does not use them.
fn warn_of_clear(url: &Url, settings: &Tls) {
    if !settings.cert_file.as_os_str().is_empty() || settings.auto {
        tracing::warn!(
            url = url.as_str(),
            "scheme is http or unix while key and cert files are present; ignoring key and \
             cert files"
        );
    }
    if settings.client_cert_auth {
        tracing::warn!(
            url = url.as_str(),
            "scheme is http or unix while --client-cert-auth is enabled; ignoring client \
             cert auth for this URL"
        );
    }
}

/// Everything that a member can serve.
pub(super) struct PortServices<'a> {
    pub(super) config: &'a Config,
    pub(super) access: &'a Arc<Access>,
    pub(super) services: Arc<Services>,
    pub(super) peer_handler: Arc<PeerHandler>,
    /// Helps damaged peers.
    pub(super) donor: Router,
    /// The agreement of all members about the v2 API, if this port serves it.
    pub(super) agreement: Option<Arc<Agreement>>,
}

impl PortServices<'_> {
    /// The services that belong on `port`.
    pub(super) fn on(&self, port: Port) -> ListenerServices {
        let http = |router: Router| ListenerServices { grpc: None, http: Some(router) };
        match port {
            Port::Peer => {
                let router = peer::router(self.access.clone(), self.peer_handler.clone());
                http(router.merge(self.donor.clone()))
            }
            Port::Metrics => http(metrics_router(self.subject(), self.access.member.metrics())),
            Port::ClientHttp => http(self.client_http()),
            Port::Client => {
                let shares = self.config.listen.client_http_urls.is_empty();
                ListenerServices {
                    grpc: Some(self.services.clone()),
                    http: shares.then(|| self.client_http()),
                }
            }
        }
    }

    fn subject(&self) -> Arc<HttpMember> {
        Arc::new(HttpMember(self.access.member.clone()))
    }

    /// The pages and the API as JSON, behind the rules for browsers, and the console with its own.
    fn client_http(&self) -> Router {
        let listen = &self.config.listen;
        let mut router = client_router(self.subject(), self.access.member.metrics());
        if self.config.observe.pprof {
            router = router.merge(pprof::router());
        }
        let v2 = match &self.agreement {
            Some(agreement) => v2::router(self.access.clone(), agreement.clone()),
            None => v2::switched_off(),
        };
        if !listen.discovery_service.is_empty() {
            router = router.merge(discovery::router(&listen.discovery_service, v2.clone()));
        }
        router = router.merge(v2);
        if listen.grpc_gateway {
            router = router.merge(Gateway::new(self.services.all().clone()).router());
        }
        if self.agreement.is_some() {
            router = router.fallback(v2::elsewhere);
        }
        let router = client_rules(listen, self.subject()).guard(router);
        let router = match self.config.console() {
            true => console::mount(self.config, self.services.clone(), router),
            false => router,
        };
        log_denials(router, self.access.audit())
    }
}

/// The rules for browsers.
pub(super) fn client_rules(listen: &Listen, pages: Arc<dyn PageSource>) -> ClientRules {
    let origins = match &listen.cors {
        Origins::Any => Vec::new(),
        Origins::Only(origins) => origins.iter().cloned().collect(),
    };
    ClientRules::new(listen.host_whitelist.clone(), origins, pages)
}
