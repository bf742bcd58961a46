//! A registry below a key of another cluster (`--discovery-token`, `--discovery-endpoints`).
//!
//! | key | value |
//! | --- | --- |
//! | `/_etcd/registry/TOKEN/_config/size` | the number of members |
//! | `/_etcd/registry/TOKEN/members/ID` | a member's record |

use quorate_client::{
    CallError, Client, Credentials, Dialer, Endpoint, Options, ServerError, frame, methods,
};
use quorate_proto::KeyValueBytes;
use quorate_proto::etcdserverpb::watch_request::RequestUnion;
use quorate_proto::etcdserverpb::{
    AuthenticateRequest, PutRequest, RangeRequest, RangeResponse, WatchCreateRequest, WatchRequest,
    WatchResponse,
};

use super::error::DiscoveryError;
use super::retry::Retry;
use super::roster::{self, Registration, Roster, RosterStatus};

/// The gRPC codes of transient errors: `DeadlineExceeded`, `ResourceExhausted`, `Aborted` and
/// `Unavailable`.
const PASSING: [u32; 4] = [4, 8, 10, 14];
/// The settings for connecting to the registry.
pub struct Settings {
    pub token: String,
    /// Must not be empty.
    pub endpoints: Vec<String>,
    pub options: Options,
    /// The user name and password. `options` carries no credentials.
    pub login: Option<(String, String)>,
    /// The size limits for a request and for a response, in bytes. 0 means no limit.
    pub max_request_bytes: usize,
    pub max_recv_bytes: usize,
}

/// The key prefix of a discovery token, under which the members of a new cluster register.
pub(crate) struct Registry {
    client: Client,
    dir: String,
    endpoints: String,
    max_request_bytes: usize,
    max_recv_bytes: usize,
}

impl Registry {
    /// Creates the client, and logs in if the settings have credentials.
    ///
    /// # Errors
    /// `Endpoint` or `Tls` for invalid settings, and `V3` if the login is refused.
    pub(crate) async fn connect(settings: Settings) -> Result<Self, DiscoveryError> {
        let Settings { token, endpoints, mut options, login, max_request_bytes, max_recv_bytes } =
            settings;
        let list = endpoints.join(",");
        let warn = |error: quorate_client::EndpointError| tracing::warn!(%error, "ignoring an invalid endpoint");
        let endpoints: Vec<Endpoint> =
            quorate_flags::address::endpoints(&endpoints, str::parse, warn)?;
        if let Some((name, password)) = login {
            let client = Client::new(Dialer::new(options.clone())?, endpoints.clone());
            let request = AuthenticateRequest { name: name.clone(), password: password.clone() };
            match client.call(methods::AUTHENTICATE, &request).await {
                Err(failed)
                    if is_final(&failed.error) && !failed.error.is(ServerError::AuthNotEnabled) =>
                {
                    return Err(DiscoveryError::V3 { endpoints: list, error: failed.error });
                }
                _ => options.credentials = Some(Credentials::new(name, password)),
            }
        }
        let client = Client::new(Dialer::new(options)?, endpoints);
        let dir = format!("/_etcd/registry/{token}");
        Ok(Registry { client, dir, endpoints: list, max_request_bytes, max_recv_bytes })
    }

    /// Watches the registry until it has enough members, and returns them.
    pub(crate) async fn wait(
        &self,
        own: Option<&str>,
        retry: &mut Retry,
    ) -> Result<String, DiscoveryError> {
        loop {
            let (mut roster, revision) = self.read(retry).await?;
            if let Some(done) = outcome(&roster, own) {
                return done;
            }
            tracing::info!(
                "clusterSize" = roster.size(),
                "found-peers" = roster.registered(),
                "waiting for peers from discovery service"
            );
            match self.watch(&mut roster, own, revision + 1).await {
                Ok(done) => return done,
                Err(error) if is_final(&error) => return Err(self.error(error)),
                Err(error) => {
                    tracing::warn!(
                        "discovery-endpoints" = self.endpoints,
                        %error,
                        "lost the watch for peers"
                    );
                    retry.pause(&self.endpoints, "waiting for peers").await;
                }
            }
        }
    }

    fn error(&self, error: CallError) -> DiscoveryError {
        DiscoveryError::V3 { endpoints: self.endpoints.clone(), error }
    }

    /// Watches from `revision` and adds records until the cluster is complete. The outer error
    /// means that the watch failed.
    async fn watch(
        &self,
        roster: &mut Roster,
        own: Option<&str>,
        revision: i64,
    ) -> Result<Result<String, DiscoveryError>, CallError> {
        let mut stream = self.client.stream(methods::WATCH).await.map_err(|failed| failed.error)?;
        let (key, range_end) = self.members();
        let create = WatchCreateRequest {
            key: key.into(),
            range_end: range_end.into(),
            start_revision: revision,
            ..Default::default()
        };
        let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        stream.send_message(&request)?;
        loop {
            let response: WatchResponse = match stream.message().await? {
                Some(response) if !response.canceled => response,
                // The watch has ended, for example after a compaction. The caller lists the members
                // again.
                _ => return Err(CallError::Ended),
            };
            for record in response.events.iter().filter_map(|event| event.kv.as_ref()) {
                self.add(roster, record);
            }
            if let Some(done) = outcome(roster, own) {
                return Ok(done);
            }
        }
    }

    /// Returns the `key` and `range_end` that cover all member records.
    fn members(&self) -> (String, String) {
        // '0' follows '/'.
        (format!("{}/members/", self.dir), format!("{}/members0", self.dir))
    }

    /// Returns the registered members, and the revision at which they were listed.
    pub(crate) async fn read(&self, retry: &mut Retry) -> Result<(Roster, i64), DiscoveryError> {
        loop {
            match self.try_read().await {
                Err(error) if !is_final(&error) => {
                    tracing::warn!(
                        "discovery-endpoints" = self.endpoints,
                        %error,
                        "failed to get cluster members from discovery service"
                    );
                    retry.pause(&self.endpoints, "cluster status check").await;
                }
                Err(error) => return Err(self.error(error)),
                Ok(read) => {
                    retry.succeeded();
                    return read;
                }
            }
        }
    }

    /// Reads the roster once. The outer error means that a call failed, and the inner error that
    /// the registry's contents are unusable.
    async fn try_read(&self) -> Result<Result<(Roster, i64), DiscoveryError>, CallError> {
        let key = format!("{}/_config/size", self.dir);
        let size = self.range(RangeRequest { key: key.clone().into(), ..Default::default() });
        let Some(size) = size.await?.kvs.first().and_then(|record| record.parse().ok()) else {
            return Ok(Err(DiscoveryError::NoSize { key }));
        };
        let value = String::from_utf8_lossy(&size.value).into_owned();
        let Some(size) = roster::size(&value) else {
            return Ok(Err(DiscoveryError::BadSize { key, value }));
        };
        let (key, range_end) = self.members();
        let request =
            RangeRequest { key: key.into(), range_end: range_end.into(), ..Default::default() };
        let listed = self.range(request).await?;
        let bytes = frame::encoded(&listed).len() - frame::HEADER;
        if let Err(error) = fits("max-recv-bytes", bytes, self.max_recv_bytes) {
            return Ok(Err(error));
        }
        let mut roster = Roster::new(size);
        for record in &listed.kvs {
            self.add(&mut roster, record);
        }
        Ok(Ok((roster, listed.header.map_or(0, |header| header.revision))))
    }

    async fn range(&self, request: RangeRequest) -> Result<RangeResponse, CallError> {
        self.client.call(methods::RANGE, &request).await.map_err(|failed| failed.error)
    }

    /// Adds a record to the roster, and logs it.
    fn add(&self, roster: &mut Roster, record: &KeyValueBytes) {
        // A delete event has no value, so the roster rejects it.
        let record = record.parse().unwrap_or_default();
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
        let (key, urls) = (text(&record.key), text(&record.value));
        let id = key.rsplit('/').next().unwrap_or_default().to_owned();
        let since = record.create_revision.unsigned_abs();
        match roster.add(Registration { id, urls: urls.clone(), since }) {
            Ok(()) => tracing::info!(
                "memberKey" = key,
                "memberInfo" = urls,
                "found peer from discovery service"
            ),
            Err(error) => tracing::warn!("memberKey" = key, "memberInfo" = urls, "{error}"),
        }
    }

    /// Writes this member's record. The write is idempotent.
    pub(crate) async fn register(
        &self,
        id: &str,
        urls: &str,
        retry: &mut Retry,
    ) -> Result<(), DiscoveryError> {
        let key = format!("{}/members/{id}", self.dir);
        let request = PutRequest {
            key: key.clone().into(),
            value: urls.to_owned().into(),
            ..Default::default()
        };
        let bytes = frame::encoded(&request).len() - frame::HEADER;
        fits("max-request-bytes", bytes, self.max_request_bytes)?;
        loop {
            let done = self.client.call(methods::PUT, &request).await;
            match done.map_err(|failed| failed.error) {
                Ok(_) => {
                    retry.succeeded();
                    tracing::info!(
                        "memberKey" = key,
                        "memberInfo" = urls,
                        "register member itself successfully"
                    );
                    return Ok(());
                }
                Err(error) if is_final(&error) => return Err(self.error(error)),
                Err(error) => {
                    tracing::warn!(
                        "memberKey" = key,
                        %error,
                        "failed to register members itself to the discovery service"
                    );
                    retry.pause(&self.endpoints, "register member itself").await;
                }
            }
        }
    }
}

/// Checks a message's size against a configured limit. A limit of 0 means no limit.
fn fits(key: &'static str, bytes: usize, limit: usize) -> Result<(), DiscoveryError> {
    match limit != 0 && bytes > limit {
        true => Err(DiscoveryError::TooLarge { key, bytes, limit }),
        false => Ok(()),
    }
}

/// Returns the result of discovery, or `None` while members are missing.
fn outcome(roster: &Roster, own: Option<&str>) -> Option<Result<String, DiscoveryError>> {
    match roster.status(own) {
        RosterStatus::Wait(_) => None,
        RosterStatus::Found(cluster) => {
            tracing::info!(
                "clusterSize" = roster.size(),
                "found-peers" = roster.registered(),
                "found all needed peers from discovery service"
            );
            Some(roster::named(cluster, roster.size()))
        }
        RosterStatus::Full(cluster) => Some(Err(DiscoveryError::Full { cluster })),
    }
}

/// Returns whether the error is permanent, so that a retry would fail too.
fn is_final(error: &CallError) -> bool {
    matches!(error, CallError::Status { code, .. } if !PASSING.contains(code))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn only_answers_that_stay_the_same_are_final() {
        let status = |code| CallError::Status { code, message: String::new() };
        assert!(is_final(&status(7)), "permission denied");
        assert!(!is_final(&status(14)), "unavailable");
        assert!(!is_final(&CallError::Late(Duration::ZERO)));
    }
}
