//! The maintenance lock: what it consists of, and how anybody reads it.
//!
//! Each part is a key on a lease of its own, so the store's permissions protect both.
//! - One key says that a *command* runs. A transaction takes it: see [`Holder`].
//! - A *reservation* says that a member may stop at any moment, so no other may. It outlasts the
//!   command. No program waits for the member's return: each reader takes the reservation as over
//!   if the member is healthy in another process.
//!
//! The model is `tests/faults/models/lock.rs`.

mod holder;
pub mod leases;

use std::time::Duration;

use jiff::Timestamp;
use quorate_client::{Client, ClientError, Malformed, methods};
use quorate_flags::duration::GoDuration;
use quorate_proto::etcdserverpb as pb;
use quorate_proto::mvccpb::KeyValue;
use serde::{Deserialize, Serialize};

pub use self::holder::{Holder, NotHeld};
use crate::{Cluster, Id, Member, Process};

/// It has no leading slash, so that a role for all of `/` cannot write it.
pub const PREFIX: &str = "quorate/maintenance/";

const COMMAND: &str = "command";
const MEMBERS: &str = "members/";

/// The commands that take the lock, as they name themselves in it.
pub const OK_TO_STOP: &str = "ok-to-stop";
pub const ROLL: &str = "member roll";
pub const REPLACE: &str = "member replace";

/// The keys of one cluster's lock. With its ID in them, a mirror does not lock its destination.
#[derive(Clone)]
struct Keys(String);

impl Keys {
    fn of(cluster: &Cluster) -> Self {
        Keys(format!("{PREFIX}{}/", cluster.id))
    }

    fn key(&self, rest: &str) -> String {
        format!("{}{rest}", self.0)
    }

    /// Reads all keys, linearizably.
    async fn read(&self, client: &Client) -> Result<Vec<KeyValue>, ClientError> {
        let (key, end) = (self.0.clone(), format!("{}0", self.0.trim_end_matches('/')));
        let all = pb::RangeRequest { key: key.into(), range_end: end.into(), ..Default::default() };
        let reply = client.call(methods::RANGE, &all).await?;
        reply.kvs.iter().map(|pair| pair.parse()).collect::<Result<_, _>>().map_err(|_| {
            ClientError {
                endpoint: Box::new(
                    client.endpoints().next().expect("a client has an endpoint").clone(),
                ),
                error: Malformed("a key-value pair cannot be decoded").into(),
            }
        })
    }
}

/// The value of a key. One that cannot be decoded still holds the lock.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Record {
    pub command: String,
    pub user: Option<String>,
    pub host: Option<String>,
    /// The name of the reserved member.
    pub member: Option<String>,
    /// The end of a reservation by its holder's clock, for readers of the key. The lease decides.
    pub until: Option<String>,
    /// The process that the member ran when it was reserved.
    pub process: Process,
}

/// A part of the lock that is held.
#[derive(Clone, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Holding {
    /// Revoking this lease ends it.
    pub lease: Id,
    /// `None` for the part that a running command holds.
    pub member_id: Option<Id>,
    pub seconds_left: u64,
    #[serde(flatten)]
    pub record: Record,
}

impl Holding {
    pub fn lease(&self) -> i64 {
        self.lease.0.cast_signed()
    }

    pub fn is_of_roll_at(&self, member: Id) -> bool {
        self.member_id == Some(member) && self.record.command == ROLL
    }

    /// Names the command, its user and its host.
    pub fn who(&self) -> String {
        let Record { command, user, host, .. } = &self.record;
        let command = if command.is_empty() { "an unknown command" } else { command };
        let user = user.as_ref().map(|user| format!(" of {user}")).unwrap_or_default();
        let host = host.as_ref().map(|host| format!(" on {host}")).unwrap_or_default();
        format!("{command}{user}{host}")
    }

    /// Says how to end it early.
    pub fn way_out(&self) -> String {
        let condition = match &self.record.member {
            Some(name) => format!("if nothing will stop {name} any more"),
            None => "wait for it, or interrupt it. If neither is possible".to_owned(),
        };
        format!("{condition}, run `lease revoke {:016x}`", self.lease.0)
    }

    /// Says who holds it, for which member and until when, and the way out.
    pub fn describe(&self) -> String {
        let (who, way_out) = (self.who(), self.way_out());
        let Some(name) = &self.record.member else {
            return format!("{who} is running, and holds the lock; {way_out}");
        };
        // Whole minutes keep a command that waits from printing this each second.
        let left =
            GoDuration::from(Duration::from_secs(self.seconds_left.div_ceil(60).max(1) * 60));
        format!(
            "{who} holds the lock until {name} has restarted and is healthy, or for up to {left}; \
             {way_out}"
        )
    }
}

/// The lock, as one reader has found it.
#[derive(Default)]
pub struct Lock {
    pub command: Option<Holding>,
    pub reservations: Vec<Holding>,
    /// The leases that stand for nothing any more. A reservation that is over is among them,
    /// because it would stand again if its member failed later.
    leftovers: Vec<i64>,
}

impl Lock {
    /// Reads the lock, linearizably. `is_healthy` judges the members of `cluster`.
    ///
    /// # Errors
    /// If a call fails, also for lack of the right to read [`PREFIX`].
    pub async fn read(
        client: &Client,
        cluster: &Cluster,
        is_healthy: impl Fn(&Member) -> bool,
    ) -> Result<Self, ClientError> {
        let (keys, mut lock) = (Keys::of(cluster), Lock::default());
        let mut found = keys.read(client).await?;
        // A key without a lease is a copy, by an import or a mirror. It would never end.
        found.retain(|kv| kv.lease != 0);
        for kv in &found {
            let rest = kv.key.strip_prefix(keys.0.as_bytes()).unwrap_or_default();
            let rest = String::from_utf8_lossy(rest);
            let member_id = rest.strip_prefix(MEMBERS).and_then(Id::parse);
            if member_id.is_none() && rest != COMMAND {
                continue;
            }
            let mut record = serde_json::from_slice::<Record>(&kv.value).unwrap_or_default();
            let member = member_id.and_then(|id| cluster.member(id));
            let is_back = |it: &Member| is_healthy(it) && it.process().differs_from(record.process);
            if member_id.is_some() && member.is_none_or(is_back) {
                lock.leftovers.push(kv.lease);
                continue;
            }
            record.member = member.map(Member::called);
            let seconds_left = leases::remaining(client, kv.lease).await?.unwrap_or_default();
            let lease = Id(kv.lease.cast_unsigned());
            lock.add(Holding { lease, member_id, seconds_left, record });
        }
        Ok(lock)
    }

    fn add(&mut self, holding: Holding) {
        match holding.member_id {
            Some(_) => self.reservations.push(holding),
            None => drop(self.command.get_or_insert(holding)),
        }
    }
}

/// Returns the time after `ttl`, in whole seconds.
fn time_after(ttl: Duration) -> Option<String> {
    Some(format!("{:.0}", Timestamp::now().checked_add(ttl).ok()?))
}

fn put(key: String, value: String, lease: i64) -> pb::RequestOp {
    let put = pb::PutRequest { key: key.into(), value: value.into(), lease, ..Default::default() };
    pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put)) }
}

/// A key that does not exist has the lease 0.
fn has_lease(key: String, lease: i64) -> pb::Compare {
    pb::Compare {
        key: key.into(),
        result: pb::compare::CompareResult::Equal.into(),
        target: pb::compare::CompareTarget::Lease.into(),
        target_union: Some(pb::compare::TargetUnion::Lease(lease)),
        ..Default::default()
    }
}
