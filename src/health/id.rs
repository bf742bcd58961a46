//! The IDs of members, clusters and leases.

use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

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
