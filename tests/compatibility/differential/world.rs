//! Tracks the members' state, as far as it is known from their matching responses.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quorate_proto::authpb::Permission;
use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::alarm_request::AlarmAction;
use quorate_proto::etcdserverpb::watch_create_request::FilterType;
use quorate_proto::mvccpb::Event;
use quorate_proto::mvccpb::event::EventType;
use quorate_proto::{KeyValue, KeyValueBytes};

use crate::compatibility::differential::call::{Call, Reply};
use crate::compatibility::differential::side::STREAMS;
use crate::compatibility::differential::step::Who;
use crate::kit::server::kv;

/// The ID that requests have for the member itself, and the next one for the learner: the real IDs
/// differ between the clusters.
pub const SELF: u64 = 1;
pub const LEARNER: u64 = 2;

/// One change of a key.
pub struct Change {
    pub revision: i64,
    pub key: Bytes,
    pub deletes: bool,
    pub prev_kv: Option<KeyValueBytes>,
}

/// A watcher that both members have.
pub struct Watcher {
    pub stream: usize,
    pub id: i64,
    pub request: pb::WatchCreateRequest,
    /// The revision from which on its events were not compared yet.
    pub from: i64,
    /// Whether the watcher began in the past. The number of its responses then depends on the time
    /// at which it catches up.
    pub past: bool,
    /// Whether the watcher has got an event. A watcher that began in the past has then caught up.
    pub told: bool,
}

pub struct World {
    pub revision: i64,
    /// The revision of the last compaction; -1 before the first.
    pub compacted: i64,
    /// Every revision that was compacted at.
    pub compactions: BTreeSet<i64>,
    /// The revision of the last compaction before the program under test was killed; -1 before
    /// that. The program no longer knows the hashes of compactions up to this revision.
    pub forgotten: i64,
    /// Whether a compaction may still be at work.
    pub compacting: bool,
    pub history: Vec<Change>,
    pub live: BTreeMap<Bytes, KeyValue>,
    pub leases: BTreeSet<i64>,
    pub alarms: BTreeSet<(u64, i32)>,
    pub learner: bool,
    /// Whether authentication is on.
    pub secured: bool,
    /// The permissions by role and first key, in the order of their grants.
    pub permissions: BTreeMap<(String, Bytes), Vec<Permission>>,
    pub watchers: Vec<Watcher>,
    /// The caller who opened each stream, whose permissions decide about its watchers.
    pub owners: [Who; STREAMS],
    /// The users who have logged in, and whether their tokens are still good.
    logins: BTreeMap<String, bool>,
}

impl World {
    pub fn new() -> World {
        World {
            revision: 1,
            compacted: -1,
            compactions: BTreeSet::new(),
            forgotten: -1,
            compacting: false,
            history: Vec::new(),
            live: BTreeMap::new(),
            leases: BTreeSet::new(),
            alarms: BTreeSet::new(),
            learner: false,
            secured: false,
            permissions: BTreeMap::new(),
            watchers: Vec::new(),
            owners: [Who::Nobody; STREAMS],
            logins: BTreeMap::new(),
        }
    }

    /// Notes the effects of an answered call, except its changes of keys.
    pub fn learn(&mut self, call: &Call, reply: &Reply) {
        match (call, reply) {
            (Call::Compact(request), _) => {
                self.compacted = request.revision;
                self.compactions.insert(request.revision);
                self.compacting |= !request.physical;
            }
            (_, Reply::Grant(reply)) => drop(self.leases.insert(reply.id)),
            (Call::Revoke(request), _) => drop(self.leases.remove(&request.id)),
            (Call::Alarm(request), Reply::Alarm(reply)) => {
                let alarms = reply.alarms.iter().map(|alarm| (alarm.member_id, alarm.alarm));
                match request.action() {
                    AlarmAction::Get => {}
                    AlarmAction::Activate => self.alarms.extend(alarms),
                    AlarmAction::Deactivate => alarms.for_each(|alarm| {
                        self.alarms.remove(&alarm);
                    }),
                }
            }
            (Call::MemberAdd(_), _) => self.learner = true,
            (Call::MemberRemove(_), _) => self.learner = false,
            (Call::AuthEnable(_), _) => self.secured = true,
            (Call::AuthDisable(_), _) => {
                self.secured = false;
                self.log_out(|_| true);
            }
            (Call::Authenticate(request), _) => {
                self.logins.insert(request.name.clone(), true);
            }
            (Call::UserDelete(request), _) => self.log_out(|name| name == request.name),
            (Call::UserChangePassword(request), _) => self.log_out(|name| name == request.name),
            (Call::RoleGrantPermission(request), _) => {
                let given = request.perm.clone().expect("it was granted");
                let held =
                    self.permissions.entry((request.name.clone(), given.key.clone())).or_default();
                match held.first_mut() {
                    Some(first) if first.range_end == given.range_end => *first = given,
                    _ => held.push(given),
                }
            }
            (Call::RoleRevokePermission(request), _) => {
                let held = self.permissions.entry((request.role.clone(), request.key.clone()));
                held.or_default().retain(|held| held.range_end != request.range_end);
            }
            (Call::RoleDelete(request), _) => {
                self.permissions.retain(|(role, _), _| *role != request.role)
            }
            _ => {}
        }
    }

    /// Tokens of these are good no more.
    fn log_out(&mut self, whose: impl Fn(&str) -> bool) {
        for (name, good) in &mut self.logins {
            *good &= !whose(name);
        }
        for owner in &mut self.owners {
            if let Who::User(name) = *owner
                && whose(name)
            {
                *owner = Who::Forger;
            }
        }
    }

    pub fn forget_tokens(&mut self) {
        self.logins.clear();
    }

    /// The caller as the members see it: the token may have ended, or never existed.
    pub fn caller(&self, who: Who) -> Who {
        match who {
            Who::User(name) => match self.logins.get(name) {
                Some(true) => who,
                Some(false) => Who::Forger,
                None => Who::Nobody,
            },
            who => who,
        }
    }

    /// Notes the changes of a revision.
    pub fn change(&mut self, events: &[Event]) {
        for event in events {
            let pair = kv(event.kv.as_ref().expect("an event has a key"));
            let deletes = event.r#type() == EventType::Delete;
            self.revision = pair.mod_revision;
            let (key, prev_kv) = (pair.key.clone(), event.prev_kv.clone());
            self.history.push(Change { revision: self.revision, key, deletes, prev_kv });
            if deletes {
                self.live.remove(&pair.key);
            } else {
                self.live.insert(pair.key.clone(), pair);
            }
        }
    }

    /// The number of changes from revision `from` on that a watcher gets.
    pub fn watched(&self, request: &pb::WatchCreateRequest, from: i64) -> usize {
        let first = self.history.partition_point(|change| change.revision < from);
        let seen = |change: &&Change| {
            let filter = if change.deletes { FilterType::Nodelete } else { FilterType::Noput };
            contains(&request.key, &request.range_end, &change.key)
                && !request.filters.contains(&(filter as i32))
        };
        self.history[first..].iter().filter(seen).count()
    }
}

/// Whether a range contains a key.
pub fn contains(from: &[u8], to: &[u8], key: &[u8]) -> bool {
    match to {
        b"" => key == from || from.is_empty() && key == b"\0",
        b"\0" => key >= from,
        _ => key >= from && key < to,
    }
}
