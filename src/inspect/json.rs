//! Serde helpers that encode bytes as base64, and 64-bit numbers as strings because JavaScript
//! would round them.

use ::base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

fn decoded<E: Error>(text: String) -> Result<Bytes, E> {
    BASE64_STANDARD.decode(text).map(Bytes::from).map_err(|_| E::custom("want base64"))
}

pub mod base64 {
    use super::*;

    pub fn serialize<S: Serializer>(bytes: &Bytes, to: S) -> Result<S::Ok, S::Error> {
        BASE64_STANDARD.encode(bytes).serialize(to)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Bytes, D::Error> {
        decoded(String::deserialize(from)?)
    }
}

pub mod base64_option {
    use super::*;

    pub fn serialize<S: Serializer>(bytes: &Option<Bytes>, to: S) -> Result<S::Ok, S::Error> {
        bytes.as_ref().map(|bytes| BASE64_STANDARD.encode(bytes)).serialize(to)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Bytes>, D::Error> {
        Option::deserialize(from)?.map(decoded).transpose()
    }
}

pub mod base64_list {
    use super::*;

    pub fn serialize<S: Serializer>(list: &[Bytes], to: S) -> Result<S::Ok, S::Error> {
        to.collect_seq(list.iter().map(|bytes| BASE64_STANDARD.encode(bytes)))
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<Bytes>, D::Error> {
        Vec::deserialize(from)?.into_iter().map(decoded).collect()
    }
}

pub mod decimal {
    use super::*;

    pub fn serialize<S: Serializer>(number: &i64, to: S) -> Result<S::Ok, S::Error> {
        to.collect_str(number)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<i64, D::Error> {
        String::deserialize(from)?.parse().map_err(|_| D::Error::custom("want a decimal number"))
    }
}

#[cfg(test)]
mod tests {
    use crate::{DiffRequest, Keys};

    #[test]
    fn bytes_and_large_numbers_survive_and_wrong_ones_are_named() {
        let text =
            r#"{"keys":{"key":"/wA="},"from":"9007199254740993","to":"0","start":"","limit":0}"#;
        let request: DiffRequest = serde_json::from_str(text).unwrap();
        assert_eq!(request.keys, Keys::Key(b"\xff\0"[..].into()));
        assert_eq!(request.from, (1 << 53) + 1);
        assert_eq!(serde_json::to_string(&request).unwrap(), text);
        let error = |text| serde_json::from_str::<DiffRequest>(text).unwrap_err().to_string();
        assert!(error(r#"{"start":"?"}"#).contains("want base64"));
        assert!(error(r#"{"from":"x"}"#).contains("want a decimal number"));
        assert!(error(r#"{"form":"1"}"#).contains("unknown field"));
    }
}
