//! The server side of TLS.

use std::cell::Cell;
use std::io;
use std::sync::Arc;

use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::{NoServerSessionStorage, ServerSessionMemoryCache};
use rustls::sign::SingleCertAndKey;
use rustls::{HandshakeKind, ServerConfig};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::LazyConfigAcceptor;

use super::TlsError;
use super::chain::Purpose;
use super::cipher_suites::Policy;
use super::crl::RevocationLists;
use super::files::{CaCerts, Identity, Pair, Source, WatchedFiles};
use super::handshake_error::{Refusal, readable_error, reason, refusal};
use super::odd_name::{self, HelloFilter};
use super::open_connections::OpenConnections;
use super::own::OwnCertificate;
use super::reload::{self, Observer, ReloadReport, Reloader};
use super::verify::{AllowedNames, ClientVerifier, Expiries, with_expiries};

/// The settings of a TLS server.
pub struct ServerSettings {
    pub identity: Pair,
    /// The CAs that verify client certificates. If `None`, no client certificate is requested.
    pub ca_certs: Option<Source>,
    pub allowed: AllowedNames,
    pub revoked: Option<Source>,
    pub policy: Policy,
    /// The ALPN protocol names, in order of preference.
    pub protocols: &'static [&'static str],
    /// The size of the session cache. 0 disables session resumption.
    pub sessions_max: usize,
    pub observer: Arc<dyn Observer>,
}

/// A TLS server. It is a handle that is cheap to clone.
#[derive(Clone)]
pub struct Server(Arc<Reloader<State>>);

/// The rustls configuration that is built from the files.
struct State {
    config: Arc<ServerConfig>,
    /// For the connections of [`odd_name`].
    for_hidden_name: Arc<ServerConfig>,
    /// `None` if no client certificate is requested.
    clients: Option<Arc<ClientVerifier>>,
    /// `None` without a revocation list.
    open: Option<Arc<OpenConnections>>,
}

/// The files from which [`State`] is made.
struct Files {
    settings: ServerSettings,
    identity: WatchedFiles<Identity>,
    ca_certs: Option<CaCerts>,
    revoked: Option<WatchedFiles<RevocationLists>>,
    open: Arc<OpenConnections>,
    has_fault: Cell<bool>,
}

impl Files {
    fn open(settings: ServerSettings) -> Result<Self, TlsError> {
        let identity = settings.identity.open()?;
        let ca_certs = settings.ca_certs.as_ref().map(Source::ca_certs).transpose()?;
        if let (Some(source), Some(found)) = (&settings.ca_certs, &ca_certs)
            && found.value().all.is_empty()
        {
            return Err(TlsError::NobodyTrusted { flag: source.flag, whom: "clients" });
        }
        let revoked = settings.revoked.as_ref().map(Source::revoked).transpose()?;
        let (open, has_fault) = Default::default();
        Ok(Files { settings, identity, ca_certs, revoked, open, has_fault })
    }

    fn config(
        &self,
        provider: Arc<CryptoProvider>,
        clients: Option<Arc<ClientVerifier>>,
        sessions_max: usize,
    ) -> Result<Arc<ServerConfig>, String> {
        let builder = ServerConfig::builder_with_provider(provider)
            .with_protocol_versions(self.settings.policy.versions)
            .map_err(|error| error.to_string())?;
        let builder = match clients {
            Some(clients) => builder.with_client_cert_verifier(clients),
            None => builder.with_no_client_auth(),
        };
        let certified = self.identity.value().certified.clone();
        let mut config = builder.with_cert_resolver(Arc::new(SingleCertAndKey::from(certified)));
        config.alpn_protocols =
            self.settings.protocols.iter().map(|name| name.as_bytes().to_vec()).collect();
        match sessions_max {
            0 => {
                config.session_storage = Arc::new(NoServerSessionStorage {});
                config.send_tls13_tickets = 0;
            }
            max => {
                config.session_storage = ServerSessionMemoryCache::new(max);
                config.send_tls13_tickets = 1;
            }
        }
        Ok(Arc::new(config))
    }

    fn examine(&self) {
        self.has_fault.set(self.settings.observer.examine(&OwnCertificate {
            identity: self.identity.value(),
            roots: self.ca_certs.as_ref().and_then(CaCerts::of_file),
            role: Purpose::Server,
            algorithms: &self.settings.policy.provider.signature_verification_algorithms,
        }));
    }
}

impl reload::Files for Files {
    type State = State;

    fn look(&mut self) -> bool {
        let mut report = ReloadReport::new(&*self.settings.observer);
        report.add("certificate", self.identity.look());
        if let Some(ca_certs) = &mut self.ca_certs {
            report.add("authorities", ca_certs.look());
        }
        if let Some(revoked) = &mut self.revoked {
            // An unreadable revocation list also counts as a change, because its stand-in refuses
            // every client.
            let before = revoked.value().clone();
            report.add("revocation list", revoked.look());
            report.changed |= !Arc::ptr_eq(&before, revoked.value());
        }
        if self.has_fault.get() {
            self.examine();
        }
        report.changed
    }

    fn build(&self) -> Result<State, String> {
        let Files { settings, .. } = self;
        // This comes first, so that a certificate that is refused has no open connection either.
        let open = self.revoked.as_ref().map(|list| {
            self.open.enforce(list.value());
            self.open.clone()
        });
        let clients = self.ca_certs.as_ref().map(|ca_certs| {
            Arc::new(ClientVerifier::new(
                ca_certs.value().clone(),
                settings.allowed.clone(),
                self.revoked.as_ref().map(|list| list.value().clone()),
                &settings.policy.provider,
            ))
        });
        let provider = &settings.policy.provider;
        let config = self.config(provider.clone(), clients.clone(), settings.sessions_max)?;
        // Resuming would hash a part of a ClientHello, in which the name cannot be restored.
        let for_hidden_name = self.config(
            Arc::new(odd_name::provider(provider)),
            clients.as_ref().map(|clients| Arc::new(clients.for_hidden_name())),
            0,
        )?;
        settings.observer.shows("server", self.identity.value().not_after_s);
        self.examine();
        Ok(State { config, for_hidden_name, clients, open })
    }
}

/// A connection whose handshake is done.
pub struct AcceptedTls<IO> {
    pub stream: Box<tokio_rustls::server::TlsStream<HelloFilter<IO>>>,
    /// The peer's certificate, which is verified and allowed. `None` if no certificate was
    /// requested.
    pub leaf: Option<CertificateDer<'static>>,
    /// The expiry times of `leaf` and its chain.
    pub expiries: Option<Expiries>,
}

/// A handshake that failed.
#[derive(Debug)]
pub struct HandshakeFailure {
    /// The server name that the client sent by SNI. Empty if that is no host name, or if the
    /// handshake failed before it was received.
    pub server_name: String,
    pub error: io::Error,
}

impl HandshakeFailure {
    /// Returns whether the peer merely closed the connection.
    pub fn is_eof(&self) -> bool {
        use io::ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
        matches!(self.error.kind(), UnexpectedEof | ConnectionReset | BrokenPipe)
    }

    /// Returns the error message.
    pub fn reason(&self) -> String {
        if self.error.kind() == io::ErrorKind::UnexpectedEof {
            return "EOF".to_owned();
        }
        reason(&self.error)
    }

    /// Returns the refused certificate, if its chain was valid and it was refused for another
    /// reason.
    pub fn leaf(&self) -> Option<&CertificateDer<'static>> {
        refusal(&self.error).and_then(Refusal::leaf)
    }
}

impl Server {
    /// Reads the files.
    pub fn new(settings: ServerSettings) -> Result<Server, TlsError> {
        let files = Files::open(settings)?;
        let state = reload::Files::build(&files).map_err(TlsError::Library)?;
        let open = state.open.clone();
        let reloader = Reloader::new(files, Some(state));
        if let Some(open) = open {
            let started = reloader.look_while(move || open.prune());
            started.map_err(|error| TlsError::Library(error.to_string()))?;
        }
        Ok(Server(Arc::new(reloader)))
    }

    /// Performs the handshake. The caller has to apply a timeout, see
    /// [`HANDSHAKE_TIMEOUT`](super::HANDSHAKE_TIMEOUT).
    ///
    /// # Errors
    /// If the handshake fails. A peer that is refused during the handshake has been sent an alert.
    pub async fn accept<IO>(&self, io: IO) -> Result<AcceptedTls<IO>, HandshakeFailure>
    where
        IO: AsyncRead + AsyncWrite + Unpin,
    {
        let mut server_name = String::new();
        let done = self.handshake(io, &mut server_name).await;
        done.map_err(|error| HandshakeFailure { server_name, error })
    }

    async fn handshake<IO>(&self, io: IO, server_name: &mut String) -> io::Result<AcceptedTls<IO>>
    where
        IO: AsyncRead + AsyncWrite + Unpin,
    {
        // A client that sends nothing costs only a buffer.
        let io = HelloFilter::new(io);
        let start = LazyConfigAcceptor::new(rustls::server::Acceptor::default(), io).await?;
        if let Some(name) = start.client_hello().server_name() {
            name.clone_into(server_name);
        }
        let state = self.0.now().await?;
        let config = if start.io.has_hidden() { &state.for_hidden_name } else { &state.config };
        let handshake = readable_error(start.into_stream(config.clone()));
        let (stream, mut expiries) = with_expiries(handshake).await;
        let mut stream = stream?;
        let (_, connection) = stream.get_ref();
        let Some(clients) = &state.clients else {
            return Ok(AcceptedTls { stream: Box::new(stream), leaf: None, expiries });
        };
        let chain = connection.peer_certificates().unwrap_or_default();
        if connection.handshake_kind() == Some(HandshakeKind::Resumed) {
            let judged = clients.judge(chain, UnixTime::now());
            let refused = |error| io::Error::new(io::ErrorKind::InvalidData, error);
            expiries = Some(judged.map_err(refused)?);
        }
        let leaf = chain.first().cloned();
        let open = state.open.as_ref().map(|all| all.add(chain.to_vec(), clients.clone()));
        stream.get_mut().0.open = open;
        Ok(AcceptedTls { stream: Box::new(stream), leaf, expiries })
    }
}
