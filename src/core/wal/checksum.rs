//! The checksum of records: CRC-32C, by the library that is quicker for their length.

use crc_fast::{CrcAlgorithm, Digest};

/// From this length on, `crc_fast` saves more time than it takes to begin.
const LONG: usize = 4 << 10;

/// The checksum of the bytes that `crc` stands for, with `bytes` behind them.
pub(super) fn append(crc: u32, bytes: &[u8]) -> u32 {
    if bytes.len() < LONG || !has_instructions() {
        return crc32c::crc32c_append(crc, bytes);
    }
    // The state of CRC-32C is the inverse of its result.
    let mut digest = Digest::new_with_init_state(CrcAlgorithm::Crc32Iscsi, (!crc).into());
    digest.update(bytes);
    digest.finalize() as u32
}

/// Whether the processor has all that `crc_fast` uses. It does not look for ARM's `crc` itself, and without carry-less
/// multiplication it is the slower library. The checksum is the same either way.
fn has_instructions() -> bool {
    cfg_select! {
        target_arch = "x86_64" => {
            is_x86_feature_detected!("sse4.2") && is_x86_feature_detected!("pclmulqdq")
        }
        target_arch = "aarch64" => {
            use std::arch::is_aarch64_feature_detected;
            is_aarch64_feature_detected!("crc") && is_aarch64_feature_detected!("aes")
        }
        _ => { false }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_libraries_agree_at_any_length_and_alignment() {
        let mut random = fastrand::Rng::with_seed(1);
        let mut bytes = vec![0; 2 << 20];
        random.fill(&mut bytes);
        for length in (LONG - 2..LONG + 600).chain([0, 65_536, 65_599, 3 << 19]) {
            let bytes = &bytes[random.usize(..64)..][..length];
            for crc in [0, u32::MAX, random.u32(..)] {
                assert_eq!(append(crc, bytes), crc32c::crc32c_append(crc, bytes), "{length} bytes");
            }
        }
    }
}
