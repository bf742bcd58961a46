//! The JSON encodings of values in the API. web/src/api.ts describes them for the page.

use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use http::StatusCode;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::Response;

pub fn response(status: StatusCode, body: &impl Serialize) -> Response {
    let body = serde_json::to_vec(body).expect("all keys of maps are texts");
    crate::response(status, "application/json", body)
}

/// Any bytes, as base64.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct Base64(pub Bytes);

impl Base64 {
    pub fn of(bytes: &[u8]) -> Self {
        Base64(Bytes::copy_from_slice(bytes))
    }
}

impl Serialize for Base64 {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&BASE64_STANDARD.encode(&self.0))
    }
}

impl<'de> Deserialize<'de> for Base64 {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        match BASE64_STANDARD.decode(String::deserialize(deserializer)?) {
            Ok(bytes) => Ok(Base64(bytes.into())),
            Err(error) => Err(D::Error::custom(format!("want base64: {error}"))),
        }
    }
}

/// The ID of a member, cluster or lease. It is encoded as a hexadecimal string, because a
/// JavaScript number has only 53 bits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Id(pub u64);

impl Id {
    /// `None` for 0, which stands for no member or lease.
    pub fn some(id: u64) -> Option<Self> {
        (id != 0).then_some(Id(id))
    }

    pub fn lease(id: i64) -> Option<Self> {
        Id::some(id.cast_unsigned())
    }

    pub fn parse(text: &str) -> Option<Self> {
        u64::from_str_radix(text, 16).ok().map(Id)
    }
}

impl std::fmt::Display for Id {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:x}", self.0)
    }
}

impl Serialize for Id {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Id {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Id::parse(String::deserialize(deserializer)?.trim())
            .ok_or_else(|| D::Error::custom("want an ID of at most 16 hexadecimal digits"))
    }
}

/// A revision in a request. 0 stands for the current one.
#[derive(Clone, Copy, Default, Debug, Deserialize)]
#[serde(try_from = "i64")]
pub struct Revision(pub i64);

impl TryFrom<i64> for Revision {
    type Error = &'static str;

    fn try_from(revision: i64) -> Result<Self, Self::Error> {
        if revision < 0 { Err("a revision is not negative") } else { Ok(Revision(revision)) }
    }
}

/// The number of rows per page, which is `DEFAULT` unless the request sets it.
#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(try_from = "usize")]
pub struct Limit<const DEFAULT: usize, const MAX: usize>(pub usize);

impl<const DEFAULT: usize, const MAX: usize> Default for Limit<DEFAULT, MAX> {
    fn default() -> Self {
        Limit(DEFAULT)
    }
}

impl<const DEFAULT: usize, const MAX: usize> TryFrom<usize> for Limit<DEFAULT, MAX> {
    type Error = String;

    fn try_from(limit: usize) -> Result<Self, String> {
        match (1..=MAX).contains(&limit) {
            true => Ok(Limit(limit)),
            false => Err(format!("want a number from 1 to {MAX}, not {limit}")),
        }
    }
}

/// The request of a route without parameters.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Empty {}
