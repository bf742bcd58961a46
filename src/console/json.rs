//! The JSON encodings of values in the API. web/src/api.ts describes them for the page.

use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use http::StatusCode;
pub use quorate_health::Id;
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
