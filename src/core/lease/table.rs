//! The leases that exist, and the keys attached to them: the same on every member.
//!
//! **Invariant**: a key is attached to at most one lease, and `lease_of(key) == id` exactly when
//! `keys(id)` has the key. Attachments are not stored: they are rebuilt from the `lease` field of
//! the live keys.

use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use imbl::{OrdMap, OrdSet};
use prost::Message;
use quorate_proto::leasepb;

use crate::types::LeaseId;

/// The greatest TTL that can be granted, in seconds.
pub const TTL_MAX: i64 = 9_000_000_000;

/// The smallest TTL that is granted, in seconds: 1.5 election timeouts, rounded up, so that a lease
/// cannot run out while the members elect a leader. At least 1.
pub const fn min_ttl(election_timeout_ms: u64) -> i64 {
    let seconds = election_timeout_ms.saturating_mul(3).div_ceil(2).div_ceil(1000);
    if seconds == 0 { 1 } else { seconds as i64 }
}

/// Why the table refuses a change. The same on all members: it becomes the reply to the caller.
#[derive(thiserror::Error, Clone, Copy, PartialEq, Eq, Debug)]
pub enum LeaseError {
    #[error("lease {0} not found")]
    NotFound(LeaseId),
    #[error("lease {0} already exists")]
    Exists(LeaseId),
    #[error("lease TTL of {asked} s is above {TTL_MAX} s")]
    TtlTooLarge { asked: i64 },
}

/// Why a stored lease cannot be read back.
#[derive(thiserror::Error, Clone, PartialEq, Eq, Debug)]
pub enum RecordError {
    #[error("lease key of {0} bytes, expected 8")]
    Key(usize),
    #[error("value of lease {id} is no lease message: {source}")]
    Value {
        id: LeaseId,
        #[source]
        source: prost::DecodeError,
    },
    #[error("value under the key of lease {key} describes lease {value}")]
    Mismatch { key: LeaseId, value: LeaseId },
}

/// Counts the grants and checkpoints that a table has taken. Only this member knows it, and it is
/// not stored.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Debug)]
pub struct TableVersion(u64);

/// The state of a lease.
#[derive(Clone, Debug)]
pub struct Lease {
    /// Seconds granted.
    pub ttl: i64,
    /// The seconds that were left at the last checkpoint. 0 or less means that there was no
    /// checkpoint since the last renewal.
    pub remaining: i64,
    keys: Keys,
    /// The table's version after the lease's grant or last checkpoint.
    changed: TableVersion,
}

impl Lease {
    /// The attached keys, ascending.
    pub fn keys(&self) -> impl Iterator<Item = &Bytes> {
        self.keys.iter()
    }

    /// The number of attached keys.
    pub fn key_count(&self) -> usize {
        self.keys.few.len() + self.keys.many.len()
    }

    /// Whether a key is attached that lies at or after `from`, and before `to` if `to` is given.
    pub fn has_key_in(&self, from: &[u8], to: Option<&[u8]>) -> bool {
        let few = &self.keys.few;
        let found = few
            .get(few.partition_point(|key| &key[..] < from))
            .or_else(|| self.keys.many.range::<_, [u8]>(bounds(from)).next());
        found.is_some_and(|key| to.is_none_or(|to| &key[..] < to))
    }
}

fn bounds(from: &[u8]) -> (Bound<&[u8]>, Bound<&[u8]>) {
    (Bound::Included(from), Bound::Unbounded)
}

/// A sorted set of keys. A small set is a vector, because a lease commonly has one key, for which a
/// tree node would waste a kilobyte. A large set is a persistent tree, so that adding a key does
/// not copy all the others.
#[derive(Clone, Default, Debug)]
struct Keys {
    /// The keys in ascending order; empty once `many` is in use.
    few: Vec<Bytes>,
    many: OrdSet<Bytes>,
}

impl Keys {
    const FEW: usize = 16;

    fn iter(&self) -> impl Iterator<Item = &Bytes> {
        self.few.iter().chain(self.many.iter())
    }

    fn insert(&mut self, key: Bytes) {
        if !self.many.is_empty() {
            self.many.insert(key);
            return;
        }
        if let Err(at) = self.few.binary_search(&key) {
            if self.few.len() < Self::FEW {
                self.few.insert(at, key);
            } else {
                self.many = std::mem::take(&mut self.few).into_iter().collect();
                self.many.insert(key);
            }
        }
    }

    fn remove(&mut self, key: &[u8]) {
        if let Ok(at) = self.few.binary_search_by(|k| k[..].cmp(key)) {
            self.few.remove(at);
        } else {
            self.many.remove(key);
        }
    }
}

/// All leases and their attached keys. A clone shares its memory, so the applier can publish a
/// clone after each batch.
#[derive(Clone, Debug)]
pub struct LeaseTable {
    ttl_min: i64,
    leases: OrdMap<LeaseId, Arc<Lease>>,
    attached: OrdMap<Bytes, LeaseId>,
    /// The length of all keys in `attached`.
    attached_bytes: u64,
    version: TableVersion,
}

impl LeaseTable {
    /// An empty table that grants at least `ttl_min` seconds: see [`min_ttl`].
    pub fn new(ttl_min: i64) -> Self {
        let (leases, attached, version) = (OrdMap::new(), OrdMap::new(), TableVersion::default());
        LeaseTable { ttl_min, leases, attached, attached_bytes: 0, version }
    }

    pub fn version(&self) -> TableVersion {
        self.version
    }

    /// Whether the lease exists, and was granted or checkpointed after the table had `version`.
    pub fn has_changed_since(&self, id: LeaseId, version: TableVersion) -> bool {
        self.leases.get(&id).is_some_and(|lease| lease.changed > version)
    }

    fn insert(&mut self, id: LeaseId, ttl: i64, remaining: i64) {
        self.version.0 += 1;
        let lease = Lease { ttl, remaining, keys: Keys::default(), changed: self.version };
        self.leases.insert(id, Arc::new(lease));
    }

    /// Seconds that a lease is granted at least.
    pub fn ttl_min(&self) -> i64 {
        self.ttl_min
    }

    /// Creates a lease; returns the effective TTL in seconds, which is the minimum if `ttl` is
    /// below it.
    ///
    /// # Errors
    /// `NotFound` for the id 0, which means "no lease"; `TtlTooLarge`; `Exists`.
    pub fn grant(&mut self, id: LeaseId, ttl: i64) -> Result<i64, LeaseError> {
        if id == LeaseId(0) {
            return Err(LeaseError::NotFound(id));
        }
        if ttl > TTL_MAX {
            return Err(LeaseError::TtlTooLarge { asked: ttl });
        }
        if self.leases.contains_key(&id) {
            return Err(LeaseError::Exists(id));
        }
        let ttl = ttl.max(self.ttl_min);
        self.insert(id, ttl, 0);
        Ok(ttl)
    }

    /// Removes a lease. Returns its keys, already detached and in ascending order, for the caller
    /// to delete in one revision.
    ///
    /// # Errors
    /// `NotFound`.
    pub fn revoke(&mut self, id: LeaseId) -> Result<Vec<Bytes>, LeaseError> {
        let lease = self.leases.remove(&id).ok_or(LeaseError::NotFound(id))?;
        let keys: Vec<Bytes> = lease.keys().cloned().collect();
        for key in &keys {
            self.attached.remove(key);
            self.attached_bytes -= key.len() as u64;
        }
        Ok(keys)
    }

    /// Moves `key` to lease `id`, away from any other; id 0 detaches it.
    ///
    /// # Errors
    /// `NotFound`; the key stays where it was.
    pub fn attach(&mut self, key: &[u8], id: LeaseId) -> Result<(), LeaseError> {
        if id == LeaseId(0) {
            self.detach(key);
            return Ok(());
        }
        let before = self.lease_of(key);
        if before == Some(id) {
            return Ok(());
        }
        let lease = self.leases.get_mut(&id).ok_or(LeaseError::NotFound(id))?;
        // Copy the key, because a slice of the request would keep the request's value in memory for
        // as long as the lease lives.
        let key = Bytes::copy_from_slice(key);
        Arc::make_mut(lease).keys.insert(key.clone());
        match before {
            Some(before) => self.drop_key(before, &key),
            None => self.attached_bytes += key.len() as u64,
        }
        self.attached.insert(key, id);
        Ok(())
    }

    /// Detaches `key` from its lease, and returns that lease's ID.
    pub fn detach(&mut self, key: &[u8]) -> Option<LeaseId> {
        // Look the key up first: removing an absent key would still copy every node on its path
        // that a reader shares.
        let id = self.lease_of(key)?;
        self.attached.remove(key);
        self.attached_bytes -= key.len() as u64;
        self.drop_key(id, key);
        Some(id)
    }

    fn drop_key(&mut self, id: LeaseId, key: &[u8]) {
        let lease = self.leases.get_mut(&id).expect("an attached key names a lease of the table");
        Arc::make_mut(lease).keys.remove(key);
    }

    /// The lease that `key` is attached to.
    pub fn lease_of(&self, key: &[u8]) -> Option<LeaseId> {
        self.attached.get(key).copied()
    }

    /// The state of lease `id`.
    pub fn get(&self, id: LeaseId) -> Option<&Lease> {
        self.leases.get(&id).map(|lease| &**lease)
    }

    /// Whether lease `id` exists.
    pub fn contains(&self, id: LeaseId) -> bool {
        self.leases.contains_key(&id)
    }

    /// The keys attached to lease `id`, ascending; no keys if there is no such lease.
    pub fn keys(&self, id: LeaseId) -> impl Iterator<Item = &Bytes> {
        self.get(id).into_iter().flat_map(Lease::keys)
    }

    /// The number of keys that are attached to any lease.
    pub fn attached_count(&self) -> usize {
        self.attached.len()
    }

    /// The length of all keys that are attached to any lease.
    pub fn attached_bytes(&self) -> u64 {
        self.attached_bytes
    }

    /// The keys attached to any lease, ascending.
    pub fn attached(&self) -> impl Iterator<Item = &Bytes> {
        self.attached.keys()
    }

    /// Returns the attached keys after `after` with their leases, in ascending order; all of them
    /// if `after` is `None`.
    pub fn attached_after(&self, after: Option<&[u8]>) -> impl Iterator<Item = (&Bytes, LeaseId)> {
        let from = after.map_or(Bound::Unbounded, Bound::Excluded);
        let rest = self.attached.range::<_, [u8]>((from, Bound::Unbounded));
        rest.map(|(key, id)| (key, *id))
    }

    /// Whether any lease has an attached key that lies at or after `from`, and before `to` if `to`
    /// is given.
    pub fn has_attached_in(&self, from: &[u8], to: Option<&[u8]>) -> bool {
        let found = self.attached.range::<_, [u8]>(bounds(from)).next();
        found.is_some_and(|(key, _)| to.is_none_or(|to| &key[..] < to))
    }

    /// All leases by ascending id.
    pub fn iter(&self) -> impl Iterator<Item = (LeaseId, &Lease)> {
        self.leases.iter().map(|(id, lease)| (*id, &**lease))
    }

    /// The number of leases.
    pub fn len(&self) -> usize {
        self.leases.len()
    }

    /// Whether there is no lease.
    pub fn is_empty(&self) -> bool {
        self.leases.is_empty()
    }

    /// Records how many seconds lease `id` had left; 0 or less withdraws the checkpoint. Returns
    /// false if there is no such lease, which is not an error: it may have been revoked meanwhile.
    pub fn checkpoint(&mut self, id: LeaseId, remaining: i64) -> bool {
        let Some(lease) = self.leases.get_mut(&id) else { return false };
        let lease = Arc::make_mut(lease);
        self.version.0 += 1;
        (lease.remaining, lease.changed) = (remaining, self.version);
        true
    }

    /// The key of lease `id` in the lease bucket: its 64 bits, big-endian.
    pub fn record_key(id: LeaseId) -> Bytes {
        Bytes::copy_from_slice(&id.0.to_be_bytes())
    }

    /// Returns the value to store for lease `id` in the lease bucket, after a grant or a persisted
    /// checkpoint.
    pub fn record(&self, id: LeaseId) -> Option<Bytes> {
        let lease = self.get(id)?;
        let record = leasepb::Lease { id: id.0, ttl: lease.ttl, remaining_ttl: lease.remaining };
        Some(record.encode_to_vec().into())
    }

    /// Loads a key-value pair of the lease bucket into the table. A TTL below the minimum is raised
    /// to the minimum. The keys are attached afterwards with [`LeaseTable::attach`].
    ///
    /// # Errors
    /// [`RecordError`] if neither etcd nor Quorate would write this pair; the table is unchanged.
    pub fn restore(&mut self, key: &[u8], value: &[u8]) -> Result<LeaseId, RecordError> {
        let key: [u8; 8] = key.try_into().map_err(|_| RecordError::Key(key.len()))?;
        let id = LeaseId(i64::from_be_bytes(key));
        let record =
            leasepb::Lease::decode(value).map_err(|source| RecordError::Value { id, source })?;
        if record.id != id.0 {
            return Err(RecordError::Mismatch { key: id, value: LeaseId(record.id) });
        }
        self.insert(id, record.ttl.max(self.ttl_min), record.remaining_ttl);
        Ok(id)
    }
}
