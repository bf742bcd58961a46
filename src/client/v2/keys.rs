//! The v2 keys API: reads, writes and watches.

use std::time::Duration;

use http::{Method, StatusCode};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use super::client::Client;
use super::error::{Error, KeyError};
use super::exchange::Reply;
use super::request::Request;

const INDEX: &str = "x-etcd-index";
const CLUSTER_ID: &str = "x-etcd-cluster-id";

/// The delay before a watch is retried after an empty response, which is how a stopping server ends
/// its watches.
const EMPTY_PAUSE: Duration = Duration::from_millis(100);

/// A client for a cluster's v2 keys.
#[derive(Clone, Debug)]
pub struct Keys {
    client: Client,
    /// The URL path of the root directory.
    prefix: String,
}

/// A key or a directory.
#[derive(Clone, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Node {
    /// The full path, which is empty for the root.
    pub key: String,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub dir: bool,
    /// Empty for a directory.
    pub value: String,
    /// The children of a directory, if the request listed them.
    pub nodes: Option<Vec<Node>>,
    pub created_index: u64,
    pub modified_index: u64,
    /// The expiry time, in RFC 3339 format.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expiration: Option<String>,
    /// The seconds until the node expires, or 0 if it never does.
    #[serde(skip_serializing_if = "is_zero")]
    pub ttl: i64,
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde asks for it")]
fn is_zero(ttl: &i64) -> bool {
    *ttl == 0
}

/// A response or a watch event: an action and the node that it affected.
#[derive(Clone, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Response {
    /// `get`, `set`, `create`, `update`, `delete`, `expire`, `compareAndSwap` or
    /// `compareAndDelete`.
    pub action: String,
    /// `None` if the request chose to omit the node.
    pub node: Option<Node>,
    /// The node before the change.
    pub prev_node: Option<Node>,
    /// The store's index when the server responded, or 0 if the header is missing.
    #[serde(skip)]
    pub index: u64,
    #[serde(skip)]
    pub cluster_id: String,
}

/// A write of a key or a directory, and its conditions. `Default` is an empty value without a
/// condition.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Write {
    pub value: String,
    /// Whether to write a directory, which has no value.
    pub dir: bool,
    /// The TTL, rounded down to seconds. `None` if the key never expires.
    pub ttl: Option<Duration>,
    /// Whether to refresh only the TTL. No value is sent, and watchers are not notified.
    pub refresh: bool,
    pub exists: Exists,
    /// The value that the key must have. If empty, any value matches.
    pub prev_value: String,
    /// The modified index that the key must have. If 0, any index matches.
    pub prev_index: u64,
}

/// Whether a key must exist before it is written.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub enum Exists {
    #[default]
    Either,
    /// The key must exist.
    Yes,
    /// The key must not exist.
    No,
}

/// A delete request, and its conditions.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Delete {
    /// Whether an empty directory may be deleted.
    pub dir: bool,
    /// Whether to delete a directory with all its contents.
    pub recursive: bool,
    /// As in [`Write`].
    pub prev_value: String,
    pub prev_index: u64,
}

impl Keys {
    /// Returns a client for the keys at the standard path, `/v2/keys`.
    pub fn new(client: Client) -> Self {
        Keys::below(client, "/v2/keys")
    }

    /// Returns a client for the keys at another path, for example behind a reverse proxy.
    pub fn below(client: Client, prefix: &str) -> Self {
        Keys { client, prefix: prefix.to_owned() }
    }

    fn request(&self, method: Method, key: &str) -> Request {
        Request::new(method, &format!("{}/{key}", self.prefix))
    }

    async fn call(&self, request: &Request) -> Result<Response, Error> {
        read(&self.client.send(request).await?)
    }

    /// Reads a key, or lists a directory unsorted.
    pub async fn get(&self, key: &str) -> Result<Response, Error> {
        self.get_with(key, false, false, false).await
    }

    /// Reads a key or a directory. `recursive` includes all descendants, `sorted` sorts them by
    /// key, and `quorum` reads the latest committed state.
    pub async fn get_with(
        &self,
        key: &str,
        recursive: bool,
        sorted: bool,
        quorum: bool,
    ) -> Result<Response, Error> {
        let request = self
            .request(Method::GET, key)
            .query("quorum", word(quorum))
            .query("recursive", word(recursive))
            .query("sorted", word(sorted));
        self.call(&request).await
    }

    /// Creates a key that must not exist.
    pub async fn create(&self, key: &str, value: &str) -> Result<Response, Error> {
        let write = Write { value: value.into(), exists: Exists::No, ..Write::default() };
        self.write(key, &write).await
    }

    /// Sets, creates, updates, or compares and swaps a key or a directory.
    pub async fn write(&self, key: &str, write: &Write) -> Result<Response, Error> {
        let mut request = self.request(Method::PUT, key);
        if write.dir {
            request = request.query("dir", "true");
        } else if !write.refresh {
            request = request.form("value", &write.value);
        }
        if let Some(ttl) = write.ttl {
            request = request.form("ttl", &ttl.as_secs().to_string());
        }
        if write.refresh {
            request = request.form("refresh", "true");
        }
        request = match write.exists {
            Exists::Either => request,
            Exists::Yes => request.query("prevExist", "true"),
            Exists::No => request.query("prevExist", "false"),
        };
        request = compared(request, &write.prev_value, write.prev_index);
        let has_condition = !write.prev_value.is_empty() || write.prev_index != 0;
        if write.exists != Exists::No && !has_condition {
            request = request.repeatable();
        }
        self.call(&request).await
    }

    /// Creates an in-order key in the directory `dir`. The server picks a name that sorts after the
    /// names of earlier keys.
    pub async fn create_in_order(
        &self,
        dir: &str,
        value: &str,
        ttl: Option<Duration>,
    ) -> Result<Response, Error> {
        let mut request = self.request(Method::POST, dir).form("value", value);
        if let Some(ttl) = ttl {
            request = request.form("ttl", &ttl.as_secs().to_string());
        }
        self.call(&request).await
    }

    /// Removes a key or a directory.
    pub async fn delete(&self, key: &str, delete: &Delete) -> Result<Response, Error> {
        let mut request = self.request(Method::DELETE, key);
        if delete.dir {
            request = request.query("dir", "true");
        }
        if delete.recursive {
            request = request.query("recursive", "true");
        }
        self.call(&compared(request, &delete.prev_value, delete.prev_index)).await
    }

    /// Watches a key, and with `recursive` its descendants. The watch starts after the index
    /// `after`, or with the next event if `after` is 0.
    pub fn watch(&self, key: &str, recursive: bool, after: u64) -> Watcher {
        let next = if after == 0 { 0 } else { after + 1 };
        Watcher { keys: self.clone(), key: key.to_owned(), recursive, next }
    }
}

/// Returns the changes of a key one at a time.
#[derive(Clone, Debug)]
pub struct Watcher {
    keys: Keys,
    key: String,
    recursive: bool,
    /// The index to wait from, or 0 to wait for the next event.
    next: u64,
}

impl Watcher {
    /// Waits for the next change. After the first call, no change is missed, even if a call is
    /// cancelled.
    ///
    /// # Errors
    /// After `Unavailable`, the next call resumes where this call failed. After the code
    /// [`KeyError::INDEX_CLEARED`], changes are lost and the caller has to start a new watch.
    pub async fn next(&mut self) -> Result<Response, Error> {
        loop {
            let request = self
                .keys
                .request(Method::GET, &self.key)
                .query("recursive", word(self.recursive))
                .query("wait", "true")
                .query("waitIndex", &self.next.to_string())
                .watch();
            let reply = self.keys.client.send(&request).await?;
            match read(&reply) {
                Ok(response) => {
                    let changed = response.node.as_ref().map_or(0, |node| node.modified_index);
                    self.next = changed + 1;
                    return Ok(response);
                }
                Err(Error::Empty) => {
                    if self.next == 0 {
                        self.next = index(&reply).map_or(0, |index| index + 1);
                    }
                    sleep(EMPTY_PAUSE).await;
                }
                Err(error) => return Err(error),
            }
        }
    }
}

fn word(value: bool) -> &'static str {
    if value { "true" } else { "false" }
}

fn compared(mut request: Request, prev_value: &str, prev_index: u64) -> Request {
    if !prev_value.is_empty() {
        request = request.query("prevValue", prev_value);
    }
    if prev_index != 0 {
        request = request.query("prevIndex", &prev_index.to_string());
    }
    request
}

/// Parses the response to a key request.
fn read(reply: &Reply) -> Result<Response, Error> {
    if !matches!(reply.status, StatusCode::OK | StatusCode::CREATED) {
        let refused: KeyError = serde_json::from_slice(&reply.body).map_err(|_| Error::NotJson)?;
        return Err(refused.into());
    }
    if reply.body.is_empty() {
        return Err(Error::Empty);
    }
    let mut response: Response = serde_json::from_slice(&reply.body).map_err(|_| Error::NotJson)?;
    response.index = index(reply).unwrap_or_default();
    response.cluster_id = header(reply, CLUSTER_ID).unwrap_or_default().to_owned();
    Ok(response)
}

fn header<'a>(reply: &'a Reply, name: &str) -> Option<&'a str> {
    reply.headers.get(name).and_then(|value| value.to_str().ok())
}

/// Returns the store's index at the time of the response.
fn index(reply: &Reply) -> Option<u64> {
    header(reply, INDEX)?.parse().ok()
}
