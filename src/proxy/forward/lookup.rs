//! Fetches the member list from the peer URLs, and saves these URLs for the next start.

use std::fs::{DirBuilder, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use http::{Request, Uri};
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use crate::web::body::Body;
use crate::web::collect;
use crate::web::http1_client::Http1Client;

/// The timeout for a member's response.
const TIMEOUT: Duration = Duration::from_secs(10);
/// The size limit for the member list, which no real cluster reaches.
const LIST_MAX: usize = 4 << 20;

/// The content of the cluster file.
#[derive(Serialize, Deserialize)]
struct Cluster {
    #[serde(rename = "PeerURLs")]
    peer_urls: Vec<String>,
}

/// A member, as `/members` on the peer port lists it.
#[derive(Deserialize)]
struct Member {
    #[serde(rename = "peerURLs", default)]
    peer_urls: Vec<String>,
    /// Missing until the member has started.
    #[serde(rename = "clientURLs", default)]
    client_urls: Option<Vec<String>>,
    #[serde(rename = "isLearner", default)]
    is_learner: bool,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct ClusterUrls {
    /// The peer URLs of all members.
    pub(super) peer_urls: Vec<String>,
    /// The client URLs of all members except learners, which refuse most requests.
    pub(super) client_urls: Vec<String>,
}

/// The cluster file cannot be used.
#[derive(thiserror::Error, Debug)]
pub enum FileError {
    #[error("cannot read {}: {source}", path.display())]
    Read { path: PathBuf, source: io::Error },
    #[error("{} is damaged: {source}. Remove it, and the proxy finds the cluster by its flags", path.display())]
    Damaged { path: PathBuf, source: serde_json::Error },
}

/// Returns the peer URLs that an earlier run saved, or `None` on the first start.
pub(super) fn read_file(path: &Path) -> Result<Option<Vec<String>>, FileError> {
    let text = match std::fs::read(path) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(source) => return Err(FileError::Read { path: path.to_owned(), source }),
    };
    let cluster: Cluster = serde_json::from_slice(&text)
        .map_err(|source| FileError::Damaged { path: path.to_owned(), source })?;
    Ok(Some(cluster.peer_urls))
}

/// Saves the peer URLs atomically.
pub(super) fn write_file(path: &Path, peer_urls: &[String]) -> io::Result<()> {
    let dir = path.parent().unwrap_or(Path::new("."));
    DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    let text = serde_json::to_vec(&Cluster { peer_urls: peer_urls.to_vec() })?;
    let partial = path.with_extension("bak");
    let mut file =
        OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(&partial)?;
    file.write_all(&text)?;
    file.sync_all()?;
    std::fs::rename(&partial, path)?;
    File::open(dir)?.sync_all()
}

/// Fetches the member list from the first of `peer_urls` that responds.
pub(super) async fn ask(peers: &Http1Client, peer_urls: &[String]) -> Option<ClusterUrls> {
    for url in peer_urls {
        match timeout(TIMEOUT, ask_member(peers, url)).await {
            Ok(Ok(found)) => return Some(found),
            Ok(Err(error)) => tracing::debug!(url, error, "a member does not tell its cluster"),
            Err(_) => tracing::debug!(url, "a member takes too long to tell its cluster"),
        }
    }
    None
}

async fn ask_member(peers: &Http1Client, url: &str) -> Result<ClusterUrls, String> {
    let mut request = Request::new(Body::empty());
    *request.uri_mut() = Uri::from_static("/members");
    let reply = peers.send(url, request).await.map_err(|error| error.to_string())?;
    if !reply.status().is_success() {
        return Err(format!("status {}", reply.status()));
    }
    let id = reply.headers().get("x-etcd-cluster-id").and_then(|id| id.to_str().ok());
    if id.is_none_or(|id| u64::from_str_radix(id, 16).is_err()) {
        return Err("the answer names no cluster".to_owned());
    }
    let list = collect(reply.into_body(), LIST_MAX).await.ok_or("the answer broke off")?;
    read_members(&list)
}

fn read_members(list: &[u8]) -> Result<ClusterUrls, String> {
    let members: Vec<Member> = serde_json::from_slice(list).map_err(|error| error.to_string())?;
    let peer_urls: Vec<String> =
        members.iter().flat_map(|member| member.peer_urls.iter().cloned()).collect();
    if peer_urls.is_empty() {
        return Err("the cluster has no members".to_owned());
    }
    let voters = members.into_iter().filter(|member| !member.is_learner);
    let client_urls = voters.flat_map(|member| member.client_urls.unwrap_or_default());
    Ok(ClusterUrls { peer_urls, client_urls: client_urls.collect() })
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn the_file_has_etcds_form() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("proxy").join("cluster");
        assert_eq!(read_file(&path).unwrap(), None);
        let urls = ["http://h1:2380".to_owned(), "http://h2:2380".to_owned()];
        write_file(&path, &urls).unwrap();
        let text = std::fs::read_to_string(&path).unwrap();
        assert_eq!(text, r#"{"PeerURLs":["http://h1:2380","http://h2:2380"]}"#);
        assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(read_file(&path).unwrap().unwrap(), urls);
        std::fs::write(&path, "{").unwrap();
        let refused = read_file(&path).unwrap_err().to_string();
        assert!(refused.contains("proxy/cluster is damaged: EOF"), "{refused}");
    }

    #[test]
    fn only_voters_that_have_started_have_client_urls() {
        let list = br#"[{"id":1,"peerURLs":["http://a:1"],"name":"a","clientURLs":["http://a:2"]},
            {"id":2,"peerURLs":["http://b:1"],"name":"","clientURLs":null},{"id":3,"peerURLs":["http://c:1"]},
            {"id":4,"peerURLs":["http://d:1"],"isLearner":true,"name":"d","clientURLs":["http://d:2"]}]"#;
        let found = read_members(list).unwrap();
        assert_eq!(found.client_urls, ["http://a:2"]);
        assert_eq!(found.peer_urls, ["http://a:1", "http://b:1", "http://c:1", "http://d:1"]);
        assert!(read_members(b"[]").is_err() && read_members(b"{}").is_err());
    }
}
