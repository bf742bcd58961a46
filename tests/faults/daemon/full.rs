//! Tests a full disk: the member acknowledges only durable writes, and recovers once there is space
//! again.

use quorate_proto::etcdserverpb as pb;

use crate::kit::process::{Setup, runtime};
use crate::kit::rig::wait_for;
use crate::kit::tmpfs::Tmpfs;

const NO_RESERVE: &str = "--disk-reserve-bytes=0";

/// Puts until a put is not acknowledged, or `max` puts are done. Returns the number of acknowledged
/// puts.
fn fill(setup: &Setup, max: usize, value: &[u8]) -> (usize, String) {
    let mut daemon = setup.start();
    let (acknowledged, error) = runtime().block_on(async {
        let client = daemon.client();
        for n in 0..max {
            if let Err(error) = client.put(&format!("k{n:05}"), value).await {
                return (n, error);
            }
        }
        panic!("{max} writes fit");
    });
    println!("{acknowledged} writes, then {error}");
    let status = daemon.wait();
    let log = daemon.log_text();
    assert_eq!(status.code(), Some(1), "{status}: {log}");
    assert!(!log.contains("\"level\":\"panic\""), "{log}");
    let stopped = daemon.logged("member stopped").unwrap_or_else(|| panic!("{log}"));
    (acknowledged, stopped["error"].as_str().unwrap().to_string())
}

/// Checks that all acknowledged puts are served, and that writes go on.
fn recovers(setup: &Setup, acknowledged: usize, value: &[u8]) {
    let daemon = setup.start();
    runtime().block_on(async {
        let client = daemon.client();
        let count = client.count().await.unwrap();
        // The unanswered put may have been kept.
        assert!(
            count == acknowledged as i64 || count == acknowledged as i64 + 1,
            "{count} of {acknowledged}"
        );
        for n in 0..acknowledged {
            let kv = client.get(&format!("k{n:05}")).await.unwrap();
            let kv = kv.unwrap_or_else(|| panic!("key {n} of {acknowledged} is lost"));
            assert!(kv.value == value, "key {n}");
        }
        client.put("after", "it").await.unwrap();
    });
    daemon.stop();
}

#[test]
fn a_full_disk_stops_the_member_and_loses_nothing() {
    let setup = Setup::new(&[NO_RESERVE]);
    // One segment of the WAL has 64 MB.
    let Some(tmpfs) = Tmpfs::mount(&setup.data, 96) else { return };
    let value = vec![b'v'; 200_000];
    let (acknowledged, error) = fill(&setup, 1000, &value);
    assert!(error.contains(&setup.data.display().to_string()), "{error}");
    assert!(error.to_lowercase().contains("no space left on device"), "{error}");
    // The disk is still full: the member says so, and damages nothing.
    let mut again = setup.spawn();
    crate::kit::process::wait_for("an end or readiness", || {
        let ended = again.child.ended().is_some();
        let ready = again.logged("ready to serve client requests").is_some();
        if ended || ready { Ok(()) } else { Err(again.log_text()) }
    });
    again.kill();

    tmpfs.resize(600);
    recovers(&setup, acknowledged, &value);
    drop(tmpfs);
}

#[test]
fn a_log_that_cannot_grow_stops_the_member_and_loses_nothing() {
    let setup = Setup::new(&["--engine=memory", NO_RESERVE]);
    // The first segment fits, the second does not.
    let Some(tmpfs) = Tmpfs::mount(&setup.data, 70) else { return };
    let value = vec![b'v'; 500_000];
    let (acknowledged, error) = fill(&setup, 1000, &value);
    assert!(error.contains(&setup.wal_dir().display().to_string()), "{error}");
    tmpfs.resize(600);
    recovers(&setup, acknowledged, &value);
    drop(tmpfs);
}

#[test]
fn a_limit_on_the_size_of_files_stops_the_member_and_loses_nothing() {
    needs::require!(Slow);
    let mut setup = Setup::new(&[]);
    // The limit is larger than a segment, so only the engine's file reaches it.
    setup.file_bytes_max = Some(65 << 20);
    let value = vec![b'v'; 500_000];
    let (acknowledged, error) = fill(&setup, 1000, &value);
    assert!(error.contains(&setup.engine_dir().display().to_string()), "{error}");
    assert!(error.to_lowercase().contains("file too large"), "{error}");
    setup.file_bytes_max = None;
    recovers(&setup, acknowledged, &value);
}

/// Another program takes all space at once, and what the member frees at its end as well.
fn starts_on_a_full_disk(megabytes: u64, is_wal_apart: bool, flags: &[&str]) {
    let wal = tempfile::tempdir().unwrap();
    let wal_dir = format!("--wal-dir={}", wal.path().display());
    let setup = Setup::new(&[&[&*wal_dir][..usize::from(is_wal_apart)], flags].concat());
    let full = if is_wal_apart { wal.path() } else { &setup.data };
    let Some(tmpfs) = Tmpfs::mount(full, megabytes) else { return };
    let mut daemon = setup.start();
    if !is_wal_apart {
        daemon.wait_logged(
            "the disk is smaller than the quotas need, so it fills before they are reached",
        );
    }
    runtime().block_on(async {
        for _ in 0..50 {
            daemon.client().put("k", vec![b'v'; 1_000_000]).await.unwrap();
        }
    });
    daemon.kill();
    let mut other = std::fs::File::create(full.join("other")).unwrap();
    let full = std::io::copy(&mut std::io::repeat(0), &mut other).unwrap_err();
    assert_eq!(full.kind(), std::io::ErrorKind::StorageFull);

    let daemon = setup.start();
    runtime().block_on(async {
        let client = daemon.client();
        assert_eq!(client.get("k").await.unwrap().unwrap().version, 50);
        client.compact(client.revision().await.unwrap(), true).await.unwrap();
        if is_wal_apart {
            // Nothing in the store frees the WAL's disk, so the other program has to.
            other.set_len(0).unwrap();
        }
        client.maintenance.clone().defragment(pb::DefragmentRequest {}).await.unwrap();
        wait_for("a write", async || client.put("k", "").await.map_err(|it| it.to_string())).await;
    });
    daemon.stop();
    drop(tmpfs);
}

#[test]
fn the_reserve_file_lets_a_member_start_on_a_full_disk() {
    starts_on_a_full_disk(160, false, &[]);
    starts_on_a_full_disk(100, true, &[]);
}

#[test]
fn the_spare_segment_lets_a_member_start_on_a_full_disk() {
    // With this reserve, the disk has too much room for a reserve file.
    starts_on_a_full_disk(460, false, &["--disk-reserve-bytes=8388608"]);
}

#[test]
fn a_small_disk_with_little_data_takes_more_writes_than_it_holds() {
    needs::require!(Slow);
    let setup = Setup::new(&[]);
    let Some(tmpfs) = Tmpfs::mount(&setup.data, 90) else { return };
    let daemon = setup.start();
    runtime().block_on(async {
        let client = daemon.client();
        for n in 1..=600 {
            let revision = client.put("k", vec![b'v'; 200_000]).await.unwrap();
            if n % 20 == 0 {
                client.compact(revision, true).await.unwrap();
            }
        }
    });
    daemon.stop();
    drop(tmpfs);
}
