//! Verifies a snapshot's trailer, which is the SHA-256 of everything before it.

use aws_lc_rs::digest::{Context, SHA256, SHA256_OUTPUT_LEN};

/// Hashes a snapshot chunk by chunk, and checks it against the trailer.
pub struct DigestVerifier {
    hash: Context,
    /// The last bytes received, which may be the trailer.
    tail: Vec<u8>,
}

impl Default for DigestVerifier {
    fn default() -> Self {
        DigestVerifier { hash: Context::new(&SHA256), tail: Vec::new() }
    }
}

impl DigestVerifier {
    pub fn add(&mut self, piece: &[u8]) {
        // Only the last 32 bytes received can be the trailer, so everything before them is hashed.
        let certain = (self.tail.len() + piece.len()).saturating_sub(SHA256_OUTPUT_LEN);
        let from_tail = certain.min(self.tail.len());
        self.hash.update(&self.tail[..from_tail]);
        self.tail.drain(..from_tail);
        let (certain, rest) = piece.split_at(certain - from_tail);
        self.hash.update(certain);
        self.tail.extend_from_slice(rest);
    }

    pub fn check(self) -> Result<(), &'static str> {
        if self.tail.len() < SHA256_OUTPUT_LEN {
            return Err("it has no SHA-256 at its end");
        }
        match self.hash.finish().as_ref() == self.tail {
            true => Ok(()),
            false => Err("the SHA-256 at its end is not that of its contents"),
        }
    }
}

#[cfg(test)]
mod tests {
    use aws_lc_rs::digest::digest;

    use super::*;

    fn check(pieces: &[&[u8]]) -> Result<(), &'static str> {
        let mut verifier = DigestVerifier::default();
        pieces.iter().for_each(|piece| verifier.add(piece));
        verifier.check()
    }

    #[test]
    fn a_whole_snapshot_is_known_however_it_is_cut() {
        let contents: Vec<u8> = (0..200).collect();
        let whole = [&contents, digest(&SHA256, &contents).as_ref()].concat();
        for size in [1, 7, 31, 32, 33, 100, whole.len()] {
            assert_eq!(check(&whole.chunks(size).collect::<Vec<_>>()), Ok(()), "{size}");
        }
        assert!(check(&[&whole[..whole.len() - 1]]).is_err());
        assert!(check(&[&whole[1..]]).is_err());
        assert_eq!(check(&[b"short"]), Err("it has no SHA-256 at its end"));
    }
}
