//! Asks an engine what its defragmentation would take and return.

use std::io::ErrorKind::FileTooLarge;

use engine_api::{Compression, Engine, EngineError, EngineExt, Space};
use quorate_core::space::copy_size::Defrag;

/// The error after a shrink that does not [erase](engine_api::InPlace::erases).
pub const NOT_ERASED: &str = "the files were shrunk in place, but deleted values may remain in \
    them; to erase those, defragment again when the disk has room for a copy";

/// Whether a copy has failed because the disk or LMDB's map has no room for it.
pub fn lacks_room(error: &EngineError) -> bool {
    crate::is_no_space(error)
        || matches!(error, EngineError::Io { source, .. } if source.kind() == FileTooLarge)
}

/// `size` is the last known [`Space::size`].
///
/// # Errors
/// If the engine cannot tell its sizes.
pub fn estimate(engine: &dyn Engine, size: u64) -> Result<Defrag, EngineError> {
    let Space { after_reclaim: used, compression, .. } = engine.space()?;
    let free_bytes = size.saturating_sub(used);
    let by_tables = engine.reclaim_room().map(|_| free_bytes);
    Ok(Defrag {
        copy_bytes: used + compression.map_or(0, Compression::extra_reclaim_bytes),
        free_bytes,
        in_steps: engine.in_place().map(|it| it.free_bytes.min(free_bytes)).or(by_tables),
    })
}
