//! The `head` file: the number of the current data file, and its last durable state.
//!
//! The file has two pairs of slots, with each slot in its own sector. A state is written to both
//! slots of a pair, and the pairs alternate. The newest intact slot wins. The layout of a slot,
//! with little-endian integers:
//!
//! | bytes | holds |
//! |---|---|
//! | 0..8 | the magic `qrtlmdb`, and the format version, 2 |
//! | 8..16 | sequence number; higher is newer |
//! | 16..24 | generation: the data file is `data-<generation>.mdb` |
//! | 24..32 | length of the data file when the state was synced |
//! | 32..168 | LMDB's meta page for the state, without the page header |
//! | 168..176 | FNV-1a checksum of the preceding bytes |
//!
//! - A single damaged slot loses nothing, because the other slot of its pair has the same state.
//!   Opening repairs it.
//! - If both slots of a pair are damaged, the previous state is used. A power loss leaves such a
//!   pair if it interrupts a write that was never acknowledged. Later damage to both slots of the
//!   newest pair looks the same.
//! - If no slot is intact, opening fails.
//!
//! Opening trusts only the meta page in `head`. The meta pages in the data file may belong to
//! commits whose pages never reached the disk.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use engine_api::EngineError;
use engine_shared::file_id::FileId;
use engine_shared::files::{failed, private_file, sync_dir};

use crate::corrupt;

const MARK: [u8; 7] = *b"qrtlmdb";
const VERSION: u8 = 2;
const SLOT_LEN: usize = 176;
/// The distance between slots. No sector of any disk holds two slots.
const SLOT_EVERY: u64 = 4096;
/// The number of slots that hold the same state.
const COPIES: usize = 2;
const SLOTS: usize = 2 * COPIES;
/// The size of the file.
pub(crate) const HEAD_BYTES: u64 = SLOT_EVERY * SLOTS as u64;

const LMDB_MAGIC: u32 = 0xBEEF_C0DE;
const LMDB_VERSION: u32 = 1;
const PAGE_BYTES_MIN: u32 = 512;
const PAGE_BYTES_MAX: u32 = 1 << 16;

/// LMDB's `MDB_meta` as stored on a 64-bit machine: magic and version (4 bytes each), map address
/// and map size (8 each), the free-page tree and the main tree (48 each), last page and transaction
/// ID (8 each). The first 4 bytes of the free-page tree hold the page size.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Meta(pub(crate) [u8; Meta::LEN]);

impl Meta {
    pub(crate) const LEN: usize = 136;

    fn u32_at(&self, at: usize) -> u32 {
        u32::from_ne_bytes(self.0[at..at + 4].try_into().expect("4 bytes"))
    }

    fn u64_at(&self, at: usize) -> u64 {
        u64::from_ne_bytes(self.0[at..at + 8].try_into().expect("8 bytes"))
    }

    pub(crate) fn page_bytes(&self) -> u32 {
        self.u32_at(24)
    }

    /// Returns the ID of the transaction that wrote this meta.
    pub(crate) fn transaction(&self) -> u64 {
        self.u64_at(128)
    }

    /// Returns why this is not a valid LMDB meta, or `None` if it is valid.
    pub(crate) fn fault(&self) -> Option<String> {
        let (magic, version, page) = (self.u32_at(0), self.u32_at(4), self.page_bytes());
        if magic != LMDB_MAGIC {
            return Some(format!("LMDB's mark is missing: {magic:#010x}"));
        }
        if version != LMDB_VERSION {
            return Some(format!("LMDB format {version}, not {LMDB_VERSION}"));
        }
        if !page.is_power_of_two() || !(PAGE_BYTES_MIN..=PAGE_BYTES_MAX).contains(&page) {
            return Some(format!("pages of {page} bytes"));
        }
        None
    }
}

/// A durable state of a data file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Checkpoint {
    pub(crate) generation: u64,
    pub(crate) file_bytes: u64,
    pub(crate) meta: Meta,
}

fn fnv1a(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3)
    })
}

fn encode(sequence: u64, point: &Checkpoint) -> [u8; SLOT_LEN] {
    let mut slot = [0; SLOT_LEN];
    slot[..7].copy_from_slice(&MARK);
    slot[7] = VERSION;
    slot[8..16].copy_from_slice(&sequence.to_le_bytes());
    slot[16..24].copy_from_slice(&point.generation.to_le_bytes());
    slot[24..32].copy_from_slice(&point.file_bytes.to_le_bytes());
    slot[32..168].copy_from_slice(&point.meta.0);
    let sum = fnv1a(&slot[..168]);
    slot[168..].copy_from_slice(&sum.to_le_bytes());
    slot
}

/// Returns the format version that a slot declares, or `None` without the magic. Damage can change
/// the version to any value.
fn version(slot: &[u8]) -> Option<u8> {
    slot.starts_with(&MARK).then(|| slot[MARK.len()])
}

/// Returns the format version if another version of this program wrote the file. Both slots of a
/// pair must declare that version, or a single slot if no slot is intact. Otherwise a damaged byte
/// could look like another version.
fn foreign_version(slots: &[Option<u8>], any_whole: bool) -> Option<u8> {
    let foreign = |version: &u8| *version != VERSION;
    let twice = slots.chunks(COPIES).find_map(|pair| {
        pair[0].filter(foreign).filter(|_| pair.iter().all(|version| *version == pair[0]))
    });
    let once = || slots.iter().flatten().copied().find(foreign);
    twice.or_else(|| if any_whole { None } else { once() })
}

/// Returns a slot's sequence number and state, or `None` if the slot is damaged.
fn decode(slot: &[u8; SLOT_LEN]) -> Option<(u64, Checkpoint)> {
    let number = |at: usize| u64::from_le_bytes(slot[at..at + 8].try_into().expect("8 bytes"));
    if version(slot) != Some(VERSION) || number(168) != fnv1a(&slot[..168]) {
        return None;
    }
    let meta = Meta(slot[32..168].try_into().expect("the length of a meta"));
    Some((number(8), Checkpoint { generation: number(16), file_bytes: number(24), meta }))
}

/// Writes a state to both slots of the pair that `sequence` selects. Does not sync `file`.
fn write_pair(file: &File, sequence: u64, point: &Checkpoint) -> io::Result<()> {
    let slot = encode(sequence, point);
    let first = sequence % 2 * COPIES as u64;
    (first..first + COPIES as u64).try_for_each(|at| file.write_all_at(&slot, at * SLOT_EVERY))
}

/// The open `head` file.
pub(crate) struct Head {
    file: File,
    /// The sequence number of the last written state.
    sequence: u64,
}

impl Head {
    /// Verifies that the path still refers to the open file.
    pub(crate) fn verify_path(&self, path: &Path) -> Result<(), EngineError> {
        FileId::of(&self.file, path)?.verify(path)
    }

    /// Durably creates the file `name` in `dir` with the state `point`. A crash leaves either no
    /// file of this name or a complete one.
    pub(crate) fn create(dir: &Path, name: &str, point: &Checkpoint) -> Result<Head, EngineError> {
        let (path, new) = (dir.join(name), dir.join(format!("{name}.new")));
        let written = || -> io::Result<File> {
            let file =
                private_file().read(true).write(true).create(true).truncate(true).open(&new)?;
            file.set_len(HEAD_BYTES)?;
            write_pair(&file, 1, point)?;
            file.sync_all()?;
            fs::rename(&new, &path)?;
            Ok(file)
        };
        let file = written().map_err(|error| failed("create", &path, error))?;
        sync_dir(dir)?;
        Ok(Head { file, sequence: 1 })
    }

    /// Opens the file and returns its newest state, after rewriting that state to both slots of its
    /// pair and syncing. Returns `None` if the file does not exist.
    ///
    /// # Errors
    /// `Corrupt` if the file holds no state, `Unusable` if it has another version's format.
    pub(crate) fn open(path: &Path) -> Result<Option<(Head, Checkpoint)>, EngineError> {
        let file = match File::options().read(true).write(true).open(path) {
            Ok(file) => file,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(failed("open", path, error)),
        };
        let mut newest: Option<(u64, Checkpoint)> = None;
        let mut versions = [None; SLOTS];
        let mut is_short = false;
        for at in 0..SLOTS as u64 {
            let mut slot = [0; SLOT_LEN];
            match file.read_exact_at(&mut slot, at * SLOT_EVERY) {
                Ok(()) => {}
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                    // A file in another format may be shorter, so check the version before failing.
                    is_short = true;
                    break;
                }
                Err(error) => return Err(failed("read", path, error)),
            }
            versions[at as usize] = version(&slot);
            let Some(found) = decode(&slot) else { continue };
            if newest.as_ref().is_none_or(|(sequence, _)| found.0 > *sequence) {
                newest = Some(found);
            }
        }
        if let Some(version) = foreign_version(&versions, newest.is_some()) {
            return Err(EngineError::Unusable(format!(
                "{} has format version {version}; this program knows version {VERSION}",
                path.display()
            )));
        }
        if is_short {
            return Err(corrupt(path, "the file is shorter than its slots"));
        }
        let Some((sequence, point)) = newest else {
            return Err(corrupt(path, "none of its slots is whole"));
        };
        if let Some(fault) = point.meta.fault() {
            return Err(corrupt(path, fault));
        }
        // A crashed process may have left this state only in the page cache. A power loss would
        // then revert to the previous state, whose pages are about to be reused. An fsync alone is
        // not enough, because the kernel marks a page clean after a failed writeback.
        write_pair(&file, sequence, &point)
            .and_then(|()| file.sync_data())
            .map_err(|error| failed("write", path, error))?;
        Ok(Some((Head { file, sequence }, point)))
    }

    /// Writes `point` as the durable state, and syncs. After an error, the durable state is either
    /// `point` or the previous state.
    pub(crate) fn write(&mut self, path: &Path, point: &Checkpoint) -> Result<(), EngineError> {
        let sequence = self.sequence + 1;
        write_pair(&self.file, sequence, point)
            .and_then(|()| self.file.sync_data())
            .map_err(|error| failed("write", path, error))?;
        self.sequence = sequence;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn point(n: u64) -> Checkpoint {
        let mut meta = Meta([0; Meta::LEN]);
        meta.0[..4].copy_from_slice(&LMDB_MAGIC.to_ne_bytes());
        meta.0[4..8].copy_from_slice(&LMDB_VERSION.to_ne_bytes());
        meta.0[24..28].copy_from_slice(&4096_u32.to_ne_bytes());
        meta.0[128..].copy_from_slice(&n.to_ne_bytes());
        Checkpoint { generation: 1 + n / 3, file_bytes: n * 4096, meta }
    }

    fn read(path: &Path) -> Result<Checkpoint, EngineError> {
        Head::open(path).map(|found| found.expect("the file is there").1)
    }

    #[test]
    fn newest_state_holds_and_a_torn_pair_leaves_the_one_before() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("head");
        let mut head = Head::create(dir.path(), "head", &point(1)).unwrap();
        assert_eq!(read(&path).unwrap(), point(1));
        assert!(!dir.path().join("head.new").exists());
        for n in 2..7 {
            let before = fs::read(&path).unwrap();
            head.write(&path, &point(n)).unwrap();
            let after = fs::read(&path).unwrap();
            assert_eq!(read(&path).unwrap(), point(n));
            // Simulate torn writes, of which only a prefix reached the disk.
            let changed: Vec<usize> = (0..after.len()).filter(|&i| before[i] != after[i]).collect();
            let first_ends = changed[0] + SLOT_EVERY as usize;
            let first_last = changed.iter().rfind(|&&i| i < first_ends).unwrap();
            for &end in &changed[1..] {
                let torn = [&after[..end], &before[end..]].concat();
                fs::write(&path, &torn).unwrap();
                let holds = if end > *first_last { n } else { n - 1 };
                assert_eq!(read(&path).unwrap(), point(holds), "torn at {end}");
            }
            // Restore the content in place, because `head` has the file open.
            let file = File::options().write(true).open(&path).unwrap();
            file.write_all_at(&after, 0).unwrap();
        }
        drop(head);
        let (mut head, found) = Head::open(&path).unwrap().unwrap();
        assert_eq!(found, point(6));
        head.write(&path, &point(7)).unwrap();
        assert_eq!(read(&path).unwrap(), point(7));
    }

    /// The previous process's fsync may have failed. Another fsync alone would then succeed without
    /// writing anything.
    #[test]
    fn opening_writes_the_state_again() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("head");
        let head = Head::create(dir.path(), "head", &point(1)).unwrap();
        let long_ago = std::time::SystemTime::UNIX_EPOCH;
        head.file.set_modified(long_ago).unwrap();
        assert_eq!(read(&path).unwrap(), point(1));
        assert_ne!(head.file.metadata().unwrap().modified().unwrap(), long_ago);
    }

    /// Falling back would be unsafe, because the newest state was acknowledged and the previous
    /// state's pages are being reused.
    #[test]
    fn damage_of_one_slot_loses_nothing_and_is_repaired() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("head");
        let mut head = Head::create(dir.path(), "head", &point(1)).unwrap();
        for n in 1..7 {
            if n > 1 {
                head.write(&path, &point(n)).unwrap();
            }
            let whole = fs::read(&path).unwrap();
            let newest = (n % 2) as usize * COPIES;
            let place = |slot: usize| slot * SLOT_EVERY as usize;
            // Only some bytes are tried, because each open costs an fsync.
            for byte in (0..SLOT_LEN).step_by(11) {
                for slot in 0..SLOTS {
                    let mut damaged = whole.clone();
                    damaged[place(slot) + byte] ^= 0x10;
                    fs::write(&path, damaged).unwrap();
                    assert_eq!(read(&path).unwrap(), point(n), "byte {byte} of slot {slot}");
                    if slot / COPIES == newest / COPIES {
                        assert!(fs::read(&path).unwrap() == whole, "slot {slot} is not mended");
                    }
                }
                // Damage to both slots looks like a torn write.
                let mut damaged = whole.clone();
                for slot in newest..newest + COPIES {
                    damaged[place(slot) + byte] ^= 0x10;
                }
                fs::write(&path, damaged).unwrap();
                if n > 1 && byte != MARK.len() {
                    assert_eq!(read(&path).unwrap(), point(n - 1), "byte {byte} of both");
                } else {
                    read(&path).unwrap_err();
                }
            }
            fs::write(&path, &whole).unwrap();
        }
    }

    #[test]
    fn damage_is_told() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("head");
        assert!(Head::open(&path).unwrap().is_none());
        Head::create(dir.path(), "head", &point(1)).unwrap();
        let whole = fs::read(&path).unwrap();
        for at in 0..SLOT_LEN {
            let mut damaged = whole.clone();
            for slot in COPIES..SLOTS {
                damaged[slot * SLOT_EVERY as usize + at] ^= 0x10;
            }
            if at == MARK.len() {
                // Damage to this byte looks like another format version.
                continue;
            }
            fs::write(&path, damaged).unwrap();
            let error = read(&path).unwrap_err().to_string();
            assert!(error.ends_with("none of its slots is whole"), "byte {at}: {error}");
            assert!(error.contains(&path.display().to_string()), "{error}");
        }
        for len in [0, 10, SLOT_EVERY as usize + 10] {
            fs::write(&path, &whole[..len]).unwrap();
            let error = read(&path).unwrap_err().to_string();
            assert!(error.ends_with("shorter than its slots"), "{len} bytes: {error}");
        }
    }

    #[test]
    fn another_format_is_named_and_left_alone() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("head");
        let mut head = Head::create(dir.path(), "head", &point(1)).unwrap();
        let expect = |bytes: &[u8], version: u8, context: &str| {
            fs::write(&path, bytes).unwrap();
            let error = read(&path).unwrap_err();
            assert!(matches!(error, EngineError::Unusable(_)), "{context}: {error:?}");
            let error = error.to_string();
            assert!(error.contains(&path.display().to_string()), "{context}: {error}");
            let expected = format!("has format version {version}; this program knows version 2");
            assert!(error.ends_with(&expected), "{context}: {error}");
            assert_eq!(fs::read(&path).unwrap(), bytes, "{context}");
        };
        let place = |slot: usize| slot * SLOT_EVERY as usize + MARK.len();
        let mut later = fs::read(&path).unwrap();
        later[place(COPIES)] = 3;
        later[place(COPIES + 1)] = 3;
        expect(&later, 3, "later");
        head.write(&path, &point(2)).unwrap();
        let mut upgraded = later.clone();
        upgraded[..place(COPIES) - MARK.len()]
            .copy_from_slice(&fs::read(&path).unwrap()[..place(COPIES) - MARK.len()]);
        expect(&upgraded, 3, "one pair by a later program");
        // Format 1 has two single slots, and a new file uses only the second.
        let mut earlier = vec![0; 2 * SLOT_EVERY as usize];
        earlier[place(1) - MARK.len()..][..MARK.len()].copy_from_slice(&MARK);
        earlier[place(1)] = 1;
        expect(&earlier, 1, "earlier");
    }

    #[test]
    fn metas_that_lmdb_never_wrote_are_told() {
        assert_eq!(point(1).meta.fault(), None);
        for (at, byte, fault) in [
            (0, 0, "LMDB's mark is missing: 0xbeefc000"),
            (4, 2, "LMDB format 2, not 1"),
            (24, 1, "pages of 4097 bytes"),
            (26, 2, "pages of 135168 bytes"),
        ] {
            let mut meta = point(1).meta;
            meta.0[at] = byte;
            assert_eq!(meta.fault().as_deref(), Some(fault));
        }
    }
}
