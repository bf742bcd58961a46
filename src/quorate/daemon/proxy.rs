//! Runs the process in proxy mode: it forwards client requests to a cluster without being a member.

use std::convert::Infallible;
use std::path::{Path, PathBuf};
use std::time::Duration;

use quorate_config::{Config, ProxyMode, Tls, Url};
use quorate_proxy::forward::{Listener, Security, Settings};
use quorate_server::api::listener::{self, BoundSocket};
use quorate_server::bootstrap::discover;
use quorate_server::tls;
use quorate_storage::disk::OsDisk;
use quorate_storage::lock::DataDirLock;
use quorate_telemetry::metrics::Metrics;

use super::error::StartError;
use super::{directory, ports};

/// The file that a member locks.
const LOCK: &str = "lock";
const LOST_FOUND: &str = "lost+found";

/// Whether to run as a proxy. Existing data in the directory takes precedence over `--proxy`.
pub(super) fn is_wanted(config: &Config) -> Result<bool, StartError> {
    let data_dir = &config.member.data_dir;
    let is_asked_for = config.proxy.mode != ProxyMode::Off;
    match (has_data(&data_dir.join("member")), data_dir.join("proxy").exists()) {
        (true, true) => Err(StartError::Refused(format!(
            "invalid datadir. Both member and proxy directories exist. Remove {0}/proxy to go on as a member, or \
             {0}/member, with all its data, to go on as a proxy",
            data_dir.display()
        ))),
        (true, false) => {
            if is_asked_for {
                tracing::warn!(
                    "data-dir" = %data_dir.display(),
                    "--proxy is ignored: the data directory belongs to a member"
                );
            }
            Ok(false)
        }
        (false, is_proxy) => Ok(is_proxy || is_asked_for),
    }
}

/// Returns the members' peer URLs from the configuration, which may involve DNS or a discovery
/// service. Returns an empty list for a proxy that has run before, because it uses its saved member
/// list.
pub(super) async fn peer_urls(config: &Config) -> Result<Vec<String>, StartError> {
    if cluster_file(config).exists() {
        return Ok(Vec::new());
    }
    Ok(discover::peers(config).await?.iter().map(Url::to_string).collect())
}

fn cluster_file(config: &Config) -> PathBuf {
    config.member.data_dir.join("proxy").join("cluster")
}

/// Serves as a proxy for the cluster with these peer URLs until the process exits, and turns the
/// data directory into a proxy's. A member that finds its cluster full can call this after
/// releasing its lock.
pub(super) async fn serve(
    config: &Config,
    peer_urls: Vec<String>,
) -> Result<Infallible, StartError> {
    let data_dir = &config.member.data_dir;
    directory::create(data_dir)?;
    remove_unused(config)?;
    let settings = Settings {
        listeners: bind(config)?,
        is_readonly: config.proxy.mode == ProxyMode::Readonly,
        cluster_file: cluster_file(config),
        peer_urls,
        peer_tls: tls::client_for_peers(config, Metrics::global())?,
        security: security(config),
        lends_certificate: config.proxy_allow_cert_common_name,
        failure_wait: Duration::from_millis(config.proxy.failure_wait_ms),
        refresh_interval: Duration::from_millis(config.proxy.refresh_interval_ms),
        dial_timeout: Duration::from_millis(config.proxy.dial_timeout_ms),
        write_timeout: Duration::from_millis(config.proxy.write_timeout_ms),
        read_timeout: Duration::from_millis(config.proxy.read_timeout_ms),
        sites: ports::client_sites(config),
    };
    let served = settings.run(super::notify_ready).await;
    served.map_err(|error| StartError::Refused(error.to_string()))
}

/// Whether a member has written data under `dir`. A failed start leaves only a lock file and empty
/// directories, which do not count.
fn has_data(dir: &Path) -> bool {
    std::fs::read_dir(dir).into_iter().flatten().flatten().any(|entry| match entry.path() {
        path if path.ends_with(LOST_FOUND) => false,
        path if path.is_dir() => has_data(&path),
        path => path.file_name().is_some_and(|name| name != LOCK),
    })
}

/// Removes what a failed start as a member has left. An etcd started here later would mistake it
/// for a member's data.
fn remove_unused(config: &Config) -> Result<(), StartError> {
    let (data_dir, wal_dir) = (&config.member.data_dir, config.member.wal_dir());
    let member = data_dir.join("member");
    if !member.exists() {
        return Ok(());
    }
    // Take the lock, because another process may be starting a member in this directory.
    let lock = DataDirLock::take(&OsDisk, data_dir, &wal_dir)?;
    let removed = match has_data(&member) {
        true => Ok(()),
        false => remove_empty(&member),
    };
    drop(lock);
    removed.map_err(|source| StartError::Dir { path: member, source })
}

/// Removes locks and empty directories. A symlink, a mount point and `lost+found` stay.
fn remove_empty(dir: &Path) -> std::io::Result<()> {
    use std::io::ErrorKind::{DirectoryNotEmpty, NotADirectory, ResourceBusy};
    for entry in std::fs::read_dir(dir)? {
        let entry = entry?;
        if entry.file_name() == LOCK {
            std::fs::remove_file(entry.path())?;
        } else if entry.file_type()?.is_dir() && entry.file_name() != LOST_FOUND {
            remove_empty(&entry.path())?;
        }
    }
    match std::fs::remove_dir(dir) {
        Err(error) if matches!(error.kind(), DirectoryNotEmpty | NotADirectory | ResourceBusy) => {
            Ok(())
        }
        removed => removed,
    }
}

fn bind(config: &Config) -> Result<Vec<Listener>, StartError> {
    let options = ports::options(config);
    let server = tls::Server::for_clients(config, Metrics::global())?;
    let mut listeners = Vec::new();
    for url in config.listen.client_urls.iter().chain(&config.listen.client_http_urls) {
        let tls = match (url.scheme().is_tls(), &server) {
            (false, _) => None,
            (true, Some(server)) => Some(server.plain()),
            (true, None) => {
                return Err(StartError::Refused(format!(
                    "TLS key/cert (--cert-file, --key-file) must be provided for client url {url} with HTTPS scheme"
                )));
            }
        };
        match listener::bind(url, &options)? {
            BoundSocket::Tcp(socket) => listeners.push(Listener { socket, tls }),
            BoundSocket::Unix(..) => {
                return Err(StartError::Refused(format!(
                    "a proxy cannot listen on {url}: --listen-client-urls needs http or https here"
                )));
            }
        }
        tracing::info!(address = url.as_str(), "proxy: listening for client requests");
    }
    Ok(listeners)
}

/// Returns the TLS settings for connections to members: the client settings if there are any, and
/// otherwise the peer settings.
fn security(config: &Config) -> Security {
    let is_set = |tls: &Tls| {
        let files = [&tls.cert_file, &tls.key_file, &tls.trusted_ca_file];
        tls.auto || files.iter().any(|file| !file.as_os_str().is_empty())
    };
    let tls = match is_set(&config.client_tls) {
        true => &config.client_tls,
        false => &config.peer_tls,
    };
    Security {
        cacert: tls.trusted_ca_file.clone(),
        cert: tls.cert_file.clone(),
        key: tls.key_file.clone(),
        // Members with auto-generated certificates have no CA to verify against.
        insecure_skip_tls_verify: tls.auto && tls.cert_file.as_os_str().is_empty(),
        ..Security::default()
    }
}
