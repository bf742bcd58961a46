//! Tests clusters whose members use different storage engines, or change their engine.

use std::path::Path;
use std::process::Command;

use engine_built_in::BuiltIn;

use crate::faults::cluster::members::{add, promote, remove};
use crate::kit::record::Load;
use crate::kit::rig::cluster::{Cluster, Options};
use crate::kit::rig::net::Node;
use crate::kit::rig::program::Program;
use crate::kit::scenario::{fill, metric, others, under_load_of};

#[test]
fn members_over_different_engines_are_equal() {
    needs::require!(Slow);
    if Program::from_env() == Program::Etcd {
        needs::missing("etcd has one engine");
        return;
    }
    let engines = ["redb", "memory", "redb"];
    let own_args = engines.iter().map(|engine| vec![format!("--engine={engine}")]).collect();
    let options = Options { own_args, ..Options::brisk() };
    under_load_of(Load::default(), options, async |cluster, recorder| {
        // Each member leads for a while, and each restarts from its engine and its WAL.
        for _ in 0..3 {
            let leader = cluster.leader().await;
            cluster.kill(leader);
            recorder.progress(30).await;
            cluster.run(leader);
            cluster.wait_serving(leader).await;
        }
        let memory = 1;
        cluster.kill(memory);
        recorder.progress(30).await;
        cluster.run(memory);
        cluster.wait_serving(memory).await;
        // Without one of the others, the member without files is half of the majority.
        let rest = others(memory);
        cluster.kill(rest[0]);
        recorder.progress(30).await;
        cluster.run(rest[0]);
        vec![0, 1, 2]
    });
}

/// Options that keep the raft log so short that a new member needs a snapshot.
fn short_log() -> Options {
    Options::brisk().with(&["--snapshot-count=100", "--snapshot-catchup-entries=20"])
}

#[test]
fn members_are_replaced_by_members_over_other_engines() {
    needs::require!(Slow);
    if Program::from_env() == Program::Etcd {
        needs::missing("etcd has one engine");
        return;
    }
    // Otherwise each change waits until all connections are 5 s old.
    let options = short_log().with(&["--strict-reconfig-check=false"]);
    under_load_of(Load::default(), options, async |cluster, recorder| {
        let leader = cluster.leader().await;
        fill(&cluster.client(leader), 100, 10).await;
        let mut members = vec![0, 1, 2];
        for engine in
            engine_built_in::ALL.iter().cycle().skip(1).take(3.max(engine_built_in::ALL.len()))
        {
            let node = cluster.members.len();
            cluster.options.own_args.resize(node + 1, Vec::new());
            cluster.options.own_args[node] = vec![format!("--engine={}", engine.name())];
            assert_eq!(add(cluster, recorder, &members, true).await, node);
            promote(cluster, recorder, node).await;
            let received = metric(cluster, node, "etcd_network_snapshot_receive_success").await;
            assert!(received > 0.0, "{engine:?} came by without a snapshot");
            recorder.progress(30).await;
            let leaving = members.remove(0);
            remove(cluster, leaving).await;
            // The removed member learns of its removal and ends by itself.
            cluster.wait_end(leaving).await;
            members.push(node);
            recorder.progress(30).await;
        }
        // Each member restarts from its stored state, and the others go on without it.
        for node in members.clone() {
            cluster.kill(node);
            recorder.progress(30).await;
            cluster.run(node);
            cluster.wait_serving(node).await;
        }
        members
    });
}

/// Makes the directory of a member that does not run one of another engine; the load goes on
/// meanwhile.
pub async fn convert(cluster: &mut Cluster, node: Node, engine: &'static BuiltIn) {
    let member = &mut cluster.members[node];
    let (data, new) = (member.data.clone(), member.dir.join("new"));
    let mut command = Command::new(Program::Quorate.path());
    command.env_clear().args(["utl", "engine", "convert", "--engine", engine.name()]);
    command.arg("--from-dir").arg(&data).arg("--to-dir").arg(&new);
    let output = tokio::task::spawn_blocking(move || command.output().expect("it can be run"));
    let output = output.await.expect("no panic");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    std::fs::remove_dir_all(&data).expect("the old directory");
    std::fs::rename(&new, &data).expect("the new directory");
    member.args = vec![format!("--engine={}", engine.name())];
}

#[test]
fn members_are_converted_one_by_one() {
    needs::require!(Slow);
    if Program::from_env() == Program::Etcd {
        needs::missing("etcd has one engine");
        return;
    }
    let with_files =
        engine_built_in::ALL.iter().copied().filter(|engine| engine.home(Path::new("")).is_some());
    let with_files: Vec<&'static BuiltIn> = with_files.collect();
    under_load_of(Load::default(), short_log(), async |cluster, recorder| {
        // Each engine gets its turn on a member.
        let steps = with_files.iter().cycle().skip(1).take(3.max(with_files.len()));
        for (step, engine) in steps.enumerate() {
            let node = step % 3;
            if cluster.leader().await == node {
                cluster.let_lead((node + 1) % 3).await;
            }
            recorder.progress(30).await;
            if step % 2 == 0 {
                cluster.terminate(node).await;
            } else {
                // The WAL has the changes that have not reached the engine.
                cluster.kill(node);
            }
            convert(cluster, node, engine).await;
            cluster.run(node);
            cluster.wait_serving(node).await;
            recorder.progress(30).await;
        }
        // Converted members can lead too.
        for _ in 0..3 {
            let leader = cluster.leader().await;
            cluster.kill(leader);
            recorder.progress(30).await;
            cluster.run(leader);
            cluster.wait_serving(leader).await;
        }
        vec![0, 1, 2]
    });
}
