//! A registry in a directory of another cluster's v2 API (`--discovery`).
//!
//! The directory holds one record per member, named by its ID, and the cluster size in
//! `_config/size`.

use http::Uri;
use quorate_client::Endpoint;
use quorate_client::v2::{Client, Error, KeyError, Keys, Node, Options, Response};
use quorate_flags::address::without_password;

use super::error::DiscoveryError;
use super::retry::Retry;
use super::roster::{self, Registration, Roster, RosterStatus};

/// A directory in which the members of a new cluster register.
pub(crate) struct Registry {
    keys: Keys,
    /// The registry's URL, without its password. No credentials are sent with requests.
    url: String,
    /// The path of the URL.
    dir: String,
}

impl Registry {
    /// Opens the registry at a URL such as `http://host:2379/v2/keys/_etcd/registry/TOKEN`.
    /// Requests go through `proxy`, unless that is empty.
    pub(crate) fn new(url: &str, proxy: &str) -> Result<Self, DiscoveryError> {
        let bad = || DiscoveryError::BadUrl { url: without_password(url) };
        let uri: Uri = url.parse().map_err(|_| bad())?;
        let endpoint = Endpoint::of_url(&uri).map_err(|_| bad())?;
        let dir = uri.path().trim_end_matches('/').to_owned();
        if dir.is_empty() {
            return Err(bad());
        }
        let mut options = Options::default();
        if !proxy.is_empty() {
            options.proxy = Some(proxy.parse()?);
            let shown = without_password(proxy);
            tracing::info!("proxy-url" = shown, "running proxy with discovery");
        }
        let keys = Keys::below(Client::new(&options, vec![endpoint])?, "");
        Ok(Registry { keys, url: without_password(url), dir })
    }

    /// Watches the registry until it has enough members, and returns them.
    pub(crate) async fn wait(
        &self,
        own: Option<&str>,
        retry: &mut Retry,
    ) -> Result<String, DiscoveryError> {
        loop {
            let (mut roster, index) = self.read(retry).await?;
            let mut watch = self.keys.watch(&self.dir, true, index);
            loop {
                let missing = match roster.status(own) {
                    RosterStatus::Wait(missing) => missing,
                    RosterStatus::Found(cluster) => return self.found(&roster, cluster),
                    RosterStatus::Full(cluster) => return Err(DiscoveryError::Full { cluster }),
                };
                tracing::info!(
                    "discovery-url" = self.url,
                    "found-peers" = roster.registered(),
                    "needed-peers" = missing,
                    "found peers from discovery server; waiting for more"
                );
                match watch.next().await {
                    Ok(Response { node: Some(node), .. }) => self.add(&mut roster, &node),
                    Ok(_) => {}
                    // Events were lost, so list the directory again.
                    Err(error) if error.code() == Some(KeyError::INDEX_CLEARED) => break,
                    Err(error @ Error::Unavailable(_)) => {
                        self.failed(&error);
                        retry.pause(&self.url, "waiting for other nodes").await;
                        break;
                    }
                    Err(error) => return Err(DiscoveryError::V2(error)),
                }
            }
        }
    }

    fn found(&self, roster: &Roster, cluster: String) -> Result<String, DiscoveryError> {
        let cluster = roster::named(cluster, roster.size())?;
        tracing::info!(
            "discovery-url" = self.url,
            "found-peers" = roster.size(),
            "found all needed peers from discovery server"
        );
        Ok(cluster)
    }

    /// Returns the registered members, and the index at which they were listed.
    pub(crate) async fn read(&self, retry: &mut Retry) -> Result<(Roster, u64), DiscoveryError> {
        loop {
            match self.try_read().await {
                Err(DiscoveryError::V2(error @ Error::Unavailable(_))) => {
                    self.failed(&error);
                    retry.pause(&self.url, "cluster status check").await;
                }
                done => {
                    retry.succeeded();
                    return done;
                }
            }
        }
    }

    async fn try_read(&self) -> Result<(Roster, u64), DiscoveryError> {
        let key = format!("{}/_config/size", self.dir);
        let size = match self.keys.get(&key).await {
            Ok(response) => response.node.unwrap_or_default().value,
            Err(error) if error.code() == Some(KeyError::KEY_NOT_FOUND) => {
                return Err(DiscoveryError::NoSize { key });
            }
            Err(Error::NotJson | Error::Empty) => {
                return Err(DiscoveryError::BadEndpoint { url: self.url.clone() });
            }
            Err(error) => return Err(DiscoveryError::V2(error)),
        };
        let size = roster::size(&size).ok_or(DiscoveryError::BadSize { key, value: size })?;
        let listed = self.keys.get(&self.dir).await.map_err(DiscoveryError::V2)?;
        let mut roster = Roster::new(size);
        for node in listed.node.unwrap_or_default().nodes.unwrap_or_default() {
            self.add(&mut roster, &node);
        }
        Ok((roster, listed.index))
    }

    /// Adds a record to the roster, and logs it.
    fn add(&self, roster: &mut Roster, node: &Node) {
        let id = node.key.rsplit('/').next().unwrap_or_default().to_owned();
        // The `_config` directory is hidden, but some servers may list it.
        if node.dir || node.key.contains("/_config/") {
            return;
        }
        let peer = id.clone();
        let member = Registration { id, urls: node.value.clone(), since: node.created_index };
        match roster.add(member) {
            Ok(()) => {
                tracing::info!("discovery-url" = self.url, peer, "found peer from discovery server")
            }
            Err(error) => {
                tracing::warn!("discovery-url" = self.url, peer, value = node.value, "{error}")
            }
        }
    }

    /// Creates this member's record. Also succeeds if an earlier start, or an attempt whose
    /// response was lost, has already created it.
    pub(crate) async fn register(
        &self,
        id: &str,
        urls: &str,
        retry: &mut Retry,
    ) -> Result<(), DiscoveryError> {
        let key = format!("{}/{id}", self.dir);
        loop {
            let error = match self.keys.create(&key, urls).await {
                Ok(_) => return Ok(()),
                Err(error) if error.code() == Some(KeyError::KEY_EXISTS) => {
                    match self.keys.get(&key).await {
                        Ok(Response { node: Some(node), .. }) if node.value == urls => {
                            return Ok(());
                        }
                        Ok(_) => return Err(DiscoveryError::DuplicateId { key }),
                        Err(error) => error,
                    }
                }
                Err(error) => error,
            };
            if !matches!(error, Error::Unavailable(_)) {
                return Err(DiscoveryError::V2(error));
            }
            self.failed(&error);
            retry.pause(&self.url, "register member itself").await;
        }
    }

    fn failed(&self, error: &Error) {
        tracing::warn!("discovery-url" = self.url, %error, "failed to get from discovery server");
    }
}

#[cfg(test)]
mod tests;
