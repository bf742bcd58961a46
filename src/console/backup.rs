//! The optional backup from which `quorate console` reads past states.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use quorate_inspect::Keys;
use quorate_proto::KeyValue;

use crate::error::Error;

/// Selected keys as they were at some moment in a backup.
pub struct Replayed {
    pub pairs: Vec<KeyValue>,
    /// Describes the time and revision of this state, which is older than the requested moment if
    /// the backup ends earlier.
    pub name: String,
}

/// Replays a backup up to a moment, and returns the selected keys. An error is a message for the
/// user.
pub type Replay =
    Box<dyn Fn(String, Keys) -> BoxFuture<'static, Result<Replayed, String>> + Send + Sync>;

pub struct Backup {
    pub(crate) location: String,
    /// The flags that select this backup in a command for the user to copy.
    pub(crate) flags: Vec<String>,
    replay: Replay,
    last: Mutex<Option<Arc<State>>>,
}

pub(crate) struct State {
    moment: String,
    keys: Keys,
    pub rows: Vec<KeyValue>,
    /// See [`Replayed::name`].
    pub name: String,
}

impl State {
    fn covers(&self, moment: &str, wanted: &Keys) -> bool {
        self.moment == moment
            && match (&self.keys, wanted) {
                (Keys::Prefix(prefix), Keys::Key(key)) => key.starts_with(prefix),
                (keys, wanted) => keys == wanted,
            }
    }
}

impl Backup {
    pub fn new(location: String, flags: Vec<String>, replay: Replay) -> Self {
        Backup { location, flags, replay, last: Mutex::default() }
    }

    /// Replays the backup, and caches the result.
    pub(crate) async fn read(&self, moment: &str, keys: &Keys) -> Result<Arc<State>, Error> {
        let replayed = (self.replay)(moment.to_owned(), keys.clone()).await;
        let Replayed { pairs: rows, name } = replayed.map_err(Error::invalid)?;
        let state = Arc::new(State { moment: moment.to_owned(), keys: keys.clone(), rows, name });
        *self.last.lock() = Some(state.clone());
        Ok(state)
    }

    /// Returns the cached state if it covers this moment and these keys. A new replay would be
    /// slow, and a relative moment such as "an hour ago" would have moved.
    fn shown(&self, moment: &str, keys: &Keys) -> Option<Arc<State>> {
        self.last.lock().clone().filter(|state| state.covers(moment, keys))
    }

    /// Reads a single key, without replacing the cached state.
    pub(crate) async fn get(&self, moment: &str, key: &[u8]) -> Result<Option<KeyValue>, Error> {
        let keys = Keys::Key(key.to_vec().into());
        let find = |rows: &[KeyValue]| rows.iter().find(|row| row.key == key).cloned();
        if let Some(state) = self.shown(moment, &keys) {
            return Ok(find(&state.rows));
        }
        let replayed = (self.replay)(moment.to_owned(), keys).await;
        Ok(find(&replayed.map_err(Error::invalid)?.pairs))
    }
}
