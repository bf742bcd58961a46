//! The audit log: records who sent which request to this member, and the result (docs/audit.md).
//!
//! Each request gets a [`Record`] when it starts. When the request ends, its own thread formats the
//! record as a line (`line`) and appends it to a buffer (`queue`). A background thread (`writer`)
//! writes that buffer to the file (`output`) ten times a second. So a request makes no system call,
//! and does not wait for the disk. Only a strict log holds the reply to a change until its lines
//! are synced, and then writes at once.

mod line;
mod notes;
mod output;
mod queue;
mod record;
mod subject;
mod writer;

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use self::line::Line;
pub use self::notes::Notes;
use self::output::Output;
use self::queue::Queue;
pub use self::record::{Class, Client, Outcome, Record, Unsynced};
pub use self::subject::{Action, KeyOp, Op, Subject, Txn};
use quorate_config::Audit;
use quorate_telemetry::metrics::Metrics;

/// How long an exiting process waits for its last lines to be written.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// The audit log of a member.
pub struct AuditLog {
    member: String,
    has_reads: bool,
    is_strict: bool,
    has_started: AtomicBool,
    queue: Arc<Queue>,
}

impl AuditLog {
    /// Opens the audit log of the member with this name, and starts its thread.
    pub fn open(
        settings: &Audit,
        member: &str,
        metrics: &'static Metrics,
    ) -> io::Result<Arc<Self>> {
        Self::over(output::open(settings)?, settings, member, metrics)
    }

    fn over(
        output: Box<dyn Output>,
        settings: &Audit,
        member: &str,
        metrics: &'static Metrics,
    ) -> io::Result<Arc<Self>> {
        let queue = Arc::new(Queue::new(metrics));
        writer::start(queue.clone(), output, member.to_owned(), metrics)?;
        let (has_reads, is_strict) = (settings.reads, settings.strict);
        Ok(Arc::new(AuditLog {
            member: member.to_owned(),
            has_reads,
            is_strict,
            has_started: AtomicBool::new(false),
            queue,
        }))
    }

    /// Logs that the member begins to serve clients, at `revision`.
    pub fn start(&self, revision: i64) {
        self.has_started.store(true, Ordering::Relaxed);
        let mut line = Line::new(&self.member, "audit", "Start");
        line.field("revision", &revision);
        self.queue.push(&line.end(), true);
    }

    /// Logs that the process is stopping. Blocks until all lines are on disk, for at most two
    /// seconds.
    pub fn stop(&self, revision: i64, has_failed: bool) {
        // A `Stop` line without a matching `Start` would hide a crash of the previous run.
        if self.has_started.swap(false, Ordering::Relaxed) {
            let mut line = Line::new(&self.member, "audit", "Stop");
            line.field("revision", &revision);
            if has_failed {
                line.field("error", "the member has failed");
            }
            self.queue.push(&line.end(), true);
        }
        let lines = self.queue.flush(FLUSH_TIMEOUT);
        if lines > 0 {
            tracing::error!(lines, "audit log lacks its last lines: they could not be written");
        }
    }
}

#[cfg(test)]
mod tests;
