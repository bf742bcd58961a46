//! Makes an engine reject commits after a failed write, because the content of its file is then
//! unknown.

use std::sync::OnceLock;

use engine_api::EngineError;

/// Why an engine rejects further commits. Empty while it is healthy.
#[derive(Default, Debug)]
pub struct Poison(OnceLock<String>);

impl Poison {
    /// Why the engine was stopped, if it was.
    pub fn reason(&self) -> Option<&str> {
        self.0.get().map(String::as_str)
    }

    /// Fails with `Poisoned` and the reason if the engine is stopped.
    pub fn check(&self) -> Result<(), EngineError> {
        match self.reason() {
            Some(reason) => Err(EngineError::Poisoned(reason.to_owned())),
            None => Ok(()),
        }
    }

    /// Stops the engine, unless `error` is `Unusable`, which means that nothing was changed.
    /// Returns `error`, for use in `map_err`.
    pub fn stop(&self, error: EngineError) -> EngineError {
        if !matches!(error, EngineError::Unusable(_)) {
            // Keep the first reason.
            let _ = self.0.set(error.to_string());
        }
        error
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
