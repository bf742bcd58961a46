//! Builds the member's TLS from its configuration, and adds metrics and logging. `quorate_net::tls`
//! implements TLS itself.

use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;

use quorate_net::tls::{
    AllowedNames, ClientSettings, Expiries, Pair, Policy, ServerSettings, Source, Trust,
};
use tokio::io::{AsyncRead, AsyncWrite};

pub use quorate_net::tls::{
    AcceptedTls, Client, HANDSHAKE_TIMEOUT, HandshakeFailure, Handshakes, TlsError, common_name,
    reason,
};

use quorate_config::{Config, Url};
use quorate_telemetry::metrics::{CertificateInUse, ClientCertificate, Metrics};

use self::observer::{Expected, FileObserver};

/// The size of a server's session resumption cache. Go clients do not resume sessions, so few
/// clients use it. Each session takes a few KiB.
const SESSIONS_MAX: usize = 1024;

/// The kind of connections: with clients, or between members.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TlsRole {
    Client,
    Peer,
}

impl TlsRole {
    /// Returns the name used in metrics, directories and log lines.
    pub const fn name(self) -> &'static str {
        match self {
            TlsRole::Client => "client",
            TlsRole::Peer => "peer",
        }
    }

    const fn flags(self) -> Flags {
        match self {
            TlsRole::Client => Flags {
                certificate: "--cert-file",
                client_certificate: "--client-cert-file",
                ca_certs: "--trusted-ca-file",
                revoked: "--client-crl-file",
            },
            TlsRole::Peer => Flags {
                certificate: "--peer-cert-file",
                client_certificate: "--peer-client-cert-file",
                ca_certs: "--peer-trusted-ca-file",
                revoked: "--peer-crl-file",
            },
        }
    }
}

/// The flag names that error messages use to identify the files.
struct Flags {
    certificate: &'static str,
    client_certificate: &'static str,
    ca_certs: &'static str,
    revoked: &'static str,
}

fn given(path: &Path) -> bool {
    !path.as_os_str().is_empty()
}

/// The validated TLS configuration of the client or the peer side.
struct Settings {
    side: TlsRole,
    tls: quorate_config::Tls,
    allowed: AllowedNames,
    policy: Policy,
    /// Whether the member generated its own certificate and key, at this or an earlier start.
    self_signed: bool,
    metrics: &'static Metrics,
    /// The observer for one end, accepting or dialling. Each end gets its own `Settings`.
    observer: Arc<FileObserver>,
}

impl Settings {
    /// Builds the settings of a side. With auto TLS, it generates a certificate for the hosts of
    /// `urls`.
    fn of(
        config: &Config,
        side: TlsRole,
        urls: &[&[Url]],
        metrics: &'static Metrics,
    ) -> Result<Self, TlsError> {
        let mut tls = match side {
            TlsRole::Client => config.client_tls.clone(),
            TlsRole::Peer => config.peer_tls.clone(),
        };
        if given(&tls.cert_file) != given(&tls.key_file) {
            return Err(TlsError::HalfPair { key: tls.key_file, cert: tls.cert_file });
        }
        if given(&tls.client_cert_file) != given(&tls.client_key_file) {
            return Err(TlsError::HalfClientPair {
                key: tls.client_key_file,
                cert: tls.client_cert_file,
            });
        }
        let allowed = AllowedNames::of(&tls.allowed_cn, &tls.allowed_hostname)?;
        let mut self_signed = false;
        if tls.auto {
            if given(&tls.cert_file) {
                tracing::warn!("ignoring {} auto TLS since certs given", side.name());
            } else {
                let dir = config.member.data_dir.join("fixtures").join(side.name());
                let hosts = urls.iter().flat_map(|urls| urls.iter()).map(Url::host_name);
                let years = config.tls.self_signed_validity_years;
                let made = quorate_net::tls::own_certificate(&dir, hosts, years)?;
                (tls.cert_file, tls.key_file) = (made.certificate, made.key);
                self_signed = true;
            }
        }
        let common = &config.tls;
        let policy = Policy::new(&common.min_version, &common.max_version, &common.cipher_suites)?;
        let advertised = match side {
            TlsRole::Client => &config.cluster.advertise_client_urls,
            TlsRole::Peer => &config.cluster.advertise_peer_urls,
        };
        let is_tls = |url: &&Url| url.scheme().is_tls() && !url.scheme().is_unix();
        // A member's self-signed certificate is never verified.
        let is_verified = !self_signed && urls.iter().copied().flatten().any(|url| is_tls(&url));
        // Containers often advertise 0.0.0.0, while their clients dial another name.
        let is_dialled = |host: &&str| !host.parse().is_ok_and(|ip: IpAddr| ip.is_unspecified());
        let hosts = advertised.iter().filter(is_tls).map(Url::host_name).filter(is_dialled);
        let expected = Expected {
            hosts: hosts.map(str::to_owned).collect(),
            is_verified_as_server: is_verified,
            is_verified_as_client: is_verified && demands_certificates(&tls),
        };
        let observer = Arc::new(FileObserver::new(side, metrics, expected));
        Ok(Settings { side, tls, allowed, policy, self_signed, metrics, observer })
    }

    /// Returns the certificate that this member presents as a server.
    fn certificate(&self) -> Option<Pair> {
        given(&self.tls.cert_file).then(|| Pair {
            flag: self.side.flags().certificate,
            certificate: self.tls.cert_file.clone(),
            key: self.tls.key_file.clone(),
        })
    }

    /// Returns the separate certificate that this member presents when it dials, if one is
    /// configured.
    fn client_certificate(&self) -> Option<Pair> {
        given(&self.tls.client_cert_file).then(|| Pair {
            flag: self.side.flags().client_certificate,
            certificate: self.tls.client_cert_file.clone(),
            key: self.tls.client_key_file.clone(),
        })
    }

    fn ca_certs(&self) -> Source {
        Source { flag: self.side.flags().ca_certs, path: self.tls.trusted_ca_file.clone() }
    }
}

/// Whether clients must present a certificate. Configuring a CA file is enough to require one.
fn demands_certificates(tls: &quorate_config::Tls) -> bool {
    tls.client_cert_auth || given(&tls.trusted_ca_file)
}

/// The accepting side of TLS; a handle that is cheap to clone.
#[derive(Clone)]
pub struct Server {
    tls: quorate_net::tls::Server,
    demands_certificates: bool,
    client_cert_auth: bool,
    handshakes: Arc<HandshakeCounters>,
    side: TlsRole,
    metrics: &'static Metrics,
    observer: Arc<FileObserver>,
}

/// How handshakes ended.
struct HandshakeCounters {
    done: metrics::Counter,
    failed: metrics::Counter,
    cut_off: metrics::Counter,
}

impl Server {
    /// TLS for the client and the metrics listeners. `None` without a certificate.
    ///
    /// # Errors
    /// Returns the first error in the configuration or its files.
    pub fn for_clients(
        config: &Config,
        metrics: &'static Metrics,
    ) -> Result<Option<Server>, TlsError> {
        let listen = &config.listen;
        let urls: [&[Url]; 2] = [&listen.client_urls, &listen.client_http_urls];
        let settings = Settings::of(config, TlsRole::Client, &urls, metrics)?;
        if let Some(unused) = settings.client_certificate() {
            // `--client-cert-file` is validated but never presented, because the JSON gateway calls
            // the gRPC services in-process instead of dialling them.
            unused.check()?;
        }
        Self::with(&settings)
    }

    /// Returns the underlying TLS server, for listeners that record no metrics.
    pub fn plain(&self) -> quorate_net::tls::Server {
        self.tls.clone()
    }

    /// TLS for the peer listeners. `None` without a certificate.
    ///
    /// # Errors
    /// Returns the first error in the configuration or its files.
    pub fn for_peers(
        config: &Config,
        metrics: &'static Metrics,
    ) -> Result<Option<Server>, TlsError> {
        let urls: [&[Url]; 1] = [&config.listen.peer_urls];
        Self::with(&Settings::of(config, TlsRole::Peer, &urls, metrics)?)
    }

    fn with(settings: &Settings) -> Result<Option<Server>, TlsError> {
        let Some(identity) = settings.certificate() else { return Ok(None) };
        let (side, crl) = (settings.side, &settings.tls.crl_file);
        let counted = |result: &str| settings.metrics.tls_handshakes.with(&[side.name(), result]);
        let handshakes = HandshakeCounters {
            done: counted("done"),
            failed: counted("failed"),
            cut_off: counted("cut_off"),
        };
        let demands_certificates = demands_certificates(&settings.tls);
        let (protocols, sessions_max): (&[&str], _) = match side {
            TlsRole::Client => (&["h2", "http/1.1"], SESSIONS_MAX),
            // Members keep their connections open, and do not resume sessions.
            TlsRole::Peer => (&["http/1.1"], 0),
        };
        let tls = quorate_net::tls::Server::new(ServerSettings {
            identity,
            ca_certs: demands_certificates.then(|| settings.ca_certs()),
            allowed: settings.allowed.clone(),
            revoked: given(crl).then(|| Source { flag: side.flags().revoked, path: crl.clone() }),
            policy: settings.policy.clone(),
            protocols,
            sessions_max,
            observer: settings.observer.clone(),
        })?;
        Ok(Some(Server {
            tls,
            demands_certificates,
            client_cert_auth: settings.tls.client_cert_auth,
            handshakes: Arc::new(handshakes),
            side,
            metrics: settings.metrics,
            observer: settings.observer.clone(),
        }))
    }

    /// Whether a certificate's Common Name is used as the user name.
    pub fn names_users(&self) -> bool {
        self.client_cert_auth
    }

    /// Whether clients must present a certificate.
    pub fn demands_certificates(&self) -> bool {
        self.demands_certificates
    }

    /// Performs the handshake. The caller enforces the timeout, see [`HANDSHAKE_TIMEOUT`].
    ///
    /// # Errors
    /// Returns why the other side was refused. A TLS alert has already been sent to that side.
    pub async fn accept<IO>(&self, io: IO) -> Result<AcceptedTls<IO>, HandshakeFailure>
    where
        IO: AsyncRead + AsyncWrite + Unpin,
    {
        let done = self.tls.accept(io).await;
        let counted = &self.handshakes;
        if done.is_ok() { &counted.done } else { &counted.failed }.increment(1);
        done
    }

    /// Records when the client certificate of a new connection expires. The connection must hold
    /// the returned guard.
    pub fn record(
        &self,
        Expiries { leaf, ca }: Expiries,
        address: Option<IpAddr>,
    ) -> CertificateInUse {
        self.metrics.saw_client_certificate(ClientCertificate {
            side: self.side.name(),
            subject: leaf.subject,
            address,
            not_after_s: leaf.not_after_s,
            ca: ca.map(|ca| (ca.subject, ca.not_after_s)),
        })
    }

    /// Counts a handshake that the caller has aborted.
    pub fn count_cut_off(&self) {
        self.handshakes.cut_off.increment(1);
    }
}

/// Returns the TLS client for dialling members, which exists even without any TLS settings. The
/// system's CAs are loaded when the first member is dialled.
///
/// # Errors
/// Returns the first error in the configuration or its files.
pub fn client_for_peers(config: &Config, metrics: &'static Metrics) -> Result<Client, TlsError> {
    let urls: [&[Url]; 1] = [&config.listen.peer_urls];
    client_with(&Settings::of(config, TlsRole::Peer, &urls, metrics)?)
}

/// Returns a message for each certificate in `config` that a client or a peer would refuse, with
/// the reason.
///
/// # Errors
/// Returns the first error in the configuration or its files.
pub fn faults(config: &Config, metrics: &'static Metrics) -> Result<Vec<String>, TlsError> {
    let has_tls = |urls: &[Url]| urls.iter().any(|url| url.scheme().is_tls());
    let (listen, mut observers) = (&config.listen, Vec::new());
    if has_tls(&listen.client_urls) || has_tls(&listen.client_http_urls) {
        let server = Server::for_clients(config, metrics)?;
        observers.extend(server.map(|it| ("clients would refuse --cert-file", it.observer)));
    }
    if has_tls(&listen.peer_urls) {
        let server = Server::for_peers(config, metrics)?;
        observers.extend(server.map(|it| ("peers would refuse --peer-cert-file", it.observer)));
        let settings = Settings::of(config, TlsRole::Peer, &[&listen.peer_urls], metrics)?;
        client_with(&settings)?;
        observers.push(("peers would refuse this member's dials", settings.observer));
    }
    let describe_fault = |(what, observer): (&str, Arc<FileObserver>)| {
        Some(format!("{what}: {}", observer.fault()?.reason))
    };
    Ok(observers.into_iter().filter_map(describe_fault).collect())
}

fn client_with(settings: &Settings) -> Result<Client, TlsError> {
    Client::new(ClientSettings {
        identity: settings.client_certificate().or_else(|| settings.certificate()),
        // With self-signed certificates there is no CA to verify against.
        trust: match settings.self_signed {
            true => Trust::Everybody,
            false => Trust::CaCerts(settings.ca_certs()),
        },
        allowed: settings.allowed.clone(),
        policy: settings.policy.clone(),
        // h2 is not offered, because etcd's peer server would negotiate it but cannot speak it.
        protocols: &["http/1.1"],
        observer: settings.observer.clone(),
    })
}

mod observer;
pub mod san;
#[cfg(test)]
pub(crate) mod tests;
