//! The dialling end.

use std::cell::Cell;
use std::io;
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
use super::verify::{AllowedNames, ServerVerifier};

/// Settings of the dialling end.
pub struct ClientSettings {
    /// The certificate for servers that ask for a certificate.
    pub identity: Option<Pair>,
    pub trust: Trust,
    pub allowed: AllowedNames,
    pub policy: Policy,
    /// The names of the protocols that may be used over TLS, the preferred protocol first.
    pub protocols: &'static [&'static str],
    pub observer: Arc<dyn Observer>,
}

impl ClientSettings {
    /// The configuration for a library that dials by itself. The files are read once.
    pub fn into_config(self) -> Result<ClientConfig, TlsError> {
        let built = reload::Files::build(&Files::open(self)?);
        built.map(Arc::unwrap_or_clone).map_err(TlsError::Library)
    }
}

/// The servers that are trusted.
#[derive(Clone, Debug)]
pub enum Trust {
    /// Servers whose certificate is signed by a CA of this file. With an empty path the CAs are
    /// the system's, and are read at the first handshake.
    CaCerts(Source),
    /// Every server that has the key of its certificate. Neither chain nor name is looked at.
    Everybody,
}

/// The dialling end; a handle that is cheap to clone.
#[derive(Clone)]
pub struct Client(Arc<Reloader<Arc<ClientConfig>>>);

/// The files from which a [`ClientConfig`] is made.
struct Files {
    settings: ClientSettings,
    identity: Option<WatchedFiles<Identity>>,
    /// `None`: the CAs of the system, or no CA is needed.
    ca_certs: Option<CaCerts>,
    has_fault: Cell<bool>,
}

impl Files {
    fn open(settings: ClientSettings) -> Result<Self, TlsError> {
        let identity = settings.identity.as_ref();
        let identity = identity.map(|pair| pair.open(&settings.policy)).transpose()?;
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
        // A resumed session's certificate would be looked at no more.
        config.resumption = Resumption::disabled();
        Ok(Arc::new(config))
    }
}

impl Client {
    /// Reads the files; the system's CAs are read at the first handshake.
    pub fn new(settings: ClientSettings) -> Result<Client, TlsError> {
        let files = Files::open(settings)?;
        let reads_system =
            files.ca_certs.is_none() && matches!(files.settings.trust, Trust::CaCerts(_));
        let state = match reads_system {
            true => None,
            false => Some(reload::Files::build(&files).map_err(TlsError::Library)?),
        };
        Ok(Client(Arc::new(Reloader::new(files, state))))
    }

    /// Does the handshake with the server that is to be `name`. The caller bounds its time.
    ///
    /// # Errors
    /// The cause of the failure; [`reason`](super::reason) has its text.
    pub async fn connect<IO>(
        &self,
        name: ServerName<'static>,
        io: IO,
    ) -> io::Result<tokio_rustls::client::TlsStream<IO>>
    where
        IO: AsyncRead + AsyncWrite + Unpin,
    {
        let config: Arc<ClientConfig> = (*self.0.now().await?).clone();
        readable_error(TlsConnector::from(config).connect(name, io)).await
    }
}
