//! A registry below a key of another cluster (`--discovery-token`, `--discovery-endpoints`).
//!
//! | key | value |
//! | --- | --- |
//! | `/_etcd/registry/TOKEN/_config/size` | the number of members |
//! | `/_etcd/registry/TOKEN/members/ID` | a member's record |

use quorate_client::{CallError, Client, Credentials, Dialer, Endpoint, Options, frame, methods};
use quorate_proto::KeyValueBytes;
use quorate_proto::etcdserverpb::watch_request::RequestUnion;
use quorate_proto::etcdserverpb::{
    AuthenticateRequest, PutRequest, RangeRequest, RangeResponse, WatchCreateRequest, WatchRequest,
    WatchResponse,
};

use super::error::DiscoveryError;
use super::retry::Retry;
use super::roster::{self, Registration, Roster, RosterStatus};

/// gRPC's codes for a server that may do better later: deadline exceeded, resource exhausted, aborted, unavailable.
const PASSING: [u32; 4] = [4, 8, 10, 14];
/// A server's answer to a login while authentication is off.
const AUTH_OFF: &str = "etcdserver: authentication is not enabled";

/// How the registry is reached.
pub struct Settings {
    pub token: String,
    /// At least one.
    pub endpoints: Vec<String>,
    pub options: Options,
    /// A user and its password. `options` have none.
    pub login: Option<(String, String)>,
    /// Bytes that a request may have, and that an answer may have; 0: any.
    pub max_request_bytes: usize,
    pub max_recv_bytes: usize,
}

/// The keys of a token, below which the members of a new cluster register.
pub(crate) struct Registry {
    client: Client,
    dir: String,
    endpoints: String,
    max_request_bytes: usize,
    max_recv_bytes: usize,
}

impl Registry {
    /// Logs in, if there is a user.
    ///
    /// # Errors
    /// `Endpoint`, `Tls`; `V3` if the login is refused.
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
                Err(failed) if is_final(&failed.error) && failed.error.message() != AUTH_OFF => {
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

    /// Adds the records from `revision` on, until there are enough. The outer error is an error of the watch.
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
                // Such as after a compaction: the list is read again.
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

    /// The keys of all members: the first, and the end of the range.
    fn members(&self) -> (String, String) {
        // '0' follows '/'.
        (format!("{}/members/", self.dir), format!("{}/members0", self.dir))
    }

    /// The members that have registered, and the revision at which they were listed.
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

    /// The outer error is a failed call, and the inner error a fault of the keys.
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

    /// Takes a record into the roster, and logs it.
    fn add(&self, roster: &mut Roster, record: &KeyValueBytes) {
        // The record of a deletion has no value, and does not count.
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

    /// Writes the own record. A second write changes nothing.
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

/// Checks a message against a limit of the configuration; 0: none.
fn fits(key: &'static str, bytes: usize, limit: usize) -> Result<(), DiscoveryError> {
    match limit != 0 && bytes > limit {
        true => Err(DiscoveryError::TooLarge { key, bytes, limit }),
        false => Ok(()),
    }
}

/// The end of the wait; `None` while members are missing.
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

/// Whether a further attempt would fail as well.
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
