//! The outcome of one test case (a cell) on one server, and its comparison with etcd's outcome.

use std::collections::BTreeMap;
use std::fs;
use std::ops::Range;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use super::cells::Cell;
use super::journal::{Entries, Time, now};
use super::server::Server;

#[derive(Default, Debug, Serialize, Deserialize)]
pub struct Outcome {
    /// For each thing that the program held, whether it is kept, or how it was lost.
    pub verdicts: BTreeMap<String, Result<(), String>>,
    pub calls: usize,
    /// The number of failed calls by their error.
    pub errors: BTreeMap<String, usize>,
    pub longest_ms: u128,
}

fn path(server: &Server, cell: &Cell) -> PathBuf {
    server.results().join(format!("{}.{}.json", cell.fault.name(), cell.name()))
}

impl Outcome {
    /// Counts the calls that have begun in `window`. One without an answer has failed.
    pub fn of_calls(entries: &Entries, window: &Range<Time>) -> Outcome {
        let mut outcome = Outcome::default();
        for call in entries.calls.values().filter(|call| window.contains(&call.began)) {
            let ended = call.ended.unwrap_or_else(now);
            outcome.calls += 1;
            outcome.longest_ms = outcome.longest_ms.max(ended.saturating_sub(call.began));
            if !call.has_succeeded() {
                let error = call.error.as_deref().unwrap_or("no answer");
                *outcome.errors.entry(error.to_owned()).or_default() += 1;
            }
        }
        outcome
    }

    pub fn failed(&self) -> usize {
        self.errors.values().sum()
    }

    pub fn has_no_failure(&self) -> Result<(), String> {
        match (self.calls, self.failed()) {
            (0, _) => Err("it has made no call".to_owned()),
            (_, 0) => Ok(()),
            (calls, failed) => Err(format!("{failed} of {calls} failed: {:?}", self.errors)),
        }
    }

    /// The losses that make the cell fail. Only the same loss on etcd excuses one, unless the cell
    /// demands the thing.
    pub fn unexcused_losses(&self, cell: &Cell, etcd: Option<&Outcome>) -> Vec<String> {
        let is_excused = |what: &str| {
            let on_etcd = etcd.and_then(|etcd| etcd.verdicts.get(what));
            let is_demanded = cell.demand.is_some_and(|demand| demand.name() == what);
            on_etcd.is_some_and(Result::is_err) && !is_demanded
        };
        let unexcused = self.verdicts.iter().filter(|(what, _)| !is_excused(what));
        unexcused
            .filter_map(|(what, verdict)| Some(format!("lost {what}: {}", verdict.as_ref().err()?)))
            .collect()
    }

    pub fn save(&self, server: &Server, cell: &Cell) {
        fs::write(path(server, cell), serde_json::to_string_pretty(self).unwrap()).unwrap();
    }

    pub fn load(server: &Server, cell: &Cell) -> Option<Outcome> {
        serde_json::from_slice(&fs::read(path(server, cell)).ok()?).ok()
    }

    pub fn forget(server: &Server, cell: &Cell) {
        fs::remove_file(path(server, cell)).ok();
    }
}

#[test]
fn only_an_observed_loss_on_etcd_excuses_a_loss() {
    needs::require!(Slow);
    let cell = super::cells::CELLS[0];
    let with = |what: &str, verdict: Result<(), String>| Outcome {
        verdicts: [(what.to_owned(), verdict)].into(),
        ..Outcome::default()
    };
    let lost = |what| with(what, Err("why".to_owned()));
    let kept = with("lock", Ok(()));
    assert!(kept.unexcused_losses(&cell, None).is_empty());
    assert!(lost("lock").unexcused_losses(&cell, Some(&lost("lock"))).is_empty());
    for etcd in [None, Some(&kept), Some(&lost("watch"))] {
        assert_eq!(lost("lock").unexcused_losses(&cell, etcd), ["lost lock: why"]);
    }
    let demanded = lost(cell.demand.unwrap().name());
    assert_eq!(demanded.unexcused_losses(&cell, Some(&demanded)).len(), 1);
}
