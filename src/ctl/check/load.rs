//! Generates a load of puts from many clients, each with its own connection.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use indicatif::ProgressBar;
use quorate_client::methods;
use quorate_proto::etcdserverpb as pb;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

use super::CheckContext;
use crate::failure::Failure;
use crate::session::Wait;
use crate::values::bytes;

/// The parameters of the load.
pub struct Load {
    pub clients: usize,
    pub key_bytes: usize,
    pub value_bytes: usize,
    /// When the next put may begin.
    pub turns: PutSchedule,
    /// Advances with each put.
    pub bar: ProgressBar,
}

/// The times at which puts begin.
#[derive(Clone, Copy)]
pub enum PutSchedule {
    /// This many puts, as fast as possible.
    Count(u64),
    /// A fixed rate of puts for `time`. Later puts do not speed up to make up for a late one.
    Pace { per_second: u32, time: Duration },
}

struct State {
    begun: u64,
    next: Instant,
    end: Instant,
}

impl PutSchedule {
    /// Waits until the next put is due. Returns `false` if the schedule has ended.
    async fn next(self, state: &Mutex<State>) -> bool {
        let at = {
            let mut state = state.lock().unwrap_or_else(PoisonError::into_inner);
            let now = Instant::now();
            state.begun += 1;
            match self {
                PutSchedule::Count(count) => return state.begun <= count,
                PutSchedule::Pace { per_second, .. } => {
                    let at = state.next.max(now);
                    state.next = at + Duration::from_secs(1) / per_second;
                    Some(at).filter(|at| *at < state.end)
                }
            }
        };
        match at {
            Some(at) => sleep_until(at).await,
            None => return false,
        }
        true
    }
}

/// The result of the puts.
#[derive(Default, Debug)]
pub struct Tally {
    /// The latency of each successful put, in seconds.
    pub took: Vec<f64>,
    pub errors: BTreeMap<String, u64>,
    /// Seconds from the first put to the last response.
    pub time: f64,
}

impl Tally {
    pub fn per_second(&self) -> f64 {
        if self.time > 0.0 { self.took.len() as f64 / self.time } else { 0.0 }
    }

    pub fn slowest(&self) -> f64 {
        self.took.iter().copied().fold(0.0, f64::max)
    }

    pub fn deviation(&self) -> f64 {
        let count = self.took.len().max(1) as f64;
        let mean = self.took.iter().sum::<f64>() / count;
        (self.took.iter().map(|took| (took - mean).powi(2)).sum::<f64>() / count).sqrt()
    }

    fn add(&mut self, other: Tally) {
        self.took.extend(other.took);
        for (error, count) in other.errors {
            *self.errors.entry(error).or_default() += count;
        }
    }
}

/// Returns `prefix` followed by `len` bytes: a random number padded with zeros, as in etcdctl.
fn key(prefix: &Bytes, len: usize) -> Bytes {
    let mut key = prefix.to_vec();
    key.extend_from_slice(&fastrand::u64(..).to_le_bytes());
    key.resize(prefix.len() + len, 0);
    key.into()
}

/// Runs the clients until the schedule ends.
pub async fn run(site: &CheckContext, load: Load) -> Result<Tally, Failure> {
    let started = Instant::now();
    let end = match load.turns {
        PutSchedule::Count(_) => started,
        PutSchedule::Pace { time, .. } => started + time,
    };
    let state = Arc::new(Mutex::new(State { begun: 0, next: started, end }));
    let prefix = bytes(&site.prefix);
    let value = Bytes::from(vec![0; load.value_bytes]);
    let mut clients = JoinSet::new();
    for _ in 0..load.clients {
        let session = site.access.session(&site.servers, Wait::Answer(super::AFTERWARDS))?;
        let (state, prefix, value) = (state.clone(), prefix.clone(), value.clone());
        let (turns, len, bar) = (load.turns, load.key_bytes, load.bar.clone());
        clients.spawn(async move {
            let mut tally = Tally::default();
            while turns.next(&state).await {
                let value = value.clone();
                let put = pb::PutRequest { key: key(&prefix, len), value, ..Default::default() };
                let begun = Instant::now();
                match session.call(methods::PUT, &put).await {
                    Ok(_) => tally.took.push(begun.elapsed().as_secs_f64()),
                    Err(failure) => *tally.errors.entry(failure.message).or_default() += 1,
                }
                bar.inc(1);
            }
            tally
        });
    }
    let mut tally = Tally::default();
    while let Some(done) = clients.join_next().await {
        // A client that panics ends the process: nothing here catches it.
        tally.add(done.unwrap_or_default());
    }
    tally.time = started.elapsed().as_secs_f64();
    load.bar.finish_and_clear();
    Ok(tally)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn figures_follow_from_the_times() {
        let tally = Tally { took: vec![0.1, 0.3], time: 0.5, ..Tally::default() };
        assert_eq!((tally.per_second(), tally.slowest()), (4.0, 0.3));
        assert!((tally.deviation() - 0.1).abs() < 1e-9);
        let idle = Tally::default();
        assert_eq!((idle.per_second(), idle.slowest(), idle.deviation()), (0.0, 0.0, 0.0));
    }
}
