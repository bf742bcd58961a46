//! Carries an audit record in the extensions of an HTTP request, so that each handler stage can add
//! to it.

use std::sync::Arc;

use http::Extensions;
use parking_lot::Mutex;

use super::Record;

/// The record of a request, if it has one.
#[derive(Clone, Default)]
pub struct Notes(Option<Arc<Mutex<Record>>>);

impl Notes {
    pub fn attach(record: Record, extensions: &mut Extensions) -> Self {
        let notes = Notes(Some(Arc::new(Mutex::new(record))));
        extensions.insert(notes.clone());
        notes
    }

    pub fn of(extensions: &Extensions) -> Self {
        extensions.get().cloned().unwrap_or_default()
    }

    pub fn add(&self, note: impl FnOnce(&mut Record)) {
        if let Some(record) = &self.0 {
            note(&mut record.lock());
        }
    }
}
