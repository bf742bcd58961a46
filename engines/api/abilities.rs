//! What an engine may be able to do beyond storing rows. A member works without any of it.

use std::ops::{Bound, ControlFlow};
use std::path::PathBuf;

use crate::{Engine, EngineError, Reclaimed, Table};

/// The result of [`Engine::abilities`].
///
/// A wrapper sets the fields that it changes, and takes the rest with `..inner.abilities()`. So it
/// also passes on abilities that did not exist when it was written.
#[derive(Clone, Copy, Default)]
pub struct Abilities<'a> {
    /// Whether other programs read the engine's files without replaying the WAL, either while the
    /// member runs or after a crash. If so, the member makes no buffered commits.
    pub others_read: bool,
    pub files: Option<&'a dyn Files>,
    pub reclaiming: Option<&'a dyn Reclaiming>,
    pub shrink: Option<&'a dyn Shrink>,
    pub checksums: Option<&'a dyn Checksums>,
}

/// Is called after each slice of a scrub, with the slice's size in bytes. No view is open
/// meanwhile, so it may block. `Break` ends the scrub.
pub type Pace<'a> = &'a mut dyn FnMut(u64) -> ControlFlow<()>;

/// Access to the files below the rows.
pub trait Files {
    /// Returns the files from which views read rows, or directories of such files. A member may
    /// open them, prefetch them into the page cache in this order, and close them. None of them may
    /// therefore hold a POSIX `fcntl` lock, which the close would release.
    fn row_paths(&self) -> Vec<PathBuf>;

    /// The first step of a [scrub](EngineExt::scrub): verifies the files, or drops the caches that
    /// would hide corruption from a scan. Returns `Break` if `pace` did, or if a scan of the rows
    /// would find nothing more.
    ///
    /// # Errors
    /// `Corrupt` or `Io` for the first corruption found, or `Poisoned`.
    fn verify(&self, pace: Pace<'_>) -> Result<ControlFlow<()>, EngineError>;
}

/// Control of a [reclaim](Engine::reclaim) that takes long.
pub trait Reclaiming {
    /// Cancels a running reclaim or shrink, because the engine is about to be closed or replaced.
    /// That soon returns `Cancelled`, unless it is almost complete. Later ones are not affected.
    fn cancel(&self);

    /// Reclaims at the full speed of the disk. The caller must be the engine's only user.
    ///
    /// # Errors
    /// The errors of [`Engine::reclaim`].
    fn run_alone(&self) -> Result<Reclaimed, EngineError>;

    /// Estimates the free disk space that a reclaim needs to make progress, if that can be less
    /// than a copy of all live rows. Like the size of such a copy, it does not include the space
    /// that a reclaim leaves to commits. A reclaim checks for itself, so it may succeed with less
    /// or be refused with more. This is cheap enough to call once a second.
    fn room(&self) -> Option<u64>;
}

/// A reclaim within the engine's files, which needs only a few MiB of free disk space.
pub trait Shrink {
    /// Returns what a shrink would do. This is cheap enough to call for each commit.
    fn estimate(&self) -> InPlace;

    /// With `is_alone`, the caller must be the engine's only user, and the engine may free more.
    ///
    /// # Errors
    /// The errors of [`Engine::reclaim`].
    fn run(&self, is_alone: bool) -> Result<Reclaimed, EngineError>;
}

/// The result of [`Shrink::estimate`].
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
#[non_exhaustive]
pub struct InPlace {
    /// About the least that a shrink returns to the file system while the engine is in use.
    pub free_bytes: u64,
    /// Whether a shrink leaves nothing of deleted values in the files, as a reclaim does.
    pub erases: bool,
}

impl InPlace {
    pub fn new(free_bytes: u64, erases: bool) -> Self {
        InPlace { free_bytes, erases }
    }
}

/// Checksums of the rows. A member adds them to an engine from another crate.
pub trait Checksums {
    /// Whether they cover all rows, so that a read either returns what was committed or fails.
    fn are_complete(&self) -> bool;

    /// Adds checksums to about `bytes` bytes of rows written by an earlier release. Returns `Break`
    /// once nothing is left to do. The call counts as a buffered commit that changes no row, so
    /// only the committer may make it.
    ///
    /// # Errors
    /// As [`Engine::commit`].
    fn extend(&self, bytes: u64) -> Result<ControlFlow<()>, EngineError>;
}

/// How a member uses the abilities of an engine, and what it does where one is missing. Every
/// engine has these methods, and none can replace them.
pub trait EngineExt: Engine {
    /// See [`Files::row_paths`].
    fn row_files(&self) -> Vec<PathBuf> {
        self.abilities().files.map(Files::row_paths).unwrap_or_default()
    }

    /// See [`Files::verify`].
    fn scrub_files(&self, pace: Pace<'_>) -> Result<ControlFlow<()>, EngineError> {
        self.abilities().files.map_or(Ok(ControlFlow::Continue(())), |it| it.verify(pace))
    }

    /// Reads and verifies all data without blocking commits. It fails as [`Files::verify`] does.
    fn scrub(&self, pace: Pace<'_>) -> Result<(), EngineError> {
        match self.scrub_files(pace)? {
            ControlFlow::Continue(()) => scan_in_slices(self, pace),
            ControlFlow::Break(()) => Ok(()),
        }
    }

    /// See [`Reclaiming::cancel`].
    fn cancel_reclaim(&self) {
        if let Some(reclaiming) = self.abilities().reclaiming {
            reclaiming.cancel();
        }
    }

    /// See [`Reclaiming::run_alone`].
    fn reclaim_alone(&self) -> Result<Reclaimed, EngineError> {
        self.abilities().reclaiming.map_or_else(|| self.reclaim(), Reclaiming::run_alone)
    }

    /// See [`Reclaiming::room`].
    fn reclaim_room(&self) -> Option<u64> {
        self.abilities().reclaiming?.room()
    }

    /// See [`Shrink::estimate`].
    fn in_place(&self) -> Option<InPlace> {
        self.abilities().shrink.map(Shrink::estimate)
    }

    /// See [`Shrink::run`]. It fails with `Unusable` if the engine cannot shrink.
    fn shrink(&self, is_alone: bool) -> Result<Reclaimed, EngineError> {
        let name = self.about().name;
        let unable = || EngineError::Unusable(format!("engine {name} cannot shrink in place"));
        self.abilities().shrink.ok_or_else(unable)?.run(is_alone)
    }

    /// See [`Checksums::are_complete`].
    fn has_checksums(&self) -> bool {
        self.abilities().checksums.is_some_and(Checksums::are_complete)
    }

    /// See [`Checksums::extend`].
    fn add_checksums(&self, bytes: u64) -> Result<ControlFlow<()>, EngineError> {
        self.abilities().checksums.map_or(Ok(ControlFlow::Break(())), |it| it.extend(bytes))
    }
}

impl<E: Engine + ?Sized> EngineExt for E {}

/// Reads all rows, with a new view for each MiB. This is the second step of a
/// [scrub](EngineExt::scrub).
///
/// # Errors
/// As [`Engine::view`] and [`View::scan`](crate::View::scan).
pub fn scan_in_slices(engine: &(impl Engine + ?Sized), pace: Pace<'_>) -> Result<(), EngineError> {
    const SLICE_BYTES: u64 = 1 << 20;
    for table in Table::ALL {
        // Stop at the current last key, because a scan that chased new rows might never end.
        let last = engine.view()?.last(table)?.map(|(key, _)| key);
        let to = last.as_deref().map_or(Bound::Unbounded, Bound::Included);
        let mut next = Some(Bound::Unbounded);
        while let Some(from) = next.take() {
            let mut bytes = 0;
            engine.view()?.scan(
                table,
                from.as_ref().map(Vec::as_slice),
                to,
                &mut |key, value| {
                    bytes += (key.len() + value.len()) as u64;
                    if bytes < SLICE_BYTES {
                        return ControlFlow::Continue(());
                    }
                    next = Some(Bound::Excluded(key.to_vec()));
                    ControlFlow::Break(())
                },
            )?;
            if pace(bytes).is_break() {
                return Ok(());
            }
        }
    }
    Ok(())
}
