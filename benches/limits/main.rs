//! A server that does no work. It shows what this machine, its disk and the load itself take for a put. No code of Quorate runs.
//!
//! It receives each request, writes as many bytes to a log, syncs the log, and answers. Later it writes as many bytes to
//! another file, as an engine has to. It decodes, copies and indexes nothing. A single client's put stays on a single thread.
//! A request about a lease gets a fixed answer at once. Watchers get an event of each short put, after its sync.
//!
//! `limits --serve DIRECTORY` prints its port, and serves until it is ended. `scripts/bench-etcd limits` compiles this program
//! alone, and loads it by turns with both servers.

mod frames;
mod log;
mod watchers;

use std::collections::HashSet;
use std::io::{self, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::thread;

use frames::{DATA, END, PING, PREFACE, SETTINGS, WINDOW_UPDATE, frame, head, reply};
use log::{Log, PIECE, SEGMENT};
use watchers::{Watchers, send, short_put};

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
    let watchers = Arc::new(Mutex::default());
    loop {
        let (log, watchers, (socket, _)) = (log.clone(), watchers.clone(), listener.accept()?);
        thread::spawn(move || serve(&socket, &watchers, &log));
    }
}

/// `cargo test` and `cargo bench` only want to see that it runs.
fn answers_calls(listener: &TcpListener) -> io::Result<()> {
    let mut client = TcpStream::connect(listener.local_addr()?)?;
    let (log, (socket, _)) = (Log::create(&std::env::temp_dir(), 0)?, listener.accept()?);
    let (mut calls, mut expected, mut answer) = (PREFACE.to_vec(), Vec::new(), Vec::new());
    let put = b"\0\0\0\0\x0a\x0a\x01k\x12\x05value";
    for _watcher in 0..2 {
        frame(&mut calls, DATA, 0, 5, b"\0\0\0\0\x05\x0a\x03\x0a\x01k");
    }
    frame(&mut calls, DATA, END, 1, put);
    for _keep_alive in 0..2 {
        frame(&mut calls, DATA, 0, 3, &[0, 0, 0, 0, 2, NUMBER_FIRST, 1]);
    }
    client.write_all(&calls)?;
    client.shutdown(std::net::Shutdown::Write)?;
    serve(&socket, &Mutex::default(), &log)?;
    socket.shutdown(std::net::Shutdown::Write)?;
    client.read_to_end(&mut answer)?;
    reply(&mut expected, 1, EMPTY);
    head(&mut expected, 3);
    frame(&mut expected, DATA, 0, 3, LEASE);
    frame(&mut expected, DATA, 0, 3, LEASE);
    assert!(answer.ends_with(&expected));
    assert_eq!(answer.windows(5).filter(|bytes| bytes == b"value").count(), 2, "events");
    assert_eq!(log.synced(), put.len() as u64);
    Ok(())
}

/// Answers the calls of a connection.
fn serve(mut socket: &TcpStream, watchers: &Mutex<Watchers>, log: &Log) -> io::Result<()> {
    socket.set_nodelay(true)?;
    let outlet = Arc::new(Mutex::new(socket.try_clone()?));
    let watchers = || watchers.lock().expect("no thread panics");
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
        send(&outlet, &out)?;
        out.clear();
        let read = socket.read(&mut input[begun..])?;
        if read == 0 {
            return Ok(());
        }
        let (end, mut has_request) = (begun + read, false);
        let (mut rest, mut puts) = (&input[..end], Vec::new());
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
                // The request for a watcher begins with a message, and this with a key.
                (DATA, false) if matches!(content, [0, 0, 0, 0, _, 0x0a, _, 0x0a, ..]) => {
                    watchers().add(&outlet, stream, &mut out);
                }
                (DATA, ends) => {
                    unsynced += u64::from(length);
                    if ends {
                        reply(&mut out, stream, EMPTY);
                        has_request = true;
                        puts.extend(short_put(content));
                    }
                }
                (SETTINGS, false) => frame(&mut out, SETTINGS, END, 0, &[]),
                (PING, false) => frame(&mut out, PING, END, 0, content),
                _ => {}
            }
        }
        if has_request {
            log.append(std::mem::take(&mut unsynced))?;
        }
        for (key, value) in puts {
            watchers().tell(key, value);
        }
        begun = rest.len();
        input.copy_within(end - begun..end, 0);
        if taken >= 1 << 28 {
            frame(&mut out, WINDOW_UPDATE, 0, 0, &u32::to_be_bytes(std::mem::take(&mut taken)));
        }
    }
}
