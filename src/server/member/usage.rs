//! Records the work that this member does for clients, for `quorate ctl top`.

use parking_lot::Mutex;
use quorate_core::admission::top::{Labels, Report, Top, Usage};
use thread_local::ThreadLocal;

use super::Member;

/// Per-thread sketches of the heaviest clients. A thread locks another thread's sketch only to
/// build a report.
#[derive(Default)]
pub(super) struct Sketches(ThreadLocal<Padded>);

/// Prevents false sharing between threads.
#[derive(Default)]
#[repr(align(128))]
struct Padded(Mutex<Top>);

/// Records `usage` on drop, so that cancelled calls count too.
pub struct UsageGuard<'m> {
    pub member: &'m Member,
    pub labels: Labels,
    pub usage: Usage,
}

impl Drop for UsageGuard<'_> {
    fn drop(&mut self) {
        if self.usage != Usage::default() {
            self.member.record_usage(&self.labels, self.usage);
        }
    }
}

impl Member {
    /// Attributes work to a user, an address and a key prefix. Only the first call on each thread
    /// allocates.
    pub fn record_usage(&self, labels: &Labels, usage: Usage) {
        self.usage.0.get_or_default().0.lock().record(self.uptime(), labels, usage);
    }

    /// Returns a report of the highest recent usage, with at most `limit` rows in each list.
    pub fn top(&self, limit: usize) -> Report {
        // Copy the sketches, so that no thread's lock is held during the merge.
        let threads: Vec<Top> = self.usage.0.iter().map(|top| top.0.lock().clone()).collect();
        Report::of(&threads, self.uptime(), limit)
    }
}
