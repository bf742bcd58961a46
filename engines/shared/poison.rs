//! Makes an engine reject commits after a failed write, because the content of its file is then
//! unknown.

use std::io::ErrorKind;
use std::sync::OnceLock;

use engine_api::EngineError;

/// Why an engine rejects further commits. Empty while it is healthy.
#[derive(Default, Debug)]
pub struct Poison {
    reason: OnceLock<String>,
    /// Set if the reason is a full disk that no caller has seen.
    unseen: OnceLock<ErrorKind>,
}

impl Poison {
    /// Why the engine was stopped, if it was.
    pub fn reason(&self) -> Option<&str> {
        self.reason.get().map(String::as_str)
    }

    /// Fails with `Poisoned` and the reason if the engine is stopped.
    pub fn check(&self) -> Result<(), EngineError> {
        let Some(reason) = self.reason() else { return Ok(()) };
        let stopped = EngineError::Poisoned(reason.to_owned());
        Err(match self.unseen.get() {
            Some(&kind) => EngineError::Io { what: stopped.to_string(), source: kind.into() },
            None => stopped,
        })
    }

    /// Call this before [`Self::stop`] for the error of a background thread. If that has met a full
    /// disk, [`Self::check`] then fails with `Io`, because its caller may be able to make room.
    pub fn note_unseen(&self, error: &EngineError) {
        if let EngineError::Io { source, .. } = error
            && matches!(source.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded)
        {
            self.unseen.get_or_init(|| source.kind());
        }
    }

    /// Stops the engine, unless `error` is `Unusable`, which means that nothing was changed.
    /// Returns `error`, for use in `map_err`.
    pub fn stop(&self, error: EngineError) -> EngineError {
        if !matches!(error, EngineError::Unusable(_)) {
            // Keep the first reason.
            let _ = self.reason.set(error.to_string());
        }
        error
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_disk_in_the_background_keeps_its_kind() {
        let poison = Poison::default();
        let error = EngineError::Io { what: "flush".into(), source: ErrorKind::StorageFull.into() };
        poison.note_unseen(&error);
        poison.stop(error);
        let Err(EngineError::Io { what, source }) = poison.check() else { panic!("{poison:?}") };
        assert!(what.contains("flush") && source.kind() == ErrorKind::StorageFull, "{what}");
    }

    #[test]
    fn the_first_failure_stops_an_engine_and_a_refusal_does_not() {
        let poison = Poison::default();
        poison.stop(EngineError::Unusable("an empty key".to_owned()));
        assert!(poison.check().is_ok());
        for what in ["first", "second"] {
            poison.stop(EngineError::Corrupt { at: "page 7".to_owned(), what: what.to_owned() });
        }
        let error = poison.check().unwrap_err();
        assert!(matches!(&error, EngineError::Poisoned(why) if why.ends_with("first")), "{error}");
    }
}
