//! Discovers the initial members from DNS or from a discovery registry, if the configuration does
//! not list them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use http::HeaderValue;
use quorate_client::{KeepAlive, Options, Security};
use quorate_config::validate::{initial_text, parse_initial};
use quorate_config::{Config, Discovery, Url};
use quorate_core::types::MemberId;
use quorate_discovery::srv::{self, AdvertisedUrl, Domain};
use quorate_discovery::{DiscoveryError, Location, Registry, v3};

use super::BootstrapError;

/// The minimum interval between keep-alive pings. Servers refuse clients that ping more often, so
/// etcd's client raises a shorter setting to this value.
const PING_PAUSE_MIN: Duration = Duration::from_secs(10);

/// Fills in the initial cluster. With DNS, that is all members. With a registry it is only this
/// member, because [`registered`] finds the others later.
///
/// # Errors
/// Fails with `Srv` if the SRV records list no members, or do not list this member.
pub async fn locate(config: &mut Config) -> Result<(), BootstrapError> {
    let Discovery { url, token, endpoints, srv, .. } = &config.discovery;
    let name = config.member.name.clone();
    if !url.is_empty() || !endpoints.is_empty() {
        config.cluster.token = if url.is_empty() { token.clone() } else { url.clone() };
        config.cluster.initial =
            BTreeMap::from([(name, config.cluster.advertise_peer_urls.clone())]);
    } else if !srv.is_empty() {
        let members = in_dns(config).await?;
        if !members.contains_key(&name) {
            let why = format!("cannot find local etcd member {name:?} in SRV records");
            return Err(BootstrapError::Srv(why));
        }
        config.cluster.initial = members;
    }
    Ok(())
}

/// Returns the members listed in the SRV records of the configured domain.
async fn in_dns(config: &Config) -> Result<BTreeMap<String, Vec<Url>>, BootstrapError> {
    let failed = |error: &dyn std::fmt::Display| BootstrapError::Srv(error.to_string());
    let domain = Domain { name: &config.discovery.srv, suffix: &config.discovery.srv_name };
    let advertised = config.cluster.advertise_peer_urls.iter();
    let own: Vec<AdvertisedUrl> = advertised
        .filter(|url| !url.scheme().is_unix())
        .map(|url| AdvertisedUrl {
            scheme: if url.scheme().is_tls() { "https" } else { "http" }.to_owned(),
            host: url.host_name().to_owned(),
            port: url.port(),
        })
        .collect();
    let found = srv::members(domain, &config.member.name, &own).await;
    let found = found.map_err(|error| failed(&error))?;
    for node in &found {
        tracing::info!(node, "got bootstrap from DNS for etcd-server");
    }
    parse_initial(&found.join(",")).map_err(|error| failed(&error))
}

/// Returns the name that peer certificates must have instead of the dialled host, if any. It is the
/// discovery domain, if the members were found in DNS, use https, and are verified with the
/// system's CAs.
pub fn expected_name(config: &Config) -> Option<String> {
    let is_found = !config.discovery.srv.is_empty();
    let has_ca_certs = !config.peer_tls.trusted_ca_file.as_os_str().is_empty();
    let speaks_tls = config.cluster.initial.values().flatten().any(|url| url.scheme().is_tls());
    (is_found && speaks_tls && !has_ca_certs).then(|| config.discovery.srv.clone())
}

/// Registers the member `id`, waits until all members of the new cluster have registered, and
/// returns them. Returns `None` if no registry is configured.
pub async fn registered(
    config: &Config,
    id: MemberId,
) -> Result<Option<BTreeMap<String, Vec<Url>>>, BootstrapError> {
    let (id, own) = (id.to_string(), initial_text(&config.cluster.initial));
    let Some(location) = registry_location(&config.discovery) else { return Ok(None) };
    if matches!(location, Location::V3(_)) {
        tracing::info!("Bootstrapping cluster using v3 discovery.");
    }
    let members = read(Registry::open(location).await?.join(&id, &own).await?)?;
    let urls: BTreeSet<&Url> = members.values().flatten().collect();
    if urls.len() < members.values().map(Vec::len).sum::<usize>() {
        return Err(BootstrapError::DiscoveredTwice(initial_text(&members)));
    }
    tracing::info!(cluster = initial_text(&members), "discovery joined cluster successfully");
    Ok(Some(members))
}

/// Parses the initial cluster string that members have written to a registry.
fn read(cluster: String) -> Result<BTreeMap<String, Vec<Url>>, DiscoveryError> {
    parse_initial(&cluster)
        .map_err(|error| DiscoveryError::BadCluster { cluster, why: error.to_string() })
}

/// The peer URLs of the cluster that the configuration names, for a machine that is not a member.
/// With a registry, it waits until the cluster has all its members.
pub async fn peers(config: &Config) -> Result<Vec<Url>, BootstrapError> {
    let discovery = &config.discovery;
    let members = if let Some(location) = registry_location(discovery) {
        read(Registry::open(location).await?.cluster().await?)?
    } else if !discovery.srv.is_empty() {
        in_dns(config).await?
    } else {
        config.cluster.initial.clone()
    };
    Ok(members.into_values().flatten().collect())
}

/// Returns the peer URLs in `cluster`, the member list of a registry that turned out to be full.
pub fn full(cluster: &str) -> Result<Vec<Url>, DiscoveryError> {
    Ok(read(cluster.to_owned())?.into_values().flatten().collect())
}

/// Returns the registry that the configuration names, if any.
fn registry_location(discovery: &Discovery) -> Option<Location> {
    if !discovery.url.is_empty() {
        return Some(Location::V2 { url: discovery.url.clone(), proxy: discovery.proxy.clone() });
    }
    (!discovery.endpoints.is_empty()).then(|| Location::V3(Box::new(settings(discovery))))
}

fn settings(discovery: &Discovery) -> v3::Settings {
    let mut options = Options {
        security: Security {
            cacert: discovery.cacert.clone(),
            cert: discovery.cert.clone(),
            key: discovery.key.clone(),
            insecure_skip_tls_verify: discovery.insecure_skip_tls_verify,
            insecure_transport: discovery.insecure_transport,
            ..Security::default()
        },
        dial_timeout: discovery.dial_timeout,
        call_timeout: Some(discovery.request_timeout),
        keep_alive: Some(KeepAlive {
            every: discovery.keepalive_time.max(PING_PAUSE_MIN),
            timeout: discovery.keepalive_timeout,
        }),
        ..Options::default()
    };
    if let Ok(token) = HeaderValue::from_bytes(discovery.auth_token.as_bytes())
        && !discovery.auth_token.is_empty()
    {
        options.headers.insert("token", token);
    }
    let has_user = !discovery.user.is_empty() && discovery.auth_token.is_empty();
    let limit = |bytes: i64| usize::try_from(bytes).unwrap_or(0);
    v3::Settings {
        token: discovery.token.clone(),
        endpoints: discovery.endpoints.clone(),
        options,
        login: has_user.then(|| (discovery.user.clone(), discovery.password.clone())),
        max_request_bytes: limit(discovery.max_request_bytes),
        max_recv_bytes: limit(discovery.max_recv_bytes),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found_in_dns(url: &str) -> Config {
        let mut config = Config::default();
        config.discovery.srv = "example.com".to_owned();
        config.cluster.initial = parse_initial(&format!("a={url}")).unwrap();
        config
    }

    #[test]
    fn certificates_have_the_domain_if_the_system_vouches_for_them() {
        let name = |config: &Config| expected_name(config);
        let mut config = found_in_dns("https://a:1");
        assert_eq!(name(&config).as_deref(), Some("example.com"));
        config.peer_tls.trusted_ca_file = "ca.crt".into();
        assert_eq!(name(&config), None);
        assert_eq!(name(&found_in_dns("http://a:1")), None);
        assert_eq!(name(&Config::default()), None);
    }

    #[tokio::test]
    async fn before_the_registry_is_asked_the_member_is_alone() {
        let mut config = Config::default();
        config.discovery.url = "http://d/t".to_owned();
        config.cluster.initial.clear();
        locate(&mut config).await.unwrap();
        assert_eq!(initial_text(&config.cluster.initial), "default=http://localhost:2380");
        assert_eq!(config.cluster.token, "http://d/t");
    }

    #[test]
    fn a_record_that_is_no_url_is_told() {
        let error = read("a=nowhere".to_owned()).unwrap_err().to_string();
        assert!(error.starts_with("discovery: invalid URL in a=nowhere: URL scheme"), "{error}");
    }
}
