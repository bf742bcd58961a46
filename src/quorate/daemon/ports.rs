//! Binds a member's sockets, and decides which services each socket offers.

use std::os::fd::OwnedFd;
use std::sync::Arc;

use axum::Router;
use quorate_config::{Config, Listen, Origins, Tls, Url};
use quorate_net::sites::Sites;
use quorate_server::access::Access;
use quorate_server::api::gateway::Gateway;
use quorate_server::api::http::audit::log_denials;
use quorate_server::api::http::page_source::HttpMember;
use quorate_server::api::http::pages::{client_router, metrics_router};
use quorate_server::api::http::pprof;
use quorate_server::api::http::rules::{ClientRules, guard_peers};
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
/// The number of peer connections that are allowed even under the lowest file limit.
const PEER_CONNECTIONS_MIN: usize = 32;
/// Extra connections that the metrics port may accept beyond the client limit, so that busy clients
/// cannot make a liveness probe fail.
pub(super) const METRICS_HEADROOM: usize = 8;
/// The maximum number of connections to the peer port. Each peer needs only a few.
const PEER_CONNECTIONS_MAX: usize = 4096;
/// How far a gRPC message may exceed the request size limit.
const GRPC_OVERHEAD: usize = 512 * 1024;

/// The kind of traffic that an address serves.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Port {
    /// The other members.
    Peer,
    /// Client gRPC, and also client HTTP unless that has its own address.
    Client,
    /// Client HTTP only.
    ClientHttp,
    /// Metrics scrapes and health checks.
    Metrics,
}

impl Port {
    /// All kinds of port, in the order in which they are bound.
    pub(super) const ALL: [Port; 4] = [Port::Peer, Port::Client, Port::ClientHttp, Port::Metrics];

    pub(super) fn flag(self) -> &'static str {
        match self {
            Port::Peer => "listen-peer-urls",
            Port::Client => "listen-client-urls",
            Port::ClientHttp => "listen-client-http-urls",
            Port::Metrics => "listen-metrics-urls",
        }
    }

    pub(super) fn urls(self, listen: &Listen) -> &[Url] {
        match self {
            Port::Peer => &listen.peer_urls,
            Port::Client => &listen.client_urls,
            Port::ClientHttp => &listen.client_http_urls,
            Port::Metrics => &listen.metrics_urls,
        }
    }

    /// Returns the port's name in log lines about connections.
    fn endpoint(self) -> &'static str {
        match self {
            Port::Peer => "peer",
            Port::Client | Port::ClientHttp => "client",
            Port::Metrics => "metrics",
        }
    }

    /// Returns the message that is logged when the port starts accepting.
    pub(super) fn serving(self) -> &'static str {
        match self {
            Port::Peer => "serving peer traffic",
            Port::Client | Port::ClientHttp => "serving client traffic",
            Port::Metrics => "serving metrics",
        }
    }

    /// Whether this is a peer or metrics port. As in etcd, these have special rules: a Unix socket
    /// is plaintext whatever its URL's scheme, and a client certificate must name the address that
    /// the connection comes from.
    fn is_for_machines(self) -> bool {
        matches!(self, Port::Peer | Port::Metrics)
    }

    /// Returns etcd's error message for a TLS URL without a certificate.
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

/// Returns a URL's address without its scheme: the host and port, or the socket path.
pub(super) fn socket_of(url: &Url) -> String {
    match url.socket_path() {
        Some(path) => path.display().to_string(),
        None => url.host().to_string(),
    }
}

/// A socket that is bound, but not yet accepting.
pub(super) struct Socket {
    pub(super) port: Port,
    /// The URLs with this address, at most one for each scheme.
    pub(super) urls: Vec<Url>,
    pub(super) bound: BoundSocket,
    pub(super) security: Security,
    pub(super) options: listener::Options,
}

impl Socket {
    /// Returns the sites that may use this socket.
    pub(super) fn sites(&self, config: &Config) -> Sites {
        let sites = match self.port {
            Port::Peer => {
                let cluster = &config.cluster;
                let listed = cluster.initial.get(&config.member.name).into_iter().flatten();
                let urls = cluster.advertise_peer_urls.iter().chain(listed);
                Sites::new(&[], &[], &urls.map(Url::as_str).collect::<Vec<_>>())
            }
            _ => client_sites(config),
        };
        match &self.bound {
            BoundSocket::Tcp(socket) => socket.local_addr().into_iter().fold(sites, Sites::at),
            BoundSocket::Unix(..) => sites,
        }
    }
}

/// Returns the sites that may use a client port.
pub(super) fn client_sites(config: &Config) -> Sites {
    let listen = &config.listen;
    let origins = match &listen.cors {
        Origins::Any => vec!["*"],
        Origins::Only(origins) => origins.iter().map(String::as_str).collect(),
    };
    let whitelist: Vec<&str> = listen.host_whitelist.iter().map(String::as_str).collect();
    let advertised = config.cluster.advertise_client_urls.iter().map(Url::as_str);
    let advertised: Vec<&str> = advertised.chain([listen.discovery_service.as_str()]).collect();
    Sites::new(&origins, &whitelist, &advertised)
}

/// Returns the options that all listeners share.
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

/// Returns the connection limit of the client and metrics ports.
pub(super) fn connections_max() -> Result<usize, StartError> {
    spare_files().map(|files| files - peer_share(files))
}

/// Returns the connection limit of the peer port. The peer port has its own limit, so that clients
/// cannot lock peers out.
pub(super) fn peer_connections_max() -> Result<usize, StartError> {
    spare_files().map(|files| PEER_CONNECTIONS_MIN + peer_share(files))
}

fn peer_share(spare_files: usize) -> usize {
    (spare_files / 4).min(PEER_CONNECTIONS_MAX - PEER_CONNECTIONS_MIN)
}

/// Returns how many connections the open file limit leaves room for. First raises the soft limit to
/// the hard limit, as Go's runtime does for etcd: the soft limit is low only for the sake of
/// programs that use select(2).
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

/// Binds every address that is not `inherited`. URLs of one port that differ only in their scheme
/// share a socket.
///
/// # Errors
/// If an address is in use, or TLS cannot be set up.
pub(super) fn bind(
    config: &Config,
    mut inherited: Vec<(String, OwnedFd)>,
) -> Result<Vec<Socket>, StartError> {
    let metrics = Metrics::global();
    let mut certificates = Certificates { config, metrics, clients: None, peers: None };
    let mut sockets = Vec::new();
    // The configuration file may have changed, and an inherited socket that is no longer configured
    // could block a new address.
    let urls = || Port::ALL.into_iter().flat_map(|port| port.urls(&config.listen));
    inherited.retain(|(address, _)| urls().any(|url| socket_of(url) == *address));
    for port in Port::ALL {
        let mut options = options(config);
        if port.is_for_machines() {
            options.first_bytes_timeout = Some(config.raft.read_timeout);
        }
        if port == Port::Peer {
            // This matches etcd. The metrics port has no such timeout, because a scraper keeps its
            // connection open between scrapes.
            options.head_timeout = Some(config.raft.read_timeout);
            // Writes to a dead peer succeed for as long as the socket buffers have room. This
            // timeout on unacknowledged data detects such a peer.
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
pub(super) fn check_certificates(
    config: &Config,
    metrics: &'static Metrics,
) -> Result<(), StartError> {
    let mut certificates = Certificates { config, metrics, clients: None, peers: None };
    for port in Port::ALL {
        certificates.security(port, port.urls(&config.listen))?;
    }
    Ok(())
}

/// The client and peer TLS configurations, each loaded when a socket first needs it.
struct Certificates<'a> {
    config: &'a Config,
    metrics: &'static Metrics,
    clients: Option<tls::Server>,
    peers: Option<tls::Server>,
}

impl Certificates<'_> {
    /// Returns the TLS mode of the socket that `urls` share.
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
            *slot = load(self.config, self.metrics)?;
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
    /// Serves copies of the data to damaged peers.
    pub(super) donor: Router,
    /// Tracks whether all members support the v2 API. `None` if this member does not serve that
    /// API.
    pub(super) agreement: Option<Arc<Agreement>>,
}

impl PortServices<'_> {
    /// Returns the services to offer on `socket`.
    pub(super) fn on(&self, socket: &Socket) -> ListenerServices {
        let sites = socket.sites(self.config);
        let http = |router: Router| ListenerServices { grpc: None, http: Some(router) };
        match socket.port {
            Port::Peer => {
                let router = peer::router(self.access.clone(), self.peer_handler.clone());
                http(guard_peers(
                    router.merge(self.donor.clone()),
                    sites,
                    self.access.member.clone(),
                ))
            }
            Port::Metrics => http(metrics_router(self.subject(), self.access.member.metrics())),
            Port::ClientHttp => http(self.client_http(sites)),
            Port::Client => {
                let shares = self.config.listen.client_http_urls.is_empty();
                ListenerServices {
                    grpc: Some(self.services.clone()),
                    http: shares.then(|| self.client_http(sites)),
                }
            }
        }
    }

    fn subject(&self) -> Arc<HttpMember> {
        Arc::new(HttpMember(self.access.member.clone()))
    }

    /// Builds the client HTTP router: the HTTP endpoints and the JSON gateway behind the CORS and
    /// host checks, and the console, which has its own checks.
    fn client_http(&self, sites: Sites) -> Router {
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
        let router = ClientRules::new(sites, self.subject()).guard(router);
        let router = match self.config.console() {
            true => super::console::mount(self.config, self.services.clone(), router),
            false => router,
        };
        log_denials(router, self.access.audit())
    }
}
