//! The steps of discovery that are the same for the v2 and v3 protocols.

use std::pin::Pin;

use crate::retry::Retry;
use crate::roster::{Roster, RosterStatus};
use crate::{DiscoveryError, v2, v3};

/// Boxed, so that the future is compiled here and not again in the crate that awaits it.
type DiscoveryFuture<'a, T> = Pin<Box<dyn Future<Output = Result<T, DiscoveryError>> + 'a>>;

/// Where a registry is, and which protocol it speaks.
pub enum Location {
    /// Requests to `url` go through `proxy`, unless that is empty.
    V2 {
        url: String,
        proxy: String,
    },
    V3(Box<v3::Settings>),
}

/// The keys in another cluster under which the members of a new cluster register.
///
/// An unreachable registry is not an error: calls retry for ever.
pub struct Registry(Protocol);

enum Protocol {
    V2(v2::Registry),
    V3(v3::Registry),
}

impl Registry {
    /// Checks the location, and logs in if it names a user.
    pub fn open(location: Location) -> DiscoveryFuture<'static, Self> {
        Box::pin(async {
            Ok(Registry(match location {
                Location::V2 { url, proxy } => Protocol::V2(v2::Registry::new(&url, &proxy)?),
                Location::V3(settings) => Protocol::V3(v3::Registry::connect(*settings).await?),
            }))
        })
    }

    /// Registers the member `id` with its `urls` (`name=url,...`), and waits until there are enough
    /// members. Returns them in the format of `--initial-cluster`.
    pub fn join<'a>(&'a self, id: &'a str, urls: &'a str) -> DiscoveryFuture<'a, String> {
        Box::pin(async move {
            let retry = &mut Retry::default();
            // Check first, so that a member that comes too late leaves no record.
            if let RosterStatus::Full(cluster) = self.roster(retry).await?.status(Some(id)) {
                return Err(DiscoveryError::Full { cluster });
            }
            match &self.0 {
                Protocol::V2(registry) => registry.register(id, urls, retry).await?,
                Protocol::V3(registry) => registry.register(id, urls, retry).await?,
            }
            self.wait(Some(id), retry).await
        })
    }

    /// Like [`Registry::join`], but does not register. Proxies use this.
    pub fn cluster(&self) -> DiscoveryFuture<'_, String> {
        Box::pin(async { self.wait(None, &mut Retry::default()).await })
    }

    async fn roster(&self, retry: &mut Retry) -> Result<Roster, DiscoveryError> {
        Ok(match &self.0 {
            Protocol::V2(registry) => registry.read(retry).await?.0,
            Protocol::V3(registry) => registry.read(retry).await?.0,
        })
    }

    async fn wait(&self, own: Option<&str>, retry: &mut Retry) -> Result<String, DiscoveryError> {
        match &self.0 {
            Protocol::V2(registry) => registry.wait(own, retry).await,
            Protocol::V3(registry) => registry.wait(own, retry).await,
        }
    }
}
