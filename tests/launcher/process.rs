//! A child process and its log.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{
    Child, ChildStderr, ChildStdin, ChildStdout, Command, ExitStatus, Output, Stdio,
};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use nix::sys::signal::Signal::{self, SIGABRT};
use nix::sys::signal::kill;
use nix::sys::wait::{Id, WaitPidFlag, waitid};
use nix::unistd::Pid;

use crate::{POLL, TIMEOUT, wait_for};

/// A running process. It is killed and reaped when it is dropped. If it is a member that has broken
/// an invariant, the test fails then.
pub struct Process {
    pub stdin: Option<ChildStdin>,
    pub stdout: Option<ChildStdout>,
    pub stderr: Option<ChildStderr>,
    child: Child,
    /// Set once the process is reaped. Its ID may then belong to another process.
    status: Option<ExitStatus>,
    log_file: Option<PathBuf>,
    captured: Arc<Mutex<Vec<String>>>,
    readers: Vec<JoinHandle<()>>,
}

impl Process {
    /// Starts `command` with the standard streams that the caller has set.
    pub fn try_start(command: &mut Command) -> io::Result<Process> {
        let mut child = command.spawn()?;
        Ok(Process {
            stdin: child.stdin.take(),
            stdout: child.stdout.take(),
            stderr: child.stderr.take(),
            child,
            status: None,
            log_file: None,
            captured: Arc::default(),
            readers: Vec::new(),
        })
    }

    /// Like [`Self::try_start`], but panics on failure.
    pub fn start(command: &mut Command) -> Process {
        Self::try_start(command).unwrap_or_else(|error| panic!("{command:?}: {error}"))
    }

    /// Starts `command` with both outputs appended to the file `log`.
    pub fn spawn(mut command: Command, log: &Path) -> Process {
        let file = File::options().create(true).append(true).open(log).unwrap();
        command.stdin(Stdio::null()).stdout(file.try_clone().unwrap()).stderr(file);
        let mut process = Self::start(&mut command);
        process.log_file = Some(log.to_owned());
        process
    }

    /// Starts `command`, and keeps both outputs in memory as its log.
    pub fn capture(command: &mut Command) -> Process {
        let mut process = Self::capture_stderr(command.stdin(Stdio::null()).stdout(Stdio::piped()));
        let stdout = process.stdout.take().unwrap();
        process.collect(stdout);
        process
    }

    /// Starts `command`, and keeps its standard error in memory as its log.
    pub fn capture_stderr(command: &mut Command) -> Process {
        let mut process = Self::start(command.stderr(Stdio::piped()));
        let stderr = process.stderr.take().unwrap();
        process.collect(stderr);
        process
    }

    fn collect(&mut self, pipe: impl Read + Send + 'static) {
        let captured = self.captured.clone();
        self.readers.push(thread::spawn(move || {
            for line in BufReader::new(pipe).lines() {
                let line = line.expect("the log is UTF-8");
                captured.lock().unwrap().push(line);
            }
        }));
    }

    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// Returns the log so far.
    pub fn log(&self) -> String {
        match &self.log_file {
            Some(path) => String::from_utf8_lossy(&fs::read(path).unwrap_or_default()).into_owned(),
            None => self.captured.lock().unwrap().join("\n"),
        }
    }

    /// Returns the captured lines so far.
    pub fn lines(&self) -> Vec<String> {
        self.captured.lock().unwrap().clone()
    }

    /// Waits for a captured line that contains all of `parts`, and returns the first one.
    pub fn wait_line(&self, parts: &[&str]) -> String {
        wait_for(&format!("a line with {parts:?}"), || {
            // Checked first, so that the search includes the last line.
            let is_complete = self.readers.iter().all(JoinHandle::is_finished);
            let matches = |line: &String| parts.iter().all(|part| line.contains(part));
            let found = self.lines().into_iter().find(matches);
            assert!(
                found.is_some() || !is_complete,
                "the log ends without {parts:?}: {}",
                self.log()
            );
            found.ok_or_else(|| self.log())
        })
    }

    /// Waits until the captured log of a member says that it serves clients.
    pub fn wait_ready(&self) {
        self.wait_line(&["ready to serve client requests"]);
    }

    pub fn signal(&self, signal: Signal) {
        assert_eq!(self.status, None, "the process has ended before {signal}: {}", self.log());
        kill(Pid::from_raw(self.id().cast_signed()), signal).unwrap();
    }

    /// Sends SIGSTOP, and waits until all threads have stopped. They run on until one of them has
    /// been scheduled to take the signal.
    pub fn pause(&self) {
        self.signal(Signal::SIGSTOP);
        let pid = Id::Pid(Pid::from_raw(self.id().cast_signed()));
        // With WNOWAIT, the exit status of a process that has ended stays for `ended`.
        waitid(pid, WaitPidFlag::WSTOPPED | WaitPidFlag::WEXITED | WaitPidFlag::WNOWAIT).unwrap();
    }

    /// Returns the exit status if the process has ended.
    pub fn ended(&mut self) -> Option<ExitStatus> {
        self.status = self.child.try_wait().unwrap();
        self.status
    }

    /// Blocks until the process ends, or returns `None` after `limit`.
    pub fn ended_within(&mut self, limit: Duration) -> Option<ExitStatus> {
        let deadline = Instant::now() + limit;
        while self.ended().is_none() && Instant::now() < deadline {
            thread::sleep(POLL);
        }
        self.status
    }

    /// Blocks until the process has ended and its log is complete.
    pub fn join(&mut self) -> ExitStatus {
        let status = self.ended_within(TIMEOUT);
        let status = status.unwrap_or_else(|| panic!("the process does not end: {}", self.log()));
        for reader in self.readers.drain(..) {
            reader.join().unwrap();
        }
        status
    }

    /// Like [`Self::join`], but lets the test's other tasks run meanwhile.
    pub async fn wait(&mut self) -> ExitStatus {
        let deadline = Instant::now() + TIMEOUT;
        while self.ended().is_none() {
            assert!(Instant::now() < deadline, "the process does not end: {}", self.log());
            tokio::time::sleep(POLL).await;
        }
        self.join()
    }

    /// Sends SIGTERM, and blocks until the process has ended.
    pub fn terminate(&mut self) -> ExitStatus {
        self.signal(Signal::SIGTERM);
        self.join()
    }

    /// Sends SIGKILL, and returns when the sockets and locks of the process are free.
    pub fn kill(&mut self) {
        self.child.kill().unwrap();
        self.status = Some(self.child.wait().unwrap());
    }

    /// Closes the input, and reads the piped outputs until the process ends.
    pub fn output(mut self) -> Output {
        self.stdin = None;
        let stderr = self.stderr.take();
        // Both at once, because the process blocks when either pipe is full.
        let stderr = thread::spawn(move || read_all(stderr));
        let stdout = read_all(self.stdout.take());
        Output { stdout, stderr: stderr.join().unwrap(), status: self.child.wait().unwrap() }
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.child.kill().ok();
        let has_aborted = self.child.wait().is_ok_and(|it| it.signal() == Some(SIGABRT as i32));
        // A test of faults would start such a member again, and might pass.
        if has_aborted && !thread::panicking() {
            self.join();
            let log = self.log();
            let broken = log.lines().find(|line| line.contains("broken invariant"));
            assert_eq!(broken, None, "a member has aborted");
        }
    }
}

fn read_all(pipe: Option<impl Read>) -> Vec<u8> {
    let mut bytes = Vec::new();
    if let Some(mut pipe) = pipe {
        pipe.read_to_end(&mut bytes).unwrap();
    }
    bytes
}

/// Runs a command that reads `input` to its end.
pub fn run(mut command: Command, input: &str) -> Output {
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut process = Process::start(&mut command);
    // A command that refuses its arguments does not read its input.
    process.stdin.take().unwrap().write_all(input.as_bytes()).ok();
    process.output()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shell(script: &str) -> Process {
        Process::capture(Command::new("sh").args(["-c", script]))
    }

    #[test]
    fn a_dropped_process_is_killed_and_reaped() {
        let process = shell("exec sleep 3600");
        let entry = PathBuf::from(format!("/proc/{}", process.id()));
        assert!(entry.exists());
        drop(process);
        assert!(!entry.exists());
    }

    #[test]
    fn the_log_is_complete_after_the_end() {
        let mut process = shell("seq 30000; seq 30000 >&2; exit 3");
        assert_eq!(process.join().code(), Some(3));
        assert_eq!(process.lines().len(), 60_000);
    }

    #[test]
    #[should_panic(expected = "broken invariant 2")]
    fn a_member_that_breaks_an_invariant_fails_the_test() {
        shell("echo broken invariant 2; ulimit -c 0; kill -ABRT $$").join();
    }

    #[test]
    #[should_panic(expected = "client requests\"]: bad flag")]
    fn a_failed_start_shows_the_log() {
        shell("echo bad flag").wait_ready();
    }
}
