//! Tests that the tools preserve file owners, modes, symlinks, mount points and unrelated files.

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown, symlink};
use std::path::{Path, PathBuf};

use engine_built_in::DEFAULT;

use super::restore::restore;
use super::{KEYS, done, persistent, saved, str, utl};
use crate::kit::process::{Setup, limit_file_bytes, runtime};
use crate::kit::tmpfs::Tmpfs;

const OWNER: (u32, u32) = (4321, 8765);

/// `path`, and all that is below it.
fn tree(path: &Path) -> Vec<PathBuf> {
    let below =
        fs::read_dir(path).into_iter().flatten().flat_map(|entry| tree(&entry.unwrap().path()));
    below.chain([path.to_path_buf()]).collect()
}

/// Returns false if this user may not.
fn give_away(path: &Path) -> bool {
    let given = tree(path).iter().all(|path| chown(path, Some(OWNER.0), Some(OWNER.1)).is_ok());
    if !given {
        needs::forbidden("this user may not change the owner of a file");
    }
    given
}

fn assert_owned(path: &Path, after: &str) {
    for path in tree(path) {
        let found = path.metadata().unwrap();
        assert_eq!((found.uid(), found.gid()), OWNER, "{path:?} after {after}");
    }
}

fn mode(path: &Path) -> u32 {
    path.metadata().unwrap().mode() & 0o777
}

fn assert_serves(member: &Setup) {
    let daemon = member.start();
    runtime().block_on(async { assert_eq!(daemon.client().count().await.unwrap(), KEYS) });
    daemon.stop();
}

fn restore_and_serve(backup: &Path, member: &mut Setup, wal: &Path) {
    restore(backup, member, &["--wal-dir", str(wal)]);
    member.args.push(format!("--wal-dir={}", wal.display()));
    assert_serves(member);
}

#[test]
fn root_leaves_all_files_to_the_member() {
    needs::require!(Slow);
    for engine in persistent() {
        let (setup, _) = saved(engine.name());
        if !give_away(&setup.data) {
            return;
        }
        // The owner itself could not reach its files here.
        fs::set_permissions(setup.temp.path(), Permissions::from_mode(0o700)).unwrap();
        let home = engine.home(&setup.data).unwrap().path();
        fs::set_permissions(&home, Permissions::from_mode(0o770)).unwrap();
        let remove_locks = || {
            let locks = tree(&setup.data).into_iter().filter(|path| str(path).ends_with("lock"));
            // fjall needs the lock file that it has made.
            locks
                .filter(|path| !path.ends_with("fjall/lock"))
                .for_each(|path| fs::remove_file(path).unwrap());
        };
        let data = str(&setup.data);
        for args in [
            &["check", data][..],
            &["hashkv", data],
            &["dump-db", "list-bucket", data],
            &["dump-logs", data],
            &["defrag", "--data-dir", data],
            &["migrate", "--data-dir", data, "--target-version=3.6", "--force"],
        ] {
            remove_locks();
            done(args);
            assert_owned(&setup.data, args[0]);
            assert_eq!(mode(&home), 0o770, "{args:?}");
        }
        remove_locks();
        let mut failing = utl(&["defrag", "--data-dir", data]);
        limit_file_bytes(&mut failing, 10_000);
        assert!(!failing.output().unwrap().status.success(), "{engine:?}");
        assert_owned(&setup.data, "a failure");
    }
}

#[test]
fn root_restores_for_the_owner_of_the_directory() {
    needs::require!(Slow);
    let (_setup, backup) = saved(DEFAULT.name());
    for engine in persistent() {
        let member = Setup::new(&[]);
        fs::create_dir_all(&member.data).unwrap();
        if !give_away(&member.data) {
            return;
        }
        let wal = member.temp.path().join("wal");
        restore(&backup, &member, &["--engine", engine.name(), "--wal-dir", str(&wal)]);
        assert_owned(&member.data, "a restore");
        assert_owned(&wal, "a restore");
    }
}

#[test]
fn a_restore_fills_mount_points() {
    needs::require!(Slow);
    let (_setup, backup) = saved(DEFAULT.name());
    let mut member = Setup::new(&[]);
    let wal = member.data.join("wal");
    let (Some(_data), Some(_wal)) = (Tmpfs::mount(&member.data, 64), Tmpfs::mount(&wal, 256))
    else {
        return;
    };
    let kept = [&member.data, &wal].map(|dir| dir.join("lost+found"));
    kept.iter().for_each(|dir| fs::create_dir(dir).unwrap());
    restore_and_serve(&backup, &mut member, &wal);
    assert!(kept.iter().all(|dir| dir.exists()));
}

#[test]
fn a_restore_follows_symlinks_and_keeps_other_files() {
    needs::require!(Slow);
    let (setup, backup) = saved(DEFAULT.name());
    let at = |name| setup.temp.path().join(name);
    fs::create_dir(at("ssd")).unwrap();
    fs::write(at("ssd/notes"), "mine").unwrap();
    symlink("ssd", at("wal")).unwrap();
    symlink("not-yet", at("new")).unwrap();
    restore_and_serve(&backup, &mut Setup::on(at("new"), &[]), &at("wal"));
    assert!(at("wal").is_symlink() && at("new").is_symlink());
    assert_eq!(fs::read(at("ssd/notes")).unwrap(), b"mine");
}

#[test]
fn a_restore_takes_the_default_place_as_wal_dir() {
    needs::require!(Slow);
    let (_setup, backup) = saved(DEFAULT.name());
    let member = Setup::new(&[]);
    restore(&backup, &member, &["--wal-dir", str(&member.wal_dir())]);
    assert_serves(&member);
}

#[test]
fn a_defragmentation_replaces_the_target_of_a_symlinked_db() {
    needs::require!(Slow);
    let (setup, _) = saved("bbolt");
    let (link, target) = (setup.member_dir().join("snap/db"), setup.temp.path().join("etcd.db"));
    fs::rename(&link, &target).unwrap();
    symlink(&target, &link).unwrap();
    fs::set_permissions(&target, Permissions::from_mode(0o640)).unwrap();
    let old = target.metadata().unwrap().ino();
    done(&["defrag", "--data-dir", str(&setup.data)]);
    assert!(link.is_symlink());
    assert_ne!(target.metadata().unwrap().ino(), old);
    assert_eq!(mode(&target), 0o640);
    assert_serves(&setup);
}
