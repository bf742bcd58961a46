//! Tracks whether the current thread is running a storage engine's code.
//!
//! Engines trust their own files, so a corrupt file can make them panic or follow a bad pointer. A
//! panic hook or a signal handler calls [`Scope::current`] to distinguish such a crash from a bug
//! elsewhere.
//!
//! A wrapper around the engine sets the scope.

use std::cell::Cell;
use std::ops::{Bound, ControlFlow};
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use engine_api::{
    Abilities, About, Batch, Checksums, Durability, Engine, EngineError, EngineExt, Files, InPlace,
    Pace, Reclaimed, Reclaiming, Shrink, Space, Table, View,
};

/// Which code a thread is running.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Scope {
    Outside,
    Engine,
    /// The callback of a scan. The rows that it reads may lie in the engine's memory-mapped file.
    Visitor,
}

thread_local! {
    static CURRENT: Cell<Option<Scope>> = const { Cell::new(None) };
}

impl Scope {
    /// The scope of this thread. Async-signal-safe.
    pub fn current() -> Scope {
        CURRENT.get().unwrap_or_else(|| {
            // Recognise fjall's background threads by name, since the library starts one of them
            // itself. No other engine reads on its own threads.
            let mut name = [0_u8; 16];
            // SAFETY: the call writes at most 16 bytes.
            unsafe { libc::prctl(libc::PR_GET_NAME, name.as_mut_ptr()) };
            if name.starts_with(b"fjall") { Scope::Engine } else { Scope::Outside }
        })
    }

    /// Runs `work` in this scope. A panic does not restore the outer scope, which is fine because a
    /// member does not unwind.
    #[inline]
    pub fn run<T>(self, work: impl FnOnce() -> T) -> T {
        let outer = CURRENT.replace(Some(self));
        let done = work();
        CURRENT.set(outer);
        done
    }
}

/// Opens an engine in [`Scope::Engine`], and wraps it so that all its methods and its drop run in
/// that scope too.
pub fn open_scoped(
    open: impl FnOnce() -> Result<Arc<dyn Engine>, EngineError>,
) -> Result<Arc<dyn Engine>, EngineError> {
    Ok(Arc::new(Scoped(Some(Scope::Engine.run(open)?))))
}

/// Wraps an engine or a view, and sets the scope around each call. The field is `None` only during
/// the drop.
struct Scoped<T>(Option<T>);

impl<T> Scoped<T> {
    fn call<'a, R>(&'a self, call: impl FnOnce(&'a T) -> R) -> R {
        let inner = self.0.as_ref().expect("it is not dropped yet");
        Scope::Engine.run(|| call(inner))
    }
}

impl<T> Drop for Scoped<T> {
    fn drop(&mut self) {
        Scope::Engine.run(|| self.0 = None);
    }
}

type ScopedEngine = Scoped<Arc<dyn Engine>>;

impl Engine for ScopedEngine {
    fn about(&self) -> &'static About {
        self.call(|engine| engine.about())
    }

    fn view(&self) -> Result<Box<dyn View + '_>, EngineError> {
        Ok(Box::new(Scoped(Some(self.call(|engine| engine.view())?))))
    }

    fn commit(&self, batch: &Batch, durability: Durability) -> Result<(), EngineError> {
        self.call(|engine| engine.commit(batch, durability))
    }

    fn space(&self) -> Result<Space, EngineError> {
        self.call(|engine| engine.space())
    }

    fn reclaim(&self) -> Result<Reclaimed, EngineError> {
        self.call(|engine| engine.reclaim())
    }

    /// Names every field, because a new ability has to run in the scope too.
    fn abilities(&self) -> Abilities<'_> {
        let inner = self.call(|engine| engine.abilities());
        Abilities {
            others_read: inner.others_read,
            files: inner.files.and(Some(self)),
            reclaiming: inner.reclaiming.and(Some(self)),
            shrink: inner.shrink.and(Some(self)),
            checksums: inner.checksums.and(Some(self)),
        }
    }
}

impl Files for ScopedEngine {
    fn row_paths(&self) -> Vec<PathBuf> {
        self.call(|engine| engine.row_files())
    }

    fn verify(&self, pace: Pace<'_>) -> Result<ControlFlow<()>, EngineError> {
        self.call(|engine| engine.scrub_files(&mut |bytes| Scope::Outside.run(|| pace(bytes))))
    }
}

impl Reclaiming for ScopedEngine {
    fn cancel(&self) {
        self.call(|engine| engine.cancel_reclaim());
    }

    fn run_alone(&self) -> Result<Reclaimed, EngineError> {
        self.call(|engine| engine.reclaim_alone())
    }

    fn room(&self) -> Option<u64> {
        self.call(|engine| engine.reclaim_room())
    }
}

impl Shrink for ScopedEngine {
    fn estimate(&self) -> InPlace {
        self.call(|engine| engine.in_place()).unwrap_or_default()
    }

    fn run(&self, is_alone: bool) -> Result<Reclaimed, EngineError> {
        self.call(|engine| engine.shrink(is_alone))
    }
}

impl Checksums for ScopedEngine {
    fn are_complete(&self) -> bool {
        self.call(|engine| engine.has_checksums())
    }

    fn extend(&self, bytes: u64) -> Result<ControlFlow<()>, EngineError> {
        self.call(|engine| engine.add_checksums(bytes))
    }
}

#[deny(clippy::missing_trait_methods)]
impl View for Scoped<Box<dyn View + '_>> {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        self.call(|view| view.get(table, key))
    }

    fn length_hint(&self, table: Table, key: &[u8]) -> Result<Option<usize>, EngineError> {
        self.call(|view| view.length_hint(table, key))
    }

    fn scan(
        &self,
        table: Table,
        from: Bound<&[u8]>,
        to: Bound<&[u8]>,
        visit: &mut dyn FnMut(&[u8], &[u8]) -> ControlFlow<()>,
    ) -> Result<(), EngineError> {
        self.call(|view| {
            view.scan(table, from, to, &mut |key, value| Scope::Visitor.run(|| visit(key, value)))
        })
    }

    fn last(&self, table: Table) -> Result<Option<(Bytes, Bytes)>, EngineError> {
        self.call(|view| view.last(table))
    }
}
