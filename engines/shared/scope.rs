//! Tracks whether the current thread is running a storage engine's code.
//!
//! Engines trust their own files, so a corrupt file can make them panic or follow a bad pointer. A
//! panic hook or a signal handler calls [`Scope::current`] to distinguish such a crash from a bug
//! elsewhere.
//!
//! The scope is set by a wrapper around the engine, which has to forward every method of the engine
//! trait.

use std::cell::Cell;
use std::ops::{Bound, ControlFlow};
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use engine_api::{About, Batch, Durability, Engine, EngineError, Reclaimed, Table, View};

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

#[deny(clippy::missing_trait_methods)]
impl Engine for Scoped<Arc<dyn Engine>> {
    fn view(&self) -> Result<Box<dyn View + '_>, EngineError> {
        Ok(Box::new(Scoped(Some(self.call(|engine| engine.view())?))))
    }

    fn scrub(&self, pace: &mut dyn FnMut(u64) -> ControlFlow<()>) -> Result<(), EngineError> {
        self.call(|engine| engine.scrub(&mut |bytes| Scope::Outside.run(|| pace(bytes))))
    }

    fn scrub_files(
        &self,
        pace: &mut dyn FnMut(u64) -> ControlFlow<()>,
    ) -> Result<ControlFlow<()>, EngineError> {
        self.call(|engine| engine.scrub_files(&mut |bytes| Scope::Outside.run(|| pace(bytes))))
    }

    fn about(&self) -> &'static About {
        self.call(|engine| engine.about())
    }

    fn name(&self) -> &'static str {
        self.call(|engine| engine.name())
    }

    fn others_read(&self) -> bool {
        self.call(|engine| engine.others_read())
    }

    fn row_files(&self) -> Vec<PathBuf> {
        self.call(|engine| engine.row_files())
    }

    fn commit(&self, batch: &Batch, durability: Durability) -> Result<(), EngineError> {
        self.call(|engine| engine.commit(batch, durability))
    }

    fn size(&self) -> Result<u64, EngineError> {
        self.call(|engine| engine.size())
    }

    fn size_in_use(&self) -> Result<u64, EngineError> {
        self.call(|engine| engine.size_in_use())
    }

    fn size_after_reclaim(&self) -> Result<u64, EngineError> {
        self.call(|engine| engine.size_after_reclaim())
    }

    fn reclaim_room(&self) -> Option<u64> {
        self.call(|engine| engine.reclaim_room())
    }

    fn reuses_free_space(&self) -> bool {
        self.call(|engine| engine.reuses_free_space())
    }

    fn value_file(&self) -> Option<engine_api::ValueFile> {
        self.call(|engine| engine.value_file())
    }

    fn compression(&self) -> Option<engine_api::Compression> {
        self.call(|engine| engine.compression())
    }

    fn reclaim(&self) -> Result<Reclaimed, EngineError> {
        self.call(|engine| engine.reclaim())
    }

    fn reclaim_alone(&self) -> Result<Reclaimed, EngineError> {
        self.call(|engine| engine.reclaim_alone())
    }

    fn in_place(&self) -> Option<engine_api::InPlace> {
        self.call(|engine| engine.in_place())
    }

    fn shrink(&self, is_alone: bool) -> Result<Reclaimed, EngineError> {
        self.call(|engine| engine.shrink(is_alone))
    }

    fn cancel_reclaim(&self) {
        self.call(|engine| engine.cancel_reclaim());
    }

    fn has_checksums(&self) -> bool {
        self.call(|engine| engine.has_checksums())
    }

    fn add_checksums(&self, bytes: u64) -> Result<ControlFlow<()>, EngineError> {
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
