//! Wraps the simulated engine with row checksums. Checksums are added in small steps, so that
//! commits and crashes interleave with the migration.

use std::ops::ControlFlow;
use std::sync::Arc;

use engine_api::{About, Batch, Durability, Engine, EngineError, Reclaimed, View};
use engine_checked::Checked;

const STEP_BYTES: u64 = 400;

struct SlowMigration(Checked);

/// Wraps `engine` as the built-in engines are wrapped.
pub fn checked(engine: Arc<dyn Engine>) -> Result<Arc<dyn Engine>, EngineError> {
    Ok(Arc::new(SlowMigration(Checked::open(engine)?)))
}

impl Engine for SlowMigration {
    fn add_checksums(&self, bytes: u64) -> Result<ControlFlow<()>, EngineError> {
        self.0.add_checksums(bytes.min(STEP_BYTES))
    }

    fn has_checksums(&self) -> bool {
        self.0.has_checksums()
    }

    fn scrub(&self, pace: &mut dyn FnMut(u64) -> ControlFlow<()>) -> Result<(), EngineError> {
        self.0.scrub(pace)
    }

    fn about(&self) -> &'static About {
        self.0.about()
    }

    fn view(&self) -> Result<Box<dyn View + '_>, EngineError> {
        self.0.view()
    }

    fn commit(&self, batch: &Batch, durability: Durability) -> Result<(), EngineError> {
        self.0.commit(batch, durability)
    }

    fn size(&self) -> Result<u64, EngineError> {
        self.0.size()
    }

    fn size_in_use(&self) -> Result<u64, EngineError> {
        self.0.size_in_use()
    }

    fn reclaim(&self) -> Result<Reclaimed, EngineError> {
        self.0.reclaim()
    }
}
