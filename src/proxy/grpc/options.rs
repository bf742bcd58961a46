//! The flags of `grpc-proxy start`, and their validation.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use quorate_client::{KeepAlive, Security};
use quorate_flags::value::{duration, or_default, parse_bool, size_limit};
use quorate_net::tls::{
    AllowedNames, AutoError, Pair, Policy, ServerSettings, Source, TlsError, common_name_in,
    own_certificate,
};

use crate::discovery::{Srv, SrvError};
use crate::flags::path;

/// The default interval of keepalive pings to members. Without pings, a watch on a vanished machine
/// would stay silent.
const PINGS: &str = "30s";

/// What the command line says.
#[derive(clap::Args, Clone, Debug)]
pub struct Options {
    /// Address to listen on
    #[arg(long, value_name = "HOST:PORT", default_value = "127.0.0.1:23790")]
    pub listen_addr: String,
    /// Addresses of the members
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',', default_value = "127.0.0.1:2379")]
    pub endpoints: Vec<String>,
    /// Interval for refreshing the endpoints from the member list; 0 disables it
    #[arg(long, value_name = "TIME", default_value = "0s", value_parser = duration)]
    pub endpoints_auto_sync_interval: Duration,
    #[command(flatten)]
    pub srv: Srv,
    /// Additional URL to listen on, which serves only metrics and health checks
    #[arg(long, value_name = "URL", default_value = "", hide_default_value = true)]
    pub metrics_addr: String,
    /// Address to advertise for this proxy in member lists; if empty, clients get the cluster's own
    /// member list
    #[arg(long, value_name = "HOST:PORT", default_value = "127.0.0.1:23790")]
    pub advertise_client_url: String,
    /// Key prefix under which proxies register; must be the same for all proxies of a cluster
    #[arg(long, value_name = "KEY", default_value = "", hide_default_value = true)]
    pub resolver_prefix: OsString,
    /// TTL in seconds of the proxy's registration, which expires if the proxy dies
    #[arg(long, value_name = "SECONDS", default_value_t = 0, allow_negative_numbers = true)]
    pub resolver_ttl: i64,
    /// Prefix to add to all keys, locks and elections of clients. Calls that reach beyond it, such
    /// as snapshots, are refused
    #[arg(long, value_name = "PREFIX", default_value = "", hide_default_value = true)]
    pub namespace: OsString,
    /// Directory for the certificate of --auto-tls
    #[arg(long, value_name = "DIR", default_value = "default.proxy")]
    pub data_dir: PathBuf,
    /// Maximum size of a request to members, in bytes; 0 means 2 MiB
    #[arg(long, value_name = "BYTES", value_parser = size_limit, default_value_t = 1_572_864)]
    pub max_send_bytes: usize,
    /// Maximum size of a response from members, in bytes; 0 means the default
    #[arg(long, value_name = "BYTES", value_parser = size_limit, default_value_t = 2_147_483_647)]
    pub max_recv_bytes: usize,
    /// Interval between keepalive pings to members with open streams; 0 disables them
    #[arg(long, value_name = "TIME", default_value = PINGS, value_parser = duration)]
    pub dial_keepalive_time: Duration,
    /// Timeout for a member's response to a keepalive ping
    #[arg(long, value_name = "TIME", default_value = "20s", value_parser = duration)]
    pub dial_keepalive_timeout: Duration,
    /// No effect: connections without streams need no pings
    #[arg(long)]
    pub permit_without_stream: bool,
    /// No effect: clients may ping at any rate
    #[arg(long, value_name = "TIME", default_value = "5s", value_parser = duration)]
    pub grpc_keepalive_min_time: Duration,
    /// Idle time after which the proxy pings a client; 0 disables these pings
    #[arg(long, value_name = "TIME", default_value = "2h", value_parser = duration)]
    pub grpc_keepalive_interval: Duration,
    /// Timeout for a client's response to a keepalive ping; 0 for no timeout
    #[arg(long, value_name = "TIME", default_value = "20s", value_parser = duration)]
    pub grpc_keepalive_timeout: Duration,
    /// Maximum concurrent streams per client connection, capped at 16384; 0 means 16384
    #[arg(long, value_name = "NUMBER", default_value_t = u32::MAX)]
    pub max_concurrent_streams: u32,
    #[command(flatten)]
    pub members: MemberTls,
    #[command(flatten)]
    pub clients: ClientTls,
    /// Ensure that serializable reads never return an older revision than earlier reads
    #[arg(long)]
    pub experimental_serializable_ordering: bool,
    /// Enable leasing: cache the keys that clients read, and record their ownership under this
    /// prefix. All clients that write must use a leasing proxy
    #[arg(long, value_name = "PREFIX", default_value = "", hide_default_value = true)]
    pub experimental_leasing_prefix: OsString,
    /// Log every gRPC call
    #[arg(long)]
    pub experimental_enable_grpc_logging: bool,
    /// No effect: the proxy does not support profiling yet
    #[arg(long)]
    pub enable_pprof: bool,
    /// Enable debug logging
    #[arg(long)]
    pub debug: bool,
}

/// TLS to members.
#[derive(clap::Args, Clone, Debug)]
pub struct MemberTls {
    /// Client certificate for connecting to members (mTLS). It must not have a common name, because
    /// members could treat that as a user name
    #[arg(long, value_name = "FILE", default_value = "", hide_default_value = true, value_parser = path)]
    pub cert: PathBuf,
    /// Accept a --cert with a common name. With authentication, all clients may then have that
    /// user's rights. QUORATE_ALLOW_CERT_COMMON_NAME=true does the same
    #[arg(long)]
    pub allow_cert_common_name: bool,
    /// Private key of --cert
    #[arg(long, value_name = "FILE", default_value = "", hide_default_value = true, value_parser = path)]
    pub key: PathBuf,
    /// CA certificates that verify members
    #[arg(long, value_name = "FILE", default_value = "", hide_default_value = true, value_parser = path)]
    pub cacert: PathBuf,
    /// Do not verify the members' TLS certificates. For testing only
    #[arg(long)]
    pub insecure_skip_tls_verify: bool,
}

/// TLS to clients.
#[derive(clap::Args, Clone, Debug)]
pub struct ClientTls {
    /// TLS server certificate for client connections
    #[arg(long, value_name = "FILE", default_value = "", hide_default_value = true, value_parser = path)]
    pub cert_file: PathBuf,
    /// Private key of --cert-file
    #[arg(long, value_name = "FILE", default_value = "", hide_default_value = true, value_parser = path)]
    pub key_file: PathBuf,
    /// CA certificates for verifying clients. If set, clients must present a certificate (mTLS)
    #[arg(long, value_name = "FILE", default_value = "", hide_default_value = true, value_parser = path)]
    pub trusted_ca_file: PathBuf,
    /// Serve TLS with a self-signed certificate
    #[arg(long)]
    pub auto_tls: bool,
    /// Certificate revocation list (CRL) for clients
    #[arg(long, value_name = "FILE", default_value = "", hide_default_value = true, value_parser = path)]
    pub client_crl_file: PathBuf,
    /// TLS 1.2 cipher suites, using Go's names for them
    #[arg(long, value_name = "SUITE", value_delimiter = ',')]
    pub listen_cipher_suites: Vec<String>,
    /// Minimum TLS version: TLS1.2 or TLS1.3
    #[arg(long, value_name = "VERSION", default_value = "TLS1.2")]
    pub tls_min_version: String,
    /// Maximum TLS version (default: the newest supported)
    #[arg(long, value_name = "VERSION", default_value = "", hide_default_value = true)]
    pub tls_max_version: String,
    /// Years for which the certificate of --auto-tls is valid
    #[arg(long, value_name = "YEARS", default_value_t = 1)]
    pub self_signed_cert_validity: u64,
}

/// Why the flags are invalid. The messages match etcd's.
#[derive(thiserror::Error, Debug)]
pub enum OptionsError {
    #[error("invalid resolver-ttl {0}")]
    ResolverTtl(i64),
    #[error("invalid resolver-prefix {0:?}")]
    ResolverPrefix(OsString),
    #[error("invalid advertise-client-url {0:?}")]
    Advertised(String),
    #[error("{flag} is invalid: unexpected TLS version {value:?} (must be one of: TLS1.2, TLS1.3)")]
    TlsVersion { flag: &'static str, value: String },
    #[error("min version ({min}) is greater than max version ({max})")]
    TlsOrder { min: String, max: String },
    #[error("cipher suites cannot be configured when only TLS1.3 is enabled")]
    Suites,
    #[error("cert has non empty Common Name ({name}): {}", path.display())]
    CommonName { name: String, path: PathBuf },
    #[error(transparent)]
    Tls(#[from] TlsError),
    #[error(transparent)]
    Auto(#[from] AutoError),
    #[error(transparent)]
    Srv(#[from] SrvError),
}

impl Options {
    /// Runs the checks that need no file access.
    pub(super) fn check(&self) -> Result<(), OptionsError> {
        let Options { resolver_prefix: prefix, resolver_ttl: ttl, .. } = self;
        match (prefix.is_empty(), *ttl) {
            (false, ..1) => return Err(OptionsError::ResolverTtl(*ttl)),
            (true, 1..) => return Err(OptionsError::ResolverPrefix(prefix.clone())),
            (false, _) if self.advertise_client_url.is_empty() => {
                return Err(OptionsError::Advertised(self.advertise_client_url.clone()));
            }
            _ => {}
        }
        self.clients.check()
    }

    pub(super) fn pings(&self) -> Option<KeepAlive> {
        let every = self.dial_keepalive_time;
        let timeout = or_default(self.dial_keepalive_timeout, Duration::from_secs(20));
        (!every.is_zero()).then_some(KeepAlive { every, timeout })
    }
}

impl MemberTls {
    /// # Errors
    /// If the certificate has a common name, which members could take for a user.
    pub(super) fn security(&self) -> Result<Security, OptionsError> {
        // HyperShift has such a certificate, and lets nobody add a flag.
        let variable = std::env::var("QUORATE_ALLOW_CERT_COMMON_NAME").unwrap_or_default();
        let is_allowed = self.allow_cert_common_name || parse_bool(&variable) == Some(true);
        let is_nameless = !is_allowed && !self.cert.as_os_str().is_empty();
        if is_nameless && let Some(name) = common_name_in(&self.cert) {
            return Err(OptionsError::CommonName { name, path: self.cert.clone() });
        }
        Ok(Security {
            cacert: self.cacert.clone(),
            cert: self.cert.clone(),
            key: self.key.clone(),
            is_nameless,
            insecure_skip_tls_verify: self.insecure_skip_tls_verify,
            ..Security::default()
        })
    }
}

impl ClientTls {
    fn check(&self) -> Result<(), OptionsError> {
        if self.auto_tls && self.self_signed_cert_validity == 0 {
            return Err(AutoError::NoValidity.into());
        }
        for (flag, value) in
            [("tls-min-version", &self.tls_min_version), ("tls-max-version", &self.tls_max_version)]
        {
            if !matches!(&**value, "" | "TLS1.2" | "TLS1.3") {
                return Err(OptionsError::TlsVersion { flag, value: value.clone() });
            }
        }
        let (min, max) = (&self.tls_min_version, &self.tls_max_version);
        if !max.is_empty() && min > max {
            return Err(OptionsError::TlsOrder { min: min.clone(), max: max.clone() });
        }
        if min == "TLS1.3" && !self.listen_cipher_suites.is_empty() {
            return Err(OptionsError::Suites);
        }
        Ok(())
    }

    /// Returns the server certificate, or `None` if clients connect without TLS. `--auto-tls`
    /// generates one for `host` in `dir`.
    pub(super) fn identity(&self, dir: &Path, host: &str) -> Result<Option<Pair>, OptionsError> {
        let given = [&self.cert_file, &self.key_file, &self.trusted_ca_file];
        if given.iter().any(|path| !path.as_os_str().is_empty()) {
            if self.cert_file.as_os_str().is_empty() || self.key_file.as_os_str().is_empty() {
                let (key, cert) = (self.key_file.clone(), self.cert_file.clone());
                return Err(TlsError::HalfPair { key, cert }.into());
            }
            let (certificate, key) = (self.cert_file.clone(), self.key_file.clone());
            return Ok(Some(Pair { flag: "--cert-file", certificate, key }));
        }
        if !self.auto_tls {
            return Ok(None);
        }
        let dir = dir.join("fixtures").join("proxy");
        let made = own_certificate(&dir, [host].into_iter(), self.self_signed_cert_validity)?;
        Ok(Some(Pair { flag: "--auto-tls", certificate: made.certificate, key: made.key }))
    }

    /// Builds the TLS server, with a certificate from [`ClientTls::identity`].
    pub(super) fn server(&self, identity: Pair) -> Result<quorate_net::tls::Server, OptionsError> {
        let source = |flag, path: &PathBuf| {
            (!path.as_os_str().is_empty()).then(|| Source { flag, path: path.clone() })
        };
        let (min, max) = (&self.tls_min_version, &self.tls_max_version);
        let settings = ServerSettings {
            identity,
            ca_certs: source("--trusted-ca-file", &self.trusted_ca_file),
            allowed: AllowedNames::Any,
            revoked: source("--client-crl-file", &self.client_crl_file),
            policy: Policy::new(min, max, &self.listen_cipher_suites)?,
            protocols: &["h2", "http/1.1"],
            sessions_max: 0,
            observer: Arc::new(()),
        };
        Ok(quorate_net::tls::Server::new(settings)?)
    }

    /// Returns the TLS settings with which the proxy connects to itself for its health check.
    pub(super) fn toward_itself(&self, identity: Option<&Pair>) -> Security {
        let Some(Pair { certificate, key, .. }) = identity else { return Security::default() };
        let is_own = self.trusted_ca_file.as_os_str().is_empty();
        Security {
            cacert: if is_own { certificate.clone() } else { self.trusted_ca_file.clone() },
            cert: certificate.clone(),
            key: key.clone(),
            insecure_transport: false,
            ..Security::default()
        }
    }
}
