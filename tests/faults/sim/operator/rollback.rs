//! Rolls machines back to images of their volumes, and performs the steps of
//! `quorate utl accept-rollback`.

use std::ops::Bound::Unbounded;
use std::ops::ControlFlow;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use engine_api::Table;
use prost::Message as _;
use quorate_proto::etcdserverpb::InternalRaftRequest;
use quorate_proto::{KeyValue, raftpb};
use quorate_server::peer::client::Dialer;
use quorate_server::repair::accept::{AcceptError, DIAL_TIMEOUT, StoppedCopy};
use quorate_storage::repair::DamagedDir;
use tokio::time::sleep;

use super::Operator;
use crate::engine::shared;
use crate::history::Puts;
use crate::machine::{DATA_DIR, Standing, Volume, WAL_DIR};

/// A snapshot of a machine's volume.
pub struct Image(Volume);

impl Operator {
    /// It holds what a loss of power would leave.
    pub fn take_image(&self, at: usize) -> Image {
        Image(self.machine(at).copy(&mut self.world.fork(), true).expect("memory does not fail"))
    }

    /// Stops a member, and replaces its volume.
    pub fn put_back(&self, at: usize, image: &Image) {
        self.stop([at]);
        self.machine(at).mount(image.0.duplicate());
    }

    /// Stops all members, and replaces their volumes. All are former members then.
    pub fn put_all_back(&self, images: &[Image]) {
        self.all().for_each(|at| self.put_back(at, &images[at]));
        self.give_up_cluster();
        self.world.count("fault: cluster put back");
    }

    pub fn directory(&self, at: usize) -> DamagedDir {
        DamagedDir::new(
            shared(&self.machine(at).disk),
            Path::new(DATA_DIR),
            Path::new(WAL_DIR),
            None,
        )
    }

    /// Runs the command on machine `at`, with `--from` the member of `source`. The history is not
    /// told.
    pub async fn run_accept_rollback(&self, at: usize, source: usize) -> Result<(), AcceptError> {
        // Decisions are ordered by the clock, to within a second.
        sleep(Duration::from_secs(1)).await;
        let copy = StoppedCopy::read(self.directory(at))?;
        copy.check_peers_stopped(&Dialer::through(self.world.network.pipes(at), DIAL_TIMEOUT))
            .await?;
        let named = self.machine(source);
        match at == source {
            true => copy.accept(named.unix_ms(), 0, named.wal_options()),
            false => copy.give_way(named.id.expect("it has run")),
        }
    }

    /// Lets the stopped cluster go on from the copy of `source`, with exactly what that holds now.
    pub async fn accept(&self, source: usize) {
        self.rewind(&self.content(source));
        self.run_accept_rollback(source, source).await.expect("the copy is sound");
        self.machine(source).set_standing(Standing::Current);
        self.world.count("rollback accepted");
    }

    pub async fn give_way(&self, places: impl IntoIterator<Item = usize>, source: usize) {
        for at in places {
            self.run_accept_rollback(at, source).await.expect("all members are stopped");
            self.machine(at).set_standing(Standing::Awaiting);
        }
    }

    /// The puts in a stopped member's engine, and behind those in its WAL, committed or not.
    fn content(&self, at: usize) -> Puts {
        let found = self.machine(at).inspect().expect("the copy is sound");
        let (view, mut puts) = (found.engine.view().expect("the copy is sound"), Puts::new());
        let scanned = view.scan(Table::Key, Unbounded, Unbounded, &mut |_, row| {
            let kv = KeyValue::decode(row).expect("a row holds a pair");
            puts.push((kv.key, kv.value));
            ControlFlow::Continue(())
        });
        scanned.expect("the copy is sound");
        let later =
            found.recovered.entries.iter().filter(|it| it.index > found.machine.applied().0);
        puts.extend(later.filter_map(put_of));
        puts
    }
}

fn put_of(entry: &raftpb::Entry) -> Option<(Bytes, Bytes)> {
    if entry.r#type != raftpb::EntryType::EntryNormal as i32 {
        return None;
    }
    let put = InternalRaftRequest::decode(entry.data.clone()).ok()?.put?;
    Some((put.key, put.value))
}
