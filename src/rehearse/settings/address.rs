//! Derives the member's endpoints and the credentials for them from its settings.

use std::ffi::OsString;

use quorate_client::Endpoint;
use quorate_config::Url;
use quorate_ctl::program::Globals;

use super::Settings;

/// Returns the URL at which this machine can reach a listener.
fn local(url: &Url) -> String {
    match url.ip().filter(std::net::IpAddr::is_unspecified) {
        Some(_) => Url::new(url.scheme(), "127.0.0.1", url.port()).as_str().to_owned(),
        None => url.as_str().to_owned(),
    }
}

/// Fills in the connection flags that the user omitted, from the `ETCDCTL_` variables in the
/// settings or else from the member's client URLs. Returns whether the endpoints are those URLs, in
/// which case only one has to work.
pub fn complete(globals: &mut Globals, has_endpoints: bool, settings: &Settings) -> bool {
    let variable = |name: &str| {
        settings
            .invocation
            .env
            .get(&format!("ETCDCTL_{name}"))
            .filter(|value| !value.is_empty())
            .cloned()
    };
    globals.cacert = globals.cacert.take().or(variable("CACERT").map(OsString::from));
    if globals.cert.is_none() && globals.key.is_none() {
        (globals.cert, globals.key) =
            (variable("CERT").map(Into::into), variable("KEY").map(Into::into));
    }
    if globals.user.is_empty()
        && let Some(user) = variable("USER")
    {
        globals.user = user;
        globals.password = variable("PASSWORD").unwrap_or(std::mem::take(&mut globals.password));
    }
    if has_endpoints {
        return false;
    }
    if let Some(endpoints) = variable("ENDPOINTS") {
        globals.endpoints = endpoints.split(',').map(str::to_owned).collect();
        return false;
    }
    // Advertised URLs come first, because their host names match the certificate.
    let config = &settings.config;
    let urls = config.cluster.advertise_client_urls.iter().chain(&config.listen.client_urls);
    globals.endpoints = urls.map(local).collect();
    true
}

/// Returns the member's other HTTP addresses.
pub fn pages(settings: &Settings) -> impl Iterator<Item = Endpoint> {
    let listen = &settings.config.listen;
    listen
        .client_http_urls
        .iter()
        .chain(&listen.metrics_urls)
        .filter_map(|url| local(url).parse().ok())
}
