//! Runs a workload on all servers, in rounds.

use std::sync::Arc;
use std::time::Duration;

use super::ServerError;
use super::contender::Contender;
use super::workload::{Figure, Workload};
use crate::engines::{self, EnginesError};
use crate::interrupt::Interrupt;
use crate::outcome::ServerTotals;
use crate::report::model::{self, Latency, Measure};
use crate::report::table;
use crate::session::{Budget, Session, SliceResult};
use crate::workload::Load;
use crate::{BenchError, load, process, tally};

/// How the time of a workload is divided into rounds.
#[derive(Clone, Copy)]
pub struct Rounds {
    /// The time for each server, over all rounds.
    pub limit: Duration,
    pub count: u32,
}

impl Rounds {
    /// Round 0 warms up, and is not measured.
    fn budget(self, round: u32) -> Budget {
        let each = self.limit / self.count;
        Budget::Time(if round == 0 { (each / 4).min(Duration::from_millis(500)) } else { each })
    }
}

/// Runs `workload` on each server that has not failed, and records the results in its `Contender`.
///
/// # Errors
/// If it is interrupted.
pub fn run(
    workload: &Workload,
    seed: u64,
    sides: &mut [Contender],
    rounds: Rounds,
    interrupt: &Interrupt,
) -> Result<(), ServerError> {
    let load = load(&workload.plan, seed);
    let mut turns: Vec<ContenderRun<'_>> =
        sides.iter_mut().map(|side| ContenderRun::begin(workload, side, &load)).collect();
    for round in 0..=rounds.count {
        // Each round starts with a different server.
        let first = round as usize % turns.len();
        for at in (first..turns.len()).chain(0..first) {
            if interrupt.is_set() {
                return Err(EnginesError::Interrupted.into());
            }
            turns[at].round(round, rounds);
        }
    }
    for turn in turns {
        turn.end();
    }
    Ok(())
}

/// The run of one workload on one server.
struct ContenderRun<'a> {
    workload: &'a Workload,
    side: &'a mut Contender,
    /// `None` after the server has failed.
    session: Option<Session>,
    column: ServerTotals,
    /// CPU time of the server, if its process is known.
    cpu: Option<Duration>,
}

impl<'a> ContenderRun<'a> {
    fn begin(workload: &'a Workload, side: &'a mut Contender, load: &Arc<Load>) -> Self {
        let plan = &workload.plan;
        side.sampler.phase(workload.name());
        let kinds = plan.work.kinds().len();
        let column =
            ServerTotals::new(side.name.clone(), side.version.clone(), tally::latencies(), kinds);
        let session = side.open(plan, load);
        let cpu = side.pid().map(|_| Duration::ZERO);
        ContenderRun { workload, side, session, column, cpu }
    }

    fn round(&mut self, round: u32, rounds: Rounds) {
        let plan = &self.workload.plan;
        let Some(session) = &mut self.session else { return };
        let bar = engines::bar(&self.side.name);
        bar.set_message(format!("{}, round {round}/{}", self.workload.name(), rounds.count));
        let slice = measured(session, self.side, rounds.budget(round), &mut |done| {
            bar.set_position(done);
        });
        bar.finish_and_clear();
        match slice {
            Ok(_) if round == 0 => {}
            Ok((slice, used)) => {
                self.column.add(&slice, &plan.work);
                self.cpu = self.cpu.map(|cpu| cpu + used);
            }
            Err(error) => self.fail(error.to_string()),
        }
        self.side.look();
        let (taken, most) = (self.side.sampler.disk_most(), self.side.disk_bytes_max);
        if taken > most {
            let [taken, most] = [taken, most].map(|bytes| table::bytes(bytes as f64));
            self.session = None;
            self.side
                .fail(format!("its files take {taken}, more than the {most} that were planned"));
        }
    }

    fn fail(&mut self, why: String) {
        self.session = None;
        self.side.fail(format!("{}: {why}", self.workload.name()));
    }

    fn end(mut self) {
        let Some(session) = self.session.take() else { return };
        if let Err(error) = session.close() {
            self.fail(error.to_string());
        }
        for figure in &self.workload.figures {
            match self.measure(figure) {
                Some(measure) => self.side.measures.push(measure),
                None => self.side.fail(format!("{}: nothing succeeded", figure.name)),
            }
        }
        if let Some((error, count)) = self.column.tally.errors.first_key_value() {
            let why = format!("{count} requests failed, the first with: {error}");
            self.fail(why);
        }
    }

    /// Computes the measure for `figure`. `None` if no operation of its kind succeeded.
    fn measure(&self, figure: &Figure) -> Option<Measure> {
        let (work, tally) = (&self.workload.plan.work, &self.column.tally);
        let histogram = &tally.kinds[figure.kind];
        if histogram.is_empty() {
            return None;
        }
        let count = histogram.len();
        let elapsed_s = self.column.elapsed.as_secs_f64();
        // The CPU time is divided over the requests of all kinds. Events are counted separately,
        // because puts cause them.
        let sharing = match figure.unit {
            "events" => count,
            _ => tally.kinds[..work.request_kinds()].iter().map(|kind| kind.len()).sum(),
        };
        Some(Measure {
            workload: figure.name.to_owned(),
            group: figure.group,
            title: figure.title.clone(),
            durability: figure.durability.map(str::to_owned),
            cache: figure.cache,
            figure: model::Figure::Rate {
                unit: figure.unit.to_owned(),
                per_second: if elapsed_s > 0.0 { count as f64 / elapsed_s } else { 0.0 },
                count,
                elapsed_s,
                latency_us: Latency::of(histogram),
                cpu_us: self.cpu.map(|cpu| cpu.as_secs_f64() * 1e6 / sharing as f64),
                write_amplification: None,
                errors: if figure.kind == 0 { tally.error_count() } else { 0 },
            },
        })
    }
}

/// Runs a slice; also returns the CPU time that the server has used for it.
fn measured(
    session: &mut Session,
    side: &mut Contender,
    budget: Budget,
    progress: &mut dyn FnMut(u64),
) -> Result<(SliceResult, Duration), BenchError> {
    let pids: Vec<u32> = side.pid().into_iter().collect();
    let cpu = || process::usage(&pids).map(|usage| usage.cpu);
    let before = cpu()?;
    let slice = session.slice(budget, &mut |done| {
        progress(done);
        side.look();
    })?;
    Ok((slice, cpu()?.saturating_sub(before)))
}
