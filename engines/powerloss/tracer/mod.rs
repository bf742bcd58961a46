//! Runs a program under `ptrace` and notes its changes to the files of a directory.
//!
//! A filter in the kernel stops the program only at calls that change files. So reading and computing run at full
//! speed, and no library can go past the filter. Calls that change files run one at a time, whatever the number of
//! threads. So their order in the log is the order in which they happened, and written bytes can be read back. Syncs
//! may overlap with them, as on a real disk.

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

/// Starts `command`, whose program must be a path. Records all changes that it and its children make to the files below
/// `dir`, which stands for the disk. The files that exist at the start count as durable.
///
/// # Errors
/// If the program cannot be started or the system does not permit to trace it.
pub fn trace(mut command: Command, dir: &Path) -> io::Result<Tracee> {
    let program = Path::new(command.get_program());
    // A program that cannot be executed could not report it: the filter stands between already.
    if !sys::executable(program) {
        let what = format!("{} is not the path of a program", program.display());
        return Err(io::Error::new(io::ErrorKind::NotFound, what));
    }
    let dir = dir.canonicalize()?;
    let events = Arc::new(Mutex::new(Vec::new()));
    let shared = Arc::clone(&events);
    let (started, start) = mpsc::channel();
    // only the thread that starts a traced process is its tracer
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
        // the process stands at the start of its program, and has closed all files that it should not have
        tracer.expect_start(pid)?;
        // a receiver that is gone has panicked, and says so itself
        let _ = started.send((pid, child.stdin.take(), child.stdout.take(), child.stderr.take()));
        let result = tracer.run(pid);
        if result.is_err() {
            // whatever is left of it would wait for ever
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
    /// The process that was started.
    pub fn id(&self) -> u32 {
        self.pid as u32
    }

    /// Puts a mark into the log. All calls that ended before stand before the mark.
    pub fn mark(&self, mark: &[u8]) {
        lock(&self.events).push(Event::Mark(mark.into()));
    }

    /// Ends the program as `kill -9` does.
    pub fn kill(&self) {
        sys::kill(self.pid);
    }

    /// Waits until the program and its children have ended.
    ///
    /// # Errors
    /// If the program did what cannot be traced (named), or tracing failed.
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
            // no caller is left that needs the log or its error
            let _ = tracer.join();
        }
    }
}

fn lock(events: &Mutex<Vec<Event>>) -> MutexGuard<'_, Vec<Event>> {
    // pushing cannot leave the events half changed
    events.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A file or directory below the watched directory. It stays open, so that no other file gets its inode number.
struct TrackedFile {
    handle: File,
    kind: Kind,
}

/// A part of a file in the memory of the program.
struct Mapping {
    address: u64,
    len: u64,
    file: Node,
    offset: u64,
}

struct Tracer {
    nodes: HashMap<(u64, u64), Node>,
    known: Vec<TrackedFile>,
    /// The file that the program writes its marks to. It stays open until the program has started and inherited it.
    marks: File,
    events: Arc<Mutex<Vec<Event>>>,
    start: usize,
    /// Files that are mapped to be written, as they were when we last looked.
    shadows: HashMap<Node, SparseFile>,
    mappings: Vec<Mapping>,
    calls: HashMap<pid_t, Call>,
    /// The thread whose call is changing something.
    changing: Option<pid_t>,
    /// Threads that want to change something meanwhile.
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

    /// Returns the place of the event.
    fn push(&self, event: Event) -> usize {
        let mut events = lock(&self.events);
        events.push(event);
        events.len() - 1
    }

    /// Makes a file or directory known, with its content.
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

    /// The file behind a descriptor, if it is one of ours.
    fn node_of_fd(&self, pid: pid_t, fd: i32) -> Option<Node> {
        // a descriptor that is not open: the call will fail
        let metadata = fs::metadata(of_fd(pid, fd)).ok()?;
        self.nodes.get(&identity(&metadata)).copied()
    }

    /// The name that a path stands for, if its directory is one of ours.
    fn name(&self, pid: pid_t, fd: i32, address: u64) -> io::Result<Option<Name>> {
        let path = sys::read_path(pid, address)?;
        let mut full = match fd {
            HERE => format!("/proc/{pid}/cwd").into(),
            fd => of_fd(pid, fd),
        };
        // an absolute path replaces the path so far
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

    /// The current path of a name on the disk.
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

    /// Waits for the stop in which the process begins.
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

    /// Resumes `first`, which stands at its start, and traces it and all its children; returns its
    /// exit status.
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
                // the stop in which a thread or child begins
                0 if new && signal == libc::SIGSTOP => {
                    sys::resume(pid, self.calls.contains_key(&pid), 0)?;
                }
                0 => {
                    sys::resume(pid, self.calls.contains_key(&pid), signal)?;
                }
                // a thread or child was started, or another program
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
            // the process was killed meanwhile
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

    /// The change under way is over: the next change may begin.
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

    /// Records writes through memory maps, which only this function sees: the bytes of mapped files that have changed.
    fn look_at_mappings(&mut self) -> io::Result<()> {
        for (&file, shadow) in &mut self.shadows {
            let handle = &self.known[file.0 as usize].handle;
            // a change of length is another call's, which notes it
            for (offset, data) in shadow.catch_up(handle)?.0 {
                lock(&self.events).push(Event::Write { file, offset, data, durable: false });
            }
        }
        Ok(())
    }

    /// Begins to look for writes to the file through memory.
    fn shadow(&mut self, file: Node) -> io::Result<()> {
        if !self.shadows.contains_key(&file) {
            let mut shadow = SparseFile::default();
            shadow.catch_up(self.handle(file))?;
            self.shadows.insert(file, shadow);
        }
        Ok(())
    }

    /// A call has changed the file and its event is in the log: a mapping has not.
    fn follow_shadow(&mut self, file: Node) -> io::Result<()> {
        if let Some(shadow) = self.shadows.get_mut(&file) {
            shadow.catch_up(&self.known[file.0 as usize].handle)?;
        }
        Ok(())
    }
}
