//! Starts tasks.

use std::pin::Pin;

use tokio::task::JoinHandle;

/// Spawns `work` as a task. The future is boxed, so that the runtime's task code is compiled once
/// rather than for each caller.
pub fn spawn(work: impl Future<Output = ()> + Send + 'static) -> JoinHandle<()> {
    spawn_boxed(Box::pin(work))
}

fn spawn_boxed(work: Pin<Box<dyn Future<Output = ()> + Send>>) -> JoinHandle<()> {
    tokio::spawn(work)
}
