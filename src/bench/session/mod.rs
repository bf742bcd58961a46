//! A session holds the threads and connections that put load on one server. The load runs in
//! slices, each bounded by time or by a number of requests.
//!
//! Each thread has its own runtime and a share of the connections, with their clients and watchers.
//! Threads share only a request counter. Between slices they wait for commands, so two sessions can
//! take turns without reconnecting.

mod background_load;
mod thread;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use quorate_client::{Dialer, Endpoint, Options};
use tokio::sync::mpsc as commands;

use self::thread::Context;
use super::BenchError;
use super::process;
use super::rate_limit::Slice;
use super::steal::Ticks;
use super::tally::{Tally, latencies};
use super::watch::Delivery;
use super::workload::{Load, Work};

/// The pause between two checks of the run's progress.
const LOOK: Duration = Duration::from_millis(100);

/// The connections to a server, and the intensity of the load. Both servers of a comparison get the
/// same profile.
#[derive(Clone, Debug)]
pub struct LoadProfile {
    pub threads: usize,
    pub conns: usize,
    pub clients: usize,
    /// Requests per second over all clients. `None` for a closed loop.
    pub rate: Option<f64>,
    pub compact: Option<Compact>,
    /// The clients' credentials, TLS settings and timeouts.
    pub client: Options,
    /// The rate of background logins per second, with the clients' credentials.
    pub logins: Option<f64>,
    /// The maintenance that runs in the second half of each slice of [`Work::PutDuring`].
    pub during: MaintenancePlan,
    /// A slice in which nothing completes for this long has failed.
    pub stall_timeout: Duration,
}

impl Default for LoadProfile {
    /// A single client that sends as fast as it can.
    fn default() -> Self {
        LoadProfile {
            threads: 1,
            conns: 1,
            clients: 1,
            rate: None,
            compact: None,
            client: Options::default(),
            logins: None,
            during: MaintenancePlan::default(),
            stall_timeout: Duration::from_secs(30),
        }
    }
}

/// Compaction while the load runs.
#[derive(Clone, Copy, Debug)]
pub struct Compact {
    pub interval: Duration,
    /// The number of revisions that a compaction keeps.
    pub keep: i64,
}

/// The maintenance operations to run during the load.
#[derive(Clone, Copy, Default, Debug, PartialEq, Eq)]
pub struct MaintenancePlan {
    /// Compact repeatedly, keeping this many revisions.
    pub compaction: Option<i64>,
    /// Defragment each endpoint repeatedly.
    pub defragment: bool,
}

/// The length of a slice.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Budget {
    Requests(u64),
    Time(Duration),
}

/// The clients' work in a slice.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// Write each key of the key space once.
    Populate,
    Measure,
    /// Like `Measure`, but with the maintenance of [`LoadProfile::during`].
    Disturbed,
}

#[derive(Clone, Debug)]
pub struct SliceResult {
    pub tally: Tally,
    /// The time from the start to the last completion.
    pub elapsed: Duration,
    /// CPU time of this process in that time.
    pub client_cpu: Duration,
    pub ticks: Ticks,
}

enum Command {
    Run(Slice, Phase),
    Collect,
    Close,
}

enum Report {
    /// The thread is connected. Its clients and watchers are ready.
    Ready(Result<ReadyReport, BenchError>),
    /// This thread's clients have finished the slice.
    Ran(RunReport),
    /// The expected number of events has arrived.
    Delivered,
    /// A watch stream broke.
    Broken(BenchError),
    Collected(Tally),
    Closed(Result<(), BenchError>),
}

struct ReadyReport {
    /// The server's version. Only the first thread reports it.
    version: Option<String>,
    created: Histogram<u64>,
}

#[derive(Default)]
struct RunReport {
    failure: Option<BenchError>,
    /// Events that the watchers must get.
    events: u64,
    /// Events of failed puts, which may or may not arrive.
    possible_events: u64,
}

/// The connections to a server, and the threads that drive them.
pub struct Session {
    load: Arc<Load>,
    shape: LoadProfile,
    workers: Vec<Worker>,
    reports: mpsc::Receiver<Report>,
    delivery: Arc<Delivery>,
    completed: Arc<AtomicU64>,
    /// The first request number of the next slice. Earlier slices used the lower numbers.
    numbers: u64,
    /// The number of events that must have arrived by now.
    events: u64,
    /// The number of further events that failed puts may have caused.
    possible_events: u64,
    /// Version that the server reports.
    pub version: String,
    /// The latencies of creating a watcher, in nanoseconds.
    pub created: Histogram<u64>,
}

struct Worker {
    commands: commands::Sender<Command>,
    thread: std::thread::JoinHandle<()>,
}

impl Session {
    /// Connects all connections and prepares all clients and watchers.
    ///
    /// # Errors
    /// If an endpoint cannot be reached or does not behave like etcd.
    pub fn open(
        endpoints: &[Endpoint],
        load: Arc<Load>,
        shape: LoadProfile,
    ) -> Result<Session, BenchError> {
        let dialer = Dialer::new(shape.client.clone())?;
        let (sender, reports) = mpsc::channel();
        let delivery = Arc::new(Delivery::new());
        let completed = Arc::new(AtomicU64::new(0));
        let threads = shape.threads.min(shape.conns);
        let mut workers = Vec::with_capacity(threads);
        for thread in 0..threads {
            // Each command is sent only after the previous one was answered, so a capacity of one
            // is enough.
            let (commands, receiver) = commands::channel(1);
            let context = Context {
                thread,
                threads,
                endpoints: endpoints.to_vec(),
                dialer: dialer.clone(),
                load: load.clone(),
                shape: shape.clone(),
                reports: sender.clone(),
                delivery: delivery.clone(),
                completed: completed.clone(),
            };
            let thread = std::thread::Builder::new()
                .name(format!("bench-{thread}"))
                .spawn(move || {
                    // Request a short time slice, so that scheduling delay does not inflate the
                    // measured latencies.
                    quorate_priority::prompt();
                    context.main(receiver)
                })
                .map_err(BenchError::Runtime)?;
            workers.push(Worker { commands, thread });
        }
        let mut session = Session {
            load,
            shape,
            workers,
            reports,
            delivery,
            completed,
            numbers: 0,
            events: 0,
            possible_events: 0,
            version: String::new(),
            created: latencies(),
        };
        for _ in 0..threads {
            match session.report(&mut |_| {})? {
                Report::Ready(ready) => {
                    let ready = ready?;
                    session.version = ready.version.unwrap_or(session.version);
                    session.created.add(&ready.created).expect("the same bounds");
                }
                _ => unreachable!("a thread reports first that it is ready"),
            }
        }
        Ok(session)
    }

    /// Writes all keys of the key space.
    ///
    /// # Errors
    /// If any key cannot be written.
    pub fn populate(&mut self, progress: &mut dyn FnMut(u64)) -> Result<(), BenchError> {
        assert_eq!(self.numbers, 0, "the key space is written before anything else");
        let budget = Budget::Requests(self.load.keys.space);
        let result = self.run(budget, Phase::Populate, progress)?;
        // These requests are not part of the workload's sequence, which starts at 0.
        self.numbers = 0;
        match result.tally.errors.first_key_value() {
            None => Ok(()),
            Some((error, _)) => Err(BenchError::Populate(error.clone())),
        }
    }

    /// Runs the workload for `budget`. Calls `progress` periodically with the number of completed
    /// requests.
    ///
    /// # Errors
    /// If the server becomes unreachable, nothing completes within the stall timeout, or watchers
    /// miss events.
    pub fn slice(
        &mut self,
        budget: Budget,
        progress: &mut dyn FnMut(u64),
    ) -> Result<SliceResult, BenchError> {
        if self.load.work != Work::PutDuring {
            return self.run(budget, Phase::Measure, progress);
        }
        let (quiet, disturbed) = match budget {
            Budget::Requests(count) => {
                (Budget::Requests(count - count / 2), Budget::Requests(count / 2))
            }
            Budget::Time(time) => (Budget::Time(time / 2), Budget::Time(time / 2)),
        };
        let mut result = self.run(quiet, Phase::Measure, progress)?;
        let second = self.run(disturbed, Phase::Disturbed, progress)?;
        result.tally.merge(&second.tally);
        result.elapsed += second.elapsed;
        result.client_cpu += second.client_cpu;
        result.ticks += second.ticks;
        Ok(result)
    }

    fn run(
        &mut self,
        budget: Budget,
        phase: Phase,
        progress: &mut dyn FnMut(u64),
    ) -> Result<SliceResult, BenchError> {
        // Populating is not rate-limited, because its latencies are not of interest.
        let rate = self.shape.rate.filter(|_| phase != Phase::Populate);
        let completed = self.completed.load(Ordering::Relaxed);
        let (ticks, cpu) = (Ticks::now(), process::own_cpu());
        let start = Instant::now();
        let (count, deadline) = match budget {
            Budget::Requests(count) => (count, None),
            Budget::Time(time) => {
                let due = rate.map_or(u64::MAX, |rate| (rate * time.as_secs_f64()).floor() as u64);
                (due, Some(start + time))
            }
        };
        let slice = Slice {
            base: self.numbers,
            count,
            start,
            deadline,
            rate,
            taken: Arc::default(),
            stop: Arc::default(),
        };
        for worker in &self.workers {
            worker
                .commands
                .blocking_send(Command::Run(slice.clone(), phase))
                .expect("a thread lives until it is told to close");
        }
        let mut on_progress = |now: u64| progress(now - completed);
        let mut ran = RunReport::default();
        let mut remaining = self.workers.len();
        while remaining > 0 {
            match self.report(&mut on_progress)? {
                Report::Ran(thread) => {
                    remaining -= 1;
                    ran.failure = ran.failure.or(thread.failure);
                    ran.events += thread.events;
                    ran.possible_events += thread.possible_events;
                }
                Report::Broken(error) => {
                    slice.stop.store(true, Ordering::Relaxed);
                    return Err(error);
                }
                // Ignore a late report from an earlier slice, which got more events than expected.
                Report::Delivered => {}
                _ => unreachable!("no thread was told anything else"),
            }
        }
        if let Some(failure) = ran.failure {
            return Err(failure);
        }
        self.await_events(&ran, &mut on_progress)?;

        for worker in &self.workers {
            worker
                .commands
                .blocking_send(Command::Collect)
                .expect("a thread lives until it is told to close");
        }
        let mut tally = Tally::new(self.load.work.kinds().len());
        let mut remaining = self.workers.len();
        while remaining > 0 {
            match self.report(&mut on_progress)? {
                Report::Collected(thread) => {
                    tally.merge(&thread);
                    remaining -= 1;
                }
                Report::Delivered => {}
                Report::Broken(error) => return Err(error),
                _ => unreachable!("no thread was told anything else"),
            }
        }
        let end = tally.last.unwrap_or(start).max(start);
        let used = slice.taken.load(Ordering::Relaxed).min(count);
        // In an open loop, each scheduled request uses up a number, even if it was not sent.
        self.numbers += if rate.is_some() { count } else { used };
        Ok(SliceResult {
            tally,
            elapsed: end - start,
            client_cpu: process::own_cpu().saturating_sub(cpu),
            ticks: Ticks::between(ticks, Ticks::now()),
        })
    }

    /// Waits until the watchers have received all events of the slice.
    fn await_events(
        &mut self,
        ran: &RunReport,
        on_progress: &mut dyn FnMut(u64),
    ) -> Result<(), BenchError> {
        let Work::Watched(_) = self.load.work else { return Ok(()) };
        self.events += ran.events;
        self.possible_events += ran.possible_events;
        let mut there = self.delivery.reached(self.events);
        while !there {
            match self.report(on_progress) {
                Ok(Report::Delivered) => there = self.delivery.received() >= self.events,
                Ok(Report::Broken(error)) => return Err(error),
                Ok(_) => unreachable!("no thread was told anything else"),
                Err(BenchError::Stalled { .. }) => {
                    return Err(BenchError::EventsLost {
                        expected: self.events,
                        received: self.delivery.received(),
                    });
                }
                Err(error) => return Err(error),
            }
        }
        self.delivery.forget();
        let (received, possible) = (self.delivery.received(), self.possible_events);
        if received > self.events + possible {
            return Err(BenchError::EventsExtra { expected: self.events + possible, received });
        }
        Ok(())
    }

    /// Waits for the next report from a thread. Meanwhile calls `progress`, and fails if the run
    /// stalls.
    fn report(&self, progress: &mut dyn FnMut(u64)) -> Result<Report, BenchError> {
        // In a slow open loop, the gap between two requests is not a stall.
        let pause = self.shape.rate.map_or(0.0, |rate| 1.0 / rate);
        let limit = self.shape.stall_timeout + Duration::from_secs_f64(pause);
        let done = || (self.completed.load(Ordering::Relaxed), self.delivery.received());
        let (mut seen, mut since) = (done(), Instant::now());
        loop {
            match self.reports.recv_timeout(LOOK) {
                Ok(report) => return Ok(report),
                Err(mpsc::RecvTimeoutError::Timeout) => {
                    let now = done();
                    progress(now.0);
                    if now != seen {
                        (seen, since) = (now, Instant::now());
                    } else if since.elapsed() > limit {
                        return Err(BenchError::Stalled { seconds: since.elapsed().as_secs() });
                    }
                }
                Err(mpsc::RecvTimeoutError::Disconnected) => {
                    unreachable!("a thread lives until it is told to close")
                }
            }
        }
    }

    /// Revokes the leases and stops the threads.
    ///
    /// # Errors
    /// If a lease cannot be revoked.
    pub fn close(mut self) -> Result<(), BenchError> {
        for worker in &self.workers {
            worker
                .commands
                .blocking_send(Command::Close)
                .expect("a thread lives until it is told to close");
        }
        let mut result = Ok(());
        let mut remaining = self.workers.len();
        while remaining > 0 {
            match self.report(&mut |_| {})? {
                Report::Closed(closed) => {
                    result = result.and(closed);
                    remaining -= 1;
                }
                Report::Delivered => {}
                Report::Broken(error) => result = result.and(Err(error)),
                _ => unreachable!("no thread was told anything else"),
            }
        }
        for worker in self.workers.drain(..) {
            worker.thread.join().expect("a panic has ended the process before");
        }
        result
    }
}
