//! The backup that `quorate console` may be given, as a source of past states.

use std::sync::{Arc, OnceLock};

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use quorate_inspect::Keys;
use quorate_proto::KeyValue;

use crate::error::{Code, Error};

/// Some keys at a moment of a backup.
pub struct Replayed {
    pub pairs: Vec<KeyValue>,
    /// The time and the revision of this state. It is older than the moment if the backup ends before that.
    pub name: String,
}

/// Replays a backup up to a moment, and returns some of its keys. An error is for people.
pub type Replay =
    Box<dyn Fn(String, Keys) -> BoxFuture<'static, Result<Replayed, String>> + Send + Sync>;

pub struct Backup {
    pub(crate) location: String,
    /// The flags that name it in a copied command.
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
    /// The revision that a revert to this state was planned at.
    pub planned_at: OnceLock<i64>,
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

    /// Replays the backup, and keeps the result.
    pub(crate) async fn read(&self, moment: &str, keys: &Keys) -> Result<Arc<State>, Error> {
        let replayed = (self.replay)(moment.to_owned(), keys.clone()).await;
        let Replayed { pairs: rows, name } = replayed.map_err(Error::invalid)?;
        let state = Arc::new(State {
            moment: moment.to_owned(),
            keys: keys.clone(),
            rows,
            name,
            planned_at: OnceLock::new(),
        });
        *self.last.lock() = Some(state.clone());
        Ok(state)
    }

    /// The state that the visitor was shown last, if it has these keys. A replay is slow, and a moment such as "an hour
    /// ago" moves.
    fn shown(&self, moment: &str, keys: &Keys) -> Option<Arc<State>> {
        self.last.lock().clone().filter(|state| state.covers(moment, keys))
    }

    /// The state of the revert that was planned at `revision`. Another replay could give other keys
    /// than those that the visitor has confirmed.
    pub(crate) fn planned(
        &self,
        moment: &str,
        keys: &Keys,
        revision: i64,
    ) -> Result<Arc<State>, Error> {
        let state = self.shown(moment, keys).filter(|it| it.planned_at.get() == Some(&revision));
        state.ok_or_else(|| {
            Error::new(Code::Changed, "the console has read the backup again since the plan")
                .hint("Nothing was written. Plan the revert again.")
        })
    }

    /// A single key. It does not replace the state that was shown.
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
