//! The backup shipper: runs [`Shipper`] on its own thread, so that no other actor ever waits for
//! the object store.
//!
//! - in: applied entries through the [`Tap`]; `ShipRest` from the daemon
//! - out: `Flush` to the applier, to take a snapshot; read index requests, before a backup
//!   history begins, for a check, and after a change of leader

use std::cell::Cell;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use actix::prelude::*;
use async_trait::async_trait;
use futures_util::future::LocalBoxFuture;
use quorate_backup::keys::PublicKey;
use quorate_backup::ship::{
    self, About, MEMORY_BYTES, RESTORED_FILE, Role, Shipper, SnapshotWriter, Source,
    SpooledSnapshot, StateAt, Tap,
};
use quorate_backup::store::{Location, SharedStore};
use quorate_config::Config;
use quorate_core::backup::upkeep::Thresholds;
use quorate_core::backup::{Point, UnixMs, digest};
use quorate_core::bbolt::WriteError;
use quorate_core::compare::State;
use quorate_core::mvcc::restore::stored_revision;
use quorate_core::space::copy_size::copy_bytes;
use quorate_core::space::space_account::Writer;
use quorate_core::types::MemberId;
use quorate_storage::disk::{SharedDisk, read_file};
use quorate_storage::export::write_snapshot;

use crate::actors::applier::Applier;
use crate::actors::applier::snapshot_export::with_flushed;
use crate::runtime::spawn::hand_over;
use crate::state::shared::{Shared, SpaceReservation};

/// The size of the shipper's blocking pool: one thread for a snapshot, and one for the requests to
/// a directory meanwhile. Without a limit, the reads and deletions of merges grow the pool to about
/// 20 threads, and the uploads keep them all from expiring. The allocator retains 5 to 10 MiB for
/// each thread that has read segments.
pub const POOL_THREADS: usize = 2;

/// When estimating the cost of a state digest, this many bytes of v2 data count as one item.
const V2_BYTES_PER_ITEM: u64 = 200;

const NO_ROOM: &str = "the disk is nearly full: it needs room for a temporary copy of the database";

/// Uploads the pending entries, because the member is about to stop.
#[derive(Message)]
#[rtype(result = "()")]
pub struct ShipRest;

/// Where the backup goes.
#[derive(Clone)]
pub struct Destination {
    pub store: SharedStore,
    pub key: Option<PublicKey>,
    pub thresholds: Thresholds,
}

impl Destination {
    /// Returns the configured destination, if any. It sends no request, so the object store need
    /// not be reachable.
    ///
    /// # Errors
    /// Returns a message that names the invalid setting.
    pub fn of(config: &Config) -> Result<Option<Self>, String> {
        let Some(backup) = config.backup() else { return Ok(None) };
        let refused = |what| format!("invalid --backup-to: {what}");
        let location: Location = backup.to.parse().map_err(refused)?;
        let data_dir = std::path::absolute(&config.member.data_dir).unwrap_or_default();
        if location.directory().is_some_and(|dir| dir.starts_with(data_dir.join("member"))) {
            return Err(refused("it lies among the member's own files".to_owned()));
        }
        let store = location.open(Some(&config.member.data_dir)).map_err(refused)?;
        let key = Some(&backup.public_key).filter(|key| !key.is_empty());
        let key = key.map(|key| PublicKey::of_setting(key)).transpose();
        let key = key.map_err(|what| format!("invalid --backup-public-key: {what}"))?;
        let (to, encrypted) = (location.to_string(), key.is_some());
        let retention = backup.retention.map_or("unlimited".to_owned(), in_words);
        tracing::info!(to, encrypted, interval = ?backup.interval, retention, "continuous backup is on");
        if let Some(dir) = location.directory() {
            warn_of_shared_disk(dir, data_dir);
        }
        Ok(Some(Destination { store, key, thresholds: Thresholds::default() }))
    }
}

/// Formats a duration with its unit spelled out, so that nobody mistakes minutes for months.
fn in_words(time: Duration) -> String {
    let seconds = time.as_secs();
    let units = [(86_400, "day"), (3600, "hour"), (60, "minute")];
    let (length, unit) = units
        .into_iter()
        .find(|(length, _)| seconds.is_multiple_of(*length))
        .unwrap_or((1, "second"));
    format!("{} {unit}{}", seconds / length, if seconds == length { "" } else { "s" })
}

/// Warns if the backup is on the same file system as the data. It looks on a separate thread,
/// because a network mount may hang.
fn warn_of_shared_disk(store: &Path, data_dir: PathBuf) {
    let device = |dir: &Path| dir.ancestors().find_map(|dir| Some(dir.metadata().ok()?.dev()));
    let (tell, answer) = std::sync::mpsc::channel();
    let own = store.to_path_buf();
    let look = move || tell.send(device(&own) == device(&data_dir));
    std::thread::Builder::new().name("backup-mount".to_owned()).spawn(look).ok();
    if answer.recv_timeout(Duration::from_secs(1)) == Ok(true) {
        tracing::warn!(directory = %store.display(), "the backup is on the member's own file system, and would be lost with it; check its mount");
    }
}

/// The parts of the member that the shipper uses.
pub struct Dependencies {
    pub shared: Arc<Shared>,
    pub applier: Addr<Applier>,
    /// Waits for a read index, as a linearizable read does. Returns whether that succeeded.
    pub read_index: Box<dyn Fn() -> LocalBoxFuture<'static, bool> + Send>,
    pub disk: SharedDisk,
}

pub struct BackupShipper {
    shipper: Rc<Shipper>,
    tap: Arc<Tap>,
    deps: Rc<Dependencies>,
}

impl BackupShipper {
    pub fn new(config: &Config, to: Destination, tap: Arc<Tap>, deps: Dependencies) -> Self {
        let restored_file = config.member.data_dir.join("member").join(RESTORED_FILE);
        // Ignore errors: without this file, the old history merely stays open.
        let restored = read_file(&*deps.disk, &restored_file).ok();
        let options = ship::Options {
            cluster: deps.shared.cluster_id.0,
            member: deps.shared.member_id.0,
            learners_max: deps.shared.published.load().members.learners_max as u64,
            interval: config.backup.interval,
            retention: config.backup.retention,
            key: to.key,
            allows_unencrypted: config.backup_allow_unencrypted,
            check_interval: config.backup_check_interval,
            check_bytes: config.backup_check_bytes,
            thresholds: to.thresholds,
            restored: restored.as_ref().and_then(|json| serde_json::from_slice(json).ok()),
        };
        let deps = Rc::new(deps);
        let source = MemberSource {
            deps: deps.clone(),
            engine: config.storage.engine.name(),
            spool_dir: config.member.snap_dir(),
            restored_file: Cell::new(restored.map(|_| restored_file)),
        };
        let shipper = Rc::new(Shipper::new(Box::new(source), tap.clone(), to.store, options));
        BackupShipper { shipper, tap, deps }
    }
}

/// Tells the tap each second that the member is up to date. Otherwise, the time at which it applies
/// an entry says little about when the entry was written.
async fn note_catching_up(deps: Rc<Dependencies>, tap: Arc<Tap>) {
    let shared = &deps.shared;
    loop {
        let (changes, asked) = (shared.leader_changes(), shared.now());
        if shared.leader().is_some() && (deps.read_index)().await {
            tap.caught_up(changes, asked);
        }
        let is_new = |leader: MemberId| leader.0 != 0 && shared.leader_changes() != changes;
        let changed = shared.leader_or_none_that(is_new);
        tokio::time::timeout(Duration::from_secs(1), changed).await.ok();
    }
}

impl Actor for BackupShipper {
    type Context = Context<Self>;

    fn started(&mut self, ctx: &mut Self::Context) {
        let shipper = self.shipper.clone();
        ctx.spawn(async move { shipper.run().await }.into_actor(self));
        ctx.spawn(note_catching_up(self.deps.clone(), self.tap.clone()).into_actor(self));
    }
}

impl Handler<ShipRest> for BackupShipper {
    type Result = ResponseFuture<()>;

    fn handle(&mut self, _: ShipRest, _: &mut Self::Context) -> Self::Result {
        let shipper = self.shipper.clone();
        Box::pin(async move { shipper.flush().await })
    }
}

struct MemberSource {
    deps: Rc<Dependencies>,
    engine: &'static str,
    spool_dir: PathBuf,
    restored_file: Cell<Option<PathBuf>>,
}

#[async_trait(?Send)]
impl Source for MemberSource {
    fn role(&self) -> Role {
        let shared = &self.deps.shared;
        if shared.published.load().is_diverged() {
            Role::Diverged
        } else if shared.is_leading() {
            Role::Leader
        } else {
            Role::Follower
        }
    }

    fn now(&self) -> UnixMs {
        self.deps.shared.unix_ms()
    }

    fn random(&self) -> u32 {
        self.deps.shared.next_id() as u32
    }

    fn state(&self) -> StateAt {
        let now = self.deps.shared.published.load();
        let state = State {
            revision: now.store.revision(),
            leases: now.leases.clone(),
            auth: (*now.auth).clone(),
            members: (*now.members).clone(),
            alarms: (*now.alarms).clone(),
        };
        let v2 = now.v2.clone();
        StateAt {
            index: now.applied.0,
            // A raised revision leaves an empty key behind, which no client sees.
            keys: now.store.live_keys() as u64
                - u64::from(now.store.find(b"", now.store.revision()).is_some()),
            items: now.leases.len() as u64 + v2.tree().text_bytes() / V2_BYTES_PER_ITEM,
            digests: Box::new(move || {
                let mut digests = digest::of_state(&state, v2.tree());
                digests.retain(|name, _| name != digest::V2 || !v2.is_astray());
                digests
            }),
        }
    }

    fn about(&self) -> About {
        let now = self.deps.shared.published.load();
        let urls = now
            .members
            .members()
            .flat_map(|member| member.peer_urls.iter().map(|url| format!("{}={url}", member.name)));
        let mut urls = Vec::from_iter(urls);
        urls.sort();
        About {
            members: urls.join(","),
            has_peers: now.members.members().count() > 1,
            compresses: now
                .engine
                .space()
                .is_ok_and(|it| it.compression.is_some_and(|it| it.is_on)),
        }
    }

    async fn catch_up(&self) -> bool {
        (self.deps.read_index)().await
    }

    async fn snapshot(&self, mut writer: SnapshotWriter) -> Result<SpooledSnapshot, String> {
        let (engine, dir) = (self.engine, self.spool_dir.clone());
        // A small snapshot stays in memory, and needs no disk space.
        let (shared, live) = (&self.deps.shared, self.deps.shared.sizes().live);
        let reservation = if live > MEMORY_BYTES {
            match shared.reserve_space(Writer::Snapshot, copy_bytes(live)).await {
                Ok(reservation) => reservation,
                Err(0) => return Err(NO_ROOM.into()),
                // The file is compressed, so it may fit into less. If not, its reservation is
                // revoked.
                Err(room) => {
                    shared.reserve_space(Writer::Snapshot, room / 2).await.map_err(|_| NO_ROOM)?
                }
            }
        } else {
            SpaceReservation::default()
        };
        let taking =
            with_flushed(&self.deps.shared, &self.deps.applier, move |shared, now, is_wanted| {
                let v2_at = |index| shared.v2_at(index);
                let (snapshot, (revision, time)) =
                    write_snapshot(&*now.engine, &now.members, &v2_at, |view| {
                        let time = shared.unix_ms();
                        let goes_on =
                            || is_wanted() && !shared.exit.failed() && !reservation.is_revoked();
                        writer.tables(view, &dir, &goes_on, hand_over)?;
                        let revision = stored_revision(view).map_err(|error| {
                            WriteError::Source { bucket: b"key".to_vec(), source: Box::new(error) }
                        })?;
                        Ok((revision, time))
                    })?;
                let index = snapshot.metadata.as_ref().map_or(0, |metadata| metadata.index);
                let point = Point { index, revision, time };
                let spooled = writer.finish(&snapshot.data, point, engine, now.leases.ttl_min());
                Ok(spooled.map_err(WriteError::Io)?)
            });
        taking.await.map_err(|error| error.to_string())
    }

    fn forget_restore(&self) {
        if let Some(path) = self.restored_file.take()
            && let Err(error) = self.deps.disk.remove_file(&path)
        {
            tracing::warn!(%error, path = %path.display(), "cannot remove the note of the restore");
        }
    }
}
