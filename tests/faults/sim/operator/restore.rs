//! Saves and restores snapshots in the simulation. The restore tool works only on real files, so
//! this module writes what that tool and etcdutl would write.

use std::error::Error;
use std::ops::Bound::Unbounded;
use std::ops::ControlFlow;
use std::path::Path;

use engine_api::{Batch, Durability, Engine, EngineError, Table};
use quorate_core::meta::{CONF_STATE, CONSISTENT_INDEX, TERM, conf_state_json};
use quorate_core::mvcc::encoding::parse_revision_key;
use quorate_core::snap::{V2Member, V2Membership};
use quorate_proto::{raftpb, walpb};
use quorate_storage::initial_log::{founders, initial_log, own};
use quorate_storage::snap_dir::SnapDir;
use quorate_storage::wal::Wal;

use super::Operator;
use crate::engine::shared;
use crate::history::Puts;
use crate::machine::{DATA_DIR, Machine, SNAP_DIR, Standing, WAL_DIR};

/// The rows of an engine without its members, and the history that has led to them.
pub struct Snapshot {
    rows: Batch,
    puts: Puts,
}

impl Operator {
    /// Saves a snapshot after a write, so that it differs from all earlier ones.
    pub async fn save(&self, at: usize) -> Snapshot {
        self.put(at, 1).await;
        let due = self.world.history.borrow().answered;
        let read = || {
            let engine = self.world.process(at)?.access.member.now().engine.clone();
            Some(rows(&*engine).expect("the engine is sound")).filter(|(_, newest)| *newest >= due)
        };
        self.until("the engine has the last write", || read().is_some()).await;
        let (rows, revision) = read().expect("it has the last write");
        Snapshot { rows, puts: self.world.history.borrow().puts(revision) }
    }

    /// Decides that the cluster goes on from `snapshot`. Members are former members until they are
    /// restored.
    pub fn go_back_to(&self, snapshot: &Snapshot) {
        self.rewind(&snapshot.puts);
    }

    /// Stops members, and restores them with their `--initial-cluster`, so with their old IDs.
    pub fn restore(&self, places: impl IntoIterator<Item = usize>, snapshot: &Snapshot) {
        for at in places {
            self.stop([at]);
            let mut machine = self.machine(at);
            machine.disk.lose(&Path::new(DATA_DIR).join("member"));
            write(&machine, snapshot.rows.clone()).expect("the disk is sound");
            machine.disk = machine.disk.crash(1);
            machine.set_standing(Standing::Current);
            self.world.count("member restored");
        }
    }
}

/// Also returns the newest revision.
pub(super) fn rows(engine: &dyn Engine) -> Result<(Batch, i64), EngineError> {
    let (view, mut rows) = (engine.view()?, Batch::default());
    for table in
        Table::ALL.into_iter().filter(|it| ![Table::Members, Table::MembersRemoved].contains(it))
    {
        view.scan(table, Unbounded, Unbounded, &mut |key, value| {
            rows.put(table, key.to_vec(), value.to_vec());
            ControlFlow::Continue(())
        })?;
    }
    let newest = view.last(Table::Key)?.and_then(|(key, _)| parse_revision_key(&key));
    Ok((rows, newest.map_or(1, |(revision, _)| revision.main)))
}

pub(super) fn write(machine: &Machine, mut rows: Batch) -> Result<(), Box<dyn Error>> {
    let members = founders(&machine.config.cluster.initial, &machine.config.cluster.token)?;
    let log = initial_log(&members, own(&members, &machine.name));
    let voters: Vec<u64> = members.keys().map(|id| id.0).collect();
    let state = raftpb::HardState { vote: voters[0], ..log.hard_state };
    let (index, term) = (state.commit, state.term);
    let conf_state = raftpb::ConfState { voters, ..Default::default() };

    let mut v2 = V2Membership::default();
    for (id, member) in members {
        rows.put(Table::Members, id.to_string(), serde_json::to_vec(&member)?);
        let (name, peer_urls) = (member.name, member.peer_urls);
        v2.members.push(V2Member { id: id.0, name, peer_urls, ..V2Member::default() });
    }
    rows.put(Table::Meta, CONSISTENT_INDEX, index.to_be_bytes().to_vec());
    rows.put(Table::Meta, TERM, term.to_be_bytes().to_vec());
    rows.put(Table::Meta, CONF_STATE, conf_state_json(&conf_state));
    machine.open_engine()?.commit(&rows, Durability::Durable)?;

    let (disk, conf_state) = (shared(&machine.disk), Some(conf_state));
    let metadata = Some(raftpb::SnapshotMetadata { conf_state: conf_state.clone(), index, term });
    let snapshot = raftpb::Snapshot { data: v2.to_v2_store().into(), metadata };
    SnapDir::open(disk.clone(), Path::new(SNAP_DIR))?.save(&snapshot)?;
    let (dir, options) = (Path::new(WAL_DIR), machine.wal_options());
    let mut wal = Wal::create_holding(disk, dir, &log.metadata(), &log.entries, &state, options)?;
    wal.save_snapshot(&walpb::Snapshot { index: Some(index), term: Some(term), conf_state })?;
    Ok(wal.close()?)
}
