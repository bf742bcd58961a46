//! A server that does no work. It shows what this machine, its disk and the load itself take for a put. No code of Quorate runs.
//!
//! It receives each request, writes as many bytes to a log, syncs the log, and answers. Later it writes as many bytes to a
//! second file, as an engine has to. It decodes, copies and indexes nothing. A single client's put stays on a single thread.
//!
//! `limits DIRECTORY` prints its port, and serves until it is ended. `scripts/bench-etcd limits` compiles this file alone, and
//! loads it by turns with both servers.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::sync::{Arc, Condvar, Mutex};
use std::thread;

/// The flag that lets writes pass the page cache.
const O_DIRECT: i32 = if cfg!(target_arch = "aarch64") { 0o200_000 } else { 0o40_000 };

const BLOCK: u64 = 4096;

/// The longest write, and the length of each write to the second file.
const PIECE: u64 = 1 << 20;

/// The second file may lag by so many pieces.
const LAG_PIECES: usize = 32;

/// So much of the log is written before the first request. A sync is quickest there, and short puts do not get further.
const FILLED: u64 = 64 << 20;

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

fn main() -> io::Result<()> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let Some(dir) = std::env::args().nth(1).filter(|dir| !dir.starts_with('-')) else {
        return answers_a_put(&listener);
    };
    let log = Log::create(Path::new(&dir), FILLED)?;
    println!("{}", listener.local_addr()?.port());
    loop {
        let (log, (socket, _)) = (log.clone(), listener.accept()?);
        thread::spawn(move || serve(&socket, &log));
    }
}

/// `cargo test` and `cargo bench` only want to see that it runs.
fn answers_a_put(listener: &TcpListener) -> io::Result<()> {
    let mut client = TcpStream::connect(listener.local_addr()?)?;
    let (log, (socket, _)) = (Log::create(&std::env::temp_dir(), 0)?, listener.accept()?);
    let (mut put, mut expected, mut answer) = (PREFACE.to_vec(), Vec::new(), Vec::new());
    frame(&mut put, DATA, END, 1, &[0; 300]);
    client.write_all(&put)?;
    client.shutdown(std::net::Shutdown::Write)?;
    serve(&socket, &log)?;
    drop(socket);
    client.read_to_end(&mut answer)?;
    reply(&mut expected, 1);
    assert!(answer.ends_with(&expected));
    assert_eq!(log.ends.lock().expect("no thread panics").synced, 300);
    Ok(())
}

/// A file without a name that is written past the page cache.
struct Uncached {
    file: File,
    memory: Vec<u8>,
}

impl Uncached {
    fn create(dir: &Path) -> io::Result<Self> {
        let path = dir.join(format!("quorate-limits-{}", std::process::id()));
        File::create(&path)?.set_len(1 << 36)?;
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
}

#[derive(Default)]
struct Ends {
    received: u64,
    synced: u64,
    is_syncing: bool,
}

struct Log {
    file: Uncached,
    ends: Mutex<Ends>,
    has_synced: Condvar,
    /// The places of the pieces that the second file is to get.
    engine: SyncSender<u64>,
}

impl Log {
    fn create(dir: &Path, filled: u64) -> io::Result<Arc<Self>> {
        let (file, second) = (Uncached::create(dir)?, Uncached::create(dir)?);
        file.write(0, filled)?;
        file.file.sync_all()?;
        let (engine, pieces) = sync_channel(LAG_PIECES);
        thread::spawn(move || pieces.iter().try_for_each(|at| second.write(at, at + PIECE)));
        Ok(Arc::new(Log { file, ends: Mutex::default(), has_synced: Condvar::new(), engine }))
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
        self.file.write(from, to)?;
        self.file.file.sync_data()?;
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

/// A response of gRPC that has nothing but an empty header.
fn reply(out: &mut Vec<u8>, stream: u32) {
    frame(out, HEADERS, END_HEADERS, stream, b"\x88\x0f\x10\x10application/grpc");
    frame(out, DATA, 0, stream, &[0, 0, 0, 0, 2, 0x0a, 0]);
    frame(out, HEADERS, END_HEADERS | END, stream, b"\x00\x0bgrpc-status\x010");
}

/// Answers each call of a connection as a put.
fn serve(mut socket: &TcpStream, log: &Log) -> io::Result<()> {
    socket.set_nodelay(true)?;
    let mut input = BufReader::with_capacity(PIECE as usize, socket);
    input.read_exact(&mut [0; PREFACE.len()])?;
    let mut out = Vec::new();
    // No window holds a client back, and a frame may have a whole request.
    frame(&mut out, SETTINGS, 0, 0, &[0, 4, 0x40, 0, 0, 0, 0, 5, 0, 0x10, 0, 0]);
    frame(&mut out, WINDOW_UPDATE, 0, 0, &(1u32 << 30).to_be_bytes());
    // The bytes of requests since the last sync and since the window last grew, and whether a request has ended.
    let (mut unsynced, mut taken, mut has_request) = (0, 0, false);
    loop {
        if input.buffer().is_empty() {
            if std::mem::take(&mut has_request) {
                log.append(std::mem::take(&mut unsynced))?;
            }
            if taken >= 1 << 28 {
                frame(&mut out, WINDOW_UPDATE, 0, 0, &u32::to_be_bytes(std::mem::take(&mut taken)));
            }
            socket.write_all(&out)?;
            out.clear();
            if input.fill_buf()?.is_empty() {
                return Ok(());
            }
        }
        let mut head = [0; 9];
        input.read_exact(&mut head)?;
        let [a, b, c, kind, flags, stream @ ..] = head;
        let (length, ends) = (u32::from_be_bytes([0, a, b, c]), flags & END != 0);
        if kind == PING && !ends {
            let mut content = [0; 8];
            input.read_exact(&mut content)?;
            frame(&mut out, PING, END, 0, &content);
            continue;
        }
        skip(&mut input, length as usize)?;
        if kind == DATA {
            (unsynced, taken) = (unsynced + u64::from(length), taken + length);
        }
        match kind {
            DATA if ends => {
                reply(&mut out, u32::from_be_bytes(stream));
                has_request = true;
            }
            SETTINGS if !ends => frame(&mut out, SETTINGS, END, 0, &[]),
            _ => {}
        }
    }
}

fn skip(input: &mut impl BufRead, mut bytes: usize) -> io::Result<()> {
    while bytes > 0 {
        let part = input.fill_buf()?.len().min(bytes);
        if part == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        input.consume(part);
        bytes -= part;
    }
    Ok(())
}
