//! Test helpers: converts a `/v2/keys` call to the request that etcd writes to the raft log, and
//! generates random calls from a seed.

use fastrand::Rng;
use quorate_core::command::V2Request;
use quorate_core::v2::{Deadline, Timestamp};

/// Builds the request for `method` on `key`, with parameters such as `value=x&ttl=5`. The input is
/// neither validated nor URL-decoded.
pub fn request(method: &str, key: &str, parameters: &str, now: Timestamp) -> V2Request {
    let mut request = V2Request {
        method: if method == "GET" { "QGET" } else { method }.to_owned(),
        path: format!("/1{key}").into(),
        ..V2Request::default()
    };
    for (name, value) in parameters.split('&').filter_map(|pair| pair.split_once('=')) {
        match name {
            "value" => request.value = value.to_owned().into(),
            "dir" => request.dir = value == "true",
            "recursive" => request.recursive = value == "true",
            "prevValue" => request.prev_value = value.to_owned().into(),
            "prevIndex" => request.prev_index = value.parse().unwrap(),
            "prevExist" => request.prev_exist = Some(value == "true"),
            "refresh" => request.refresh = Some(value == "true"),
            "ttl" => {
                let deadline = Deadline::after(now, value.parse().unwrap());
                request.expiration = deadline.map_or(0, |deadline| deadline.moment().0);
            }
            "sorted" | "quorum" => {}
            _ => panic!("{name} is no parameter of these tests"),
        }
    }
    request
}

/// A seeded random generator.
pub struct Random(Rng);

impl Random {
    pub fn new(seed: u64) -> Self {
        Random(Rng::with_seed(seed))
    }

    /// Returns a number in `0..end`.
    pub fn below(&mut self, end: usize) -> usize {
        self.0.usize(..end)
    }

    /// A random item.
    pub fn of<T: Copy>(&mut self, items: &[T]) -> T {
        items[self.below(items.len())]
    }

    /// Returns a key from a small key space, so that calls often hit the same key.
    pub fn key(&mut self) -> String {
        let parts = 1 + self.below(3);
        (0..parts).map(|_| format!("/{}", self.of(&["a", "b", "ab", "_h", "c!"]))).collect()
    }

    /// Returns the method and parameters of a random call. `index` is the current index of the
    /// tree.
    pub fn call(&mut self, index: u64) -> (&'static str, String) {
        let recent = index.saturating_sub(self.below(12) as u64).max(1);
        let value = self.of(&["", "1", "2", "3"]);
        let ttl = self.of(&["", "", "&ttl=1000", "&ttl=2000000", "&ttl=8000000000"]);
        match self.below(16) {
            0..5 => ("PUT", format!("value={value}{ttl}")),
            5 => ("PUT", format!("dir=true{ttl}")),
            6 => ("PUT", format!("value={value}&prevExist=false{ttl}")),
            // This update has no TTL, because one that overflows into the past would make the node
            // expire at an unpredictable moment.
            7 => ("PUT", format!("value={value}&prevExist=true")),
            8 => ("PUT", "prevExist=true&refresh=true&ttl=5000".to_owned()),
            9 => ("PUT", "refresh=true&ttl=5000".to_owned()),
            10 => ("PUT", format!("value={value}&prevIndex={recent}")),
            11 => ("PUT", format!("value={value}&prevValue=2&prevIndex={}", self.of(&[0, recent]))),
            12 => ("POST", format!("value={value}{ttl}")),
            13 => ("DELETE", self.of(&["", "dir=true", "recursive=true"]).to_owned()),
            14 => (
                "DELETE",
                self.of(&["prevValue=1", "prevValue=1&prevIndex=3", "dir=true"]).to_owned(),
            ),
            _ => ("GET", self.of(&["", "recursive=true"]).to_owned()),
        }
    }
}
