//! Mutates fuzz inputs at random, from a seed.

use seeded::Random;

/// Numbers at which lengths and counts go wrong.
const EDGES: [u64; 9] =
    [0, 1, 0x7f, 0xffff, i32::MAX as u64, u32::MAX as u64, 1 << 56, i64::MAX as u64, u64::MAX];

/// An input of `corpus` with one to four changes.
pub fn mutated(corpus: &[Vec<u8>], random: &mut Random) -> Vec<u8> {
    let mut bytes = corpus[random.index(corpus.len())].clone();
    for _ in 0..=random.index(4) {
        let at = random.index(bytes.len());
        let end = at + random.index(bytes.len() - at).min(random.index(64) + 1);
        match random.index(9) {
            0 => bytes.truncate(at),
            1 => drop(bytes.drain(at..end)),
            2 => {
                let part = bytes[at..end].to_vec();
                bytes.splice(at..at, part);
            }
            3 => bytes.insert(at, random.draw() as u8),
            // The rest of another input.
            4 => {
                let other = &corpus[random.index(corpus.len())];
                bytes.truncate(at);
                bytes.extend(&other[random.index(other.len())..]);
            }
            5 => {
                let edge = EDGES[random.index(EDGES.len())];
                let number =
                    if random.index(2) == 0 { edge.to_le_bytes() } else { edge.to_be_bytes() };
                let width = (1 << random.index(4)).min(bytes.len() - at);
                bytes[at..at + width].copy_from_slice(&number[..width]);
            }
            choice => {
                if let Some(byte) = bytes.get_mut(at) {
                    match choice {
                        6 => *byte ^= 1 << random.index(8),
                        7 => *byte = byte.wrapping_add(if random.index(2) == 0 { 1 } else { 255 }),
                        _ => *byte = random.draw() as u8,
                    }
                }
            }
        }
    }
    bytes
}
