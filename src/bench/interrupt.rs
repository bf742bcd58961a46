//! Turns Ctrl-C and SIGTERM into a flag, so that a run stops cleanly and removes its files.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use quorate_signals::StopSignals;

/// A flag that is set once the process has received a stop signal.
#[derive(Clone, Debug)]
pub struct Interrupt(Arc<AtomicBool>);

impl Interrupt {
    /// Installs the signal handlers. For the rest of the process's life, the signals only set the
    /// flag.
    pub fn watch() -> io::Result<Interrupt> {
        static WATCHED: OnceLock<Interrupt> = OnceLock::new();
        if let Some(interrupt) = WATCHED.get() {
            return Ok(interrupt.clone());
        }
        let flag = Arc::new(AtomicBool::new(false));
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let mut signals = {
            let _inside = runtime.enter();
            StopSignals::install()?
        };
        let set = flag.clone();
        std::thread::Builder::new().name("signals".to_owned()).spawn(move || {
            runtime.block_on(signals.next());
            set.store(true, Ordering::Relaxed);
        })?;
        Ok(WATCHED.get_or_init(|| Interrupt(flag)).clone())
    }

    pub fn is_set(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}
