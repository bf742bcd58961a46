//! Tests converting a data directory to another engine. No data is lost, the source is never
//! changed, and an interrupted conversion can be run again.

use std::ops::{Bound, ControlFlow};
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant, SystemTime};

use engine_built_in::{ALL, BuiltIn, DEFAULT, etcds};
use futures_util::future::try_join_all;
use nix::sys::signal::Signal;
use quorate_core::bbolt::{BucketSource, PAGE_BYTES, Pairs, Reader, write_compact};
use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::auth_client::AuthClient;
use quorate_storage::offline::directory::target::CONVERTING;
use seeded::{Random, env_number};
use serde_json::Value;
use tonic::transport::Endpoint;

use super::{persistent, quorate, text, written};
use crate::kit::Process;
use crate::kit::process::{Setup, files, limit_file_bytes, runtime, wait_for};
use crate::kit::tmpfs::Tmpfs;

fn convert(from: &Path, to: &Path, engine: &str) -> Command {
    let (from, to) = (from.to_str().unwrap(), to.to_str().unwrap());
    let args = ["--from-dir", from, "--to-dir", to, "--engine", engine];
    quorate(&[&["utl", "-w", "json", "engine", "convert"], &args[..]].concat())
}

/// Converts a directory, and checks that the source is unchanged; returns the result.
fn converted(from: &Path, to: &Path, engine: &BuiltIn) -> Value {
    let before = files(from);
    let output = convert(from, to, engine.name()).output().unwrap();
    assert!(files(from) == before, "the source has changed");
    assert_eq!(text(&output.stderr), "", "no progress is shown where there is no terminal");
    let result: Value = serde_json::from_str(&written(&output)).unwrap();
    assert_eq!(result["toEngine"], engine.name());
    assert_eq!(Path::new(result["fromDir"].as_str().unwrap()), from.canonicalize().unwrap());
    assert!(to.join("member/wal").is_dir() && !to.join(CONVERTING).exists());
    assert!(!to.join("member/source").exists(), "the copy of the old engine is still there");
    result
}

/// Checks that a conversion is refused, creates nothing and changes nothing.
fn refused(command: &mut Command, from: &Path, to: &Path, parts: &[&str]) -> String {
    let before = (files(from), to.exists().then(|| files(to)));
    let output = command.output().unwrap();
    let said = text(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{said}");
    assert_eq!(text(&output.stdout), "");
    for part in parts {
        assert!(said.contains(part), "{part:?} is not in: {said}");
    }
    assert!(
        (files(from), to.exists().then(|| files(to))) == before,
        "something has changed: {said}"
    );
    said
}

fn with_engine(engine: &BuiltIn) -> Setup {
    Setup::new(&[&format!("--engine={}", engine.name())])
}

fn on(data: PathBuf, engine: &BuiltIn) -> Setup {
    Setup::on(data, &[&format!("--engine={}", engine.name())])
}

/// Something in every table, and a history with gaps.
fn fill(setup: &Setup) {
    let daemon = setup.start();
    runtime().block_on(async {
        let client = daemon.client();
        let lease = client.grant(100_000).await.unwrap();
        // The second range overwrites keys of the first.
        for numbers in [0..200, 200..300] {
            let puts = numbers.map(|n: usize| {
                let (client, value) = (&client, vec![b'a' + (n % 26) as u8; n * 7]);
                async move { client.put_with(&format!("k{:03}", n % 200), value, lease).await }
            });
            try_join_all(puts).await.unwrap();
        }
        let deletes = (0..30).map(|n| {
            let client = &client;
            async move { client.delete(&format!("k{:03}", 3 * n)).await }
        });
        try_join_all(deletes).await.unwrap();
        client.compact(150, true).await.unwrap();
        let channel = Endpoint::from_shared(format!("http://{}", setup.client)).unwrap();
        let mut auth = AuthClient::new(channel.connect().await.unwrap());
        let (name, password) = ("someone".to_owned(), "secret".to_owned());
        let user = pb::AuthUserAddRequest { name, password, ..Default::default() };
        auth.user_add(user).await.unwrap();
        let role = pb::AuthRoleAddRequest { name: "all".to_owned() };
        auth.role_add(role).await.unwrap();
    });
    daemon.stop();
}

/// Serves what [`fill`] has put, with the hash that the conversion names; then takes writes.
fn serves(setup: &Setup, result: &Value, round: usize) {
    let daemon = setup.start();
    runtime().block_on(async {
        let client = daemon.client();
        let revision = result["revision"].as_i64().unwrap();
        assert_eq!(client.revision().await.unwrap(), revision);
        let hash = client.hash_kv(revision).await.unwrap();
        assert_eq!(u64::from(hash.hash), result["hash"].as_u64().unwrap());
        assert_eq!(hash.compact_revision, result["compactRevision"].as_i64().unwrap());
        let value = client.get("k100").await.unwrap().expect("it was put").value;
        assert_eq!(value, vec![b'a' + 22; 100 * 7]);
        assert!(client.get("k003").await.unwrap().is_none(), "it was deleted");
        // Each round adds a key, and the keys of earlier rounds are still there.
        assert_eq!(client.count().await.unwrap(), 170 + round as i64);
        client.put(&format!("after/{round}"), "x").await.unwrap();
    });
    daemon.stop();
}

#[test]
fn data_go_from_engine_to_engine() {
    needs::require!(Slow);
    let engines = persistent();
    let first = with_engine(engines[0]);
    fill(&first);
    let mut setups = vec![first];
    let mut rows = None;
    // Each engine is the source once and the target once. The last step leads back to the first
    // engine.
    for (round, engine) in engines.iter().cycle().skip(1).take(engines.len()).enumerate() {
        let from = &setups.last().unwrap().data;
        let to = setups[0].temp.path().join(format!("to-{round}"));
        let result = converted(from, &to, engine);
        // A row for the key that the member before has put.
        let now = result["rows"].as_u64().unwrap();
        assert_eq!(rows.map_or(now, |before: u64| before + 1), now, "{result}");
        rows = Some(now);
        assert!(result["bytes"].as_u64().unwrap() > 100_000, "{result}");
        let setup = on(to, engine);
        serves(&setup, &result, round);
        setups.push(setup);
    }
    // The first directory is as good as it was.
    let to = setups[0].temp.path().join("again");
    let result = converted(&setups[0].data, &to, engines[0]);
    serves(&setups[0], &result, 0);
}

#[test]
fn a_member_that_was_killed_is_converted_with_all_it_acknowledged() {
    needs::require!(Slow);
    for engine in persistent() {
        let setup = with_engine(engine);
        let daemon = setup.start();
        runtime().block_on(async {
            let client = daemon.client();
            for n in 0..200 {
                client.put(&format!("k{n}"), vec![b'x'; 1000]).await.unwrap();
            }
        });
        daemon.kill();
        let to = setup.temp.path().join("to");
        converted(&setup.data, &to, DEFAULT);
        // The WAL has the changes that the engine lacked.
        for setup in [on(to, DEFAULT), setup] {
            let daemon = setup.start();
            runtime().block_on(async {
                assert_eq!(daemon.client().count().await.unwrap(), 200, "{engine:?}");
            });
            daemon.stop();
        }
    }
}

/// Adds a bucket with a row to a database that no process has open.
fn add_bucket(db: &Path, name: &str) {
    let bytes = std::fs::read(db).unwrap();
    let reader = Reader::open(&bytes[..]).unwrap();
    let mut buckets: Vec<(Vec<u8>, Vec<(Vec<u8>, Vec<u8>)>)> = Vec::new();
    for name in reader.buckets().unwrap() {
        let mut pairs = Vec::new();
        let mut keep = |key: &[u8], value: &[u8]| {
            pairs.push((key.to_vec(), value.to_vec()));
            ControlFlow::Continue(())
        };
        let bucket = reader.bucket(&name).unwrap().unwrap();
        bucket.scan(Bound::Unbounded, Bound::Unbounded, &mut keep).unwrap();
        buckets.push((name, pairs));
    }
    buckets.push((name.into(), vec![("key".into(), "value".into())]));
    buckets.sort();
    let pairs: Vec<_> = buckets.iter().map(|(name, pairs)| Pairs { name, pairs }).collect();
    let sources: Vec<&dyn BucketSource> = pairs.iter().map(|pairs| pairs as _).collect();
    let mut file = Vec::new();
    write_compact(&mut file, &sources, PAGE_BYTES).unwrap();
    std::fs::write(db, file).unwrap();
}

#[test]
fn buckets_that_are_not_etcds_are_left_out_and_named() {
    needs::require!(Slow);
    let engine = etcds().expect("it is built in");
    let setup = with_engine(engine);
    fill(&setup);
    add_bucket(&engine.home(&setup.data).unwrap().path(), "mine");
    let to = setup.temp.path().join("to");
    let output = convert(&setup.data, &to, DEFAULT.name()).output().unwrap();
    let said = text(&output.stderr);
    assert_eq!(said, "warning: left out bucket \"mine\", which is not etcd's\n");
    let result: Value = serde_json::from_str(&text(&output.stdout)).unwrap();
    assert_eq!(result["leftOut"], serde_json::json!(["mine"]));
    serves(&on(to, DEFAULT), &result, 0);
}

#[test]
fn a_log_that_is_elsewhere_is_found() {
    let mut setup = with_engine(DEFAULT);
    let wal = setup.temp.path().join("wal");
    setup.args.push(format!("--wal-dir={}", wal.display()));
    fill(&setup);
    let to = setup.temp.path().join("to");
    let said = ["no WAL", "--from-wal-dir"];
    refused(&mut convert(&setup.data, &to, DEFAULT.name()), &setup.data, &to, &said);
    let mut command = convert(&setup.data, &to, DEFAULT.name());
    let output = command.arg("--from-wal-dir").arg(&wal).output().unwrap();
    let result: Value = serde_json::from_str(&written(&output)).unwrap();
    serves(&on(to, DEFAULT), &result, 0);
}

#[test]
fn what_cannot_be_converted_is_refused_with_the_reason() {
    needs::require!(Slow);
    let setup = with_engine(DEFAULT);
    fill(&setup);
    let (from, to) = (setup.data.clone(), setup.temp.path().join("to"));
    for engine in ALL.iter().filter(|engine| engine.home(Path::new("")).is_none()) {
        let said = [&*format!("engine {} has no files", engine.name())];
        refused(&mut convert(&from, &to, engine.name()), &from, &to, &said);
        let memory = with_engine(engine);
        fill(&memory);
        let to = memory.temp.path().join("to");
        let said = ["none of the engines", "filled from the WAL"];
        refused(&mut convert(&memory.data, &to, DEFAULT.name()), &memory.data, &to, &said);
    }
    let known = engine_built_in::names();
    let said = ["--engine: unknown engine \"sled\"", &known];
    refused(&mut convert(&from, &to, "sled"), &from, &to, &said);
    for engine in persistent() {
        let mut command = convert(&from, &to, engine.name());
        let said = ["--engine-options", "unknown option \"no-such\"", engine.name()];
        refused(command.arg("--engine-options=no-such=1"), &from, &to, &said);
    }
    let mut command = convert(&from, &to, DEFAULT.name());
    let said = ["--from-engine-options", "unknown option \"no-such\"", DEFAULT.name()];
    refused(command.arg("--from-engine-options=no-such=1"), &from, &to, &said);
    let said = ["holds member", "is not empty"];
    let other = with_engine(DEFAULT);
    fill(&other);
    refused(&mut convert(&from, &other.data, DEFAULT.name()), &from, &other.data, &said);
    refused(&mut convert(&from, &from, DEFAULT.name()), &from, &from, &["is the source"]);

    // A member that runs; its files change by themselves.
    let daemon = setup.start();
    let output = convert(&from, &to, DEFAULT.name()).arg("--timeout=1ms").output().unwrap();
    let said = text(&output.stderr);
    assert!(said.contains(&format!("is in use by process {}", daemon.pid())), "{said}");
    assert_eq!(output.status.code(), Some(1));
    assert!(!to.exists());
    daemon.stop();
}

#[test]
fn a_directory_of_another_engine_is_refused_with_the_way_out() {
    needs::require!(Slow);
    for engine in persistent() {
        let setup = with_engine(engine);
        fill(&setup);
        let before = files(&setup.data);
        for other in ALL.iter().filter(|other| **other != engine) {
            let said = on(setup.data.clone(), other).refused();
            assert!(files(&setup.data) == before, "something has changed");
            let data = setup.data.display();
            let start = format!("start with --engine {}", engine.name());
            let mut parts = vec![
                format!("data directory {data} holds the data of engine {}", engine.name()),
                format!("engine {} is configured", other.name()),
                start,
            ];
            let command = format!("quorate utl engine convert --from-dir {data} --to-dir NEW");
            let command = format!("{command} --engine {}", other.name());
            if other.home(Path::new("")).is_some() {
                parts.push(command);
            } else {
                assert!(!said.contains("convert"), "{said}");
            }
            for part in parts {
                assert!(said.contains(&part), "{part:?} is not in: {said}");
            }
        }
    }
}

/// A member's directory that takes a while to convert.
fn large(engine: &BuiltIn) -> Setup {
    let setup = with_engine(engine);
    let daemon = setup.start();
    runtime().block_on(async {
        let client = daemon.client();
        for n in 0..40 {
            client.put(&format!("k{n}"), vec![n as u8 + 1; 400_000]).await.unwrap();
        }
    });
    daemon.stop();
    setup
}

/// When a file was last added to the unfinished member in `to`, or removed from it. A conversion
/// that begins removes the earlier files.
fn changed(to: &Path) -> Option<SystemTime> {
    std::fs::metadata(to.join(CONVERTING)).and_then(|dir| dir.modified()).ok()
}

#[test]
fn an_interrupted_conversion_leaves_the_source_alone_and_is_run_again() {
    needs::require!(Slow);
    let engines = persistent();
    let setup = large(engines[0]);
    let (from, to) = (&setup.data, setup.temp.path().join("to"));
    let target = engines[engines.len() - 1];
    let before = files(from);
    let began = Instant::now();
    converted(from, &to, target);
    let whole = began.elapsed().as_millis() as u64;
    std::fs::remove_dir_all(&to).unwrap();

    let seed = seeded::seed("CONVERT_SEED");
    let mut random = Random::new(seed);
    let (mut interrupted, mut left) = (0, 0);
    for round in 0..env_number("CONVERT_ROUNDS", 12) {
        let signal = if round % 2 == 0 { Signal::SIGINT } else { Signal::SIGKILL };
        let remains = changed(&to);
        let mut running = Process::start(&mut convert(from, &to, target.name()));
        // The test wants a random moment, so it waits for no event.
        std::thread::sleep(Duration::from_millis(random.below(whole)));
        running.signal(signal);
        let status = running.join();
        // A signal after the last step finds the directory complete, and the next conversion would
        // refuse it.
        if to.join("member").exists() {
            std::fs::remove_dir_all(&to).unwrap();
            continue;
        }
        assert_eq!(status.signal(), Some(signal as i32), "{status}");
        interrupted += 1;
        if signal == Signal::SIGINT {
            // The remains of earlier kills must be gone too, unless the conversion had not begun.
            let empty = !to.exists() || std::fs::read_dir(&to).unwrap().next().is_none();
            let begun = changed(&to) != remains;
            assert!(empty || !begun, "round {round} has left something");
        } else if to.join(CONVERTING).exists() {
            left += 1;
            let said = on(to.clone(), target).refused();
            assert!(said.contains("has not come to its end"), "{said}");
            assert!(said.contains("quorate utl engine convert"), "{said}");
        }
    }
    println!("{interrupted} were interrupted, {left} have left something");

    // Random moments may all have come too late. These signals find the work under way.
    if to.exists() {
        std::fs::remove_dir_all(&to).unwrap();
    }
    for signal in [Signal::SIGINT, Signal::SIGKILL] {
        wait_for("a conversion that is stopped under way", || {
            let mut running = Process::start(&mut convert(from, &to, target.name()));
            let source = to.join(CONVERTING).join("source");
            while running.ended().is_none() && !source.exists() {
                std::thread::sleep(Duration::from_millis(1));
            }
            if running.ended().is_none() {
                running.signal(signal);
            }
            let status = running.join();
            if to.join("member").exists() {
                std::fs::remove_dir_all(&to).unwrap();
                return Err("it was done before".to_owned());
            }
            assert_eq!(status.signal(), Some(signal as i32), "{status}");
            Ok(())
        });
        assert_eq!(to.join(CONVERTING).exists(), signal == Signal::SIGKILL, "{signal}");
    }
    assert!(files(from) == before, "the source has changed");

    // This conversion starts on the remains of the kill.
    let result = converted(from, &to, target);
    let daemon = on(to, target).start();
    runtime().block_on(async {
        let client = daemon.client();
        assert_eq!(client.count().await.unwrap(), 40);
        let hash = client.hash_kv(0).await.unwrap().hash;
        assert_eq!(u64::from(hash), result["hash"].as_u64().unwrap());
    });
    daemon.stop();
}

/// The free pages of the old engine take no space in the new one.
#[test]
fn a_conversion_needs_space_for_the_live_rows_alone() {
    needs::require!(Slow);
    use std::os::unix::fs::MetadataExt;

    let setup = with_engine(etcds().unwrap()).with_full_segments();
    let daemon = setup.start();
    runtime().block_on(async {
        let client = daemon.client();
        for n in 0..60_u8 {
            client.put("k", vec![n; 1_000_000]).await.unwrap();
        }
        client.compact(client.revision().await.unwrap(), true).await.unwrap();
    });
    daemon.stop();
    let mut copied = 0;
    for dir in ["wal", "snap"] {
        for entry in std::fs::read_dir(setup.data.join("member").join(dir)).unwrap() {
            let entry = entry.unwrap();
            if !entry.file_name().to_string_lossy().ends_with(".tmp") {
                copied += entry.metadata().unwrap().blocks() * 512;
            }
        }
    }
    let disk = setup.temp.path().join("disk");
    let Some(_tmpfs) = Tmpfs::mount(&disk, (copied >> 20) + 32) else { return };
    converted(&setup.data, &disk.join("to"), DEFAULT);
}

#[test]
fn a_full_disk_is_told_and_leaves_the_target_as_it_was() {
    let setup = large(DEFAULT);
    let disk = setup.temp.path().join("disk");
    let Some(tmpfs) = Tmpfs::mount(&disk, 20) else { return };
    let to = disk.join("to");
    let said = ["needs about", "MiB free", disk.to_str().unwrap()];
    refused(&mut convert(&setup.data, &to, DEFAULT.name()), &setup.data, &to, &said);

    tmpfs.resize(300);
    let before = files(&setup.data);
    for engine in persistent() {
        let home = engine.home_in(&to.join(CONVERTING)).unwrap();
        let filler = disk.join("filler");
        let said = wait_for("a conversion on a disk that becomes full", || {
            let mut running = Process::start(&mut convert(&setup.data, &to, engine.name()));
            // When the new engine is there, the space was found to be enough.
            while running.ended().is_none() && !home.exists().unwrap() {
                std::thread::yield_now();
            }
            // The conversion is stopped until the disk is full.
            if running.ended().is_none() {
                running.pause();
            }
            let full = std::io::copy(
                &mut std::io::repeat(1),
                &mut std::fs::File::create(&filler).unwrap(),
            );
            let error = full.expect_err("the disk has an end");
            assert_eq!(error.kind(), std::io::ErrorKind::StorageFull);
            if running.ended().is_none() {
                running.signal(Signal::SIGCONT);
            }
            let status = running.join();
            let mut said = String::new();
            std::io::Read::read_to_string(running.stderr.as_mut().unwrap(), &mut said).unwrap();
            std::fs::remove_file(&filler).unwrap();
            assert!(files(&setup.data) == before, "the source has changed");
            if status.success() {
                std::fs::remove_dir_all(&to).unwrap();
                return Err("it was done before".to_owned());
            }
            assert_eq!(status.code(), Some(1), "{said}");
            Ok(said)
        });
        assert!(said.to_lowercase().contains("no space left on device"), "{said}");
        assert!(said.contains(to.to_str().unwrap()), "{said}");
        assert!(!to.exists(), "something was left");
        // With space again it works.
        converted(&setup.data, &to, engine);
        std::fs::remove_dir_all(&to).unwrap();
    }
    drop(tmpfs);
}

#[test]
fn a_limit_on_the_size_of_files_is_told() {
    let setup = with_engine(DEFAULT);
    fill(&setup);
    let to = setup.temp.path().join("to");
    let mut command = convert(&setup.data, &to, DEFAULT.name());
    limit_file_bytes(&mut command, 100_000);
    refused(&mut command, &setup.data, &to, &["File too large", to.to_str().unwrap()]);
    assert!(!to.exists());
}

#[test]
fn the_owner_of_the_source_owns_the_copy() {
    needs::require!(Slow);
    use std::os::unix::fs::{MetadataExt, chown};
    let setup = with_engine(DEFAULT);
    fill(&setup);
    let member = setup.member_dir();
    if chown(&member, Some(12_345), Some(12_346)).is_err() {
        needs::forbidden("this user may not give files away");
        return;
    }
    let to = setup.temp.path().join("new/to");
    converted(&setup.data, &to, DEFAULT);
    for path in [
        to.parent().unwrap().to_path_buf(),
        to.join("member"),
        DEFAULT.home(&to).unwrap().path(),
        to.join("member/wal"),
    ] {
        let found = std::fs::metadata(&path).unwrap();
        assert_eq!((found.uid(), found.gid()), (12_345, 12_346), "{}", path.display());
    }
}
