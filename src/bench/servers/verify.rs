//! Verifies that a server still has all data.

use std::fmt::Display;

use prost::Message;
use quorate_client::{Connection, Dialer, Endpoint, Options, methods};
use quorate_proto::etcdserverpb::RangeRequest;
use quorate_proto::mvccpb::KeyValue;
use rustc_hash::FxHashSet;

use crate::report::model::Outcome;
use crate::workload::Load;

/// The maximum number of keys in a page.
const PAGE: i64 = 2_000;

/// Reads all keys. Each key must exist, and its value must be a value that the load can write.
///
/// # Errors
/// The first key that is missing or wrong, or why the keys cannot be read.
pub fn verify(endpoint: &Endpoint, client: &Options, load: &Load) -> Result<Outcome, String> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| format!("cannot start a runtime: {error}"))?;
    runtime.block_on(read_all(endpoint, client, load))
}

async fn read_all(endpoint: &Endpoint, client: &Options, load: &Load) -> Result<Outcome, String> {
    let dialer = Dialer::new(client.clone()).map_err(|error| error.to_string())?;
    let connection = Connection::open(&dialer, endpoint.clone()).await;
    let mut channel = connection.map_err(|error| error.to_string())?.channel();
    let mut seen = Verifier { load, values: load.values().collect(), rows: 0, bytes: 0, digest: 0 };
    let mut from = load.keys.key(0);
    loop {
        let request = RangeRequest {
            key: from.into(),
            // This is the first letter that is not a hexadecimal digit.
            range_end: "g".into(),
            limit: PAGE,
            ..Default::default()
        };
        let reply = channel.call(methods::RANGE, &request).await.map_err(unreadable)?;
        let mut last = None;
        for pair in &reply.kvs {
            let pair = KeyValue::decode(&pair.0[..]).map_err(unreadable)?;
            seen.add(&pair)?;
            last = Some(pair.key);
        }
        if seen.is_whole() {
            return Ok(Outcome::Verified {
                rows: seen.rows,
                bytes: seen.bytes,
                digest: seen.digest,
            });
        }
        from = match last {
            Some(last) if reply.more => [&last[..], &[0]].concat(),
            _ => return Err(seen.missing()),
        };
    }
}

fn unreadable(error: impl Display) -> String {
    format!("cannot read the keys again: {error}")
}

/// The state of a verification in progress.
struct Verifier<'a> {
    load: &'a Load,
    values: FxHashSet<&'a [u8]>,
    rows: u64,
    bytes: u64,
    digest: u32,
}

impl Verifier<'_> {
    fn is_whole(&self) -> bool {
        self.rows == self.load.keys.space
    }

    /// Checks the next key-value pair. Pairs must arrive in key order.
    fn add(&mut self, pair: &KeyValue) -> Result<(), String> {
        // Skip the keys of other workloads and other users, which have a different length or sort
        // after the key space.
        if pair.key.len() != self.load.keys.size || self.is_whole() {
            return Ok(());
        }
        if pair.key != self.load.keys.key(self.rows) {
            return Err(self.missing());
        }
        if !self.values.contains(&pair.value[..]) {
            let key = String::from_utf8_lossy(&pair.key);
            return Err(format!("verification: key {key} has a value that nobody wrote"));
        }
        self.rows += 1;
        self.bytes += (pair.key.len() + pair.value.len()) as u64;
        self.digest = crc32c::crc32c_append(self.digest, &pair.key);
        self.digest = crc32c::crc32c_append(self.digest, &pair.value);
        Ok(())
    }

    fn missing(&self) -> String {
        let key = self.load.keys.key(self.rows);
        format!("verification: key {} is missing", String::from_utf8_lossy(&key))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::workload::{Keys, Work};

    #[test]
    fn each_key_is_wanted_with_a_value_of_the_load() {
        let keys = Keys { size: 4, space: 2, sequential: false };
        let load = Load::new(Work::Put { logins: false }, keys, 8, 0, 0);
        let value = load.values().next().unwrap().to_vec();
        let pair = |key: &str, value: &[u8]| KeyValue {
            key: key.to_owned().into(),
            value: value.to_vec().into(),
            ..Default::default()
        };
        let seen = || Verifier {
            load: &load,
            values: load.values().collect(),
            rows: 0,
            bytes: 0,
            digest: 0,
        };
        let mut good = seen();
        for key in ["0000", "00000001", "0001", "0002"] {
            good.add(&pair(key, &value)).unwrap();
        }
        assert!(good.is_whole());
        assert_eq!(good.bytes, 2 * (4 + 8));
        let gap = seen().add(&pair("0001", &value));
        assert_eq!(gap.unwrap_err(), "verification: key 0000 is missing");
        let wrong = seen().add(&pair("0000", b"a stranger"));
        assert_eq!(wrong.unwrap_err(), "verification: key 0000 has a value that nobody wrote");
    }
}
