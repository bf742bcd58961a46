//! Shows the progress of a job: a bar if stderr is a terminal, nothing elsewhere.

use std::io::{self, IsTerminal};
use std::time::Duration;

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};

use crate::output::tell;
use quorate_storage::offline::job::Progress;

/// A bar that appears with the first step.
pub struct TerminalProgress(ProgressBar);

impl TerminalProgress {
    pub fn new() -> Self {
        let template = "{prefix:<12} {wide_bar} {bytes}/{total_bytes} {eta}";
        let style = ProgressStyle::with_template(template).expect("the template is a constant");
        TerminalProgress(ProgressBar::hidden().with_style(style))
    }

    /// Removes the bar from the terminal.
    pub fn finish(&self) {
        self.0.finish_and_clear();
    }
}

impl Drop for TerminalProgress {
    fn drop(&mut self) {
        self.finish();
    }
}

impl Progress for TerminalProgress {
    fn step(&self, name: &'static str, bytes: u64) {
        if self.0.is_hidden() && io::stderr().is_terminal() {
            self.0.set_draw_target(ProgressDrawTarget::stderr());
            self.0.enable_steady_tick(Duration::from_millis(250));
        }
        self.0.reset();
        self.0.set_length(bytes);
        self.0.set_prefix(name);
    }

    fn add(&self, bytes: u64) {
        self.0.inc(bytes);
    }

    fn warn(&self, warning: String) {
        self.0.suspend(|| tell(format_args!("warning: {warning}")));
    }
}
