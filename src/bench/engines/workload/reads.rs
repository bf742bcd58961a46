//! The read workloads: point reads and range scans, alone and concurrently with writes.

use std::ops::{Bound, ControlFlow};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use engine_api::{Batch, Durability, Engine, Table};

use super::super::rows::{Rows, State};
use super::job::{WorkloadError, doing};
use super::meter::{Meter, without_cpu, without_latency};
use super::{BUFFERED, Bench};
use crate::report::model::{Cache, Group};

/// The number of rows in a short scan.
const SCAN_ROWS: usize = 100;

/// The maximum number of reads in a workload.
const READS_MAX: u64 = 500_000;

impl Bench<'_> {
    /// Picks a random row that exists.
    fn some_row(random: &mut fastrand::Rng, rows: &Rows, state: &State) -> u64 {
        loop {
            let n = random.u64(..state.written);
            if state.holds(rows, n) {
                return n;
            }
        }
    }

    pub(super) fn reads(&mut self, cache: Cache) -> Result<(), WorkloadError> {
        let name = |what: &str| format!("{what}-{}", cache.name());
        let engine = Arc::clone(self.engine());

        self.phase(&name("get"));
        let mut meter = Meter::start();
        while meter.count < READS_MAX && meter.inside < self.job.duration {
            let n = Self::some_row(&mut self.random, &self.rows, &self.state);
            get(&*engine, &self.rows, n, &mut meter)?;
            self.progress(meter.count, READS_MAX);
        }
        let figure = without_cpu(meter.rate("reads"));
        self.measured(&name("get"), "Point reads", Group::Reads, None, Some(cache), figure);

        self.phase(&name("scan-100"));
        let mut meter = Meter::start();
        while meter.count < READS_MAX * 10 && meter.inside < self.job.duration {
            let n = Self::some_row(&mut self.random, &self.rows, &self.state);
            scan(&*engine, &self.rows, n, &mut meter)?;
            self.progress(meter.count, READS_MAX * 10);
        }
        let (figure, title) = (without_cpu(meter.rate("rows")), "Range scans of 100 rows");
        self.measured(&name("scan-100"), title, Group::Reads, None, Some(cache), figure);
        if cache == Cache::Warm {
            self.full_scan(cache)?;
        }
        Ok(())
    }

    pub(super) fn full_scan(&mut self, cache: Cache) -> Result<(), WorkloadError> {
        let name = format!("scan-all-{}", cache.name());
        self.phase(&name);
        let engine = Arc::clone(self.engine());
        let mut meter = Meter::start();
        let (start, mut rows) = (Instant::now(), 0);
        let view = engine.view().map_err(doing("view"))?;
        view.scan(Table::Key, Bound::Unbounded, Bound::Unbounded, &mut |_, value| {
            rows += 1;
            std::hint::black_box(value);
            ControlFlow::Continue(())
        })
        .map_err(doing("scan"))?;
        meter.add(rows, start.elapsed());
        let figure = without_latency(meter.rate("rows"));
        self.measured(&name, "Scan of all rows", Group::Reads, None, Some(cache), figure);
        Ok(())
    }

    /// Point reads, then scans, while another thread commits as fast as it can.
    pub(super) fn mixed(&mut self) -> Result<(), WorkloadError> {
        for (reads, read_name, read_title, write_name, unit) in [
            (get as Read, "mixed-get", "Point reads during writes", "mixed-get-writes", "reads"),
            (
                scan as Read,
                "mixed-scan",
                "Range scans of 100 rows during writes",
                "mixed-scan-writes",
                "rows",
            ),
        ] {
            self.phase(read_name);
            let engine = Arc::clone(self.engine());
            // The reader only reads rows that existed before the writer started.
            let (rows, before) = (self.rows.clone(), self.state);
            let mut random = self.random.clone();
            let stop = AtomicBool::new(false);
            let (limit, rows_max) = (self.job.duration, self.job.mixed_rows());
            let mut writer = Meter::start();
            let mut reader = Meter::start();
            std::thread::scope(|scope| {
                let reading = scope.spawn(|| {
                    let result = loop {
                        let n = Self::some_row(&mut random, &rows, &before);
                        if let Err(error) = reads(&*engine, &rows, n, &mut reader) {
                            break Err(error);
                        }
                        if stop.load(Ordering::Relaxed) {
                            break Ok(());
                        }
                    };
                    stop.store(true, Ordering::Relaxed);
                    result
                });
                let start = Instant::now();
                let mut result = Ok(());
                while !stop.load(Ordering::Relaxed)
                    && writer.count < rows_max
                    && start.elapsed() < limit
                {
                    let mut batch = Batch::default();
                    self.state.put(&self.rows, 100, &mut batch, &mut self.buffer);
                    self.state.meta(&mut batch);
                    let durability = self.due(Durability::Buffered);
                    let call = || engine.commit(&batch, durability);
                    if let Err(error) = writer.call(100, call) {
                        result = Err(doing("commit")(error));
                        break;
                    }
                    self.progress(writer.count, rows_max);
                }
                stop.store(true, Ordering::Relaxed);
                let read = reading.join().expect("a panic has ended the process before");
                result.and(read)
            })?;
            self.random = random;
            // The CPU time is the sum of both threads, so neither figure can show it.
            let (reader, writer) =
                (without_cpu(reader.rate(unit)), without_cpu(writer.rate("rows")));
            self.measured(read_name, read_title, Group::Mixed, None, Some(Cache::Warm), reader);
            let title = format!("Commits of 100 rows beside: {}", read_title.to_lowercase());
            self.measured(write_name, &title, Group::Mixed, Some(BUFFERED), None, writer);
        }
        let commit = self.engine().commit(&Batch::default(), Durability::Durable);
        commit.map_err(doing("commit"))?;
        self.last_durable = Instant::now();
        Ok(())
    }
}

type Read = fn(&dyn Engine, &Rows, u64, &mut Meter) -> Result<(), WorkloadError>;

/// Reads a single row, in a view of its own, as the server does for a request.
fn get(engine: &dyn Engine, rows: &Rows, n: u64, meter: &mut Meter) -> Result<(), WorkloadError> {
    let key = rows.key(n);
    let call = || engine.view()?.get(Table::Key, &key);
    match meter.call(1, call).map_err(doing("read"))? {
        Some(_) => Ok(()),
        None => Err(WorkloadError::NotFound(Rows::revision(n))),
    }
}

fn scan(engine: &dyn Engine, rows: &Rows, n: u64, meter: &mut Meter) -> Result<(), WorkloadError> {
    let key = rows.key(n);
    let start = Instant::now();
    let (mut found, mut first) = (0, false);
    engine
        .view()
        .and_then(|view| {
            view.scan(Table::Key, Bound::Included(&key), Bound::Unbounded, &mut |at, value| {
                first |= at == key;
                found += 1;
                std::hint::black_box(value);
                if found < SCAN_ROWS { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
            })
        })
        .map_err(doing("scan"))?;
    meter.add(found as u64, start.elapsed());
    if first { Ok(()) } else { Err(WorkloadError::NotFound(Rows::revision(n))) }
}
