//! Fuzzes every decoder of network or disk data. The inputs are a few thousand mutations of valid
//! data, and the corpus, which holds every input that has ever broken a decoder. `scripts/fuzz`
//! runs coverage-guided fuzzing to find more.
//!
//! `FUZZ_SEED` selects other mutations, and `FUZZ_ROUNDS` runs more of them. The current input is
//! always written to a file whose path the test prints, so it survives even a crash of the process.
//! `FUZZ_INPUT=<file>` runs only that input. After fixing the bug, add the input to `corpus/`.

mod mutate;
mod targets;

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::Duration;

use mutate::mutated;
use seeded::Random;

/// The time after which a run counts as an endless loop. Every run should take only milliseconds.
const HANG: Duration = Duration::from_secs(60);

macro_rules! targets {
    ($($name:ident $rounds:literal),* $(,)?) => {
        /// All names, as in `corpus/` and `cargo-fuzz.toml`.
        const NAMES: &[&str] = &[$(stringify!($name)),*];

        $(
            #[test]
            fn $name() {
                run(stringify!($name), targets::$name, $rounds);
            }
        )*
    };
}

// With as many mutations as take less than a second.
targets! {
    apply 1000,
    backup_frames 1000,
    backup_time 1000,
    bbolt 1000,
    bbolt_checksums 100,
    bbolt_engine 100,
    certificate 1000,
    chain 1000,
    command_line 300,
    compressed_row 1000,
    config_file 1000,
    config_words 1000,
    ctl_line 1000,
    dns_config 1000,
    dump 1000,
    failpoint_request 1000,
    fjall_journal 200,
    fjall_mark 1000,
    grpc_frames 1000,
    grpc_response 1000,
    grpc_timeout 1000,
    head_last 1000,
    http2 1000,
    install 1000,
    json 1000,
    kubernetes 200,
    limits_file 1000,
    lmdb_head 1000,
    metrics_page 1000,
    peer_response 1000,
    peer_snapshot 1000,
    peer_stream 1000,
    progress_ledger 1000,
    raft 1000,
    redb_pointer 30,
    row_checksums 1000,
    rows 1000,
    saved_index 1000,
    snap 1000,
    token 1000,
    txn_outline 3000,
    v2_request 1000,
    v2_store 1000,
    wal 1000,
    wal_crash 1000,
    wal_records 1000,
}

#[test]
fn all_are_fuzzed() {
    let manifest = fs::read_to_string(home().join("cargo-fuzz.toml")).unwrap();
    let fuzzed = manifest.lines().filter_map(|line| line.strip_prefix("path = \"bins/"));
    let fuzzed: Vec<&str> = fuzzed.filter_map(|file| file.strip_suffix(".rs\"")).collect();
    assert_eq!(fuzzed, NAMES);
}

fn home() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/faults/fuzz")
}

fn setting(name: &str) -> Option<String> {
    std::env::var(name).ok()
}

fn run(name: &str, target: fn(&[u8]), rounds: usize) {
    let number = |name, default| setting(name).map_or(default, |text| text.parse().unwrap());
    let (seed, rounds) = (number("FUZZ_SEED", 1), number("FUZZ_ROUNDS", rounds as u64));
    let corpus: Vec<Vec<u8>> = match setting("FUZZ_INPUT") {
        Some(file) => vec![fs::read(file).unwrap()],
        None => corpus(name),
    };
    let mutations = if setting("FUZZ_INPUT").is_some() { 0 } else { rounds };
    let at_hand = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("fuzz-{name}"));
    println!("FUZZ_SEED={seed}; the input at hand is in {}", at_hand.display());

    let (done, progress) = channel();
    // Kept open: ext4 waits for the disk whenever a file is closed that was written anew.
    let file = File::create(&at_hand).unwrap();
    let work = std::thread::Builder::new().name(name.to_owned()).spawn(move || {
        let mut random = Random::new(seed);
        let mutations = (0..mutations).map(|_| mutated(&corpus, &mut random));
        for input in corpus.iter().cloned().chain(mutations) {
            file.set_len(0).unwrap();
            file.write_all_at(&input, 0).unwrap();
            target(&input);
            done.send(()).expect("somebody waits");
        }
    });
    loop {
        match progress.recv_timeout(HANG) {
            Ok(()) => {}
            Err(RecvTimeoutError::Disconnected) => break,
            Err(RecvTimeoutError::Timeout) => panic!("no end after {HANG:?}"),
        }
    }
    work.unwrap().join().expect("the decoder bears its input");
    fs::remove_file(at_hand).unwrap();
}

/// The inputs of a target, in the order of their names.
fn corpus(name: &str) -> Vec<Vec<u8>> {
    let dir = home().join("corpus").join(name);
    let files = fs::read_dir(&dir).unwrap_or_else(|error| panic!("{}: {error}", dir.display()));
    let mut files: Vec<PathBuf> = files.map(|file| file.unwrap().path()).collect();
    files.sort();
    assert!(!files.is_empty(), "{} is empty", dir.display());
    files.iter().map(|file| fs::read(file).unwrap()).collect()
}
