//! What this machine takes for the sockets, wake-ups and syncs of a request, without any other work. No code of Quorate runs.
//!
//! `scripts/bench-etcd limits` compiles this file alone, and puts its figures beside those of the servers. Each line has a
//! name, the median and the 99th percentile of a request, and the processor time of its client, all in microseconds.

use std::fs::{self, File};
use std::io::{PipeReader, PipeWriter, Read, Write, pipe};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

/// The flag that lets writes pass the page cache.
const O_DIRECT: i32 = if cfg!(target_arch = "aarch64") { 0o200_000 } else { 0o40_000 };

const BLOCK: usize = 4096;

/// The values of 100 clients.
const LONG_GROUP: usize = 100 * (64 << 10);

fn main() {
    // `limits SECONDS NAME` measures a request. `cargo test` only wants to see that they run.
    let (seconds, only) = (std::env::args().nth(1), std::env::args().nth(2));
    let time = Duration::from_secs(match seconds.as_deref() {
        Some("--bench") => 2,
        given => given.and_then(|given| given.parse().ok()).unwrap_or(0),
    });
    let path = std::env::temp_dir().join(format!("quorate-limits-{}", std::process::id()));
    let log = Log::create(&path);
    let is_wanted = |name: &str| only.as_ref().is_none_or(|only| only == name);
    if is_wanted("keep-alive") {
        served("keep-alive", time, || {});
    }
    if is_wanted("put") {
        put(time, &log);
    }
    if is_wanted("long-put") {
        long_puts(time, &log);
    }
}

/// A file that is written as the log of a member is.
struct Log {
    file: File,
    memory: Vec<u8>,
}

impl Log {
    fn create(path: &Path) -> Self {
        fs::write(path, [0; BLOCK]).expect("room for a file");
        let open = |flags| File::options().write(true).custom_flags(flags).open(path);
        let file = open(O_DIRECT).or_else(|_| open(0)).expect("the file was just made");
        fs::remove_file(path).expect("the file was just made");
        file.sync_all().expect("a disk that works");
        Log { file, memory: vec![1; LONG_GROUP + BLOCK] }
    }

    fn sync(&self, at: u64, length: usize) {
        let start = self.memory.as_ptr().addr().wrapping_neg() % BLOCK;
        let written = self.file.write_all_at(&self.memory[start..start + length], at);
        written.and_then(|()| self.file.sync_data()).expect("a disk that works");
    }
}

/// A request passes the threads of a put: transport, raft, log, raft, applier, transport.
fn put(time: Duration, log: &Log) {
    let [raft, wal, applier, transport] = [(); 4].map(|()| Mailbox::new());
    thread::scope(|scope| {
        scope.spawn(|| {
            while raft.pass_to(&wal, || {}) && raft.pass_to(&applier, || {}) {}
            applier.send(false);
        });
        scope.spawn(|| while wal.pass_to(&raft, || log.sync(0, BLOCK)) {});
        scope.spawn(|| while applier.pass_to(&transport, || {}) {});
        served("put", time, || {
            raft.send(true);
            transport.receive();
        });
        raft.send(false);
    });
}

/// Wakes a thread. Each message says whether the thread goes on.
struct Mailbox(PipeReader, PipeWriter);

impl Mailbox {
    fn new() -> Self {
        let (reader, writer) = pipe().expect("room for a pipe");
        Mailbox(reader, writer)
    }

    fn send(&self, goes_on: bool) {
        (&self.1).write_all(&[goes_on.into()]).expect("both ends are open");
    }

    fn receive(&self) -> bool {
        let mut byte = [0];
        (&self.0).read_exact(&mut byte).expect("both ends are open");
        byte != [0]
    }

    /// Waits for a message, does `work`, and passes the message on.
    fn pass_to(&self, next: &Mailbox, work: impl Fn()) -> bool {
        let goes_on = self.receive();
        work();
        next.send(goes_on);
        goes_on
    }
}

/// The time in which the disk takes a value of each of 100 clients, once for the log and once for the engine. Under a steady
/// load, each client waits as long on average. Both are written over earlier bytes, which is quickest.
fn long_puts(time: Duration, log: &Log) {
    let both = || [0, LONG_GROUP as u64].into_iter().for_each(|at| log.sync(at, LONG_GROUP));
    both();
    measure("long-put", time, both);
}

/// A single client sends a byte over TCP, and a thread sends it back after `work`.
fn served(name: &str, time: Duration, work: impl Fn() + Send) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let mut client = listener.local_addr().and_then(TcpStream::connect).expect("a connection");
    let (mut server, _) = listener.accept().expect("a connection");
    thread::scope(|scope| {
        scope.spawn(move || {
            while server.read_exact(&mut [0]).is_ok() {
                work();
                server.write_all(&[0]).expect("the client waits");
            }
        });
        measure(name, time, move || {
            client.write_all(&[0]).and_then(|()| client.read_exact(&mut [0])).expect("an answer");
        });
    });
}

/// Repeats `request` for this time, at least once, and prints its line.
fn measure(name: &str, time: Duration, mut request: impl FnMut()) {
    let (begun, used) = (Instant::now(), processor_ns());
    let mut took = Vec::new();
    while took.is_empty() || begun.elapsed() < time {
        let sent = Instant::now();
        request();
        took.push(sent.elapsed().as_micros());
    }
    took.sort_unstable();
    let own = (processor_ns() - used) / took.len() / 1000;
    println!("{name} {} {} {own}", took[took.len() / 2], took[took.len() * 99 / 100]);
}

/// The processor time of this thread; 0 where Linux does not count it.
fn processor_ns() -> usize {
    let counts = fs::read_to_string("/proc/thread-self/schedstat").unwrap_or_default();
    counts.split(' ').next().and_then(|ns| ns.parse().ok()).unwrap_or(0)
}
