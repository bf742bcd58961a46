//! Parses a line of an audit log, as written by any release.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use jiff::Timestamp;
use quorate_inspect::span::{Span, prefix_end};
use serde::de::Error as _;
use serde::{Deserialize, Deserializer};

#[derive(Deserialize)]
pub struct Entry {
    #[serde(deserialize_with = "timestamp")]
    pub time: Timestamp,
    pub member: String,
    pub op: String,
    pub result: Option<String>,
    pub user: Option<String>,
    pub certificate: Option<String>,
    pub address: Option<String>,
    pub revision: Option<i64>,
    pub revision_before: Option<i64>,
    index: Option<u64>,
    pub lease: Option<String>,
    pub deleted: Option<u64>,
    pub target_user: Option<String>,
    pub target_member: Option<String>,
    pub role: Option<String>,
    pub path: Option<String>,
    pub error: Option<String>,
    #[serde(default)]
    pub keys: Vec<KeyOp>,
    #[serde(default)]
    pub keys_omitted: u64,
    #[serde(default)]
    pub part: u32,
    #[serde(default)]
    pub recursive: bool,
    #[serde(default, deserialize_with = "timestamp")]
    pub since: Timestamp,
    #[serde(default)]
    pub dropped: u64,
}

impl Entry {
    pub fn is_in_doubt(&self) -> bool {
        self.result.as_deref() == Some("unknown")
    }

    /// Whether the puts and deletes in this line may have been applied. Lock and election requests
    /// are excluded, because their writes are logged on separate lines with the actual revisions.
    pub fn may_have_written(&self) -> bool {
        (self.is_in_doubt() || self.result.as_deref() == Some("ok"))
            && !self.op.starts_with("Lock.")
            && !self.op.starts_with("Election.")
    }

    /// Whether the request may have made changes of the kind `op` within `wanted` that the line
    /// does not list.
    pub fn omits_changes(&self, op: Option<&str>, wanted: Option<&Span>) -> bool {
        let is_lease = matches!(&*self.op, "Lease.LeaseRevoke" | "Lease.Expire");
        // Release 0.3.0 did not list the keys of a revoked or expired lease.
        let is_unlisted = is_lease && self.deleted.is_none() && self.keys.is_empty();
        // Writes are listed before reads, so no write was omitted if the list ends with a read.
        let is_cut = self.keys_omitted > 0 && self.keys.last().is_none_or(KeyOp::is_write);
        // A lease's keys are listed in order, so omitted keys sort after the last listed one.
        let end = wanted.and_then(|wanted| wanted.to.as_deref());
        let is_passed = end.zip(self.keys.last()).is_some_and(|(end, last)| end <= last.key());
        (is_unlisted || is_cut) && !(is_lease && (is_passed || op == Some("put")))
    }

    /// Replaces the path of a v2 request, which is logged as it was sent, with the normalised key
    /// in the store.
    pub fn with_stored_keys(mut self) -> Self {
        if self.op.starts_with("v2.")
            && let [op] = &mut self.keys[..]
            && !op.is_cut()
        {
            let mut key = quorate_core::v2::Path::new(op.key()).to_bytes();
            // A POST creates a key in that directory, named after its index.
            if self.op == "v2.POST" {
                if !key.ends_with(b"/") {
                    key.push(b'/');
                }
                match self.index {
                    Some(index) => key.extend(format!("{index:020}").into_bytes()),
                    None => op.key_length = Some(key.len() as u64 + 20),
                }
            }
            op.key_base64 = Some(key);
        }
        self
    }
}

#[derive(Deserialize, Default)]
#[serde(default)]
pub struct KeyOp {
    pub op: String,
    key: String,
    #[serde(deserialize_with = "decoded")]
    key_base64: Option<Vec<u8>>,
    key_length: Option<u64>,
    range_end: String,
    #[serde(deserialize_with = "decoded")]
    range_end_base64: Option<Vec<u8>>,
    range_end_length: Option<u64>,
    pub deleted: Option<u64>,
}

impl KeyOp {
    pub fn key(&self) -> &[u8] {
        self.key_base64.as_deref().unwrap_or(self.key.as_bytes())
    }

    pub fn range_end(&self) -> &[u8] {
        self.range_end_base64.as_deref().unwrap_or(self.range_end.as_bytes())
    }

    pub fn is_write(&self) -> bool {
        matches!(&*self.op, "put" | "delete")
    }

    /// Whether the key or the range end is truncated in the log.
    pub fn is_cut(&self) -> bool {
        self.key_length.or(self.range_end_length).is_some()
    }

    /// Returns all keys that the operation may cover, allowing for truncation.
    pub fn span(&self) -> Span {
        let [key, end] = [self.key(), self.range_end()].map(Bytes::copy_from_slice);
        if self.range_end_length.is_some() {
            Span { from: key, to: prefix_end(&end) }
        } else if self.key_length.is_some() && end.is_empty() {
            Span::prefix(&key)
        } else {
            Span::new(&key, &end)
        }
    }

    /// Returns the keys under the v2 directory that this operation names.
    pub fn children(&self) -> Span {
        let key = self.key();
        Span::prefix(&[key.strip_suffix(b"/").unwrap_or(key), b"/"].concat())
    }
}

fn timestamp<'de, D: Deserializer<'de>>(from: D) -> Result<Timestamp, D::Error> {
    String::deserialize(from)?.parse().map_err(D::Error::custom)
}

fn decoded<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Vec<u8>>, D::Error> {
    STANDARD.decode(String::deserialize(from)?).map(Some).map_err(D::Error::custom)
}
