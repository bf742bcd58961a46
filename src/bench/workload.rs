//! The workloads: their keys and values, and the requests that a client sends for a ticket.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use bytes::{Bytes, BytesMut};
use fastrand::Rng;
use prost::Message;
use quorate_client::frame::{decoded, frame};
use quorate_client::{CallError, Channel, Stream, methods};
use quorate_proto::{etcdserverpb as pb, v3lockpb};

use super::rate_limit::Ticket;
use super::slim;

/// The TTL of leases, which has to exceed the pause between two slices. A killed run leaves its
/// leases behind for this long.
const LEASE_TTL_S: i64 = 600;

/// The TTL of the locks' leases. They are never renewed, so they have to outlive the longest run.
const LOCK_TTL_S: i64 = 86_400;

/// The gRPC status code for an unknown lease.
const NOT_FOUND: u32 = 5;

/// How much longer the random pool is than a value. Values differ by their offset in the pool.
const POOL_EXTRA: usize = 4096;

/// The size of a thread's buffer for encoding requests. A new buffer is allocated when it is used
/// up.
const SCRATCH: usize = 256 << 10;

/// The length of the stamp at the start of a watched value: the run's mark, then nanoseconds since
/// the run's epoch, both little-endian. The mark identifies this run's events, and the time gives
/// their latency.
pub const STAMP: usize = 16;

/// Returns a deterministic random number generator. Each client passes its own `stream`, so clients
/// get different numbers from the same seed.
pub fn random(seed: u64, stream: u64) -> Rng {
    Rng::with_seed(seed ^ stream.wrapping_mul(0xd1b5_4a32_d192_ed03))
}

/// The keys of a workload: hexadecimal numbers, zero-padded to `size` bytes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Keys {
    pub size: usize,
    /// Keys are numbers in `[0, space)`.
    pub space: u64,
    /// Whether requests cycle through the keys in order. Otherwise keys are chosen at random.
    pub sequential: bool,
}

impl Keys {
    /// Returns the number of distinct keys of `size` bytes.
    pub fn space_max(size: usize) -> u64 {
        if size >= 16 { u64::MAX } else { 1 << (4 * size) }
    }

    fn pick(&self, number: u64, random: &mut Rng) -> u64 {
        if self.sequential { number % self.space } else { random.u64(..self.space) }
    }

    /// Formats key number `index` into `key`, which is `size` bytes long.
    pub fn write(&self, mut index: u64, key: &mut [u8]) {
        for digit in key.iter_mut().rev() {
            *digit = b"0123456789abcdef"[(index & 15) as usize];
            index >>= 4;
        }
    }

    pub fn key(&self, index: u64) -> Vec<u8> {
        let mut key = vec![0; self.size];
        self.write(index, &mut key);
        key
    }
}

/// The operations that each client performs.
#[derive(Clone, Debug, PartialEq)]
pub enum Work {
    Put {
        /// Whether users log in meanwhile: see
        /// [`LoadProfile::logins`](super::session::LoadProfile::logins).
        logins: bool,
    },
    /// Puts that run alone in the first half of each slice, and during maintenance in the second
    /// half: see [`LoadProfile::during`](super::session::LoadProfile::during).
    PutDuring,
    Range {
        reads: Reads,
        shape: RangeShape,
    },
    TxnPut {
        /// The number of puts per transaction.
        ops: u64,
    },
    /// A random mix of single-key reads and puts.
    Mixed {
        /// The share of reads among all operations, in `[0, 1]`.
        reads: f64,
        shape: RangeShape,
    },
    LeaseKeepAlive {
        /// Whether each renewal opens a stream. Otherwise each client has a stream.
        stream_each: bool,
    },
    LeaseGrant,
    /// Each client repeatedly acquires and releases its own lock.
    Lock,
    /// Puts to watched keys.
    Watched(WatchLayout),
}

/// The keys of a range.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reads {
    /// The same range each time. Without an `end`, the key alone.
    Same { key: Vec<u8>, end: Vec<u8> },
    /// This many adjacent keys of the key space.
    Neighbours(u64),
}

/// The fields of a range request, except for its keys.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RangeShape {
    /// The maximum number of keys in a response, or 0 for no limit.
    pub limit: u64,
    pub serializable: bool,
    pub keys_only: bool,
    pub count_only: bool,
}

impl RangeShape {
    /// Builds a range request. With an empty `end`, it reads only `key`.
    fn request(&self, key: &[u8], end: &[u8]) -> pb::RangeRequest {
        pb::RangeRequest {
            key: Bytes::copy_from_slice(key),
            range_end: Bytes::copy_from_slice(end),
            limit: self.limit as i64,
            serializable: self.serializable,
            keys_only: self.keys_only,
            count_only: self.count_only,
            ..Default::default()
        }
    }
}

/// The assignment of watchers: watcher w watches key `w % keys` on stream `w % streams`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WatchLayout {
    pub watchers: u64,
    pub streams: u64,
    pub keys: u64,
    /// Whether each event includes the previous value.
    pub prev_kv: bool,
}

impl WatchLayout {
    /// The number of watchers of key `index`.
    pub fn watchers_of(&self, index: u64) -> u64 {
        self.watchers / self.keys + u64::from(index < self.watchers % self.keys)
    }
}

impl Work {
    /// Returns the names of the operations that are measured separately.
    pub fn kinds(&self) -> &'static [&'static str] {
        match self {
            Work::Put { logins: false } => &["put"],
            Work::Put { logins: true } => &["put", "login"],
            Work::PutDuring => &["put", "disturbed put", "compaction", "defragmentation"],
            Work::Range { .. } => &["range"],
            Work::TxnPut { .. } => &["txn"],
            Work::Mixed { .. } => &["read", "write"],
            Work::LeaseKeepAlive { .. } => &["keep-alive"],
            Work::LeaseGrant => &["grant"],
            Work::Lock => &["lock", "unlock"],
            Work::Watched(_) => &["put", "event"],
        }
    }

    /// Returns how many kinds are client requests. They come first in [`Work::kinds`]. The
    /// remaining kinds are events or background operations.
    pub fn request_kinds(&self) -> usize {
        match self {
            Work::Watched(_) | Work::Put { .. } => 1,
            Work::PutDuring => 2,
            _ => self.kinds().len(),
        }
    }

    /// Returns the index in [`Work::kinds`] of the workload's main operation.
    pub fn main_kind(&self) -> usize {
        match self {
            Work::Put { .. } | Work::Lock => 0,
            Work::PutDuring => 1,
            _ => self.kinds().len() - 1,
        }
    }
}

/// A workload, the same for every client of every server in a run.
#[derive(Clone, Debug)]
pub struct Load {
    pub work: Work,
    pub keys: Keys,
    pub value_size: usize,
    /// The random bytes that values are sliced from.
    pool: Bytes,
    pub seed: u64,
    /// A number that starts every watched value, to distinguish this run's values from the values
    /// of other runs.
    pub mark: u64,
    pub epoch: Instant,
}

impl Load {
    pub fn new(work: Work, keys: Keys, value_size: usize, seed: u64, mark: u64) -> Self {
        let mut random = random(seed, u64::MAX);
        let pool = (0..value_size + POOL_EXTRA).map(|_| random.u8(..)).collect();
        Load { work, keys, value_size, pool, seed, mark, epoch: Instant::now() }
    }

    fn value(&self, random: &mut Rng) -> Bytes {
        let at = random.usize(..POOL_EXTRA);
        self.pool.slice(at..at + self.value_size)
    }

    /// Returns the send time in a watched value, or `None` if another run or program wrote the
    /// value.
    pub fn stamp(&self, value: &[u8]) -> Option<Instant> {
        let (mark, rest) = value.split_first_chunk::<8>()?;
        let since = u64::from_le_bytes(*rest.first_chunk::<8>()?);
        (u64::from_le_bytes(*mark) == self.mark)
            .then(|| self.epoch + std::time::Duration::from_nanos(since))
    }
}

/// Why an operation failed.
#[derive(thiserror::Error, Debug)]
pub enum WorkError {
    #[error(transparent)]
    Call(#[from] CallError),
    #[error("the range holds no key")]
    NotFound,
    #[error("the transaction did not succeed")]
    NotSucceeded,
    #[error("the lease is gone")]
    LeaseGone,
    #[error("the reply is for another lease")]
    OtherLease,
}

/// The result of a successful operation, for the tally.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OpResult {
    pub kind: usize,
    /// The number of watchers that will get an event.
    pub events: u64,
}

/// A client, with its channel, its random number generator and its keep-alive stream.
pub struct Client {
    load: Arc<Load>,
    channel: Channel,
    random: Rng,
    scratch: Rc<RefCell<BytesMut>>,
    /// The key of the current request, or the name of the client's lock.
    key: Vec<u8>,
    /// The leases to revoke at the end.
    leases: Vec<i64>,
    stream: Option<Stream<pb::LeaseKeepAliveRequest, pb::LeaseKeepAliveResponse>>,
    /// The lock's ownership key while this client holds the lock.
    locked: Option<Bytes>,
    /// The number of watchers of the key that was written last.
    events: u64,
}

/// The buffer that the clients of a thread encode into.
pub fn scratch() -> Rc<RefCell<BytesMut>> {
    Rc::new(RefCell::new(BytesMut::with_capacity(SCRATCH)))
}

impl Client {
    /// Creates a client. `number` is its index among all clients, from 0.
    pub fn new(
        load: Arc<Load>,
        number: u64,
        channel: Channel,
        scratch: Rc<RefCell<BytesMut>>,
    ) -> Self {
        let random = random(load.seed, number);
        let key = match load.work {
            // The run's mark makes the name unique, so nobody else waits for this lock.
            Work::Lock => format!("quorate-bench-{:016x}-{number}", load.mark).into_bytes(),
            _ => vec![0; load.keys.size],
        };
        let (leases, stream, locked) = (Vec::new(), None, None);
        Client { load, channel, random, scratch, key, leases, stream, locked, events: 0 }
    }

    /// Grants the lease that the client renews or holds its lock with. Other workloads need no
    /// preparation.
    ///
    /// # Errors
    /// If the server grants no lease.
    pub async fn prepare(&mut self) -> Result<(), CallError> {
        let ttl = match self.load.work {
            Work::LeaseKeepAlive { .. } => LEASE_TTL_S,
            Work::Lock => LOCK_TTL_S,
            _ => return Ok(()),
        };
        let request = pb::LeaseGrantRequest { ttl, id: 0 };
        let reply = self.channel.call(methods::LEASE_GRANT, &request).await?;
        self.leases.push(reply.id);
        Ok(())
    }

    /// Revokes all leases, which also releases the client's lock. Increments `revoked` for each.
    ///
    /// # Errors
    /// If the server does not revoke a lease.
    pub async fn close(mut self, revoked: &AtomicU64) -> Result<(), CallError> {
        drop(self.stream.take());
        for id in std::mem::take(&mut self.leases) {
            let request = pb::LeaseRevokeRequest { id };
            let reply = self.channel.call(methods::LEASE_REVOKE, &request).await;
            // A lease that has already expired is not an error.
            if let Err(error) = reply
                && error.code() != NOT_FOUND
            {
                return Err(error);
            }
            revoked.fetch_add(1, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Returns how many events the last operation causes if it was applied despite its error.
    pub fn possible_events(&self) -> u64 {
        self.events
    }

    /// Makes the channel usable after a transport error.
    ///
    /// # Errors
    /// If the server remains unreachable.
    pub async fn recover(&mut self) -> Result<(), CallError> {
        self.stream = None;
        Ok(self.channel.reconnect().await?)
    }

    /// Writes key `number` of the key space, before anything is measured.
    pub async fn populate(&mut self, number: u64) -> Result<(), WorkError> {
        self.load.keys.write(number, &mut self.key);
        let value = self.load.value(&mut self.random);
        let frame = framed(&self.scratch, put_request(&self.key, value));
        self.channel.unary(methods::PUT, frame).await?;
        Ok(())
    }

    /// Does a single operation of the workload.
    ///
    /// # Errors
    /// If the server refuses, the connection breaks, or the reply is wrong.
    pub async fn step(&mut self, ticket: &Ticket) -> Result<OpResult, WorkError> {
        self.events = 0;
        let load = self.load.clone();
        let kind = match &load.work {
            Work::Put { .. } | Work::PutDuring => {
                self.put(ticket.number).await?;
                0
            }
            Work::Range { reads: Reads::Same { key, end }, shape } => {
                self.range(shape.request(key, end)).await?;
                0
            }
            Work::Range { reads: Reads::Neighbours(count), shape } => {
                self.read(ticket.number, *count, shape).await?;
                0
            }
            Work::TxnPut { ops } => {
                self.txn(ticket.number, *ops).await?;
                0
            }
            Work::Mixed { reads, shape } => {
                let chance = self.random.f64();
                if chance < *reads {
                    self.read(ticket.number, 1, shape).await?;
                    0
                } else {
                    self.put(ticket.number).await?;
                    1
                }
            }
            Work::LeaseKeepAlive { stream_each } => {
                let result = self.keep_alive(*stream_each).await;
                if matches!(result, Err(WorkError::Call(_))) {
                    self.stream = None; // The next request opens a new stream.
                }
                result?;
                0
            }
            Work::LeaseGrant => {
                self.grant().await?;
                0
            }
            Work::Lock => self.lock_or_unlock().await?,
            Work::Watched(watching) => {
                self.watched_put(ticket, watching).await?;
                0
            }
        };
        Ok(OpResult { kind, events: self.events })
    }

    async fn put(&mut self, number: u64) -> Result<(), WorkError> {
        let index = self.load.keys.pick(number, &mut self.random);
        self.populate(index).await
    }

    async fn watched_put(
        &mut self,
        ticket: &Ticket,
        watching: &WatchLayout,
    ) -> Result<(), WorkError> {
        let index = self.load.keys.pick(ticket.number, &mut self.random);
        self.events = watching.watchers_of(index);
        self.load.keys.write(index, &mut self.key);
        let since = ticket.start.saturating_duration_since(self.load.epoch).as_nanos() as u64;
        let mut value = self.load.value(&mut self.random).to_vec();
        value[..8].copy_from_slice(&self.load.mark.to_le_bytes());
        value[8..STAMP].copy_from_slice(&since.to_le_bytes());
        let frame = framed(&self.scratch, put_request(&self.key, value.into()));
        self.channel.unary(methods::PUT, frame).await?;
        Ok(())
    }

    /// Reads `count` adjacent keys. `count` is at most the size of the key space.
    async fn read(&mut self, number: u64, count: u64, shape: &RangeShape) -> Result<(), WorkError> {
        let keys = &self.load.keys;
        // Near the end of the key space, the range is moved back so that it fits.
        let first = keys.pick(number, &mut self.random).min(keys.space - count);
        keys.write(first, &mut self.key);
        let end = match count {
            1 => Vec::new(),
            // The exclusive end is the smallest key after the last one.
            _ => [&keys.key(first + count - 1)[..], &[0]].concat(),
        };
        self.range(shape.request(&self.key, &end)).await
    }

    async fn range(&mut self, request: pb::RangeRequest) -> Result<(), WorkError> {
        let reply: slim::RangeResponse = self.call(methods::RANGE, request).await?;
        if reply.has_keys() { Ok(()) } else { Err(WorkError::NotFound) }
    }

    async fn txn(&mut self, number: u64, ops: u64) -> Result<(), WorkError> {
        let keys = &self.load.keys;
        // The keys are consecutive, because a transaction may write a key only once.
        let first = keys.pick(number.wrapping_mul(ops), &mut self.random);
        let put = |op| {
            let index = (u128::from(first) + u128::from(op)) % u128::from(keys.space);
            keys.write(index as u64, &mut self.key);
            let put = put_request(&self.key, self.load.value(&mut self.random));
            pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put)) }
        };
        let request = pb::TxnRequest { success: (0..ops).map(put).collect(), ..Default::default() };
        let reply: slim::TxnResponse = self.call(methods::TXN, request).await?;
        if reply.succeeded { Ok(()) } else { Err(WorkError::NotSucceeded) }
    }

    /// Makes a unary call, and decodes the response as `S`, which may leave out fields of `R`.
    async fn call<Q: Message, R, S: Message + Default>(
        &mut self,
        method: methods::Method<Q, R>,
        request: Q,
    ) -> Result<S, CallError> {
        Ok(decoded(self.channel.unary(method, framed(&self.scratch, request)).await?)?)
    }

    /// Returns the lease that [`Client::prepare`] granted.
    fn lease(&self) -> i64 {
        *self.leases.first().expect("prepare() granted a lease")
    }

    async fn keep_alive(&mut self, stream_each: bool) -> Result<(), WorkError> {
        let lease = self.lease();
        let frame = framed(&self.scratch, pb::LeaseKeepAliveRequest { id: lease });
        let reply = if stream_each {
            // A stream with a single request is sent like a unary call.
            self.channel.unary(methods::LEASE_KEEP_ALIVE, frame).await?
        } else {
            let stream = match &mut self.stream {
                Some(stream) => stream,
                none => none.insert(self.channel.stream(methods::LEASE_KEEP_ALIVE).await?),
            };
            stream.send(frame)?;
            stream.next().await?
        };
        let reply: pb::LeaseKeepAliveResponse = decoded(reply).map_err(CallError::from)?;
        match (reply.id == lease, reply.ttl > 0) {
            (true, true) => Ok(()),
            (true, false) => Err(WorkError::LeaseGone),
            (false, _) => Err(WorkError::OtherLease),
        }
    }

    async fn grant(&mut self) -> Result<(), WorkError> {
        let request = pb::LeaseGrantRequest { ttl: LEASE_TTL_S, id: 0 };
        let reply: pb::LeaseGrantResponse = self.call(methods::LEASE_GRANT, request).await?;
        self.leases.push(reply.id);
        Ok(())
    }

    /// Acquires the client's lock, or releases it if it is held. Returns the kind of operation.
    async fn lock_or_unlock(&mut self) -> Result<usize, WorkError> {
        if let Some(key) = self.locked.take() {
            let frame = framed(&self.scratch, v3lockpb::UnlockRequest { key });
            self.channel.unary(methods::UNLOCK, frame).await?;
            return Ok(1);
        }
        let lease = self.lease();
        let request = v3lockpb::LockRequest { name: Bytes::copy_from_slice(&self.key), lease };
        let reply: v3lockpb::LockResponse = self.call(methods::LOCK, request).await?;
        self.locked = Some(reply.key);
        Ok(0)
    }
}

fn put_request(key: &[u8], value: Bytes) -> pb::PutRequest {
    pb::PutRequest { key: Bytes::copy_from_slice(key), value, ..Default::default() }
}

/// Encodes `request` as a gRPC frame in the thread's buffer.
fn framed(scratch: &RefCell<BytesMut>, request: impl Message) -> Bytes {
    let mut buf = scratch.borrow_mut();
    if buf.capacity() < SCRATCH / 64 {
        buf.reserve(SCRATCH);
    }
    frame(&mut buf, |buf| request.encode_raw(buf));
    buf.split().freeze()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_numbers_of_fixed_width() {
        let keys = Keys { size: 4, space: 300, sequential: true };
        let mut random = random(1, 2);
        assert_eq!(keys.key(keys.pick(255, &mut random)), b"00ff");
        assert_eq!(keys.key(keys.pick(301, &mut random)), b"0001");
        assert_eq!(Keys { size: 20, ..keys.clone() }.key(16), b"00000000000000000010");
        assert_eq!((Keys::space_max(4), Keys::space_max(16)), (65536, u64::MAX));
    }

    #[test]
    fn random_keys_stay_in_their_space_and_reach_all_of_it() {
        let keys = Keys { size: 8, space: 10, sequential: false };
        let mut random = random(7, 0);
        let picked: std::collections::BTreeSet<u64> =
            (0..1000).map(|number| keys.pick(number, &mut random)).collect();
        assert_eq!(picked, (0..10).collect());
    }

    #[test]
    fn a_seed_repeats_and_clients_differ() {
        let draw = |seed, stream| {
            let mut random = random(seed, stream);
            [random.u64(..), random.u64(..)]
        };
        assert_eq!(draw(1, 1), draw(1, 1));
        assert_ne!(draw(1, 1), draw(1, 2));
        assert_ne!(draw(1, 1), draw(2, 1));
    }

    #[test]
    fn watchers_are_spread_over_all_keys() {
        let watching = WatchLayout { watchers: 10, streams: 3, keys: 4, prev_kv: false };
        let spread: Vec<u64> = (0..4).map(|key| watching.watchers_of(key)).collect();
        assert_eq!(spread, [3, 3, 2, 2]);
    }

    #[test]
    fn a_stamp_of_another_run_is_not_ours() {
        let keys = Keys { size: 8, space: 1, sequential: false };
        let load = Load::new(Work::Put { logins: false }, keys, STAMP, 0, 77);
        let mut value = [0u8; 20];
        value[..8].copy_from_slice(&77u64.to_le_bytes());
        value[8..16].copy_from_slice(&1000u64.to_le_bytes());
        assert_eq!(load.stamp(&value), Some(load.epoch + std::time::Duration::from_micros(1)));
        assert_eq!(load.stamp(&value[..15]), None);
        value[0] = 78;
        assert_eq!(load.stamp(&value), None);
    }
}
