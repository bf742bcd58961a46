//! Generates values.

use std::fmt::Write as _;

use bytes::BytesMut;
use clap::ValueEnum;

use crate::workload::random;

/// Objects of one kind have the same fields, and those of one application share some more values.
const KINDS: u64 = 8;
const APPLICATIONS: u64 = 200;

const WORDS: [&str; 32] = [
    "name",
    "namespace",
    "labels",
    "annotations",
    "container",
    "image",
    "port",
    "protocol",
    "status",
    "condition",
    "ready",
    "type",
    "reason",
    "message",
    "time",
    "transition",
    "probe",
    "volume",
    "mount",
    "path",
    "secret",
    "service",
    "account",
    "node",
    "policy",
    "resources",
    "limits",
    "memory",
    "generation",
    "owner",
    "reference",
    "manager",
];

/// What the values are like.
#[derive(ValueEnum, Clone, Copy, PartialEq, Eq, Debug)]
pub enum Values {
    /// Random bytes, which do not compress
    Random,
    /// Text that compresses about as well as the objects of a Kubernetes cluster
    Objects,
}

impl Values {
    /// Describes the values in a report.
    pub fn description(self) -> &'static str {
        match self {
            Values::Random => "random values",
            Values::Objects => "values that compress like Kubernetes' objects",
        }
    }

    /// Fills the empty `buffer` with `length` bytes for row `n`.
    pub fn fill(self, seed: u64, n: u64, length: usize, buffer: &mut BytesMut) {
        let mut own = random(seed, n);
        if self == Values::Random {
            buffer.resize(length, 0);
            return own.fill(buffer);
        }
        // These streams are apart from those of the values.
        let application = own.u64(..APPLICATIONS);
        let mut shared = random(seed, (1 << 62) + application);
        let mut kind = random(seed, (1 << 63) + application % KINDS);
        while buffer.len() < length {
            let [group, field, word] = [(); 3].map(|()| WORDS[kind.usize(..WORDS.len())]);
            // These shares give the ratios of docs/benchmarks/engines.md ("How well values
            // compress").
            let written = match kind.u8(..8) {
                0..2 => write!(buffer, "\"{group}.{field}\":\"{:016x}\",", own.u64(..)),
                2 => write!(buffer, "\"{group}.{field}\":\"{:08x}\",", shared.u32(..)),
                _ => write!(buffer, "\"{group}.{field}\":\"{word}\","),
            };
            written.expect("a buffer grows");
        }
        buffer.truncate(length);
    }
}

#[cfg(test)]
mod tests {
    use engine_api::{Batch, Durability, Options, Table};

    use super::*;

    #[test]
    fn objects_compress_about_as_well_as_real_ones() {
        let (dir, kind) = (tempfile::tempdir().unwrap(), engine_built_in::DEFAULT);
        let given = [("compression".to_owned(), "zstd".to_owned())].into();
        let options = Options::new(kind.about, &given).unwrap().alone();
        let (engine, mut batch) = (kind.open(dir.path(), &options).unwrap(), Batch::default());
        for n in 0..500_u64 {
            let mut value = BytesMut::new();
            Values::Objects.fill(1, n, 4000, &mut value);
            assert_eq!(value.len(), 4000);
            batch.put(Table::Key, n.to_be_bytes().to_vec(), value);
        }
        engine.commit(&batch, Durability::Buffered).unwrap();
        let live = engine.space().unwrap().in_use;
        let ratio =
            live as f64 / (live - engine.space().unwrap().compression.unwrap().saved_bytes) as f64;
        assert!((3.0..7.0).contains(&ratio), "{ratio}");
    }
}
