//! The table of the keys that this proxy owns, with their cached values.
//!
//! **Invariant**: a value that [`Table::known`] returns is the store's latest value. No other proxy
//! writes an owned key, and while this proxy writes the key, its value is not served. If the
//! outcome of a write is unknown, the proxy releases the key. The write may still be executed, but
//! not after the key has a new owner, because its guard then fails.

use std::time::{Duration, Instant};

use bytes::Bytes;
use quorate_proto::etcdserverpb::{PutRequest, ResponseHeader};
use quorate_proto::{KeyValue, KeyValueBytes};
use rustc_hash::FxHashMap;

/// The cooldown before the proxy tries to acquire a key that it has lost, or that another proxy
/// owns.
const REST: Duration = Duration::from_secs(2);
/// A key that has not been read for this long is released, so that its next writer does not have to
/// wait for this proxy.
const IDLE: Duration = Duration::from_secs(600);
/// The limits on the number of keys in the table, and on the total size of the owned keys and
/// values.
const KEYS_MAX: usize = 100_000;
const BYTES_MAX: usize = 256 << 20;

/// The lease of all leasing keys of this proxy.
#[derive(Clone, Copy, Debug)]
pub struct Session {
    pub lease: i64,
    /// The lease is guaranteed to be alive until this time.
    pub until: Instant,
}

/// A leasing key that this proxy has to delete, if it still has this create revision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Release {
    pub key: Bytes,
    pub since: i64,
}

/// The result of an attempt to read a key and acquire ownership of it.
#[derive(Debug)]
pub enum AcquireResult {
    /// The leasing key was created at revision `since`, when the key had the value `kv`.
    Owned { since: i64, kv: Option<KeyValueBytes> },
    /// Another proxy owns the key, or the key cannot be owned.
    Refused,
    /// The leasing key already exists from an earlier attempt by this proxy, whose response was
    /// lost.
    Forgotten { since: i64 },
    /// There was no response. The leasing key may have been created, or may still be created later.
    Unknown,
}

/// A write's effect on a key.
#[derive(Clone, Copy, Debug)]
pub enum Change<'a> {
    Put(&'a PutRequest),
    Delete,
}

/// The outcome of a write.
#[derive(Clone, Copy, Debug)]
pub enum Outcome<'a> {
    /// The write was executed at `revision`. `change` is `None` if it left this key unchanged.
    Done {
        revision: i64,
        change: Option<Change<'a>>,
    },
    /// The write was not executed and never will be.
    Refused,
    Unknown,
}

#[derive(Default)]
pub struct Table {
    session: Option<Session>,
    keys: FxHashMap<Bytes, State>,
    owned: usize,
    /// The total size of all owned keys and their values.
    bytes: usize,
    /// The header with the highest revision that a member has sent.
    newest: ResponseHeader,
}

enum State {
    /// An acquisition is in flight. `lost` is the latest revision at which the leasing key was
    /// revoked or deleted meanwhile, or 0.
    Asked {
        lost: i64,
    },
    Owned(OwnedKey),
    /// The key is in cooldown, and the proxy does not try to acquire it until this time.
    Resting(Instant),
}

struct OwnedKey {
    /// The create revision of the leasing key.
    since: i64,
    kv: Option<KeyValueBytes>,
    /// The number of this proxy's writes to the key that are in flight.
    writes: usize,
    /// Whether writes have overlapped, so that the proxy does not know which was applied last.
    is_unclear: bool,
    read: Instant,
}

fn cost(key: &Bytes, kv: Option<&KeyValueBytes>) -> usize {
    key.len() + kv.map_or(0, |kv| kv.0.len())
}

impl Table {
    pub fn begin_session(&mut self, session: Session) {
        self.end_session();
        self.session = Some(session);
    }

    /// Extends the session's validity after its lease was renewed.
    pub fn renew(&mut self, until: Instant) {
        if let Some(session) = &mut self.session {
            session.until = until;
        }
    }

    /// Ends the session and drops all keys. Returns the session's lease, which may still be alive.
    pub fn end_session(&mut self) -> Option<i64> {
        self.keys.clear();
        (self.owned, self.bytes) = (0, 0);
        self.session.take().map(|session| session.lease)
    }

    pub fn has_session(&self) -> bool {
        self.session.is_some()
    }

    /// Returns the number of keys that the proxy owns.
    pub fn len(&self) -> usize {
        self.owned
    }

    fn lease(&self, now: Instant) -> Option<i64> {
        self.session.filter(|session| now < session.until).map(|session| session.lease)
    }

    /// Returns the latest value of a key if the proxy owns it, or `Some(None)` if the owned key
    /// does not exist.
    pub fn known(&mut self, key: &Bytes, now: Instant) -> Option<Option<KeyValueBytes>> {
        self.lease(now)?;
        match self.keys.get_mut(key)? {
            State::Owned(owned) if owned.writes == 0 => {
                owned.read = now;
                Some(owned.kv.clone())
            }
            _ => None,
        }
    }

    /// Starts acquiring a key and returns the lease to use, or `None` if the key should not be
    /// acquired now. Every acquisition has to end with [`Table::answered`].
    pub fn ask(&mut self, key: &Bytes, now: Instant) -> Option<i64> {
        let lease = self.lease(now)?;
        match self.keys.get(key) {
            Some(State::Resting(until)) if *until <= now => {}
            Some(_) => return None,
            None => {}
        }
        if self.keys.len() >= KEYS_MAX || self.bytes >= BYTES_MAX {
            return None;
        }
        self.keys.insert(key.clone(), State::Asked { lost: 0 });
        Some(lease)
    }

    /// Records the result of an acquisition that used `lease`. Returns the leasing key to delete,
    /// if any.
    pub fn answered(
        &mut self,
        key: &Bytes,
        lease: i64,
        answer: AcquireResult,
        now: Instant,
    ) -> Option<Release> {
        if self.session.is_none_or(|session| session.lease != lease) {
            // The acquisition belongs to an earlier session, so its leasing key disappears with
            // that lease.
            return None;
        }
        let Some(State::Asked { lost }) = self.keys.get(key) else { return None };
        let lost = *lost;
        let (state, release) = match answer {
            AcquireResult::Owned { since, kv } if lost < since => {
                self.owned += 1;
                self.bytes += cost(key, kv.as_ref());
                let owned = OwnedKey { since, kv, writes: 0, is_unclear: false, read: now };
                (State::Owned(owned), None)
            }
            AcquireResult::Owned { since, .. } | AcquireResult::Forgotten { since } => {
                (State::Resting(now + REST), Some(Release { key: key.clone(), since }))
            }
            AcquireResult::Refused | AcquireResult::Unknown => (State::Resting(now + REST), None),
        };
        self.keys.insert(key.clone(), state);
        release
    }

    /// Returns whether the proxy owns the key through the leasing key with the create revision
    /// `since`.
    pub fn owns(&self, key: &Bytes, since: i64) -> bool {
        matches!(self.keys.get(key), Some(State::Owned(owned)) if owned.since == since)
    }

    /// Registers a write by this proxy. Returns the create revision of the proxy's own leasing key,
    /// or 0 if it has none. The write may be executed only while no newer leasing key exists. Every
    /// write has to end with [`Table::end_write`].
    pub fn begin_write(&mut self, key: &Bytes) -> i64 {
        let Some(State::Owned(owned)) = self.keys.get_mut(key) else { return 0 };
        owned.is_unclear |= owned.writes > 0;
        owned.writes += 1;
        owned.since
    }

    /// Records the outcome of a write that began with `since`. Returns the leasing key to delete,
    /// if any.
    pub fn end_write(
        &mut self,
        key: &Bytes,
        since: i64,
        outcome: Outcome<'_>,
        now: Instant,
    ) -> Option<Release> {
        let Some(State::Owned(owned)) = self.keys.get_mut(key) else { return None };
        if owned.since != since {
            return None;
        }
        owned.writes -= 1;
        let before = cost(key, owned.kv.as_ref());
        let is_lost = match outcome {
            Outcome::Unknown => true,
            // A key with a lease cannot stay owned, because the lease's expiry deletes it without
            // revoking the ownership.
            Outcome::Done { change: Some(Change::Put(put)), .. } if put.lease != 0 => true,
            _ if owned.is_unclear => owned.writes == 0,
            Outcome::Refused | Outcome::Done { change: None, .. } => false,
            Outcome::Done { change: Some(Change::Delete), .. } => {
                owned.kv = None;
                false
            }
            Outcome::Done { change: Some(Change::Put(put)), revision } => {
                let old = match owned.kv.as_ref().map(KeyValueBytes::parse) {
                    Some(Ok(old)) => old,
                    _ => KeyValue { create_revision: revision, ..KeyValue::default() },
                };
                let value = if put.ignore_value { old.value } else { put.value.clone() };
                let (mod_revision, version) = (revision, old.version + 1);
                let new = KeyValue { key: key.clone(), value, mod_revision, version, ..old };
                owned.kv = Some(KeyValueBytes::from(&new));
                false
            }
        };
        self.bytes = self.bytes + cost(key, owned.kv.as_ref()) - before;
        if is_lost { self.give_up(key, now) } else { None }
    }

    /// Records that the leasing key of `key` was revoked or deleted at `revision`.
    pub fn lost(&mut self, key: &Bytes, revision: i64, now: Instant) {
        match self.keys.get_mut(key) {
            Some(State::Asked { lost }) => *lost = revision.max(*lost),
            Some(State::Owned(owned)) if owned.since < revision => {
                self.give_up(key, now);
            }
            _ => {}
        }
    }

    /// Starts a cooldown for a key that this proxy is about to revoke from its owner, so that the
    /// proxy's own reads do not acquire the key and block its write.
    pub fn rest(&mut self, key: &Bytes, now: Instant) {
        if let None | Some(State::Resting(_)) = self.keys.get(key) {
            self.keys.insert(key.clone(), State::Resting(now + REST));
        }
    }

    fn give_up(&mut self, key: &Bytes, now: Instant) -> Option<Release> {
        let before = self.keys.insert(key.clone(), State::Resting(now + REST));
        let Some(State::Owned(owned)) = before else { return None };
        self.owned -= 1;
        self.bytes -= cost(key, owned.kv.as_ref());
        Some(Release { key: key.clone(), since: owned.since })
    }

    /// Releases idle keys, and drops expired cooldowns. Call this every few seconds.
    pub fn sweep(&mut self, now: Instant) -> Vec<Release> {
        self.keys.retain(|_, state| !matches!(state, State::Resting(until) if *until <= now));
        let is_idle = |owned: &OwnedKey| owned.writes == 0 && now >= owned.read + IDLE;
        let idle = self.keys.iter().filter_map(|(key, state)| match state {
            State::Owned(owned) if is_idle(owned) => Some(key.clone()),
            _ => None,
        });
        let idle: Vec<Bytes> = idle.collect();
        idle.iter().filter_map(|key| self.give_up(key, now)).collect()
    }

    /// Records a response header from a member, if it has the highest revision so far.
    pub fn saw(&mut self, header: Option<ResponseHeader>) {
        if let Some(header) = header
            && header.revision > self.newest.revision
        {
            self.newest = header;
        }
    }

    /// Returns the header for responses from the cache. All cached values are valid at its
    /// revision.
    pub fn header(&self) -> ResponseHeader {
        self.newest
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEASE: i64 = 7;

    fn table(now: Instant) -> Table {
        let mut table = Table::default();
        table.begin_session(Session { lease: LEASE, until: now + 2 * IDLE });
        table
    }

    fn own(table: &mut Table, key: &Bytes, since: i64, now: Instant) {
        assert_eq!(table.ask(key, now), Some(LEASE));
        assert_eq!(table.answered(key, LEASE, AcquireResult::Owned { since, kv: None }, now), None);
    }

    #[test]
    fn a_key_that_nobody_reads_is_given_up() {
        let (now, key) = (Instant::now(), Bytes::from("k"));
        let mut table = table(now);
        own(&mut table, &key, 5, now);
        assert_eq!(table.known(&key, now + IDLE / 2), Some(None));
        assert_eq!(table.sweep(now + IDLE), []);
        assert_eq!(table.sweep(now + 2 * IDLE - REST), [Release { key: key.clone(), since: 5 }]);
        assert_eq!((table.len(), table.bytes), (0, 0));
        assert_eq!(table.ask(&key, now + 2 * IDLE - REST), None, "it rests");
    }

    #[test]
    fn without_a_living_lease_nothing_is_known() {
        let (now, key) = (Instant::now(), Bytes::from("k"));
        let mut table = table(now);
        own(&mut table, &key, 5, now);
        table.renew(now + REST);
        assert_eq!(table.known(&key, now + REST), None);
        table.renew(now + 2 * REST);
        assert_eq!(table.known(&key, now + REST), Some(None));
        assert_eq!(table.end_session(), Some(LEASE));
        assert_eq!((table.known(&key, now), table.ask(&key, now), table.len()), (None, None, 0));
    }

    #[test]
    fn a_full_table_asks_for_no_more_keys() {
        let now = Instant::now();
        let mut table = table(now);
        for number in 0..KEYS_MAX {
            assert!(table.ask(&number.to_string().into(), now).is_some());
        }
        assert_eq!(table.ask(&"k".into(), now), None);
    }

    #[test]
    fn a_put_changes_what_is_known_as_at_a_member() {
        let (now, key) = (Instant::now(), Bytes::from("k"));
        let mut table = table(now);
        own(&mut table, &key, 5, now);
        let mut put = |revision: i64, put: PutRequest| {
            let since = table.begin_write(&key);
            assert_eq!((since, table.known(&key, now)), (5, None), "the write is under way");
            let change = Some(Change::Put(&put));
            let release =
                table.end_write(&key, since, Outcome::Done { revision, change }, now).is_some();
            let kv = table.known(&key, now).map(|kv| kv.unwrap().parse().unwrap());
            (release, kv.map(|kv| (kv.create_revision, kv.mod_revision, kv.version, kv.value)))
        };
        let value = |value: &'static str| PutRequest { value: value.into(), ..Default::default() };
        assert_eq!(put(6, value("a")), (false, Some((6, 6, 1, "a".into()))));
        assert_eq!(put(8, value("b")), (false, Some((6, 8, 2, "b".into()))));
        let same = PutRequest { ignore_value: true, ..Default::default() };
        assert_eq!(put(9, same), (false, Some((6, 9, 3, "b".into()))));
        assert_eq!(put(10, PutRequest { lease: 3, ..Default::default() }), (true, None));
    }
}
