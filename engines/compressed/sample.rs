//! Trains a dictionary from a sample of values, and judges it. This only computes.

use bytes::Bytes;
use zstd::zstd_safe;

use crate::frame::{Encoder, is_gain};

/// A sample has at most about this many bytes, which gives a dictionary of 100 KiB.
pub(crate) const SAMPLE_BYTES_MAX: usize = 5 << 20;

/// A smaller sample gives no useful dictionary.
const SAMPLE_BYTES_MIN: usize = 32 << 10;

/// Only the beginning of a longer value is sampled, because a dictionary adds little to its rest.
pub(crate) const PIECE_BYTES_MAX: usize = 16 << 10;

/// One value in this many is held out of the training, to judge its result.
const HELD_OUT_EVERY: usize = 5;

/// The training data is this many times as long as its dictionary. With half of that, zstd's
/// trainer picks much smaller and worse dictionaries.
const BYTES_PER_DICTIONARY_BYTE: usize = 40;

/// A sample is not worth a training if this many of its bytes do not shrink even together.
const PROBE_BYTES: usize = 256 << 10;

/// Copies of values.
#[derive(Default)]
pub(crate) struct Sample {
    training: Vec<u8>,
    lengths: Vec<usize>,
    held_out: Vec<Vec<u8>>,
    bytes: usize,
}

impl Sample {
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    pub fn add(&mut self, value: &[u8]) {
        let piece = &value[..value.len().min(PIECE_BYTES_MAX)];
        self.bytes += piece.len();
        if (self.lengths.len() + self.held_out.len() + 1).is_multiple_of(HELD_OUT_EVERY) {
            self.held_out.push(piece.to_vec());
        } else {
            self.training.extend_from_slice(piece);
            self.lengths.push(piece.len());
        }
    }

    /// Returns a new dictionary, if it is clearly better than `rival`, which may be empty.
    pub fn train(self, rival: &[u8]) -> Option<Trained> {
        // The probe is spread over the sample, whose beginning may be all encrypted.
        let step = self.training.len().div_ceil(PROBE_BYTES).max(1);
        let probe = Vec::from_iter(self.training.chunks(PIECE_BYTES_MAX).step_by(step)).concat();
        if self.bytes < SAMPLE_BYTES_MIN || Encoder::default().encode(&probe).is_none() {
            return None;
        }
        let mut dictionary = vec![0; self.training.len() / BYTES_PER_DICTIONARY_BYTE];
        // The trainer refuses too few values, and then there is no dictionary either.
        let trained =
            zstd_safe::train_from_buffer(&mut dictionary[..], &self.training, &self.lengths);
        dictionary.truncate(trained.ok()?);
        let stored_bytes = |dictionary: &[u8]| {
            let mut encoder = Encoder::new(dictionary);
            self.held_out.iter().map(|value| encoder.stored_bytes(value)).sum()
        };
        is_gain(stored_bytes(rival), stored_bytes(&dictionary)).then_some(Trained(dictionary))
    }
}

/// A dictionary that has no ID of the catalog yet.
pub(crate) struct Trained(Vec<u8>);

impl Trained {
    /// Replaces the random ID of the trainer, which follows the magic number (RFC 8878, section 5).
    pub fn with_id(mut self, id: u32) -> Bytes {
        self.0[4..8].copy_from_slice(&id.to_le_bytes());
        self.0.into()
    }
}
