//! The workloads, in the order in which they run on a database. Each starts with the rows that the
//! earlier ones left.
//!
//! Only the time inside the engine is measured: rows are generated between the calls. A workload
//! with a time limit also has a row limit, so the space that a run needs is known in advance.

mod job;
mod meter;
mod reads;

use std::io::Write;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::BytesMut;
use engine_api::{Batch, Durability, Engine, Options, Reclaim, Survives, Table};
use engine_built_in::BuiltIn;
use quorate_core::bbolt::{ExportTarget, write_tables};
use quorate_core::policy::durability::deletes_per_sync;

use self::job::{BATCH_BYTES_MAX, BATCH_MAX, doing};
pub use self::job::{Event, Job, WorkloadError};
use self::meter::{Meter, without_latency};
use super::files;
use super::rows::{Rows, State};
use super::verify::{VerifyStats, verify};
use crate::report::model::{Cache, Figure, Group, Measure};
use crate::workload::random;

/// The server makes a batch durable after this time.
const DURABLE_AFTER: Duration = Duration::from_secs(10);

/// An engine, its database, and the callback that receives the results.
struct Bench<'a> {
    job: &'a Job,
    built_in: &'static BuiltIn,
    options: Options,
    engine: Option<Arc<dyn Engine>>,
    rows: Rows,
    state: State,
    buffer: BytesMut,
    random: fastrand::Rng,
    last_durable: Instant,
    last_reported: Instant,
    tell: &'a mut dyn FnMut(Event),
}

/// A workload of commits.
struct Commits {
    name: &'static str,
    title: &'static str,
    group: Group,
    /// Rows in a batch.
    puts: u64,
    /// The number of superseded rows that each batch deletes.
    drops: u64,
    /// The total number of rows to put or delete.
    rows: u64,
    durability: Durability,
    /// The time limit. `None` if all rows must be processed.
    limit: Option<Duration>,
}

/// The durability of buffered batches, in words for the report. The server commits in the same way.
const BUFFERED: &str = "buffered, durable every 10 s and at the end";
const DURABLE: &str = "each batch durable";

/// Runs all workloads and verifies the data. Passes every event except the final one to `tell`.
pub fn run(job: &Job, tell: &mut dyn FnMut(Event)) -> Result<VerifyStats, WorkloadError> {
    let built_in = engine_built_in::find(&job.engine)
        .ok_or_else(|| WorkloadError::NoEngine(job.engine.clone()))?;
    let options = Options::new(built_in.about, &job.options)?;
    tell(Event::Phase { name: "start".to_owned() });
    let mut bench = Bench {
        job,
        built_in,
        options,
        engine: None,
        rows: Rows::new(job.seed, job.keys, job.value_bytes as usize).with_values(job.values),
        state: State::default(),
        buffer: BytesMut::with_capacity(1 << 20),
        random: random(job.seed, 1),
        last_durable: Instant::now(),
        last_reported: Instant::now(),
        tell,
    };
    bench.open()?;
    bench.load()?;
    bench.space("space-loaded", "After the bulk load")?;
    bench.all_commits()?;
    bench.reads(Cache::Warm)?;
    bench.mixed()?;
    bench.churn()?;
    bench.space("space-churned", "After overwriting and compaction")?;
    bench.export()?;
    if bench.persistent() {
        bench.reopen(Cache::Warm)?;
        bench.reopen(Cache::Cold)?;
    }
    bench.halve()?;
    if bench.persistent() {
        // Reopening makes the verification read what the files hold.
        bench.close();
        bench.open()?;
    }
    bench.verify()
}

impl Bench<'_> {
    fn persistent(&self) -> bool {
        self.built_in.about.durable_survives >= Survives::OrderlyEnd
    }

    fn engine(&self) -> &Arc<dyn Engine> {
        self.engine.as_ref().expect("the engine is open between two workloads")
    }

    fn open(&mut self) -> Result<(), WorkloadError> {
        let opened = self.built_in.open(&self.job.dir, &self.options).map_err(doing("open"))?;
        self.engine = Some(opened);
        self.last_durable = Instant::now();
        Ok(())
    }

    fn close(&mut self) {
        self.engine = None;
    }

    fn phase(&mut self, name: &str) {
        (self.tell)(Event::Phase { name: name.to_owned() });
        self.last_reported = Instant::now();
    }

    /// Reports the progress of a workload, at most every 100 ms.
    fn progress(&mut self, done: u64, total: u64) {
        if self.last_reported.elapsed() >= Duration::from_millis(100) {
            self.last_reported = Instant::now();
            (self.tell)(Event::Progress { done, total });
        }
    }

    fn measured(
        &mut self,
        name: &str,
        title: &str,
        group: Group,
        durability: Option<&str>,
        cache: Option<Cache>,
        figure: Figure,
    ) {
        (self.tell)(Event::Measured(Measure {
            workload: name.to_owned(),
            group,
            title: title.to_owned(),
            durability: durability.map(str::to_owned),
            cache,
            figure,
        }));
    }

    /// Returns `Buffered`, or `Durable` if a durable commit is due.
    fn due(&mut self, durability: Durability) -> Durability {
        if durability == Durability::Buffered && self.last_durable.elapsed() < DURABLE_AFTER {
            return Durability::Buffered;
        }
        self.last_durable = Instant::now();
        Durability::Durable
    }

    fn commits(&mut self, commits: &Commits) -> Result<(), WorkloadError> {
        let Commits { name, title, group, puts, drops, rows, durability, limit } = *commits;
        if rows == 0 {
            let text = format!("{title}: left out, a batch would be too large.");
            (self.tell)(Event::Note { text });
            return Ok(());
        }
        self.phase(name);
        let engine = Arc::clone(self.engine());
        let deletes_max = deletes_per_sync(engine.size_in_use().map_err(doing("measure"))?);
        let mut meter = Meter::start();
        let mut unsynced_deletes = 0;
        while meter.count < rows && limit.is_none_or(|limit| meter.inside < limit) {
            let left = rows - meter.count;
            let (mut batch, mut count) = (Batch::default(), 0);
            meter.aside(|| {
                if puts > 0 {
                    count = puts.min(left);
                    self.state.put(&self.rows, count, &mut batch, &mut self.buffer);
                }
                if drops > 0 {
                    let dropped = self.state.compact(&self.rows, drops, &mut batch);
                    unsynced_deletes += dropped as usize;
                    if puts == 0 {
                        count = dropped;
                    }
                }
                self.state.meta(&mut batch);
            });
            meter.bytes += batch.ops.iter().map(|op| op.len() as u64).sum::<u64>();
            let is_due = unsynced_deletes >= deletes_max;
            let durability = self.due(if is_due { Durability::Durable } else { durability });
            if durability == Durability::Durable {
                unsynced_deletes = 0;
            }
            meter.call(count, || engine.commit(&batch, durability)).map_err(doing("commit"))?;
            meter.aside(|| drop(batch));
            if count == 0 {
                break;
            }
            self.progress(meter.count, rows);
        }
        if durability == Durability::Buffered {
            let call = || engine.commit(&Batch::default(), Durability::Durable);
            meter.call(0, call).map_err(doing("commit"))?;
            self.last_durable = Instant::now();
        }
        let durability_text = if durability == Durability::Buffered { BUFFERED } else { DURABLE };
        self.measured(name, title, group, Some(durability_text), None, meter.rate("rows"));
        Ok(())
    }

    fn load(&mut self) -> Result<(), WorkloadError> {
        let fitting = (BATCH_BYTES_MAX / 4 / self.job.row_bytes()).max(1);
        self.commits(&Commits {
            name: "load",
            title: "Bulk load, up to 10 000 rows a batch",
            group: Group::Writes,
            puts: BATCH_MAX.min(fitting),
            drops: 0,
            rows: self.job.keys,
            durability: Durability::Buffered,
            limit: None,
        })
    }

    fn all_commits(&mut self) -> Result<(), WorkloadError> {
        let all = [
            ("commit-1-durable", "Commits of 1 row", 1, Durability::Durable),
            ("commit-100-durable", "Commits of 100 rows", 100, Durability::Durable),
            ("commit-10000-durable", "Commits of 10 000 rows", BATCH_MAX, Durability::Durable),
            ("commit-1-buffered", "Commits of 1 row", 1, Durability::Buffered),
            ("commit-100-buffered", "Commits of 100 rows", 100, Durability::Buffered),
            ("commit-10000-buffered", "Commits of 10 000 rows", BATCH_MAX, Durability::Buffered),
        ];
        for (name, title, puts, durability) in all {
            self.commits(&Commits {
                name,
                title,
                group: Group::Writes,
                puts,
                drops: 0,
                rows: self.job.commit_rows(puts),
                durability,
                limit: Some(self.job.duration),
            })?;
        }
        Ok(())
    }

    /// Overwrites rows while a compaction drops the superseded rows in the same batches, as in the
    /// server. Then the rest of the compaction runs alone.
    fn churn(&mut self) -> Result<(), WorkloadError> {
        self.commits(&Commits {
            name: "churn",
            title: "Overwriting with compaction, 1 000 rows put and 1 000 dropped a batch",
            group: Group::Writes,
            puts: 1_000,
            drops: 1_000,
            rows: self.job.churn_rows(),
            durability: Durability::Buffered,
            limit: Some(self.job.duration),
        })?;
        self.commits(&Commits {
            name: "compaction",
            title: "Compaction, 1 000 superseded rows a batch",
            group: Group::Upkeep,
            puts: 0,
            drops: 1_000,
            rows: self.state.superseded(&self.rows),
            durability: Durability::Buffered,
            limit: None,
        })
    }

    /// Measures exporting a snapshot as a client would receive it. The output is discarded.
    fn export(&mut self) -> Result<(), WorkloadError> {
        self.phase("export");
        let engine = Arc::clone(self.engine());
        let mut meter = Meter::start();
        let start = Instant::now();
        let view = engine.view().map_err(doing("view"))?;
        let size = write_tables(&*view, ExportTarget::Client, &mut NullSink)?;
        meter.add(size, start.elapsed());
        let figure = without_latency(meter.rate("bytes"));
        self.measured("export", "Snapshot export", Group::Upkeep, None, Some(Cache::Warm), figure);
        self.measured(
            "export-time",
            "Snapshot export, in all",
            Group::Upkeep,
            None,
            Some(Cache::Warm),
            Figure::Seconds { seconds: start.elapsed().as_secs_f64() },
        );
        Ok(())
    }

    /// Closes the engine, and measures the time from reopening to the first read. With a cold
    /// cache, also runs the read workloads.
    fn reopen(&mut self, cache: Cache) -> Result<(), WorkloadError> {
        let name = format!("open-{}", cache.name());
        self.phase(&name);
        self.close();
        if cache == Cache::Cold {
            let left = files::drop_cache(&self.job.dir)?;
            if left.cached > left.total / 20 {
                let percent = left.cached * 100 / left.total;
                let text = format!(
                    "{}: {percent} % of the files stayed in the page cache before the cold workloads.",
                    self.built_in.name()
                );
                (self.tell)(Event::Note { text });
            }
        }
        let start = Instant::now();
        self.open()?;
        {
            let view = self.engine().view().map_err(doing("view"))?;
            let last = view.last(Table::Key).map_err(doing("read"))?;
            let n = self.state.written - 1;
            if last.is_none_or(|(key, _)| key != self.rows.key(n)) {
                return Err(WorkloadError::NotFound(Rows::revision(n)));
            }
        }
        let figure = Figure::Seconds { seconds: start.elapsed().as_secs_f64() };
        let title = "Opening, up to the first answer";
        self.measured(&name, title, Group::Upkeep, None, Some(cache), figure);
        if cache == Cache::Cold {
            self.reads(cache)?;
            self.close();
            files::drop_cache(&self.job.dir)?;
            self.open()?;
            self.full_scan(cache)?;
        }
        Ok(())
    }

    /// Deletes the older half of the rows, and then reclaims the space.
    fn halve(&mut self) -> Result<(), WorkloadError> {
        self.phase("delete-half");
        let engine = Arc::clone(self.engine());
        let half = self.state.count(&self.rows) / 2;
        let mut meter = Meter::start();
        while meter.count < half {
            let (mut batch, mut removed) = (Batch::default(), 0);
            let wanted = (half - meter.count).min(1_000);
            meter.aside(|| {
                removed = self.state.cut(&self.rows, wanted, &mut batch);
                self.state.meta(&mut batch);
            });
            let durability = self.due(Durability::Buffered);
            meter.call(removed, || engine.commit(&batch, durability)).map_err(doing("commit"))?;
            self.progress(meter.count, half);
        }
        let call = || engine.commit(&Batch::default(), Durability::Durable);
        meter.call(0, call).map_err(doing("commit"))?;
        self.last_durable = Instant::now();
        let (figure, title) = (meter.rate("rows"), "Deleting the older half, 1 000 rows a batch");
        self.measured("delete-half", title, Group::Writes, Some(BUFFERED), None, figure);
        self.space("space-halved", "After deleting half")?;
        if self.built_in.about.reclaim == Reclaim::Online {
            self.phase("reclaim");
            let start = Instant::now();
            engine.reclaim().map_err(doing("reclaim"))?;
            let figure = Figure::Seconds { seconds: start.elapsed().as_secs_f64() };
            let title = "Giving space back after deleting half";
            self.measured("reclaim", title, Group::Upkeep, Some("durable"), None, figure);
            self.space("space-reclaimed", "After giving space back")?;
        }
        Ok(())
    }

    /// Reports the space that the files occupy, or the engine's own size if it has no files.
    fn space(&mut self, name: &str, title: &str) -> Result<(), WorkloadError> {
        let bytes = if self.persistent() {
            files::survey(&self.job.dir)?.occupied
        } else {
            self.engine().size().map_err(doing("size"))?
        };
        self.measured(name, title, Group::Space, None, None, Figure::Bytes { bytes });
        Ok(())
    }

    fn verify(&mut self) -> Result<VerifyStats, WorkloadError> {
        self.phase("verify");
        let engine = Arc::clone(self.engine());
        let Bench { rows, state, tell, .. } = self;
        let total = state.written - state.cut;
        let mut progress = |done| tell(Event::Progress { done, total });
        Ok(verify(&*engine, rows, state, &mut progress)?)
    }
}

/// A writer that discards everything.
struct NullSink;

impl Write for NullSink {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        std::hint::black_box(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}
