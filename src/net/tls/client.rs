//! The client side of TLS.

use std::cell::Cell;
use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;

use rustls::ClientConfig;
use rustls::client::Resumption;
use rustls::pki_types::ServerName;
use rustls::sign::SingleCertAndKey;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsConnector;

use super::TlsError;
use super::chain::Purpose;
use super::cipher_suites::Policy;
use super::files::{CaCerts, Identity, Pair, Roots, Source, WatchedFiles};
use super::handshake_error::readable_error;
use super::own::OwnCertificate;
use super::reload::{self, Observer, ReloadReport, Reloader};
use super::verify::{AllowedNames, DIALLED, ServerVerifier};

/// The settings of a TLS client.
pub struct ClientSettings {
    /// The client certificate for mTLS.
    pub identity: Option<Pair>,
    pub trust: Trust,
    pub allowed: AllowedNames,
    pub policy: Policy,
    /// The ALPN protocol names, in order of preference.
    pub protocols: &'static [&'static str],
    pub observer: Arc<dyn Observer>,
}

impl ClientSettings {
    /// Builds a rustls configuration for a library that opens its own connections. The files are
    /// read once and not reloaded.
    pub fn into_config(self) -> Result<ClientConfig, TlsError> {
        let built = reload::Files::build(&Files::open(self, false)?);
        built.map(Arc::unwrap_or_clone).map_err(TlsError::Library)
    }
}

/// The servers that are trusted.
#[derive(Clone, Debug)]
pub enum Trust {
    /// Servers whose certificate is signed by a CA in this file. If the path is empty, the system's
    /// CAs are used, and are loaded at the first handshake.
    CaCerts(Source),
    /// Any server that has the private key of its certificate. Neither the chain nor the name is
    /// verified.
    Everybody,
}

/// A TLS client. It is a handle that is cheap to clone.
#[derive(Clone)]
pub struct Client(Arc<Reloader<Arc<ClientConfig>>>);

/// The files from which a [`ClientConfig`] is made.
struct Files {
    settings: ClientSettings,
    identity: Option<WatchedFiles<Identity>>,
    /// `None` if the system's CAs are used, or no CA is needed.
    ca_certs: Option<CaCerts>,
    has_fault: Cell<bool>,
}

impl Files {
    fn open(settings: ClientSettings, is_nameless: bool) -> Result<Self, TlsError> {
        let open = if is_nameless { Pair::open_nameless } else { Pair::open };
        let identity = settings.identity.as_ref().map(open).transpose()?;
        let ca_certs = match &settings.trust {
            Trust::CaCerts(source) if source.is_given() => Some(source.ca_certs()?),
            Trust::CaCerts(_) | Trust::Everybody => None,
        };
        Ok(Files { settings, identity, ca_certs, has_fault: Cell::new(false) })
    }

    fn examine(&self) {
        let Some(identity) = &self.identity else { return };
        self.has_fault.set(self.settings.observer.examine(&OwnCertificate {
            identity: identity.value(),
            roots: self.ca_certs.as_ref().and_then(CaCerts::of_file),
            role: Purpose::Client,
            algorithms: &self.settings.policy.provider.signature_verification_algorithms,
        }));
    }
}

impl reload::Files for Files {
    type State = Arc<ClientConfig>;

    fn look(&mut self) -> bool {
        let mut report = ReloadReport::new(&*self.settings.observer);
        if let Some(identity) = &mut self.identity {
            report.add("client certificate", identity.look());
        }
        if let Some(ca_certs) = &mut self.ca_certs {
            report.add("authorities", ca_certs.look());
        }
        if self.has_fault.get() {
            self.examine();
        }
        report.changed
    }

    fn build(&self) -> Result<Arc<ClientConfig>, String> {
        let settings = &self.settings;
        let (roots, verify) = match (&settings.trust, &self.ca_certs) {
            (Trust::Everybody, _) => (Arc::new(Roots::none()), false),
            (Trust::CaCerts(_), Some(ca_certs)) => (ca_certs.value().clone(), true),
            (Trust::CaCerts(_), None) => (Arc::new(Roots::system()), true),
        };
        if let Trust::CaCerts(source) = &settings.trust
            && roots.all.is_empty()
        {
            let nobody = TlsError::NobodyTrusted { flag: source.flag, whom: "servers" };
            return Err(nobody.to_string());
        }
        let provider = &settings.policy.provider;
        let servers = ServerVerifier::new(roots, verify, settings.allowed.clone(), provider);
        let builder = ClientConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(settings.policy.versions)
            .map_err(|error| error.to_string())?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(servers));
        let mut config = match &self.identity {
            Some(identity) => {
                settings.observer.shows("client", identity.value().not_after_s);
                self.examine();
                let certified = identity.value().certified.clone();
                builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(certified)))
            }
            None => builder.with_no_client_auth(),
        };
        config.alpn_protocols =
            settings.protocols.iter().map(|name| name.as_bytes().to_vec()).collect();
        // A resumed session would skip the verification of the server's certificate.
        config.resumption = Resumption::disabled();
        Ok(Arc::new(config))
    }
}

impl Client {
    /// Loads the files. The system's CAs are loaded at the first handshake.
    pub fn new(settings: ClientSettings) -> Result<Client, TlsError> {
        Client::of(Files::open(settings, false)?)
    }

    /// Like [`Client::new`], for a proxy whose certificate must never get a common name, because
    /// servers would take that for the user of its clients.
    pub fn nameless(settings: ClientSettings) -> Result<Client, TlsError> {
        Client::of(Files::open(settings, true)?)
    }

    fn of(files: Files) -> Result<Client, TlsError> {
        let reads_system =
            files.ca_certs.is_none() && matches!(files.settings.trust, Trust::CaCerts(_));
        let state = match reads_system {
            true => None,
            false => Some(reload::Files::build(&files).map_err(TlsError::Library)?),
        };
        Ok(Client(Arc::new(Reloader::new(files, state))))
    }

    /// Performs the handshake with a server whose certificate must be valid for `name`. The caller
    /// has to apply a timeout.
    ///
    /// # Errors
    /// If the handshake fails. [`reason`](super::reason) formats the error.
    pub async fn connect<IO>(
        &self,
        name: &str,
        io: IO,
    ) -> io::Result<tokio_rustls::client::TlsStream<IO>>
    where
        IO: AsyncRead + AsyncWrite + Unpin,
    {
        let config: Arc<ClientConfig> = (*self.0.now().await?).clone();
        // A name that is no host name is still verified. It is not sent, just as an address is not.
        let sent = ServerName::try_from(name.to_owned()).unwrap_or(Ipv4Addr::UNSPECIFIED.into());
        let handshake = readable_error(TlsConnector::from(config).connect(sent, io));
        DIALLED.scope(name.to_owned(), handshake).await
    }
}
