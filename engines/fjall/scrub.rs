//! Verifies the table files against the checksums in their manifests, bypassing fjall's block
//! cache.

use std::fs::File;
use std::io::{self, Read};
use std::ops::ControlFlow;
use std::path::Path;

use engine_api::EngineError;
use engine_shared::files::failed;
use engine_shared::refresh::refresh;
use fjall::AbstractTree;
use xxhash_rust::xxh3::Xxh3Default;

use crate::store::Shared;

pub(crate) fn scrub(
    shared: &Shared,
    pace: &mut dyn FnMut(u64) -> ControlFlow<()>,
) -> Result<ControlFlow<()>, EngineError> {
    for keyspace in shared.trees() {
        let tables = || -> Vec<_> {
            let version = keyspace.tree.current_version();
            let tables = version.iter_tables();
            tables.map(|table| (table.path.to_path_buf(), table.checksum().into_u128())).collect()
        };
        for (path, expected) in tables() {
            let what = match checksum(&path, pace) {
                Ok(None) => return Ok(ControlFlow::Break(())),
                Ok(Some(sum)) if sum == expected => continue,
                Ok(Some(_)) => "the table does not match its checksum",
                Err(error) if error.kind() == io::ErrorKind::NotFound => "the table is missing",
                Err(error) => return Err(failed("read", &path, error)),
            };
            // A compaction may have removed the table, or a new engine's directory may have
            // replaced this one.
            if tables().iter().any(|(live, _)| *live == path) && shared.mark.lock().is_in_place() {
                let at = path.display().to_string();
                return Err(EngineError::Corrupt { at, what: what.to_owned() });
            }
        }
    }
    Ok(ControlFlow::Continue(()))
}

/// Returns the checksum of a file, or `None` if `pace` returns `Break`.
fn checksum(path: &Path, pace: &mut dyn FnMut(u64) -> ControlFlow<()>) -> io::Result<Option<u128>> {
    let mut flow = refresh(path, pace);
    let (mut file, mut hasher, mut buffer) =
        (File::open(path)?, Xxh3Default::new(), vec![0; 1 << 20]);
    while flow.is_continue() {
        let read = file.read(&mut buffer)?;
        if read == 0 {
            return Ok(Some(hasher.digest128()));
        }
        hasher.update(&buffer[..read]);
        flow = pace(read as u64);
    }
    Ok(None)
}
