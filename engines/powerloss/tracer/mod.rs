//! Runs a program under `ptrace` and records its changes to the files of a directory.
//!
//! A seccomp filter stops the program only at calls that change files, so reading and computing run
//! at full speed, and no library can bypass the tracer. Calls that change files are serialised
//! across all threads, so the log has them in their true order, and written bytes can be read back.
//! Syncs may overlap with those calls, as on a real disk.

mod calls;

use std::collections::{HashMap, HashSet, VecDeque};
use std::fs::{self, File, Metadata};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{ChildStderr, ChildStdin, ChildStdout, Command, ExitStatus};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, mpsc};
use std::thread::JoinHandle;

use libc::pid_t;

use self::calls::{Call, Start, stops};
use crate::MARK_FD;
use crate::log::{Event, Kind, Log, Name, Node, ROOT, Scope};
use crate::sparse::SparseFile;
use crate::sys;

/// The descriptor that stands for the working directory.
const HERE: i32 = libc::AT_FDCWD;

/// A program that is being traced. Dropping it kills the program and all processes it has started.
#[derive(Debug)]
pub struct Tracee {
    pub stdin: Option<ChildStdin>,
    pub stdout: Option<ChildStdout>,
    pub stderr: Option<ChildStderr>,
    pid: pid_t,
    events: Arc<Mutex<Vec<Event>>>,
    tracer: Option<JoinHandle<io::Result<(Log, ExitStatus)>>>,
}

/// Starts `command`, whose program must be a path. Records all changes that it and its children
/// make to the files below `dir`, which stands for the disk. The files that exist at the start
/// count as durable.
///
/// # Errors
/// If the program cannot be started or the system does not permit tracing.
pub fn trace(mut command: Command, dir: &Path) -> io::Result<Tracee> {
    let program = Path::new(command.get_program());
    // Check this up front, because the seccomp filter is installed before exec and would keep the
    // child from reporting a failed exec.
    if !sys::executable(program) {
        let what = format!("{} is not the path of a program", program.display());
        return Err(io::Error::new(io::ErrorKind::NotFound, what));
    }
    let dir = dir.canonicalize()?;
    let events = Arc::new(Mutex::new(Vec::new()));
    let shared = Arc::clone(&events);
    let (started, start) = mpsc::channel();
    // Only the thread that spawns a traced process can act as its tracer.
    let tracer = std::thread::Builder::new().name("tracer".into()).spawn(move || {
        let marks = sys::nameless_file()?;
        command.env(MARK_FD, marks.as_raw_fd().to_string());
        sys::traced(&mut command, &stops(), marks.as_raw_fd());
        let mut tracer = Tracer::new(&dir, File::from(marks), shared)?;
        let mut child = command.spawn().map_err(|error| {
            let hint = "a container must permit ptrace and seccomp filters";
            io::Error::new(error.kind(), format!("start a traced process: {error} ({hint})"))
        })?;
        let pid = child.id() as pid_t;
        // At this stop the child has executed its program, so it has closed all descriptors that it
        // should not inherit.
        tracer.expect_start(pid)?;
        // The receiver is only gone if its thread has panicked, which is reported anyway.
        let _ = started.send((pid, child.stdin.take(), child.stdout.take(), child.stderr.take()));
        let result = tracer.run(pid);
        if result.is_err() {
            // Without its tracer, the tracee would stay stopped forever.
            sys::kill(pid);
        }
        Ok((tracer.into_log(), result?))
    })?;
    match start.recv() {
        Ok((pid, stdin, stdout, stderr)) => {
            Ok(Tracee { stdin, stdout, stderr, pid, events, tracer: Some(tracer) })
        }
        Err(_) => Err(match tracer.join() {
            Ok(Err(error)) => error,
            Ok(Ok(_)) => io::Error::other("the tracer ended before it began"),
            Err(panic) => std::panic::resume_unwind(panic),
        }),
    }
}

impl Tracee {
    /// Returns the ID of the process that was started.
    pub fn id(&self) -> u32 {
        self.pid as u32
    }

    /// Adds a mark to the log, after all system calls that have already completed.
    pub fn mark(&self, mark: &[u8]) {
        lock(&self.events).push(Event::Mark(mark.into()));
    }

    /// Kills the program with SIGKILL.
    pub fn kill(&self) {
        sys::kill(self.pid);
    }

    /// Waits until the program and its children have ended.
    ///
    /// # Errors
    /// If the program performed an untraceable operation, which the error names, or if tracing
    /// failed.
    pub fn wait(mut self) -> io::Result<(Log, ExitStatus)> {
        self.stdin = None;
        let tracer = self.tracer.take().expect("waiting happens once");
        tracer.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }
}

impl Drop for Tracee {
    fn drop(&mut self) {
        if let Some(tracer) = self.tracer.take() {
            self.kill();
            // No caller is left that needs the log or the error.
            let _ = tracer.join();
        }
    }
}

fn lock(events: &Mutex<Vec<Event>>) -> MutexGuard<'_, Vec<Event>> {
    // Poisoning is harmless, because a push cannot leave the events half updated.
    events.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A file or directory below the traced directory. It is kept open, so that its inode number is not
/// reused.
struct TrackedFile {
    handle: File,
    kind: Kind,
}

/// A range of a file that the program has memory-mapped.
struct Mapping {
    address: u64,
    len: u64,
    file: Node,
    offset: u64,
}

struct Tracer {
    nodes: HashMap<(u64, u64), Node>,
    known: Vec<TrackedFile>,
    /// The file that the program writes its marks to. It stays open until the program has started
    /// and inherited it.
    marks: File,
    events: Arc<Mutex<Vec<Event>>>,
    start: usize,
    /// Shadow copies of the files that are mapped writable, as of the last comparison.
    shadows: HashMap<Node, SparseFile>,
    mappings: Vec<Mapping>,
    calls: HashMap<pid_t, Call>,
    /// The thread that is currently in a call that changes files.
    changing: Option<pid_t>,
    /// The threads that are stopped until that call has finished.
    waiting: VecDeque<pid_t>,
    threads: HashSet<pid_t>,
}

fn identity(metadata: &Metadata) -> (u64, u64) {
    (metadata.dev(), metadata.ino())
}

fn of_fd(pid: pid_t, fd: i32) -> PathBuf {
    format!("/proc/{pid}/fd/{fd}").into()
}

fn untraceable(what: &str) -> io::Error {
    io::Error::other(format!("the program does what is not traced: {what}"))
}

impl Tracer {
    fn new(dir: &Path, marks: File, events: Arc<Mutex<Vec<Event>>>) -> io::Result<Self> {
        let mut tracer = Tracer {
            nodes: HashMap::new(),
            known: Vec::new(),
            marks,
            events,
            start: 0,
            shadows: HashMap::new(),
            mappings: Vec::new(),
            calls: HashMap::new(),
            changing: None,
            waiting: VecDeque::new(),
            threads: HashSet::new(),
        };
        let root = tracer.learn(dir)?;
        assert!(root == ROOT, "the directory itself comes first");
        tracer.learn_below(root, dir)?;
        let begin = tracer.push(Event::SyncBegin(Scope::All));
        tracer.push(Event::SyncEnd(begin));
        tracer.start = begin + 2;
        Ok(tracer)
    }

    fn into_log(self) -> Log {
        let kinds = self.known.into_iter().map(|known| known.kind).collect();
        Log { kinds, events: std::mem::take(&mut lock(&self.events)), start: self.start }
    }

    /// Appends `event` to the log, and returns its index.
    fn push(&self, event: Event) -> usize {
        let mut events = lock(&self.events);
        events.push(event);
        events.len() - 1
    }

    /// Starts tracking a file or directory, and logs a file's current content.
    fn learn(&mut self, path: &Path) -> io::Result<Node> {
        let handle = File::open(path)?;
        let metadata = handle.metadata()?;
        let kind = if metadata.is_dir() {
            Kind::Dir
        } else if metadata.is_file() {
            Kind::File
        } else {
            return Err(untraceable(&format!("{} is neither file nor directory", path.display())));
        };
        let node = Node(self.known.len() as u32);
        if kind == Kind::File && metadata.len() > 0 {
            let mut data = vec![0; metadata.len() as usize];
            handle.read_exact_at(&mut data, 0)?;
            self.push(Event::Write { file: node, offset: 0, data: data.into(), durable: false });
        }
        self.nodes.insert(identity(&metadata), node);
        self.known.push(TrackedFile { handle, kind });
        Ok(node)
    }

    fn learn_below(&mut self, dir: Node, path: &Path) -> io::Result<()> {
        for entry in fs::read_dir(path)? {
            let entry = entry?;
            let metadata = fs::symlink_metadata(entry.path())?;
            let known = self.nodes.get(&identity(&metadata)).copied();
            let node = match known {
                Some(node) => node,
                None if !metadata.is_file() && !metadata.is_dir() => {
                    return Err(untraceable(&format!("{} is special", entry.path().display())));
                }
                None => self.learn(&entry.path())?,
            };
            self.push(Event::Names(vec![(Name { dir, name: entry.file_name() }, Some(node))]));
            if metadata.is_dir() {
                self.learn_below(node, &entry.path())?;
            }
        }
        Ok(())
    }

    fn handle(&self, node: Node) -> &File {
        &self.known[node.0 as usize].handle
    }

    fn len(&self, file: Node) -> io::Result<u64> {
        Ok(self.handle(file).metadata()?.len())
    }

    /// Returns the node behind a descriptor of the tracee, if the node is tracked.
    fn node_of_fd(&self, pid: pid_t, fd: i32) -> Option<Node> {
        // If the descriptor is not open, the traced call will fail anyway.
        let metadata = fs::metadata(of_fd(pid, fd)).ok()?;
        self.nodes.get(&identity(&metadata)).copied()
    }

    /// Resolves a path argument of the tracee to a directory entry, if the directory is tracked.
    fn name(&self, pid: pid_t, fd: i32, address: u64) -> io::Result<Option<Name>> {
        let path = sys::read_path(pid, address)?;
        let mut full = match fd {
            HERE => format!("/proc/{pid}/cwd").into(),
            fd => of_fd(pid, fd),
        };
        // If `path` is absolute, it replaces `full`.
        full.push(path);
        let (Some(parent), Some(name)) = (full.parent(), full.file_name()) else {
            return Ok(None);
        };
        let Ok(metadata) = fs::metadata(parent) else {
            return Ok(None);
        };
        let dir = self.nodes.get(&identity(&metadata)).copied();
        Ok(dir.map(|dir| Name { dir, name: name.into() }))
    }

    /// Returns a path through which the tracer can currently reach `name`.
    fn path(&self, name: &Name) -> PathBuf {
        let dir = self.handle(name.dir).as_raw_fd();
        PathBuf::from(format!("/proc/self/fd/{dir}")).join(&name.name)
    }

    fn metadata(&self, name: &Name) -> io::Result<Option<Metadata>> {
        match fs::symlink_metadata(self.path(name)) {
            Ok(metadata) => Ok(Some(metadata)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Waits for the tracee's initial stop.
    fn expect_start(&mut self, first: pid_t) -> io::Result<()> {
        match sys::wait()? {
            Some((pid, status)) if pid == first && libc::WIFSTOPPED(status) => {
                self.threads.insert(pid);
                sys::follow(pid)?;
                Ok(())
            }
            other => Err(io::Error::other(format!("a traced process did not start: {other:?}"))),
        }
    }

    /// Resumes `first` from its initial stop, and traces it and all its children. Returns the exit
    /// status of `first`.
    fn run(&mut self, first: pid_t) -> io::Result<ExitStatus> {
        let mut ended = None;
        sys::resume(first, false, 0)?;
        while let Some((pid, status)) = sys::wait()? {
            if libc::WIFEXITED(status) || libc::WIFSIGNALED(status) {
                if pid == first {
                    ended = Some(ExitStatus::from_raw(status));
                }
                self.threads.remove(&pid);
                self.calls.remove(&pid);
                self.waiting.retain(|other| *other != pid);
                if self.changing == Some(pid) {
                    self.changed()?;
                }
                continue;
            }
            let new = self.threads.insert(pid);
            let signal = libc::WSTOPSIG(status);
            match status >> 16 {
                libc::PTRACE_EVENT_SECCOMP => self.begin(pid)?,
                0 if signal == libc::SIGTRAP | 0x80 => {
                    self.end(pid)?;
                    sys::resume(pid, false, 0)?;
                }
                // This is the initial stop of a new thread or child.
                0 if new && signal == libc::SIGSTOP => {
                    sys::resume(pid, self.calls.contains_key(&pid), 0)?;
                }
                0 => {
                    sys::resume(pid, self.calls.contains_key(&pid), signal)?;
                }
                // This is a clone, fork or exec event.
                _ => {
                    sys::resume(pid, false, 0)?;
                }
            }
        }
        ended.ok_or_else(|| io::Error::other("the traced process has vanished"))
    }

    fn begin(&mut self, pid: pid_t) -> io::Result<()> {
        let Some((number, arguments)) = sys::call(pid)? else {
            return Ok(());
        };
        let start = match self.start(pid, number, arguments) {
            // The process was killed in the meantime.
            Err(_) if sys::call(pid)?.is_none() => return Ok(()),
            start => start?,
        };
        match start {
            Start::Ignore => {
                sys::resume(pid, false, 0)?;
            }
            Start::Wait => self.waiting.push_back(pid),
            Start::Follow(call) => {
                if call.changes() {
                    self.changing = Some(pid);
                }
                self.calls.insert(pid, call);
                sys::resume(pid, true, 0)?;
            }
        }
        Ok(())
    }

    /// Marks the file-changing call in progress as finished, and lets the next waiting thread begin
    /// its call.
    fn changed(&mut self) -> io::Result<()> {
        self.changing = None;
        while self.changing.is_none() {
            let Some(next) = self.waiting.pop_front() else {
                break;
            };
            self.begin(next)?;
        }
        Ok(())
    }

    fn end(&mut self, pid: pid_t) -> io::Result<()> {
        let Some(call) = self.calls.remove(&pid) else {
            return Ok(());
        };
        let changes = call.changes();
        if let Some(Ok(result)) = sys::result(pid)? {
            if changes {
                self.look_at_mappings()?;
            }
            self.note(pid, call, result)?;
        }
        if changes {
            self.changed()?;
        }
        Ok(())
    }

    /// Records writes through memory maps, by comparing each mapped file with its shadow copy. No
    /// system call reveals such writes.
    fn look_at_mappings(&mut self) -> io::Result<()> {
        for (&file, shadow) in &mut self.shadows {
            let handle = &self.known[file.0 as usize].handle;
            // Ignore a change in length, which is recorded for the system call that caused it.
            for (offset, data) in shadow.catch_up(handle)?.0 {
                lock(&self.events).push(Event::Write { file, offset, data, durable: false });
            }
        }
        Ok(())
    }

    /// Creates a shadow copy of `file`, to detect later writes through memory maps.
    fn shadow(&mut self, file: Node) -> io::Result<()> {
        if !self.shadows.contains_key(&file) {
            let mut shadow = SparseFile::default();
            shadow.catch_up(self.handle(file))?;
            self.shadows.insert(file, shadow);
        }
        Ok(())
    }

    /// Updates the shadow copy after a logged system call has changed `file`, so that the change is
    /// not logged again as a write through a mapping.
    fn follow_shadow(&mut self, file: Node) -> io::Result<()> {
        if let Some(shadow) = self.shadows.get_mut(&file) {
            shadow.catch_up(&self.known[file.0 as usize].handle)?;
        }
        Ok(())
    }
}
