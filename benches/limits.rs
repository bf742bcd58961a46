//! A server that does no work. It shows what this machine, its disk and the load itself take for a put. No code of Quorate runs.
//!
//! It receives each request, writes as many bytes to a log, syncs the log, and answers. Later it writes as many bytes to
//! another file, as an engine has to. It decodes, copies and indexes nothing. A single client's put stays on a single thread.
//! A request about a lease gets a fixed answer at once.
//!
//! `limits --serve DIRECTORY` prints its port, and serves until it is ended. With `--actors`, each put also passes as many
//! threads as in a member. `scripts/bench-etcd limits` compiles this file alone, and loads it by turns with both servers.

use std::collections::HashSet;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::sync::mpsc::{SyncSender, channel, sync_channel};
use std::sync::{Arc, Condvar, Mutex};
use std::thread;

/// The flag that lets writes pass the page cache.
const O_DIRECT: i32 = if cfg!(target_arch = "aarch64") { 0o200_000 } else { 0o40_000 };

const BLOCK: u64 = 4096;

/// The longest write, and the length of each write to the engine's file.
const PIECE: u64 = 1 << 20;

/// The engine's file may lag by so many pieces.
const LAG_PIECES: usize = 32;

/// Short syncs go round and round in a file of this length, because a sync is quickest over earlier bytes. Other files are
/// allocated in such steps.
const SEGMENT: u64 = 64 << 20;

/// A longer sync goes to new space. etcd's log needs zeros behind its end, and to write them would take longer.
const SHORT_MAX: u64 = 256 << 10;

/// What an HTTP/2 client sends first.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const WINDOW_UPDATE: u8 = 8;
/// The flag of a stream's last frame. Of settings and pings, it marks the answer.
const END: u8 = 1;
const END_HEADERS: u8 = 4;

/// The first byte of a message that begins with a number. Requests about leases do, and puts do not.
const NUMBER_FIRST: u8 = 0x08;
/// A response that has nothing but an empty header, behind its prefix.
const EMPTY: &[u8] = &[0, 0, 0, 0, 2, 0x0a, 0];
/// The same with the lease 1, which has 60 seconds left.
const LEASE: &[u8] = &[0, 0, 0, 0, 6, 0x0a, 0, 0x10, 1, 0x18, 60];

fn main() -> io::Result<()> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    // `cargo test` passes on the name of a test, which is no directory.
    let Some(dir) = std::env::args().skip_while(|word| word != "--serve").nth(1) else {
        return answers_calls(&listener);
    };
    let log = Log::create(Path::new(&dir), SEGMENT)?;
    println!("{}", listener.local_addr()?.port());
    let has_actors = std::env::args().any(|word| word == "--actors");
    loop {
        let (log, (socket, _)) = (log.clone(), listener.accept()?);
        thread::spawn(move || match has_actors {
            true => serve(&socket, &through_actors(log)),
            false => serve(&socket, &|bytes| log.append(bytes)),
        });
    }
}

/// Appends on the way that a put takes in a member: to raft, to the log, back to raft, and through the applier to the caller.
/// These threads do nothing but pass it on.
fn through_actors(log: Arc<Log>) -> impl Fn(u64) -> io::Result<()> {
    enum ToRaft {
        Propose(u64),
        Persisted(io::Result<()>),
    }
    let ((to_raft, raft), (to_wal, wal)) = (channel(), channel());
    let ((to_applier, applier), (to_caller, caller)) = (channel(), channel());
    thread::spawn(move || {
        raft.iter().all(|message| match message {
            ToRaft::Propose(bytes) => to_wal.send(bytes).is_ok(),
            ToRaft::Persisted(result) => to_applier.send(result).is_ok(),
        })
    });
    let back = to_raft.clone();
    thread::spawn(move || {
        wal.iter().all(|bytes| back.send(ToRaft::Persisted(log.append(bytes))).is_ok())
    });
    thread::spawn(move || applier.iter().all(|result| to_caller.send(result).is_ok()));
    move |bytes| {
        to_raft.send(ToRaft::Propose(bytes)).expect("no thread panics");
        caller.recv().expect("no thread panics")
    }
}

/// `cargo test` and `cargo bench` only want to see that it runs.
fn answers_calls(listener: &TcpListener) -> io::Result<()> {
    let mut client = TcpStream::connect(listener.local_addr()?)?;
    let (log, (socket, _)) = (Log::create(&std::env::temp_dir(), 0)?, listener.accept()?);
    let (mut calls, mut expected, mut answer) = (PREFACE.to_vec(), Vec::new(), Vec::new());
    frame(&mut calls, DATA, END, 1, &[0; 300]);
    for _keep_alive in 0..2 {
        frame(&mut calls, DATA, 0, 3, &[0, 0, 0, 0, 2, NUMBER_FIRST, 1]);
    }
    client.write_all(&calls)?;
    client.shutdown(std::net::Shutdown::Write)?;
    serve(&socket, &through_actors(log.clone()))?;
    drop(socket);
    client.read_to_end(&mut answer)?;
    reply(&mut expected, 1, EMPTY);
    head(&mut expected, 3);
    frame(&mut expected, DATA, 0, 3, LEASE);
    frame(&mut expected, DATA, 0, 3, LEASE);
    assert!(answer.ends_with(&expected));
    assert_eq!(log.ends.lock().expect("no thread panics").synced, 300);
    Ok(())
}

unsafe extern "C" {
    safe fn posix_fallocate(file: i32, from: i64, length: i64) -> i32;
}

/// A file without a name that is written past the page cache.
struct Uncached {
    file: File,
    memory: Vec<u8>,
}

impl Uncached {
    fn create(dir: &Path) -> io::Result<Self> {
        let path = dir.join(format!("quorate-limits-{}", std::process::id()));
        File::create(&path)?;
        let open = |flags| File::options().write(true).custom_flags(flags).open(&path);
        let file = open(O_DIRECT).or_else(|_| open(0))?;
        fs::remove_file(path)?;
        Ok(Uncached { file, memory: vec![1; (PIECE + BLOCK) as usize] })
    }

    /// Writes the blocks that have the bytes `from..to`.
    fn write(&self, from: u64, to: u64) -> io::Result<()> {
        let blocks = &self.memory[self.memory.as_ptr().addr().wrapping_neg() % BLOCK as usize..];
        let (from, to) = (from - from % BLOCK, to.next_multiple_of(BLOCK));
        let piece = |at| self.file.write_all_at(&blocks[..PIECE.min(to - at) as usize], at);
        (from..to).step_by(PIECE as usize).try_for_each(piece)
    }

    /// The same in new space.
    fn extend(&self, from: u64, to: u64) -> io::Result<()> {
        let allocated = self.file.metadata()?.len();
        if allocated < to {
            // Without it, the write finds its own space.
            posix_fallocate(self.file.as_raw_fd(), allocated as i64, SEGMENT as i64);
        }
        self.write(from, to)
    }
}

#[derive(Default)]
struct Ends {
    received: u64,
    synced: u64,
    is_syncing: bool,
}

struct Log {
    /// The file for short syncs, and that for long ones.
    files: [Uncached; 2],
    ends: Mutex<Ends>,
    has_synced: Condvar,
    /// The places of the pieces that the engine's file is to get.
    engine: SyncSender<u64>,
}

impl Log {
    /// So many bytes of the file for short syncs are written at once.
    fn create(dir: &Path, filled: u64) -> io::Result<Arc<Self>> {
        let (files, second) =
            ([Uncached::create(dir)?, Uncached::create(dir)?], Uncached::create(dir)?);
        files[0].write(0, filled)?;
        files[0].file.sync_all()?;
        let (engine, pieces) = sync_channel(LAG_PIECES);
        thread::spawn(move || pieces.iter().try_for_each(|at| second.extend(at, at + PIECE)));
        Ok(Arc::new(Log { files, ends: Mutex::default(), has_synced: Condvar::new(), engine }))
    }

    fn sync(&self, from: u64, to: u64) -> io::Result<()> {
        let [short, long] = &self.files;
        if to - from > SHORT_MAX {
            return long.extend(from, to).and_then(|()| long.file.sync_data());
        }
        let at = from % (SEGMENT - SHORT_MAX);
        short.write(at, at + to - from).and_then(|()| short.file.sync_data())
    }

    /// Waits until so many more bytes are on disk. Callers that come during a sync share the next.
    fn append(&self, bytes: u64) -> io::Result<()> {
        let mut ends = self.ends.lock().expect("no thread panics");
        ends.received += bytes;
        let own = ends.received;
        let waits = |ends: &mut Ends| ends.is_syncing && ends.synced < own;
        let mut ends = self.has_synced.wait_while(ends, waits).expect("no thread panics");
        if ends.synced >= own {
            return Ok(());
        }
        let (from, to) = (ends.synced, ends.received);
        ends.is_syncing = true;
        drop(ends);
        self.sync(from, to)?;
        for piece in from / PIECE..to / PIECE {
            self.engine.send(piece * PIECE).map_err(io::Error::other)?;
        }
        let mut ends = self.ends.lock().expect("no thread panics");
        (ends.synced, ends.is_syncing) = (to, false);
        self.has_synced.notify_all();
        Ok(())
    }
}

fn frame(out: &mut Vec<u8>, kind: u8, flags: u8, stream: u32, content: &[u8]) {
    out.extend(&(content.len() as u32).to_be_bytes()[1..]);
    out.extend([kind, flags]);
    out.extend(stream.to_be_bytes());
    out.extend(content);
}

/// What comes before the first response of a call.
fn head(out: &mut Vec<u8>, stream: u32) {
    frame(out, HEADERS, END_HEADERS, stream, b"\x88\x0f\x10\x10application/grpc");
}

/// The whole answer to a call with a single response.
fn reply(out: &mut Vec<u8>, stream: u32, response: &[u8]) {
    head(out, stream);
    frame(out, DATA, 0, stream, response);
    frame(out, HEADERS, END_HEADERS | END, stream, b"\x00\x0bgrpc-status\x010");
}

/// Answers the calls of a connection. `append` waits until so many more bytes are on disk.
fn serve(mut socket: &TcpStream, append: &dyn Fn(u64) -> io::Result<()>) -> io::Result<()> {
    socket.set_nodelay(true)?;
    socket.read_exact(&mut [0; PREFACE.len()])?;
    let (mut input, mut begun, mut out) = (vec![0; 8 * PIECE as usize], 0, Vec::new());
    // No window holds a client back, and a frame may have a whole request.
    frame(&mut out, SETTINGS, 0, 0, &[0, 4, 0x40, 0, 0, 0, 0, 5, 0, 0x10, 0, 0]);
    frame(&mut out, WINDOW_UPDATE, 0, 0, &(1u32 << 30).to_be_bytes());
    // The bytes of requests since the last sync, and since the window last grew.
    let (mut unsynced, mut taken) = (0, 0);
    // The streams of keep-alives that have had a response.
    let mut answered = HashSet::new();
    loop {
        socket.write_all(&out)?;
        out.clear();
        let read = socket.read(&mut input[begun..])?;
        if read == 0 {
            return Ok(());
        }
        let (end, mut has_request) = (begun + read, false);
        let mut rest = &input[..end];
        while let Some((&[a, b, c, kind, flags, ref stream @ ..], behind)) =
            rest.split_first_chunk::<9>()
            && let length = u32::from_be_bytes([0, a, b, c])
            && let Some((content, behind)) = behind.split_at_checked(length as usize)
        {
            rest = behind;
            let stream = u32::from_be_bytes(*stream);
            let is_of_lease = matches!(content, [0, 0, 0, 0, _, NUMBER_FIRST, ..]);
            if kind == DATA {
                taken += length;
            }
            match (kind, flags & END != 0) {
                (DATA, true) if is_of_lease => reply(&mut out, stream, LEASE),
                (DATA, false) if is_of_lease => {
                    if answered.insert(stream) {
                        head(&mut out, stream);
                    }
                    frame(&mut out, DATA, 0, stream, LEASE);
                }
                (DATA, ends) => {
                    unsynced += u64::from(length);
                    if ends {
                        reply(&mut out, stream, EMPTY);
                        has_request = true;
                    }
                }
                (SETTINGS, false) => frame(&mut out, SETTINGS, END, 0, &[]),
                (PING, false) => frame(&mut out, PING, END, 0, content),
                _ => {}
            }
        }
        begun = rest.len();
        input.copy_within(end - begun..end, 0);
        if has_request {
            append(std::mem::take(&mut unsynced))?;
        }
        if taken >= 1 << 28 {
            frame(&mut out, WINDOW_UPDATE, 0, 0, &u32::to_be_bytes(std::mem::take(&mut taken)));
        }
    }
}
