//! Wraps the simulated engine with row checksums. Checksums are added in small steps, so that
//! commits and crashes interleave with the migration.

use std::ops::ControlFlow;
use std::sync::Arc;

use engine_api::{
    Abilities, About, Batch, Checksums, Durability, Engine, EngineError, EngineExt, Reclaimed,
    Space, View,
};
use engine_checked::Checked;

const STEP_BYTES: u64 = 400;

struct SlowMigration(Checked);

/// Wraps `engine` as the built-in engines are wrapped.
pub fn checked(engine: Arc<dyn Engine>) -> Result<Arc<dyn Engine>, EngineError> {
    Ok(Arc::new(SlowMigration(Checked::open(engine)?)))
}

impl Engine for SlowMigration {
    fn about(&self) -> &'static About {
        self.0.about()
    }

    fn view(&self) -> Result<Box<dyn View + '_>, EngineError> {
        self.0.view()
    }

    fn commit(&self, batch: &Batch, durability: Durability) -> Result<(), EngineError> {
        self.0.commit(batch, durability)
    }

    fn space(&self) -> Result<Space, EngineError> {
        self.0.space()
    }

    fn reclaim(&self) -> Result<Reclaimed, EngineError> {
        self.0.reclaim()
    }

    fn abilities(&self) -> Abilities<'_> {
        Abilities { checksums: Some(self), ..self.0.abilities() }
    }
}

impl Checksums for SlowMigration {
    fn are_complete(&self) -> bool {
        self.0.has_checksums()
    }

    fn extend(&self, bytes: u64) -> Result<ControlFlow<()>, EngineError> {
        self.0.add_checksums(bytes.min(STEP_BYTES))
    }
}
