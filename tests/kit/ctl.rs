//! Runs etcdctl against a member, either to completion or in the background until the test stops
//! it.

use std::collections::VecDeque;
use std::io::{BufRead, BufReader, Read};
use std::path::Path;
use std::process::{Command, Output, Stdio};
use std::sync::mpsc::{Receiver, channel};

use nix::sys::signal::Signal;

use crate::kit::Process;
use crate::kit::deadlines::{ATTEMPT, ctl_timeouts};
use crate::kit::server::{Kind, Member, TIMEOUT};

pub use launcher::run;

/// `etcdctl args` against a member whose endpoint is written as `endpoint`.
pub fn etcdctl(member: &Member, endpoint: &str, args: &[&str]) -> Command {
    let mut command = Command::new(crate::kit::tools::etcdctl());
    // Settings of the surroundings would name another server.
    for (name, _) in std::env::vars_os() {
        if name.to_string_lossy().starts_with("ETCDCTL_") {
            command.env_remove(name);
        }
    }
    command.env("ETCDCTL_API", "3").args(["--endpoints", endpoint]);
    command.args(ctl_timeouts()).args(args);
    command.current_dir(member.scratch());
    command
}

/// The followed etcd on a snapshot that its etcdutl has restored. Without them, Quorate does both.
pub async fn restore(snapshot: &Path) -> Member {
    let (kind, etcdutl) = match Kind::etcd() {
        Some(etcd) => (etcd, etcd.program().with_file_name("etcdutl")),
        None => (Kind::Redb, crate::kit::tools::own("etcdutl")),
    };
    let dir = tempfile::tempdir().unwrap();
    let data_dir = dir.path().join("data");
    let mut command = Command::new(etcdutl);
    command.args(["snapshot", "restore"]).arg(snapshot).arg("--data-dir").arg(&data_dir);
    let output = run(command, "");
    assert!(output.status.success(), "{kind:?} does not restore the snapshot: {output:?}");
    // The restored log has the member's default address. This does not matter, because a member
    // that runs alone has no others to reach it.
    Member::over(kind, dir, data_dir, &[]).await
}

/// Does the same with both servers of a pair, at once.
pub fn both<T: Sync, R: Send>(pair: &[T; 2], act: impl Fn(&T) -> R + Sync) -> [R; 2] {
    let [ours, theirs] = pair;
    std::thread::scope(|scope| {
        let theirs = scope.spawn(|| act(theirs));
        [act(ours), theirs.join().unwrap()]
    })
}

/// The output and the exit code of a command.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Printed {
    pub out: String,
    /// The errors, without the lines of the client's own log, which contain times and random names.
    pub errors: String,
    pub code: Option<i32>,
}

/// The output of a command against a member. Values that belong to this member, such as its
/// addresses and IDs, have a common name.
pub fn printed(member: &Member, output: &Output) -> Printed {
    let errors = String::from_utf8_lossy(&output.stderr);
    let told: Vec<_> = errors.lines().filter(|line| !line.starts_with("{\"level\"")).collect();
    Printed {
        out: normal(member, &String::from_utf8_lossy(&output.stdout)),
        errors: normal(member, &told.join("\n")),
        code: output.status.code(),
    }
}

pub fn normal(member: &Member, text: &str) -> String {
    text.replace(&member.endpoint(), "ENDPOINT").replace(&member.peer_url(), "PEER")
}

/// A program that goes on; it ends with this value at the latest.
pub struct Running {
    child: Process,
    lines: Receiver<String>,
    /// Lines that were received, but not returned yet.
    unread: VecDeque<String>,
    seen: Vec<String>,
}

impl Running {
    pub fn start(mut command: Command) -> Running {
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = Process::start(&mut command);
        let (sender, lines) = channel();
        let out = BufReader::new(child.stdout.take().unwrap());
        // The thread ends with the program's output.
        std::thread::spawn(move || {
            for line in out.lines().map_while(Result::ok) {
                if sender.send(line).is_err() {
                    return;
                }
            }
        });
        Running { child, lines, unread: VecDeque::new(), seen: Vec::new() }
    }

    /// Starts a watch of past events, which take `lines` lines. In a rare race, etcd sends them
    /// before it has noted `--prev-kv`. So if lines are missing, etcd is asked once more.
    pub fn watch_past(command: impl Fn() -> Command, lines: usize, is_etcd: bool) -> Running {
        let mut first = Running::start(command());
        if !is_etcd {
            return first;
        }
        let received = std::iter::from_fn(|| first.lines.recv_timeout(ATTEMPT).ok());
        first.unread = received.take(lines).collect();
        if first.unread.len() == lines { first } else { Running::start(command()) }
    }

    /// The next line that it prints.
    pub fn line(&mut self) -> String {
        match self.unread.pop_front().map_or_else(|| self.lines.recv_timeout(TIMEOUT), Ok) {
            Ok(line) => {
                self.seen.push(line.clone());
                line
            }
            Err(error) => panic!("no line: {error}; before: {:?}", self.seen),
        }
    }

    pub fn lines(&mut self, count: usize) -> Vec<String> {
        (0..count).map(|_| self.line()).collect()
    }

    /// Tells it to end. Not with SIGINT: a Go program that a background job starts ignores that, as
    /// its parent does.
    pub fn terminate(&self) {
        self.child.signal(Signal::SIGTERM);
    }

    /// The rest of the output, the errors, and the exit code. A process that a signal has ended has
    /// no exit code.
    pub fn end(mut self) -> (Vec<String>, String, Option<i32>) {
        let status = self.child.ended_within(TIMEOUT);
        let status = status.unwrap_or_else(|| panic!("it does not end behind {:?}", self.seen));
        let mut errors = String::new();
        self.child.stderr.take().unwrap().read_to_string(&mut errors).unwrap();
        (self.unread.into_iter().chain(self.lines).collect(), errors, status.code())
    }
}
