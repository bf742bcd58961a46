//! Reads the engine through after a start that has not read it.
//!
//! A start with a saved index reads few pages of the engine. The first requests would then wait for the disk. So all
//! records are read once, in the background.

use std::ops::{Bound, ControlFlow};
use std::sync::Arc;

use engine_api::{EngineError, Table};
use engine_shared::ONE_AT_A_TIME;
use tokio::time::Instant;

use crate::actors::shared::Shared;
use crate::actors::spawn::blocking;

/// Bytes read at a time. During this time, a view is open and a processor is busy.
const SLICE_BYTES: usize = 4 << 20;

/// Reads all records once. Half of the time, it does nothing.
pub async fn read_ahead(shared: Arc<Shared>) {
    let (mut next, mut records) = (Some(Vec::new()), 0);
    while let Some(from) = next {
        let started = Instant::now();
        let shared = shared.clone();
        next = match blocking(move || read_slice(&shared, &from)).await {
            Ok(Ok((count, next))) => {
                records += count;
                next
            }
            // A request that needs the damaged record fails too, and then the member stops.
            Ok(Err(error)) => return tracing::warn!(%error, "stopped reading the engine ahead"),
            // The member is stopping.
            Err(_) => return,
        };
        tokio::time::sleep(started.elapsed()).await;
    }
    tracing::debug!(records, "read the engine ahead");
}

/// Reads records after the key `from`. Answers their number, and the last key if there are more records.
fn read_slice(shared: &Shared, from: &[u8]) -> Result<(u64, Option<Vec<u8>>), EngineError> {
    let engine = shared.published.load().engine.clone();
    let _turn = ONE_AT_A_TIME.lock();
    let (mut count, mut bytes, mut last) = (0, 0, None);
    engine.view()?.scan(
        Table::Key,
        Bound::Excluded(from),
        Bound::Unbounded,
        &mut |key, value| {
            count += 1;
            bytes += key.len() + value.len();
            if bytes < SLICE_BYTES {
                return ControlFlow::Continue(());
            }
            last = Some(key.to_vec());
            ControlFlow::Break(())
        },
    )?;
    Ok((count, last))
}
