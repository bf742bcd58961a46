//! The worker process that runs one engine. It reads its job as a line from standard input, and
//! writes measurements as lines to standard output. A separate process isolates each engine's
//! memory use and crashes.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::mpsc;

use nix::sys::signal::Signal;

use super::workload::{Event, Job, run};

/// The subcommand that makes the program a worker.
pub const WORD: &str = "engine-worker";

/// Runs a worker. Returns exit code 0 if the data was verified, 1 if the worker reported an error,
/// and 2 if it could not read its job or the parent has gone.
pub fn main() -> u8 {
    let mut input = BufReader::new(io::stdin());
    let mut line = String::new();
    let job: Job = match input.read_line(&mut line).map(|_| serde_json::from_str(&line)) {
        Ok(Ok(job)) => job,
        _ => return 2,
    };
    // Exit when the parent closes the pipe: nobody will read the results, and the files are about
    // to be removed.
    let watch = std::thread::Builder::new().name("parent".to_owned()).spawn(move || {
        let mut rest = Vec::new();
        let _ended = input.read_to_end(&mut rest);
        std::process::exit(2);
    });
    let mut tell = |event: Event| {
        let mut out = io::stdout().lock();
        let written = serde_json::to_writer(&mut out, &event)
            .map_err(io::Error::from)
            .and_then(|()| out.write_all(b"\n"))
            .and_then(|()| out.flush());
        if written.is_err() {
            std::process::exit(2);
        }
    };
    let ended = match watch {
        Ok(_) => run(&job, &mut tell).map_err(|error| error.to_string()),
        Err(error) => Err(format!("cannot start a thread: {error}")),
    };
    match ended {
        Ok(verified) => {
            let (rows, bytes, digest) = (verified.rows, verified.bytes, verified.digest);
            tell(Event::Verified { rows, bytes, digest });
            0
        }
        Err(error) => {
            tell(Event::Failed { error });
            1
        }
    }
}

/// A message from a worker.
#[derive(Debug)]
pub enum WorkerMessage {
    Event(Event),
    /// A line that does not parse as an event.
    Nonsense(String),
}

/// A running worker, which is killed on drop.
pub struct Worker {
    child: Child,
    /// Disconnects when the worker's output ends.
    pub messages: mpsc::Receiver<WorkerMessage>,
    /// The text on the worker's standard error, such as the message of a panic.
    errors: Option<std::thread::JoinHandle<String>>,
}

impl Worker {
    /// Starts `program` as a worker.
    ///
    /// # Errors
    /// If the process cannot be started.
    pub fn start(program: &Path, job: &Job) -> io::Result<Worker> {
        let mut command = Command::new(program);
        command.args(["bench", WORD]);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        // A separate process group sends Ctrl-C only to the parent, which stops its workers.
        command.process_group(0);
        // SAFETY: The closure makes one system call and touches none of our memory. A worker must
        // not outlive its parent.
        unsafe {
            command.pre_exec(|| Ok(nix::sys::prctl::set_pdeathsig(Signal::SIGKILL)?));
        }
        let mut child = command.spawn()?;
        let out = child.stdout.take().expect("it is piped");
        let mut err = child.stderr.take().expect("it is piped");
        let (tell, messages) = mpsc::channel();
        let mut worker = Worker { child, messages, errors: None };
        let mut line = serde_json::to_string(job)?;
        line.push('\n');
        // Standard input stays open, because the worker exits when it is closed.
        let input = worker.child.stdin.as_mut().expect("it is piped");
        // A write error is ignored: if the worker has already exited, the event reader below
        // reports that.
        let _written = input.write_all(line.as_bytes()).and_then(|()| input.flush());
        std::thread::Builder::new().name("events".to_owned()).spawn(move || {
            for line in BufReader::new(out).lines().map_while(Result::ok) {
                let event = serde_json::from_str(&line);
                if tell
                    .send(event.map_or(WorkerMessage::Nonsense(line), WorkerMessage::Event))
                    .is_err()
                {
                    break;
                }
            }
        })?;
        let errors = std::thread::Builder::new().name("errors".to_owned());
        worker.errors = Some(errors.spawn(move || {
            let mut text = Vec::new();
            // The text before a read error is still useful.
            let _read = err.read_to_end(&mut text);
            String::from_utf8_lossy(&text).into_owned()
        })?);
        Ok(worker)
    }

    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Waits for the worker to exit. Returns its exit status and the last line of its standard
    /// error.
    ///
    /// # Errors
    /// If waiting for the process fails.
    pub fn wait(mut self) -> io::Result<(ExitStatus, Option<String>)> {
        let status = self.child.wait()?;
        let errors = self.errors.take().and_then(|thread| thread.join().ok()).unwrap_or_default();
        let last = errors.lines().rev().find(|line| !line.trim().is_empty());
        Ok((status, last.map(str::to_owned)))
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        // Both calls fail if the worker has been waited for.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
