//! The list of proxies that clients get instead of the member list, and this proxy's registration
//! in it.
//!
//! An entry is a key under `--resolver-prefix` with a lease, so the entry of a dead proxy expires.

use std::time::Duration;

use bytes::Bytes;
use http::HeaderMap;
use quorate_client::frame::encoded;
use quorate_client::{ClientError, methods};
use quorate_proto::etcdserverpb as pb;
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use super::calls::read;
use super::lease::renew;
use super::namespace::Namespace;
use super::upstream::Upstreams;

/// The delay between attempts to register.
const RETRY: Duration = Duration::from_secs(1);

pub(crate) struct Proxies {
    /// The address at which clients reach this proxy. If empty, clients get the real member list.
    pub(crate) advertised: String,
    /// The prefix under which proxies register. If empty, this proxy lists only itself.
    pub(crate) prefix: Vec<u8>,
    pub(crate) namespace: Namespace,
}

/// The value of an entry, as etcd's clients read and write it.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Entry {
    #[serde(default)]
    op: u8,
    addr: String,
    /// A string that itself contains JSON.
    #[serde(default)]
    metadata: serde_json::Value,
}

#[derive(Serialize, Deserialize)]
struct Metadata {
    name: String,
}

/// The name of this machine.
fn host_name() -> String {
    let name = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    name.trim_end().to_owned()
}

impl Proxies {
    /// Returns the response to `MemberList`, or `None` if the call should be forwarded to a member.
    pub(crate) async fn list(&self, upstreams: &Upstreams) -> Option<Bytes> {
        if self.advertised.is_empty() {
            return None;
        }
        let mut members = match self.prefix.is_empty() {
            true => Vec::new(),
            false => self.registered(upstreams).await.unwrap_or_else(|error| {
                let prefix = self.prefix.escape_ascii();
                tracing::warn!(%error, %prefix, "cannot read the registered proxies");
                Vec::new()
            }),
        };
        if members.is_empty() {
            members.push(member(host_name(), self.advertised.clone()));
        }
        Some(encoded(&pb::MemberListResponse { members, ..Default::default() }))
    }

    async fn registered(&self, upstreams: &Upstreams) -> Result<Vec<pb::Member>, ClientError> {
        let first = Bytes::from([&self.prefix[..], b"/"].concat());
        let behind = Bytes::from([&self.prefix[..], b"0"].concat()); // `0` follows `/` in ASCII.
        let (key, range_end) = self.namespace.range(&first, &behind);
        let request = pb::RangeRequest { key, range_end, serializable: true, ..Default::default() };
        let reply = upstreams.client().call(methods::RANGE, &request).await?;
        let entries = reply.kvs.iter().filter_map(|kv| {
            let entry: Entry = serde_json::from_slice(&kv.parse().ok()?.value).ok()?;
            let metadata = entry.metadata.as_str().and_then(|text| serde_json::from_str(text).ok());
            let name = metadata.map_or_else(String::new, |metadata: Metadata| metadata.name);
            Some(member(name, entry.addr))
        });
        Ok(entries.collect())
    }

    /// Keeps this proxy registered for as long as it runs. `ttl` is in seconds.
    pub(crate) async fn register(&self, upstreams: &Upstreams, ttl: i64) {
        loop {
            if let Err(error) = self.keep_entry(upstreams, ttl).await {
                tracing::warn!(%error, "failed to register this proxy");
            } else {
                tracing::warn!("session expired; possible network partition or server restart");
            }
            sleep(RETRY).await;
        }
    }

    /// Creates the entry, and renews its lease until the lease is lost.
    async fn keep_entry(&self, upstreams: &Upstreams, ttl: i64) -> Result<(), ClientError> {
        let client = upstreams.client();
        let grant = pb::LeaseGrantRequest { ttl, id: 0 };
        let lease = client.call(methods::LEASE_GRANT, &grant).await?;
        let metadata = serde_json::json!({ "name": host_name() }).to_string().into();
        let entry = Entry { op: 0, addr: self.advertised.clone(), metadata };
        let put = pb::PutRequest {
            key: self
                .namespace
                .key(&[&self.prefix[..], b"/", self.advertised.as_bytes()].concat().into()),
            value: serde_json::to_vec(&entry).unwrap_or_default().into(),
            lease: lease.id,
            ..Default::default()
        };
        client.call(methods::PUT, &put).await?;
        tracing::info!(addr = self.advertised, "lease-ttl" = ttl, "registered session with lease");
        let pause = Duration::from_secs(u64::try_from(lease.ttl).unwrap_or_default().max(3)) / 3;
        let mut failures = 0;
        loop {
            sleep(pause).await;
            // A single failed renewal is tolerated, because the TTL leaves time for further
            // attempts.
            match renew(&upstreams.client(), &HeaderMap::new(), lease.id).await {
                Ok(reply) => {
                    failures = 0;
                    let reply = read::<pb::LeaseKeepAliveResponse>(&reply);
                    if reply.is_ok_and(|reply| reply.ttl <= 0) {
                        return Ok(());
                    }
                }
                Err(error) if failures == 2 => return Err(error),
                Err(_) => failures += 1,
            }
        }
    }
}

fn member(name: String, url: String) -> pb::Member {
    pb::Member { name, client_ur_ls: vec![url], ..Default::default() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_entry_is_what_etcds_clients_read() {
        let metadata = serde_json::json!({ "name": "h" }).to_string().into();
        let entry = Entry { op: 0, addr: "a:1".into(), metadata };
        let text = serde_json::to_string(&entry).unwrap();
        assert_eq!(text, r#"{"Op":0,"Addr":"a:1","Metadata":"{\"name\":\"h\"}"}"#);
    }
}
