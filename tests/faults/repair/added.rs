//! Tests the program of `examples/engine`, which adds the engine `sqlite`, beside the stock one.

use std::path::{Path, PathBuf};
use std::process::Command;

use super::faults::flip_value;
use super::{A, B, C, all_agree, binary, direct, fill, is_repaired, put, repairs, restart_with};
use crate::kit::peers;
use crate::kit::rig;
use crate::kit::rig::cluster::{Cluster, Options};
use crate::kit::rig::program::Program;

fn built(name: &str) -> Option<PathBuf> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("target/example-engine/debug/examples")
        .join(name);
    if !path.exists() {
        needs::missing("examples/engine is not built (run scripts/install-example-engine)");
    }
    path.exists().then_some(path)
}

/// Returns all that `program` prints, as an error if it fails.
fn run(program: &Path, dir: &Path, line: &str) -> Result<String, String> {
    let output = Command::new(program).current_dir(dir).args(line.split(' ')).output().unwrap();
    let text = String::from_utf8([output.stderr, output.stdout].concat()).unwrap();
    if output.status.success() { Ok(text) } else { Err(text) }
}

#[test]
fn it_is_killed_repaired_and_converted_beside_redb_and_etcd() {
    needs::require!(Slow);
    let (Some(example), Some(etcd)) = (built("quorate-sqlite"), peers::followed()) else { return };
    rig::run(async {
        let own_programs = vec![Program::Quorate, Program::Quorate, Program::Etcd];
        let options = Options { own_programs, args: Vec::new(), ..direct("redb") };
        let mut cluster = Cluster::prepare(Program::Quorate, 3, options);
        cluster.members[A].binary = Some(example.clone());
        cluster.members[A].args = vec!["--engine=sqlite".to_owned()];
        cluster.members[C].binary = Some(etcd.join("etcd"));
        [A, B, C].into_iter().for_each(|node| cluster.run(node));
        cluster.wait_ready().await;
        fill(&cluster).await;

        cluster.kill(A);
        put(&cluster, B, "meanwhile").await;
        cluster.run(A);
        all_agree(&cluster).await;
        assert_eq!(repairs(&cluster.members[A]), 0);

        let (dir, port) = (cluster.members[A].dir.clone(), cluster.members[A].client_port);
        let own = |line: &str| run(&example, &dir, line).unwrap();
        assert!(own("engines").contains("\nsqlite: SQLite"));
        // This empties SQLite's log. Damage there would only cut it short, which the WAL makes up.
        own(&format!("ctl --endpoints=127.0.0.1:{port} defrag --command-timeout=2m"));
        restart_with(&mut cluster, A, flip_value).await;
        is_repaired(&mut cluster, A, 1).await;
        own(&format!("ctl --endpoints=127.0.0.1:{port} snapshot save s.db"));
        own("utl snapshot restore s.db --data-dir restored --engine sqlite");
        own("utl check restored");

        // The stock program names the engine, and leaves the directory alone.
        cluster.terminate(A).await;
        (cluster.members[A].binary, cluster.members[A].args) = (Some(binary()), Vec::new());
        let mut refusals = vec![cluster.refused(A).await.1];
        let convert = "utl engine convert --from-dir data --to-dir new --engine redb";
        for line in ["utl check data", "utl defrag --data-dir data", convert] {
            refusals.push(run(&binary(), &dir, line).unwrap_err());
        }
        for refusal in refusals {
            assert!(refusal.contains("the data of engine sqlite, which"), "{refusal}");
        }
        own(convert);
        own("utl engine convert --from-dir new --to-dir back --engine sqlite");
        cluster.members[A].data = dir.join("new");
        cluster.run(A);
        all_agree(&cluster).await;
        assert_eq!(repairs(&cluster.members[A]), 1);
    });
}

#[test]
fn the_benchmark_measures_it() {
    needs::require!(Slow);
    let Some(program) = built("slowed") else { return };
    let dir = tempfile::tempdir().unwrap();
    let table = run(&program, dir.path(), "bench engines --quick --engine sqlite,slowed").unwrap();
    assert!(table.contains("slowed") && !table.contains("n/a"), "{table}");
}
