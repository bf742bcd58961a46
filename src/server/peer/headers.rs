//! Quorate's headers with a JSON value. etcd and older releases ignore them.

use http::{HeaderMap, HeaderValue};
use quorate_core::repair::lineage::Claim;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// The sender's `Claim`.
pub const LINEAGE: &str = "X-Quorate-Lineage";
/// The sender's `Mounts`.
pub const MOUNTS: &str = "X-Quorate-Mounts";

pub fn text(value: &impl Serialize) -> String {
    serde_json::to_string(value).expect("numbers and fixed names are always JSON")
}

pub fn insert(headers: &mut HeaderMap, name: &'static str, value: &impl Serialize) {
    headers.insert(name, HeaderValue::try_from(text(value)).expect("JSON is a header value"));
}

/// `None` if the header is missing or malformed.
pub fn get<T: DeserializeOwned>(headers: &HeaderMap, name: &str) -> Option<T> {
    serde_json::from_slice(headers.get(name)?.as_bytes()).ok()
}

pub fn claim(headers: &HeaderMap) -> Claim {
    get(headers, LINEAGE).unwrap_or_default()
}
