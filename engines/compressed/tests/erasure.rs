//! After a delete and a reclaim, no piece of a deleted value is left in the engine's files.

use std::collections::HashSet;
use std::fs;

use super::*;

const SECRET: u64 = 1;
const PUBLIC: u64 = 2;
const PIECE_BYTES: usize = 8;

/// Whether a file has a piece of a phrase. A dictionary has its pieces verbatim, and so has a
/// frame, since the phrases are random bytes.
fn has_piece(dir: &Path, kind: u64) -> bool {
    let phrases = Vec::from_iter((0..PHRASES).map(|n| phrase(kind, n)));
    let pieces: HashSet<&[u8]> = phrases.iter().flat_map(|it| it.windows(PIECE_BYTES)).collect();
    fs::read_dir(dir).unwrap().any(|file| {
        let bytes = fs::read(file.unwrap().path()).unwrap();
        // Most of a file is zeros.
        bytes.windows(PIECE_BYTES).any(|piece| piece != [0; PIECE_BYTES] && pieces.contains(piece))
    })
}

fn nothing_is_left(open: fn(&Path, Settings) -> Compressed) {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path(), ON);
    // Rows that stay need the dictionary that has learned the secret, and a sample has more of it.
    for first in [0, 80, 160] {
        put_objects(&engine, PUBLIC, 1000 + first..1040 + first);
        put_objects(&engine, SECRET, first..first + 40);
    }
    put_objects(&engine, SECRET, 200..350);
    delete(&engine, 0..350);
    engine.inner.reclaim().unwrap();
    assert!(has_piece(dir.path(), SECRET), "a copy of the rows alone keeps the dictionary");

    let kept = rows(&engine, Table::Key);
    engine.reclaim().unwrap();
    assert!(!has_piece(dir.path(), SECRET) && has_piece(dir.path(), PUBLIC));
    assert!(rows(&engine, Table::Key) == kept);

    let last_id = catalog(&engine).last_id;
    put_objects(&engine, PUBLIC + 1, 2000..2400);
    assert!(catalog(&engine).last_id > last_id);
    drop(engine);
    assert!(!has_piece(dir.path(), SECRET), "a later dictionary has learned it from an old sample");
}

#[test]
fn nothing_is_left_in_redb() {
    nothing_is_left(over_redb);
}

#[test]
fn nothing_is_left_in_lmdb() {
    nothing_is_left(over_lmdb);
}
