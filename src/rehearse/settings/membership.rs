//! Checks that the settings match the running member, and dials its peers.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use quorate_config::{Config, Url};
use quorate_health::{Cluster, Member};

use crate::Handshake;
use crate::context::Context;
use crate::report::{Stop, failed, not_made};

/// Only a backstop: the dial itself has a shorter timeout.
const DIAL_TIMEOUT: Duration = Duration::from_secs(120);

fn parsed(urls: &[String]) -> Vec<Url> {
    urls.iter().filter_map(|url| Url::parse(url).ok()).collect()
}

fn listed(urls: &[Url]) -> String {
    Vec::from_iter(BTreeSet::from_iter(urls.iter().map(Url::as_str))).join(",")
}

/// Fails unless `config` matches `member`. Returns `config` with the peer URLs that the other
/// members dial.
///
/// The name and the peer URLs may be omitted, because a unit file may set the name and a restart
/// needs no peer URLs. The client URLs are compared even if omitted, because a member publishes
/// them at each start, unless `looks_up_host` makes their default unknown.
pub fn compare(config: &Config, looks_up_host: bool, member: &Member) -> Result<Config, Stop> {
    let (own, default) = (&config.cluster, Config::default());
    let (peer_urls, client_urls) = (parsed(&member.peer_urls), parsed(&member.client_urls));
    let has_name = config.member.name != default.member.name;
    let has_peer_urls = own.advertise_peer_urls != default.cluster.advertise_peer_urls;
    let has_client_urls =
        !looks_up_host || own.advertise_client_urls != default.cluster.advertise_client_urls;
    for (is_compared, flag, given, running) in [
        (has_name, "name", config.member.name.clone(), member.name.clone()),
        (
            has_client_urls,
            "advertise-client-urls",
            listed(&own.advertise_client_urls),
            listed(&client_urls),
        ),
        (
            has_peer_urls,
            "initial-advertise-peer-urls",
            listed(&own.advertise_peer_urls),
            listed(&peer_urls),
        ),
    ] {
        if is_compared && given != running {
            return Err(failed(format!(
                "these are not the settings of the running member {}: it has --{flag} {running}, \
                 and they have {given}",
                member.called()
            )));
        }
    }
    let mut config = config.clone();
    config.cluster.advertise_peer_urls = peer_urls;
    Ok(config)
}

/// Performs a TLS handshake with each peer URL, including the member's own. Returns the number of
/// handshakes.
pub fn dial_peers(
    config: &Config,
    cluster: &Cluster,
    scratch: &Path,
    context: &Context,
) -> Result<usize, Stop> {
    let (mut served, mut unreachable) = (0, None);
    for member in &cluster.members {
        let name = member.called();
        for url in parsed(&member.peer_urls).into_iter().filter(|url| url.scheme().is_tls()) {
            match context.wait(DIAL_TIMEOUT, (context.daemon.dial)(config, scratch, url))? {
                Handshake::Served => served += 1,
                Handshake::Refused(why) => {
                    return Err(failed(format!("Quorate could not connect to {name}: {why}")));
                }
                Handshake::Unreachable(why) => {
                    unreachable = Some(format!("no handshake with {name}: {why}"))
                }
            }
        }
    }
    unreachable.map_or(Ok(served), |why| Err(not_made(why)))
}
