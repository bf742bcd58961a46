//! Cuts the power in the middle of an append to the WAL, exactly between two records.
//!
//! An ordinary loss of power keeps or loses whole sectors, and the small appends of a simulated
//! life mostly fit into one. A large append reaches the disk in pieces that end between records.

use std::io;
use std::sync::Arc;

use fastrand::Rng;
use parking_lot::Mutex;
use prost::Message as _;
use quorate_core::wal::RecordKind;
use quorate_proto::{raftpb, walpb};
use quorate_storage::disk::{DiskFile, Fault, LockKind, MemDisk, append_cached};

/// Which append is torn.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Aim {
    /// The next one with an entry.
    AnyEntry,
    /// The next one with a membership change.
    Change,
}

#[derive(Default, Debug)]
enum State {
    #[default]
    Idle,
    Armed(Aim, Rng),
    /// An append was torn, and has kept this many membership changes.
    Torn(usize),
}

/// The tear that awaits a machine. It outlasts the machine's processes.
#[derive(Clone, Default, Debug)]
pub struct Tear(Arc<Mutex<State>>);

impl Tear {
    pub fn arm(&self, aim: Aim, random: Rng) {
        *self.0.lock() = State::Armed(aim, random);
    }

    /// Disarms it. If it has struck, returns the name that it is counted by.
    pub fn take(&self) -> Option<&'static str> {
        match std::mem::take(&mut *self.0.lock()) {
            State::Torn(0) => Some("fault: append torn between records"),
            State::Torn(1) => Some("fault: append torn behind one change"),
            State::Torn(_) => Some("fault: append torn behind several changes"),
            _ => None,
        }
    }

    pub fn is_armed(&self) -> bool {
        matches!(*self.0.lock(), State::Armed(..))
    }

    /// Lets the tear strike the appends to `file`, which lies on `disk`.
    pub(super) fn watch(&self, disk: MemDisk, file: Box<dyn DiskFile>) -> Box<dyn DiskFile> {
        Box::new(Segment { tear: self.clone(), disk, file })
    }

    /// Returns how many bytes of an append reach the disk, if it is the one to be torn.
    fn strike(&self, append: &[u8]) -> Option<usize> {
        let mut state = self.0.lock();
        let State::Armed(aim, random) = &mut *state else { return None };
        let entries = entries(append);
        let first = entries.iter().position(|it| it.is_change || *aim == Aim::AnyEntry)?;
        // Mostly, only the hard state is lost.
        let last = if random.u32(0..4) > 0 {
            entries.len() - 1
        } else {
            random.usize(first..entries.len())
        };
        *state = State::Torn(entries[..=last].iter().filter(|it| it.is_change).count());
        Some(entries[last].end)
    }
}

/// An entry's record in an append.
struct Entry {
    end: usize,
    is_change: bool,
}

/// A record has a word with its length in the low 56 bits, and is padded to whole words.
fn entries(append: &[u8]) -> Vec<Entry> {
    let (mut entries, mut end) = (Vec::new(), 0);
    while let Some((word, rest)) = append[end..].split_first_chunk() {
        let length = (u64::from_le_bytes(*word) & ((1 << 56) - 1)) as usize;
        let record = walpb::Record::decode(&rest[..length]).expect("an append has whole records");
        end += word.len() + length.next_multiple_of(word.len());
        if record.r#type() == RecordKind::Entry as i64 {
            let entry = raftpb::Entry::decode(record.data()).expect("the record has an entry");
            let is_change = entry.r#type != raftpb::EntryType::EntryNormal as i32;
            entries.push(Entry { end, is_change });
        }
    }
    entries
}

#[derive(Debug)]
struct Segment {
    tear: Tear,
    disk: MemDisk,
    file: Box<dyn DiskFile>,
}

impl DiskFile for Segment {
    fn append_at(&self, bytes: &[u8], at: u64, zeros: u64) -> io::Result<()> {
        let Some(kept) = self.tear.strike(bytes) else {
            return append_cached(self, bytes, at, zeros);
        };
        self.file.write_at(&bytes[..kept], at)?;
        self.file.sync_data()?;
        // A disk that fails stands for a loss of power.
        self.disk.fail_from(0, Fault::Io);
        self.file.sync_data()
    }

    fn size(&self) -> io::Result<u64> {
        self.file.size()
    }

    fn read_at(&self, buffer: &mut [u8], at: u64) -> io::Result<usize> {
        self.file.read_at(buffer, at)
    }

    fn write_at(&self, bytes: &[u8], at: u64) -> io::Result<()> {
        self.file.write_at(bytes, at)
    }

    fn set_size(&self, bytes: u64) -> io::Result<()> {
        self.file.set_size(bytes)
    }

    fn allocate(&self, bytes: u64) -> io::Result<()> {
        self.file.allocate(bytes)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.file.sync_data()
    }

    fn sync_all(&self) -> io::Result<()> {
        self.file.sync_all()
    }

    fn forget(&self) {
        self.file.forget();
    }

    fn try_lock(&self, kind: LockKind) -> io::Result<bool> {
        self.file.try_lock(kind)
    }
}
