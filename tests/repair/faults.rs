//! What a bad disk does to a member's files. Files are changed in place, so a running member sees it too.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use crate::rig::cluster::Member;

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
    let dirs =
        ["redb", "lmdb", "fjall"].map(|name| member.data.join(format!("member/engine-{name}")));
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
    use std::io::Read;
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
    let (file, mut byte) = (open(path), [0]);
    file.read_exact_at(&mut byte, at as u64).unwrap();
    file.write_all_at(&[byte[0] ^ 1], at as u64).unwrap();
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

/// Flips a bit in a small value of a filled member's engine. It is surely in the files after a clean stop.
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
