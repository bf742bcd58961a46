//! Credentials and TLS for the benchmark's connections, with the flags of etcdctl.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use quorate_client::{Credentials, Options, Security};
use serde::Serialize;

/// Login and TLS. An endpoint that begins with `https://` speaks TLS without any flag.
#[derive(Args, Serialize, Debug, Clone)]
pub struct Access {
    /// User to authenticate as on every connection
    #[arg(long, value_name = "NAME:PASSWORD")]
    pub user: Option<Credentials>,
    /// CA certificates for verifying servers [default: the system's CA certificates]
    #[arg(long, value_name = "FILE")]
    pub cacert: Option<PathBuf>,
    /// Client certificate, for mTLS
    #[arg(long, value_name = "FILE", requires = "key_file")]
    pub cert: Option<PathBuf>,
    /// Private key of --cert
    // The field is not called `key`, because `range` has an argument of that name and clap needs
    // unique names.
    #[arg(long = "key", value_name = "FILE", requires = "cert")]
    pub key_file: Option<PathBuf>,
    /// Do not verify the server's TLS certificate
    #[arg(long)]
    pub insecure_skip_tls_verify: bool,
    /// Connect without TLS to endpoints that lack https://, unless a TLS flag is given
    #[arg(long, default_value = "true")]
    pub insecure_transport: bool,
}

impl Access {
    /// Converts these flags to options for `quorate-client`.
    pub fn options(&self, dial_timeout: Duration) -> Options {
        let path = |path: &Option<PathBuf>| path.clone().unwrap_or_default();
        let security = Security {
            cacert: path(&self.cacert),
            cert: path(&self.cert),
            key: path(&self.key_file),
            insecure_skip_tls_verify: self.insecure_skip_tls_verify,
            insecure_transport: self.insecure_transport,
            ..Security::default()
        };
        Options { security, credentials: self.user.clone(), dial_timeout, ..Options::default() }
    }
}
