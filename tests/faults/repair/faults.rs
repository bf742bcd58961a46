//! Injects disk faults into a member's files. Files are changed in place, so a running member sees
//! the damage too.

use std::fs::{self, File};
use std::io::Read;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;

use crate::kit::rig::cluster::Member;

pub const BLOCK: usize = 4096;

/// The files below `dir`, in the order of their names.
pub fn files_in(dir: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    let mut files: Vec<_> =
        paths.flat_map(|path| if path.is_dir() { files_in(&path) } else { vec![path] }).collect();
    files.sort();
    files
}

pub fn engine_files(member: &Member) -> Vec<PathBuf> {
    let dirs = ["redb", "lmdb", "fjall", "sqlite"]
        .map(|name| member.data.join(format!("member/engine-{name}")));
    let bbolt = Some(member.data.join("member/snap/db")).filter(|path| path.exists());
    dirs.iter().flat_map(|dir| files_in(dir)).chain(bbolt).collect()
}

/// The files with this extension in `dir` itself.
pub fn named(dir: &Path, extension: &str) -> Vec<PathBuf> {
    let mut files = files_in(dir);
    files.retain(|path| {
        path.parent() == Some(dir) && path.extension().is_some_and(|it| it == extension)
    });
    files
}

pub fn wal_files(member: &Member) -> Vec<PathBuf> {
    named(&member.data.join("member/wal"), "wal")
}

/// All places of `text`. Engines keep stale copies of a page, and only they know the live one.
pub fn find(files: &[PathBuf], text: &[u8]) -> Vec<(PathBuf, usize)> {
    // Segments and journals are preallocated far beyond what the tests write.
    const SEARCHED: u64 = 16 << 20;
    let mut places = Vec::new();
    for path in files {
        let Ok(file) = File::open(path) else { continue };
        let mut bytes = Vec::new();
        file.take(SEARCHED).read_to_end(&mut bytes).unwrap();
        let used = bytes.chunks(BLOCK).enumerate().filter(|(_, block)| **block != [0; BLOCK]);
        for (n, block) in used {
            let starts = (n * BLOCK..n * BLOCK + block.len())
                .filter(|&at| bytes[at] == text[0] && bytes[at..].starts_with(text));
            places.extend(starts.map(|at| (path.clone(), at)));
        }
    }
    places
}

/// Does `fault` at each place of `text`, of which there has to be one.
pub fn at_each(files: &[PathBuf], text: &[u8], fault: impl Fn(&Path, usize)) {
    let places = find(files, text);
    assert!(!places.is_empty(), "{} is not in {files:?}", text.escape_ascii());
    places.iter().for_each(|(path, at)| fault(path, *at));
}

fn open(path: &Path) -> File {
    File::options().read(true).write(true).open(path).unwrap()
}

/// Flips the lowest bit of a byte.
pub fn flip(path: &Path, at: usize) {
    flip_bit(path, at, 0);
}

fn flip_bit(path: &Path, at: usize, bit: u8) {
    let (file, mut byte) = (open(path), [0]);
    file.read_exact_at(&mut byte, at as u64).unwrap();
    file.write_all_at(&[byte[0] ^ (1 << bit)], at as u64).unwrap();
}

/// Zeroes the block around `at`.
pub fn zero(path: &Path, at: usize) {
    let from = at / BLOCK * BLOCK;
    let zeros = vec![0; BLOCK.min(length(path) - from)];
    open(path).write_all_at(&zeros, from as u64).unwrap();
}

pub fn cut(path: &Path, at: usize) {
    open(path).set_len(at as u64).unwrap();
}

pub fn length(path: &Path) -> usize {
    fs::metadata(path).unwrap().len() as usize
}

/// Flips a bit in a small value of a filled member's engine. It is surely in the files after a
/// clean stop.
pub fn flip_value(member: &Member) {
    at_each(&engine_files(member), b"value-0150", |path, at| flip(path, at + 9));
}

/// Flips a bit in an entry of a filled member's WAL.
pub fn flip_entry(member: &Member) {
    at_each(&wal_files(member), b"value-0150", flip);
}

pub fn wipe(member: &Member) {
    fs::remove_dir_all(&member.data).unwrap();
}

/// Flips a bit in the middle of a value of 20 KB.
pub fn flip_long_value(member: &Member) {
    at_each(&engine_files(member), b"value-0100", |path, at| flip(path, at + 9000));
}

/// Flips a bit `skip` bytes into the first `value` behind `key`. Some engines store all keys of a
/// page before its values.
pub fn flip_row(member: &Member, key: &[u8], value: &[u8], skip: usize) {
    at_each(&engine_files(member), key, |path, at| {
        let mut behind = [0; BLOCK];
        let length = open(path).read_at(&mut behind, at as u64).unwrap();
        if let Some(found) = behind[..length].windows(value.len()).position(|it| it == value) {
            flip(path, at + found + skip);
        }
    });
}

pub const LEASE: i64 = 77;
pub const TTL: i64 = 4098;

/// Makes 2 s of the [`TTL`] of [`LEASE`].
pub fn flip_ttl(member: &Member) {
    let row = [0x08, LEASE as u8, 0x10, 0x82, 0x20];
    at_each(&engine_files(member), &row, |path, at| flip_bit(path, at + 4, 5));
}

/// Copies a stopped member's directory for [`roll_back`].
pub fn keep_copy(member: &Member) {
    let copy = Command::new("cp").arg("-a").arg(&member.data).arg(member.dir.join("old")).status();
    assert!(copy.unwrap().success());
}

pub fn roll_back(member: &Member) {
    wipe(member);
    fs::rename(member.dir.join("old"), &member.data).unwrap();
}

/// Lets [`fail_reads`] work from the member's next start on. Its program has to be linked
/// dynamically.
pub fn allow_read_errors(member: &mut Member) {
    static SHIM: OnceLock<Vec<u8>> = OnceLock::new();
    let path = member.dir.join("read_errors.so");
    let shim = SHIM.get_or_init(|| {
        let source =
            concat!(env!("CARGO_MANIFEST_DIR"), "/tests/faults/repair/read_errors_shim.rs");
        let flags = ["--edition=2024", "--crate-type=cdylib", "-Cstrip=symbols", source, "-o"];
        assert!(Command::new("rustc").args(flags).arg(&path).status().unwrap().success());
        fs::read(&path).unwrap()
    });
    fs::write(&path, shim).unwrap();
    member.env = vec![("LD_PRELOAD", path), ("UNREADABLE", member.dir.join("unreadable"))];
}

/// Lets all reads of this file fail with EIO, under any name.
pub fn fail_reads(member: &Member, path: &Path) {
    let dir = member.dir.join("unreadable");
    fs::create_dir_all(&dir).unwrap();
    // The link keeps a new file from getting this inode.
    fs::hard_link(path, dir.join(fs::metadata(path).unwrap().ino().to_string())).unwrap();
}

pub fn end_read_errors(member: &Member) {
    fs::remove_dir_all(member.dir.join("unreadable")).ok();
}
