//! `quorate local-cluster`: runs a cluster on this machine for experiments, with one process per
//! member.
//!
//! The data is kept, so the next run continues with it. A member that exits stays down until
//! SIGUSR1, so you can kill a member, see what the cluster does without it, and bring it back.

mod layout;

use std::fs;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Child, ExitCode, ExitStatus};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::sys::wait::{Id, WaitPidFlag, waitid};
use nix::unistd::Pid;
use quorate_signals::StopSignals;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;

pub use self::layout::{Invocation, Layout, MemberSpec};
use quorate_telemetry::logging::terminal::{rewrite, wants_colour};

use self::layout::{MEMBERS_MAX, Table};

/// The text of `--help`.
pub const USAGE: &str = "\
Usage:
  quorate local-cluster [flags] [-- flags of each member]

Runs a cluster on this machine, with a process for each member. The data is kept, and a later call
continues with it. Ctrl-C or SIGTERM stops the cluster.

To try a failure, kill a member: its PID is in quorate-local/member-1.pid and so on. It stays down
until this command gets SIGUSR1, which restarts the members that have ended.

Flags:
  --members 3                 number of members, 1 to 9
  --base-dir quorate-local    directory with a data directory for each member
  --client-port 2379          port for clients; the members after the first get it plus 20000, 30000
                              and so on; or one port for each member, with commas
  --peer-port 2380            the same for the members' own connections
  --engine redb               storage engine
  --engines redb,memory,...   a storage engine for each member instead
";

/// How long members get to shut down before they are killed. A member waits up to a request timeout
/// for its clients, and then syncs its engine.
const STOP_WITHIN: Duration = Duration::from_secs(20);

/// Why the cluster cannot be started. The operator can correct each of these errors.
#[derive(thiserror::Error, Debug)]
pub enum LocalError {
    #[error("flag provided but not defined: {0}")]
    UnknownFlag(String),
    #[error("flag needs an argument: {0}")]
    NoValue(String),
    #[error("--members must be 1 to {MEMBERS_MAX} (set to {0:?})")]
    Members(String),
    #[error("--{flag} has {given} values for {members} members: give one, or one for each")]
    Count { flag: &'static str, given: usize, members: usize },
    #[error("--{flag}: {value:?} is no port")]
    Port { flag: &'static str, value: String },
    #[error("--{flag} {first} leaves no port for member {member}: name one for each member")]
    NoPortLeft { flag: &'static str, first: u16, member: usize },
    #[error("port {0} is given twice")]
    PortTwice(u16),
    #[error("unknown engine {0:?}")]
    Engine(String),
    #[error("--engine and --engines exclude each other")]
    BothEngines,
    #[error(
        "{} holds a cluster that was made as {was}, not as {asked}: use the flags of that cluster, \
         or choose another --base-dir",
        dir.display()
    )]
    Other { dir: PathBuf, was: String, asked: String },
    #[error("cannot {what} {}: {source}", path.display())]
    File {
        what: &'static str,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("cannot start {name}: {source}")]
    Start {
        name: String,
        #[source]
        source: io::Error,
    },
    #[error("cannot handle signals: {0}")]
    Signals(#[source] io::Error),
}

/// A member's process, which is killed on drop.
struct Process {
    name: String,
    child: Child,
    running: bool,
    /// The file exists only while the PID belongs to the member, so that nobody kills another
    /// process by mistake.
    pid_file: PathBuf,
}

impl Process {
    /// Starts the member with index `number`, and sends that index to `ends` when the member exits.
    fn start(
        layout: &Layout,
        number: usize,
        program: &Path,
        ends: mpsc::UnboundedSender<usize>,
    ) -> Result<Process, LocalError> {
        let member = &layout.members[number];
        let started = layout.command(member, program).spawn();
        let mut child =
            started.map_err(|source| LocalError::Start { name: member.name.clone(), source })?;
        let coloured = layout.is_for_people().then(wants_colour);
        let lines = [
            child.stdout.take().map(|out| pass_on(&member.name, out, coloured)),
            child.stderr.take().map(|err| pass_on(&member.name, err, coloured)),
        ];
        let pid = Pid::from_raw(child.id().cast_signed());
        let pid_file = layout.base_dir.join(format!("{}.pid", member.name));
        let process = Process { name: member.name.clone(), child, running: true, pid_file };
        fs::write(&process.pid_file, format!("{pid}\n")).map_err(|source| LocalError::File {
            what: "write",
            path: process.pid_file.clone(),
            source,
        })?;
        std::thread::spawn(move || {
            // The member's last lines are printed before the message about its end.
            for thread in lines.into_iter().flatten() {
                thread.join().ok();
            }
            // The process is not reaped here: while it is a zombie, its PID cannot be reused.
            waitid(Id::Pid(pid), WaitPidFlag::WEXITED | WaitPidFlag::WNOWAIT).ok();
            ends.send(number).ok();
        });
        Ok(process)
    }

    /// Reaps the process, which frees its PID.
    fn wait(&mut self) -> io::Result<ExitStatus> {
        if std::mem::take(&mut self.running) {
            fs::remove_file(&self.pid_file).ok();
        }
        self.child.wait()
    }

    fn signal(&self, signal: Signal) {
        // The process may have just exited. It is not reaped while `running` is true, so its PID
        // cannot have been reused.
        if self.running {
            kill(Pid::from_raw(self.child.id().cast_signed()), signal).ok();
        }
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.signal(Signal::SIGKILL);
        self.wait().ok();
    }
}

/// Runs the command with `args`. The exit code is 2 if the command line cannot be parsed. It is 1
/// if the cluster cannot be started, if all members exit on their own, or if a member had to be
/// killed.
pub fn run(args: &[String]) -> ExitCode {
    let layout = match Layout::parse(args) {
        Ok(Invocation::Help) => {
            tell(USAGE);
            return ExitCode::SUCCESS;
        }
        Ok(Invocation::Run(layout)) => layout,
        Err(error) => return refuse(&format!("{error}\n{USAGE}"), 2),
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let ended = match runtime {
        Ok(runtime) => runtime.block_on(run_cluster(&layout)),
        Err(error) => Err(LocalError::Signals(error)),
    };
    match ended {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => refuse(&format!("{error}\n"), 1),
    }
}

/// Writes complete lines to stdout under its lock, so that the members' lines do not interleave.
/// Ignores errors such as a closed pipe.
fn tell(text: &str) {
    let mut out = io::stdout().lock();
    let _ = out.write_all(text.as_bytes());
    let _ = out.flush();
}

fn refuse(text: &str, code: u8) -> ExitCode {
    let _ = io::stderr().write_all(text.as_bytes());
    ExitCode::from(code)
}

/// Starts the members and waits for them to exit. Returns true if a signal stopped the cluster and
/// no member had to be killed.
async fn run_cluster(layout: &Layout) -> Result<bool, LocalError> {
    let mut signals = StopSignals::install().map_err(LocalError::Signals)?;
    let mut restarts = signal(SignalKind::user_defined1()).map_err(LocalError::Signals)?;
    layout.claim()?;
    let _lock = layout.lock()?;
    let program = std::env::current_exe().map_err(|source| LocalError::File {
        what: "find",
        path: PathBuf::from("the program itself"),
        source,
    })?;
    let (ends, mut ended) = mpsc::unbounded_channel();
    let start = |number: usize| Process::start(layout, number, &program, ends.clone());
    let mut processes = (0..layout.members.len()).map(start).collect::<Result<Vec<_>, _>>()?;
    let pids = processes.iter().map(|process| process.child.id()).collect();
    tell(&Table { layout, pids }.to_string());

    while processes.iter().any(|process| process.running) {
        let signal = tokio::select! {
            Some(number) = ended.recv() => {
                reap(&mut processes[number]);
                continue;
            }
            _ = restarts.recv() => {
                restart(&mut processes, &start);
                continue;
            }
            signal = signals.next() => quorate_signals::name(signal),
        };
        tell(&format!("local-cluster | {signal}: stopping the members\n"));
        return Ok(stop(&mut processes, &mut ended, &mut signals).await);
    }
    tell("local-cluster | every member has ended\n");
    Ok(false)
}

/// Restarts the members that have exited. A member that fails to start stays down without affecting
/// the others.
fn restart(processes: &mut [Process], start: &dyn Fn(usize) -> Result<Process, LocalError>) {
    if processes.iter().all(|process| process.running) {
        tell("local-cluster | nothing to restart: every member is running\n");
    }
    for (number, process) in processes.iter_mut().enumerate() {
        if process.running {
            continue;
        }
        match start(number) {
            Ok(started) => {
                *process = started;
                let (name, pid) = (&process.name, process.child.id());
                tell(&format!("local-cluster | restarted {name} with PID {pid}\n"));
            }
            Err(error) => tell(&format!("local-cluster | {error}\n")),
        }
    }
}

/// Stops all running members in parallel. Kills them on a second interrupt or after
/// [`STOP_WITHIN`]. Returns false if a member had to be killed.
async fn stop(
    processes: &mut [Process],
    ended: &mut mpsc::UnboundedReceiver<usize>,
    signals: &mut StopSignals,
) -> bool {
    for process in processes.iter() {
        process.signal(Signal::SIGTERM);
    }
    let mut patience = std::pin::pin!(tokio::time::sleep(STOP_WITHIN));
    let mut clean = true;
    while processes.iter().any(|process| process.running) {
        tokio::select! {
            Some(number) = ended.recv() => {
                reap(&mut processes[number]);
                continue;
            }
            () = &mut patience, if clean => {}
            () = signals.next_interrupt() => {}
        }
        clean = false;
        for process in processes.iter().filter(|process| process.running) {
            tell(&format!("local-cluster | killing {}\n", process.name));
            process.signal(Signal::SIGKILL);
        }
    }
    clean
}

fn reap(process: &mut Process) {
    let how = match process.wait() {
        Ok(status) => outcome(status),
        Err(error) => format!("ended in a way that is not known ({error})"),
    };
    tell(&format!("local-cluster | {} {how}\n", process.name));
}

fn outcome(status: ExitStatus) -> String {
    match (status.code(), status.signal()) {
        (Some(code), _) => format!("ended with exit code {code}"),
        (None, Some(number)) => match Signal::try_from(number) {
            Ok(signal) => format!("was ended by {signal}"),
            Err(_) => format!("was ended by signal {number}"),
        },
        (None, None) => "ended".to_owned(),
    }
}

/// Prints a member's output, prefixing each line with the member's name. If `coloured` is `Some`,
/// the lines are reformatted for a terminal.
fn pass_on(
    name: &str,
    from: impl Read + Send + 'static,
    coloured: Option<bool>,
) -> std::thread::JoinHandle<()> {
    let name = name.to_owned();
    std::thread::spawn(move || {
        let mut lines = BufReader::new(from);
        let mut line = Vec::new();
        while matches!(lines.read_until(b'\n', &mut line), Ok(n) if n > 0) {
            let text = String::from_utf8_lossy(&line);
            let rewritten = coloured.and_then(|coloured| rewrite(&text, coloured));
            let text = rewritten.as_deref().unwrap_or(&text);
            tell(&format!("{name} | {}\n", text.trim_end_matches('\n')));
            line.clear();
        }
    })
}
