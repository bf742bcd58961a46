//! SHA-256 from the crypto library that TLS already uses. The library has optimised code even for
//! CPUs without SHA instructions. Hashing takes most of the time of a multi-gigabyte snapshot.

use aws_lc_rs::digest::{Context, SHA256};

use quorate_core::bbolt::{DIGEST_BYTES, Sha};

/// An incremental SHA-256 hasher.
pub struct FastSha(Context);

impl Default for FastSha {
    fn default() -> Self {
        FastSha(Context::new(&SHA256))
    }
}

impl Sha for FastSha {
    fn add(&mut self, bytes: &[u8]) {
        self.0.update(bytes);
    }

    fn end(self) -> [u8; DIGEST_BYTES] {
        self.0.finish().as_ref().try_into().expect("a SHA-256 has 32 bytes")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_core::bbolt::hex;

    #[test]
    fn the_hash_is_that_of_the_standard() {
        let mut sha = FastSha::default();
        sha.add(b"a");
        sha.add(b"bc");
        // FIPS 180-2, appendix B.1.
        let expected = "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad";
        assert_eq!(hex(&sha.end()), expected);
    }
}
