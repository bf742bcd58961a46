//! Starts tasks.

use std::pin::Pin;

use tokio::task::JoinHandle;

/// Runs `work` in a task of its own. It is boxed, so that the runtime's code for tasks is compiled once and not for each
/// caller.
pub fn spawn(work: impl Future<Output = ()> + Send + 'static) -> JoinHandle<()> {
    spawn_boxed(Box::pin(work))
}

fn spawn_boxed(work: Pin<Box<dyn Future<Output = ()> + Send>>) -> JoinHandle<()> {
    tokio::spawn(work)
}
