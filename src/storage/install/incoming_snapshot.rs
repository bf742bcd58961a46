//! Stores a snapshot's database as its bytes arrive.
//!
//! | sent as | engine | stored as | computed on the way |
//! |---|---|---|---|
//! | a file | any | `INDEX.snap.db` | its CRC-32C |
//! | head last | `memory` | `INDEX.snap.db` | its CRC-32C |
//! | head last | `bbolt` | `INDEX.snap.db` | its CRC-32C, the page checksums and the key index |
//! | head last | any other | a new engine | the row checksums and the key index |

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Instant;

use engine_api::{Durability, Engine, Table};
use engine_bbolt::PageSums;
use failpoint::failpoint;
use quorate_core::bbolt::PAGE_BYTES;
use quorate_core::bbolt::head_last::{Decoder, HEAD_BYTES, Sink};
use quorate_core::mvcc::restore::StoreBuilder;
use quorate_proto::raftpb;
use quorate_telemetry::metrics::Metrics;

use super::received_engines::{Prepared, received, receiving};
use super::{InstallError, Installer, index_of};
use crate::bulk_load::Batches;
use crate::disk::SharedDisk;
use crate::outgoing::Form;
use crate::snap_dir::DbReceiver;

/// A snapshot that is being received. Dropping it unfinished removes its files.
pub struct IncomingSnapshot {
    installer: Installer,
    snapshot: raftpb::Snapshot,
    content: Content,
    started: Instant,
}

enum Content {
    File(DbReceiver),
    HeadLast(Decoder, Box<Target>),
}

/// Where the pages or the rows of a stream go.
struct Target {
    place: Place,
    /// `None` for an engine in memory, which is filled from the file.
    store: Option<StoreBuilder>,
}

enum Place {
    File { file: DbReceiver, unwritten: Vec<u8>, sums: PageSums },
    // The engine is closed before its directory is removed.
    Engine { engine: Arc<dyn Engine>, batches: Batches, dir: Unfinished },
}

/// Pages are collected up to this length, because a small write costs as much as a large one.
const WRITE_BYTES: usize = 256 << 10;

/// A directory that is removed on drop, unless it was renamed.
struct Unfinished(SharedDisk, PathBuf);

impl Drop for Unfinished {
    fn drop(&mut self) {
        // If the directory cannot be removed now, the next start removes it.
        crate::remove(&*self.0, &self.1).ok();
    }
}

impl Installer {
    /// Starts receiving the database of `snapshot`. Only one transfer may be open for an index.
    pub fn receive(
        &self,
        snapshot: &raftpb::Snapshot,
        form: Form,
    ) -> Result<IncomingSnapshot, InstallError> {
        let index = index_of(snapshot);
        let content = match form {
            Form::File => Content::File(self.snaps.receive_db(index)?),
            Form::HeadLast => {
                let store = self.is_persistent().then(StoreBuilder::default);
                let target = Target { place: self.place(index)?, store };
                Content::HeadLast(Decoder::default(), Box::new(target))
            }
        };
        let (installer, snapshot) = (self.clone(), snapshot.clone());
        Ok(IncomingSnapshot { installer, snapshot, content, started: Instant::now() })
    }

    fn place(&self, index: u64) -> Result<Place, InstallError> {
        let Some(home) = self.own_home() else {
            let file = self.snaps.receive_db(index)?.after_head(HEAD_BYTES);
            return Ok(Place::File {
                file,
                unwritten: Vec::new(),
                sums: PageSums::new(PAGE_BYTES),
            });
        };
        let dir = Unfinished(self.disk.clone(), receiving(home, index));
        crate::remove(&*self.disk, &dir.1)?;
        // A member that waits for a snapshot appends nothing to its WAL.
        let engine = (self.open_alone)(&dir.1)?;
        Ok(Place::Engine { engine, batches: Batches::default(), dir })
    }
}

impl Sink for Target {
    type Error = InstallError;

    fn pages(&mut self, pages: &[u8]) -> Result<(), InstallError> {
        let Place::File { file, unwritten, sums } = &mut self.place else { return Ok(()) };
        sums.add(file.size() + unwritten.len() as u64, pages);
        unwritten.extend_from_slice(pages);
        if unwritten.len() >= WRITE_BYTES {
            file.write(unwritten)?;
            unwritten.clear();
        }
        Ok(())
    }

    fn row(&mut self, table: Table, key: &[u8], value: &[u8]) -> Result<(), InstallError> {
        if let Some(store) = self.store.as_mut().filter(|_| table == Table::Key) {
            store.add(key, value)?;
        }
        if let Place::Engine { engine, batches, .. } = &mut self.place
            && let Some((batch, durability)) = batches.add(table, key, value)
        {
            engine.commit(&batch, durability)?;
        }
        Ok(())
    }
}

impl IncomingSnapshot {
    /// Takes the next bytes. After an error, the transfer has to be dropped.
    pub fn write(&mut self, bytes: &[u8]) -> Result<(), InstallError> {
        match &mut self.content {
            Content::File(file) => file.write(bytes)?,
            Content::HeadLast(decoder, target) => decoder.push(bytes, &mut **target)?,
        }
        failpoint!("snapshotAfterWrite");
        Ok(())
    }

    /// Call this after the last byte.
    ///
    /// # Errors
    /// If a stream is incomplete.
    pub fn check_end(&self) -> Result<(), InstallError> {
        match &self.content {
            Content::File(_) => Ok(()),
            Content::HeadLast(decoder, _) => Ok(decoder.head().map(drop)?),
        }
    }

    /// Fails with `NoRoom` if the database has to be converted, and its engine would not fit even
    /// in place of an old one of `old_bytes`.
    pub fn check_room(&self, old_bytes: u64) -> Result<(), InstallError> {
        match &self.content {
            Content::File(file) => self.installer.check_room(file.path(), old_bytes),
            Content::HeadLast(..) => Ok(()),
        }
    }

    /// Makes the database durable under its final name, and returns the snapshot, which the WAL may
    /// now record. One that came without data has got that from its file.
    pub fn finish(mut self) -> Result<raftpb::Snapshot, InstallError> {
        if let (Content::File(file), true) = (&self.content, self.snapshot.data.is_empty()) {
            let data = self.installer.snaps.data_of_db(file.path())?;
            self.snapshot.data = data.into();
        }
        let (snapshot, started, syncing) = (self.snapshot.clone(), self.started, Instant::now());
        self.publish()?;
        Metrics::global().snap_db_fsync_seconds.record(syncing.elapsed());
        Metrics::global().snap_db_save_seconds.record(started.elapsed());
        Ok(snapshot)
    }

    fn publish(self) -> Result<(), InstallError> {
        let IncomingSnapshot { installer, snapshot, content, .. } = self;
        let (decoder, target) = match content {
            Content::File(file) => return installer.publish_file(index_of(&snapshot), file, None),
            Content::HeadLast(decoder, target) => (decoder, target),
        };
        let (head, Target { place, store }) = (decoder.head()?, *target);
        match place {
            Place::File { mut file, unwritten, mut sums } => {
                file.write(&unwritten)?;
                file.write_head(head)?;
                sums.add(0, head);
                let reader = installer.read(file.path(), index_of(&snapshot))?;
                let store = store.map(|store| store.finish(&reader)).transpose()?;
                let prepared = store.map(|store| Prepared { store, sums: Some(sums) });
                installer.publish_file(index_of(&snapshot), file, prepared)
            }
            Place::Engine { dir, engine, batches } => {
                engine.commit(&batches.finish(), Durability::Buffered)?;
                let view = engine.view()?;
                installer.check_content(&*view, &dir.1, index_of(&snapshot))?;
                let repair = Installer::membership_repair(&*view, &dir.1, &snapshot)?;
                let store = store.expect("an engine with files has one").finish(&*view)?;
                drop(view);
                engine.commit(&repair, Durability::Durable)?;
                // Close the engine before the rename, because it refers to its files by path.
                drop(engine);
                installer.publish_engine(index_of(&snapshot), dir, Prepared { store, sums: None })
            }
        }
    }
}

impl Installer {
    fn publish_file(
        &self,
        index: u64,
        file: DbReceiver,
        prepared: Option<Prepared>,
    ) -> Result<(), InstallError> {
        failpoint!("snapshotBeforePublish");
        let mut state = self.received.lock();
        // The file takes the place of an earlier one, whose bytes may differ.
        state.prepared.remove(&index);
        file.finish()?;
        if index >= state.useful_from {
            state.prepared.extend(prepared.map(|prepared| (index, prepared)));
        }
        Ok(())
    }

    fn publish_engine(
        &self,
        index: u64,
        dir: Unfinished,
        prepared: Prepared,
    ) -> Result<(), InstallError> {
        let place = received(self.own_home().expect("the engine was built beside it"), index);
        failpoint!("snapshotBeforePublish");
        let mut state = self.received.lock();
        // An earlier engine for this index has the same state, and the WAL may rely on it.
        if index >= state.useful_from && !self.exists(&place)? {
            self.rename(&dir.1, &place)?;
            state.prepared.insert(index, prepared);
        }
        self.sync_parent(&place)
    }
}
