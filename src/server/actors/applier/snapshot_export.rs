//! Exports a snapshot for a peer, a client or the backup, without pausing the applier.

use std::cell::Cell;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use actix::prelude::*;
use bytes::Bytes;
use engine_api::{Engine, EngineError};
use engine_shared::files::free_bytes;
use failpoint::failpoint;
use futures_util::{Stream, stream};
use quorate_core::bbolt::ExportTarget;
use quorate_storage::export::{ExportError, ExportedSnapshot, produce_snapshot};
use quorate_storage::outgoing::{Database, Form, Permit, Producer, SLOW_AFTER, STALL_TIMEOUT};
use tokio::sync::oneshot;

use crate::actors::applier::{Applier, Flush};
use crate::runtime::spawn::{blocking, blocks_here};
use crate::state::shared::{PublishedState, Shared, SpaceReservation};

/// Exports a snapshot for a peer. It includes at least all entries that were applied before this
/// call. If the peer is slow, a temporary file is created in `dir`.
///
/// The engine need not be synced, because this member's WAL has all of the exported entries, and
/// the receiver syncs its copy.
pub async fn export(
    shared: &Arc<Shared>,
    applier: &Addr<Applier>,
    dir: &Path,
    form: Form,
) -> Result<ExportedSnapshot, ExportError> {
    let dir = dir.to_path_buf();
    let (deliver, delivery) = oneshot::channel();
    let reservation = shared.reserve_for_snapshot().await;
    let producing = with_flushed(shared, applier, move |shared, now, is_wanted| {
        let options =
            ExportOptions { target: ExportTarget::Member, form, dir: &dir, reservation, is_wanted };
        with_producer(shared, &*now.engine, options, |producer| {
            let v2_at = |index| shared.v2_at(index);
            let deliver = |exported| drop(deliver.send(exported));
            produce_snapshot(&*now.engine, &now.members, &v2_at, producer, deliver)
        })?
    });
    // The producer keeps running after this returns.
    let exported = tokio::select! {
        biased;
        Err(error) = producing => return Err(error),
        Ok(exported) = delivery => exported,
    };
    if shared.exit.failed() { Err(ExportError::Stopped) } else { Ok(exported) }
}

/// What a [`Producer`] is to make.
pub struct ExportOptions<'a> {
    pub target: ExportTarget,
    pub form: Form,
    /// The directory for a temporary file, which is made only with a `reservation`.
    pub dir: &'a Path,
    pub reservation: Option<SpaceReservation>,
    pub is_wanted: &'a dyn Fn() -> bool,
}

/// Calls `work` with a producer that watches `engine` and the free space.
///
/// # Errors
/// If the engine cannot tell its size.
pub fn with_producer<T>(
    shared: &Shared,
    engine: &dyn Engine,
    ExportOptions { target, form, dir, reservation, is_wanted }: ExportOptions<'_>,
    work: impl FnOnce(&Producer<'_>) -> T,
) -> Result<T, EngineError> {
    // A simulation must not depend on the real disk, and has no second thread to read a database
    // while it is made.
    let (reservation, slow_after) = match blocks_here() {
        true => (Some(SpaceReservation::default()), Duration::ZERO),
        false => (reservation, SLOW_AFTER),
    };
    let size = || engine.space().map_or(0, |it| it.size);
    let is_for_peer = target == ExportTarget::Member;
    Ok(work(&Producer {
        target,
        form,
        dir,
        free_bytes: &|| free_bytes(dir).filter(|_| !blocks_here()),
        engine_bytes: &size,
        unused_bytes: &|| engine.space().map_or(0, |it| it.size.saturating_sub(it.after_reclaim)),
        free_bytes_min: shared.disk.stream_floor(),
        on_full: &|| {
            shared.disk.note_ended_stream(is_for_peer.then(|| shared.published.load().applied));
        },
        live_bytes: engine.space()?.in_use,
        permit: Cell::new(reservation.map(|reservation| Arc::new(reservation) as Arc<dyn Permit>)),
        slow_after,
        stall_timeout: STALL_TIMEOUT,
        is_wanted,
    }))
}

/// Reads `db` in chunks of `bytes`, on the blocking pool.
pub fn chunks(db: Database, bytes: usize) -> impl Stream<Item = io::Result<Bytes>> + Send {
    stream::try_unfold(db, move |mut db| async move {
        let read = move || {
            failpoint!("snapshotBeforeSend");
            db.read_chunk(bytes).map(|chunk| Some((chunk?, db)))
        };
        blocking(read).await?
    })
}

/// Flushes all applied entries to the engine, and runs `write` on the blocking pool. `write` should
/// abort when its last argument returns false.
///
/// # Errors
/// Fails if this member has diverged or is stopping. If `write` finds corruption, the member also
/// stops.
pub async fn with_flushed<T: Send + 'static>(
    shared: &Arc<Shared>,
    applier: &Addr<Applier>,
    write: impl FnOnce(&Shared, &PublishedState, &dyn Fn() -> bool) -> Result<T, ExportError>
    + Send
    + 'static,
) -> Result<T, ExportError> {
    // Refuse to export diverged data: a peer that installed it could give the bad data a majority.
    if let Some(divergence) = &shared.published.load().local.divergence {
        // If the channel is full, a leadership transfer is already requested.
        divergence.snapshot_refused.try_send(()).ok();
        let why =
            "its data differs from the majority's, so another member has to send the snapshot";
        return Err(EngineError::Unusable(why.to_owned()).into());
    }
    let (reply, flushed) = oneshot::channel();
    applier.do_send(Flush(reply));
    flushed.await.map_err(|_| ExportError::Stopped)?;
    if shared.published.load().is_in_doubt() {
        let why = "its data may differ from that of the etcd members, so one of these has to send the snapshot";
        return Err(EngineError::Unusable(why.to_owned()).into());
    }
    let shared = shared.clone();
    // Dropping this future drops the receiver, which cancels the work.
    let (wanted, _receiver) = oneshot::channel::<()>();
    let gathered = blocking(move || {
        shared.disk.exports.fetch_add(1, Ordering::Relaxed);
        let written = write(&shared, &shared.published.load_full(), &|| !wanted.is_closed());
        shared.disk.exports.fetch_sub(1, Ordering::Relaxed);
        match &written {
            Ok(_) if shared.exit.failed() => return Err(ExportError::Stopped),
            Ok(_) => {}
            Err(error) => {
                shared.exit.report_if_damage(error);
            }
        }
        written
    });
    gathered.await.map_err(|_| ExportError::Stopped)?
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::io::Read;
    use std::ops::{Bound, ControlFlow};
    use std::process;
    use std::time::Instant;

    use engine_api::{Table, View};
    use quorate_core::bbolt::{Reader, write_tables};
    use quorate_core::cluster::cluster_version::CLUSTER_VERSION;
    use quorate_core::cluster::storage_version::STORAGE_VERSION;
    use quorate_core::command::Command;
    use quorate_core::meta::CONSISTENT_INDEX;
    use quorate_core::mvcc::compact::FINISHED;
    use quorate_core::snap::V2Membership;
    use quorate_proto::etcdserverpb as pb;

    use super::*;
    use crate::actors::test_support::{LEADER, LOCAL, Rig, TERM, TIMEOUT, compact, grant, put};

    type Rows = Vec<(Vec<u8>, Vec<u8>)>;

    fn rows(view: &dyn View, table: Table) -> Rows {
        let mut rows = Vec::new();
        view.scan(table, Bound::Unbounded, Bound::Unbounded, &mut |key, value| {
            rows.push((key.to_vec(), value.to_vec()));
            ControlFlow::Continue(())
        })
        .expect("a scan");
        rows
    }

    fn bucket_rows(reader: &Reader<&[u8]>, table: Table) -> Rows {
        let bucket = reader.bucket(table.name().as_bytes()).expect("sound");
        let mut rows = Vec::new();
        bucket
            .expect("all ten buckets are there")
            .scan(Bound::Unbounded, Bound::Unbounded, &mut |key, value| {
                rows.push((key.to_vec(), value.to_vec()));
                ControlFlow::Continue(())
            })
            .expect("sound");
        rows
    }

    async fn filled(dir: &Path) -> Rig {
        let mut rig = Rig::start(dir, true);
        rig.found();
        rig.requests(vec![grant(5), put("a", "1"), put("a", "2"), put("b", &"x".repeat(10_000))]);
        rig.requests(vec![
            Command::DeleteRange(pb::DeleteRangeRequest { key: "b".into(), ..Default::default() }),
            compact(3),
            put("c", "3"),
        ]);
        rig.applied().await;
        // Wait for the background compaction, so that the engine's content is stable.
        let started = Instant::now();
        while in_engine(&rig, FINISHED).await.is_none() {
            assert!(started.elapsed() < TIMEOUT, "the compaction does not end");
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        rig
    }

    /// Flushes the applier, and reads `key` from the engine's `meta` table.
    async fn in_engine(rig: &Rig, key: &[u8]) -> Option<Vec<u8>> {
        let (reply, flushed) = oneshot::channel();
        rig.applier.do_send(Flush(reply));
        flushed.await.expect("the applier runs");
        let now = rig.shared.published.load_full();
        let view = now.engine.view().expect("a view");
        view.get(Table::Meta, key).expect("a value").map(|value| value.to_vec())
    }

    #[test]
    fn what_is_said_of_a_database_is_read_from_it() {
        actix::System::new().block_on(async {
            let dir = tempfile::tempdir().expect("a directory");
            let mut rig = filled(dir.path()).await;
            let mut exported =
                export(&rig.shared, &rig.applier, dir.path(), Form::File).await.unwrap();
            let last = rig.last();
            // Entries that are applied after the export must not appear in the file.
            rig.requests(vec![put("later", "4")]);
            rig.applied().await;

            let mut bytes = Vec::new();
            exported.db.read_to_end(&mut bytes).unwrap();
            assert_eq!(bytes.len() as u64, exported.db.size);
            let metadata = exported.snapshot.metadata.unwrap();
            assert_eq!((metadata.index, metadata.term), (last.0, TERM.0));
            let members = metadata.conf_state.unwrap();
            assert_eq!((members.voters, members.learners), (vec![LOCAL, LEADER], vec![]));
            let v2_membership = V2Membership::from_v2_store(&exported.snapshot.data).unwrap();
            let ids: Vec<_> = v2_membership.members.iter().map(|member| member.id).collect();
            assert_eq!(ids, [LOCAL, LEADER]);
            assert_eq!(v2_membership.cluster_version.as_deref(), Some("3.7.0"));

            let reader = Reader::open(&bytes[..]).unwrap();
            let meta = reader.bucket(b"meta").unwrap().unwrap();
            let number = |key| meta.get(key).unwrap().map(|value| value.to_vec());
            assert_eq!(number(CONSISTENT_INDEX), Some(last.0.to_be_bytes().to_vec()));
            assert_eq!(number(b"term"), Some(1u64.to_be_bytes().to_vec()));
            assert_eq!(number(STORAGE_VERSION), Some(b"3.7.0".to_vec()));
            // A client's snapshot has the storage version, but not the cluster version, which older
            // releases would reject.
            let mut saved = Vec::new();
            let now = rig.shared.published.load_full();
            write_tables(&*now.engine.view().unwrap(), ExportTarget::Client, &mut saved).unwrap();
            let saved = Reader::open(&saved[..]).unwrap();
            let version = |table: Table, key| {
                let bucket = saved.bucket(table.name().as_bytes()).unwrap().unwrap();
                bucket.get(key).unwrap().map(|value| value.to_vec())
            };
            assert_eq!(version(Table::Meta, STORAGE_VERSION), Some(b"3.7.0".to_vec()));
            assert_eq!(version(Table::Cluster, CLUSTER_VERSION), None);
            let conf_state = number(b"confState").unwrap();
            assert_eq!(conf_state, br#"{"auto_leave":false,"voters":[1,2]}"#);
            let applied = in_engine(&rig, CONSISTENT_INDEX).await;
            assert_eq!(applied, Some((last.0 + 1).to_be_bytes().to_vec()));
            let now = rig.shared.published.load_full();
            let view = now.engine.view().unwrap();
            for table in Table::ALL.into_iter().filter(|table| *table != Table::Meta) {
                let mut held = rows(&*view, table);
                if table == Table::Key {
                    assert!(held.pop().is_some_and(|(_, later)| later.ends_with(b"4")));
                }
                assert!(bucket_rows(&reader, table) == held, "{table}");
            }
        });
    }

    #[test]
    fn nothing_is_exported_before_anything_is_applied() {
        actix::System::new().block_on(async {
            let dir = tempfile::tempdir().expect("a directory");
            let rig = Rig::start(dir.path(), false);
            let refused = export(&rig.shared, &rig.applier, dir.path(), Form::File).await;
            assert!(matches!(refused, Err(ExportError::Empty)), "{refused:?}");
        });
    }

    #[test]
    fn etcdctl_checks_and_restores_what_is_sent_to_members() {
        needs::require!(Etcd34);
        actix::System::new().block_on(async {
            let dir = tempfile::tempdir().expect("a directory");
            let rig = filled(dir.path()).await;
            let mut exported =
                export(&rig.shared, &rig.applier, dir.path(), Form::File).await.unwrap();
            let path = dir.path().join("sent.db");
            std::io::copy(&mut exported.db, &mut File::create(&path).unwrap()).unwrap();
            let etcdctl = |args: &[&str]| {
                let mut command = process::Command::new(needs::path("etcdctl"));
                command.env_clear().env("ETCDCTL_API", "3").args(args);
                let output = command.arg(&path).output().expect("etcdctl is installed");
                assert!(output.status.success(), "etcdctl {args:?}: {output:?}");
                output.stdout
            };
            let status = etcdctl(&["snapshot", "status", "-w", "json"]);
            let status: serde_json::Value = serde_json::from_slice(&status).unwrap();
            assert_eq!(status["revision"], rig.shared.published.load().store.revision());
            let restored = dir.path().join("restored");
            let restored = restored.to_str().unwrap();
            etcdctl(&["snapshot", "restore", "--skip-hash-check", "--data-dir", restored]);
            assert!(dir.path().join("restored/member/snap/db").exists());
        });
    }
}
