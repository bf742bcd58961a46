//! The job of a worker, its messages and its errors.

use std::path::PathBuf;
use std::time::Duration;

use engine_api::{EngineError, OptionError};
use quorate_core::bbolt::WriteError;
use serde::{Deserialize, Serialize};

use super::super::rows::ROW_OVERHEAD;
use super::super::values::Values;
use super::super::verify::VerifyError;
use crate::report::model::Measure;

/// The maximum number of writes in a batch. The server commits a batch at this size, or after 100
/// ms.
pub(super) const BATCH_MAX: u64 = 10_000;

/// The maximum bytes in a batch. Workloads that need larger batches are skipped.
pub(super) const BATCH_BYTES_MAX: u64 = 256 << 20;

/// The job that a worker gets.
#[derive(Serialize, Deserialize, Clone, Debug)]
pub struct Job {
    pub engine: String,
    /// The engine's options that differ from the defaults.
    pub options: std::collections::BTreeMap<String, String>,
    /// The engine's directory, empty or absent.
    pub dir: PathBuf,
    pub keys: u64,
    pub value_bytes: u64,
    pub values: Values,
    pub seed: u64,
    /// The time limit of each timed workload.
    pub duration: Duration,
}

impl Job {
    /// Returns the maximum number of rows that the workloads write.
    pub fn rows_max(&self) -> u64 {
        let commits = [1, 100, BATCH_MAX].map(|batch| 2 * self.commit_rows(batch));
        self.keys + commits.iter().sum::<u64>() + self.churn_rows() + self.mixed_rows() * 2
    }

    /// Returns the maximum disk space of a run, assuming half-full pages and a second copy while
    /// space is reclaimed.
    pub fn disk_bytes_max(&self) -> u64 {
        (64 << 20) + 4 * self.rows_max() * self.row_bytes()
    }

    /// Returns the size of a row, including its keys.
    pub fn row_bytes(&self) -> u64 {
        self.value_bytes + ROW_OVERHEAD
    }

    pub(super) fn commit_rows(&self, batch: u64) -> u64 {
        // Write a fifth of the database, but at least two batches, and at most a second or two of
        // work.
        let rows = (self.keys / 5).min(batch * 10_000).min(2_000_000);
        if batch * self.row_bytes() > BATCH_BYTES_MAX { 0 } else { rows.max(2 * batch) }
    }

    pub(super) fn churn_rows(&self) -> u64 {
        (self.keys / 2).clamp(1_000, 2_000_000)
    }

    pub(super) fn mixed_rows(&self) -> u64 {
        (self.keys / 5).clamp(1_000, 1_000_000)
    }
}

/// A message from a worker.
#[derive(Serialize, Deserialize, Clone, Debug)]
pub enum Event {
    /// A workload begins.
    Phase {
        name: String,
    },
    /// The progress of a workload. The total is 0 if it is not known.
    Progress {
        done: u64,
        total: u64,
    },
    Measured(Measure),
    /// A caveat for readers of the report.
    Note {
        text: String,
    },
    /// The final event of a successful run.
    Verified {
        rows: u64,
        bytes: u64,
        digest: u32,
    },
    /// The final event of a failed run.
    Failed {
        error: String,
    },
}

/// Why a run has no result.
#[derive(thiserror::Error, Debug)]
pub enum WorkloadError {
    #[error("unknown engine {0:?}")]
    NoEngine(String),
    #[error(transparent)]
    Options(#[from] OptionError),
    #[error("{doing}: {source}")]
    Engine { doing: &'static str, source: EngineError },
    #[error("revision {0} was committed and cannot be read")]
    NotFound(u64),
    #[error("cannot export: {0}")]
    Export(#[from] WriteError),
    #[error("cannot examine the files: {0}")]
    Files(#[from] std::io::Error),
    #[error("verification: {0}")]
    Verify(#[from] VerifyError),
}

pub(super) fn doing(doing: &'static str) -> impl Fn(EngineError) -> WorkloadError {
    move |source| WorkloadError::Engine { doing, source }
}
