//! Generates random steps that are likely to interact: they use few keys, leases, users and watch
//! IDs, and revisions and values that exist. A share of all inputs is invalid.

use std::collections::VecDeque;

use bytes::Bytes;
use engine_conformance::Rng;
use quorate_proto::KeyValue;
use quorate_proto::authpb::{Permission, UserAddOptions};
use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::alarm_request::AlarmAction;
use quorate_proto::etcdserverpb::compare::TargetUnion;
use quorate_proto::etcdserverpb::request_op::Request as Op;
use quorate_proto::{v3electionpb as election, v3lockpb as lock};

use crate::compatibility::differential::call::Call;
use crate::compatibility::differential::side::{STREAMS, password};
use crate::compatibility::differential::step::{Act, ROOT, Step, Who};
use crate::compatibility::differential::world::{LEARNER, SELF, World};

/// With a lock and an election, at most as many as etcd sorts without changing the order of
/// equals: 12.
const KEYS: [&[u8]; 10] =
    [b"a", b"aa", b"ab", b"b", b"b\0", b"c", b"\0", b"\x7f", b"\xff", b"\xff\xff"];
const VALUES: [&[u8]; 5] = [b"", b"v", b"w", b"vv", b"\0\xff"];
const LEASES: [i64; 6] = [1, 2, 3, 4, -5, i64::MAX];
const USERS: [&str; 3] = ["root", "ann", "bob"];
const ROLES: [&str; 3] = ["root", "reader", "writer"];
const WATCH_IDS: [i64; 4] = [0, 1, 7, -7];

pub struct Generator {
    rng: Rng,
    /// Steps that come next, before any random step.
    planned: VecDeque<Step>,
}

/// Makes one of the choices, each with its weight.
macro_rules! choose {
    ($self:ident, $($weight:literal => $choice:expr,)*) => {{
        let mut drawn = $self.below(0 $(+ $weight)*);
        'choice: {
            $(
                if drawn < $weight {
                    break 'choice ($choice);
                }
                drawn -= $weight;
            )*
            unreachable!("one of them was drawn, {drawn} is left");
        }
    }};
}

impl Generator {
    pub fn new(seed: u64) -> Generator {
        Generator { rng: Rng::new(seed), planned: VecDeque::new() }
    }

    fn below(&mut self, end: u64) -> u64 {
        self.rng.below(end)
    }

    fn one_in(&mut self, n: u64) -> bool {
        self.rng.one_in(n)
    }

    fn pick<T: Copy>(&mut self, from: &[T]) -> T {
        from[self.below(from.len() as u64) as usize]
    }

    /// A step, or several steps that only read.
    pub fn next(&mut self, world: &World) -> Vec<Step> {
        if let Some(step) = self.planned.pop_front() {
            return vec![step];
        }
        // Little can be done while there is one.
        if let Some(alarm) = world.alarms.first().filter(|_| self.rng.one_in(8)) {
            return vec![disarm(*alarm)];
        }
        if self.one_in(2) {
            let count = 1 + self.below(10);
            return (0..count).map(|_| self.reading(world)).collect();
        }
        let who = self.who(world);
        let act = self.changing(world);
        vec![Step { who, act }]
    }

    /// Steps that show the whole state at the end: the history, and its hash at each revision.
    pub fn finale(&mut self, world: &World) -> Vec<Vec<Step>> {
        let by_root = |act| Step { who: ROOT, act };
        let mut steps: Vec<Vec<Step>> =
            world.alarms.iter().map(|alarm| vec![disarm(*alarm)]).collect();
        if world.secured {
            steps.push(vec![by_root(Act::Call(Call::AuthDisable(pb::AuthDisableRequest {})))]);
        }
        steps.push(vec![by_root(Act::Reopen(0))]);
        let history = pb::WatchCreateRequest {
            key: "\0".into(),
            range_end: "\0".into(),
            start_revision: (world.compacted + 1).max(1),
            prev_kv: true,
            ..Default::default()
        };
        steps.push(vec![by_root(Act::Watch(0, history))]);
        let first = (world.compacted + 1).max(world.revision - 300).max(1);
        let hash = |revision| by_root(Act::Call(Call::HashKv(pb::HashKvRequest { revision })));
        let hashes: Vec<Step> = (first..=world.revision).map(hash).collect();
        steps.extend(hashes.chunks(16).map(<[Step]>::to_vec));
        steps
    }

    fn who(&mut self, world: &World) -> Who {
        if !world.secured {
            return ROOT;
        }
        choose!(self,
            10 => ROOT,
            4 => Who::User("ann"),
            4 => Who::User("bob"),
            1 => Who::Nobody,
            1 => Who::Forger,
        )
    }

    fn reading(&mut self, world: &World) -> Step {
        let call = choose!(self,
            60 => Call::Range(self.range(world)),
            1 => {
                let range = self.plain_range(world);
                let (sort_order, sort_target) = self.pick(&[(3, 0), (-1, 1), (0, 5), (1, 99)]);
                Call::Range(pb::RangeRequest { sort_order, sort_target, ..range })
            },
            7 => Call::RangeStream(self.plain_range(world)),
            1 => Call::RangeStream(self.range(world)),
            3 => Call::KeepAlive(pb::LeaseKeepAliveRequest { id: self.lease(world) }),
            6 => Call::TimeToLive(pb::LeaseTimeToLiveRequest {
                id: self.lease(world),
                keys: self.one_in(2),
            }),
            2 => Call::Leases(pb::LeaseLeasesRequest {}),
            // An alarm may be CORRUPT, and then compactions cannot be waited for.
            4 => if world.alarms.is_empty() {
                Call::HashKv(pb::HashKvRequest { revision: self.revision(world) })
            } else {
                Call::Status(pb::StatusRequest {})
            },
            1 => Call::Status(pb::StatusRequest {}),
            1 => Call::MemberList(pb::MemberListRequest { linearizable: self.one_in(2) }),
            1 => Call::AuthStatus(pb::AuthStatusRequest {}),
            2 => Call::UserGet(pb::AuthUserGetRequest { name: self.user() }),
            1 => Call::UserList(pb::AuthUserListRequest {}),
            2 => Call::RoleGet(pb::AuthRoleGetRequest { role: self.role() }),
            1 => Call::RoleList(pb::AuthRoleListRequest {}),
            1 => Call::Leader(election::LeaderRequest { name: "e".into() }),
        );
        Step { who: self.who(world), act: Act::Call(call) }
    }

    fn changing(&mut self, world: &World) -> Act {
        let quiet = world.alarms.is_empty();
        choose!(self,
            300 => Act::Call(Call::Put(self.put(world))),
            90 => Act::Call(Call::Delete(self.delete(world))),
            330 => Act::Call(Call::Txn(self.txn(world, 0))),
            60 => self.leases(world),
            12 => {
                let revision = match self.below(4) {
                    0 => self.revision(world),
                    // Far back, so that there is a history left to compare.
                    _ => (world.compacted + 1).max(world.revision - 40),
                };
                Act::Call(Call::Compact(pb::CompactionRequest { revision, physical: self.one_in(2) }))
            },
            40 => self.watch(world),
            15 => {
                let known = world.watchers.len() as u64;
                if known > 0 && !self.one_in(10) {
                    let at = self.below(known) as usize;
                    Act::Cancel(world.watchers[at].stream, world.watchers[at].id)
                } else {
                    Act::Cancel(self.stream(), self.below(10) as i64)
                }
            },
            6 => Act::Progress(self.stream()),
            4 => Act::Reopen(self.stream()),
            // A raised alarm would refuse every later write, so it is not left in force.
            4 => if quiet { self.raise_alarm() } else { Act::Call(Call::Put(self.put(world))) },
            40 => Act::Call(self.users(world)),
            5 => self.secure(world),
            12 => Act::Call(self.members(world)),
            15 => Act::Call(self.locks(world)),
            2 => Act::Call(self.too_much(world)),
            1 => self.large_events(),
            2 => Act::Call(Call::Defragment(pb::DefragmentRequest {})),
            1 => Act::Crash,
        )
    }

    fn stream(&mut self) -> usize {
        self.below(STREAMS as u64) as usize
    }

    /// A pair that is there.
    fn pair<'a>(&mut self, world: &'a World) -> Option<&'a KeyValue> {
        let count = world.live.len() as u64;
        if count == 0 { None } else { world.live.values().nth(self.below(count) as usize) }
    }

    fn key(&mut self, world: &World) -> Bytes {
        match self.below(50) {
            0 => Bytes::new(),
            1..=20 => self.pair(world).map_or("a".into(), |pair| pair.key.clone()),
            _ => Bytes::from_static(self.pick(&KEYS)),
        }
    }

    /// The end of a range that begins at `key`.
    fn range_end(&mut self, key: &Bytes, world: &World) -> Bytes {
        choose!(self,
            3 => Bytes::new(),
            2 => "\0".into(),
            // All keys with this beginning.
            3 => {
                let mut end = key.to_vec();
                while end.last() == Some(&0xff) {
                    end.pop();
                }
                match end.last_mut() {
                    Some(last) => *last += 1,
                    None => end.push(0),
                }
                end.into()
            },
            3 => self.key(world),
            // An empty range.
            1 => key.clone(),
        )
    }

    /// The keys of a request: mostly a single key.
    fn keys(&mut self, world: &World) -> (Bytes, Bytes) {
        let key = self.key(world);
        let end = if self.one_in(2) { self.range_end(&key, world) } else { Bytes::new() };
        (key, end)
    }

    fn value(&mut self, world: &World) -> Bytes {
        match self.below(200) {
            0 => vec![b'v'; 5_000].into(),
            1..=40 => self.pair(world).map_or(Bytes::new(), |pair| pair.value.clone()),
            _ => Bytes::from_static(self.pick(&VALUES)),
        }
    }

    /// A revision with changes, or a neighbour of such a revision.
    fn revision(&mut self, world: &World) -> i64 {
        choose!(self,
            3 => 0,
            1 => -1 - self.below(3) as i64,
            1 => world.revision + 1 + self.below(3) as i64,
            1 => world.compacted - 1 + self.below(3) as i64,
            6 => self.own_revision(world) - 1 + self.below(3) as i64,
            4 => (world.revision - self.below(20) as i64).max(0),
            1 => 1 + self.below(world.revision as u64) as i64,
        )
    }

    /// A revision of a key that is there.
    fn own_revision(&mut self, world: &World) -> i64 {
        let created = self.one_in(3);
        self.pair(world).map_or(
            1,
            |pair| {
                if created { pair.create_revision } else { pair.mod_revision }
            },
        )
    }

    fn bound(&mut self, world: &World) -> i64 {
        if self.one_in(6) { self.own_revision(world) } else { 0 }
    }

    fn lease(&mut self, world: &World) -> i64 {
        let granted = world.leases.len() as u64;
        match self.below(5) {
            0 => self.pick(&LEASES),
            1 if self.one_in(4) => 0,
            _ if granted == 0 => self.pick(&LEASES),
            _ => *world.leases.iter().nth(self.below(granted) as usize).expect("one of them"),
        }
    }

    fn plain_range(&mut self, world: &World) -> pb::RangeRequest {
        let (key, range_end) = self.keys(world);
        pb::RangeRequest {
            key,
            range_end,
            limit: if self.one_in(3) { self.below(6) as i64 - 1 } else { 0 },
            revision: if self.one_in(3) { self.revision(world) } else { 0 },
            serializable: self.one_in(3),
            keys_only: self.one_in(5),
            count_only: self.one_in(8),
            ..Default::default()
        }
    }

    fn range(&mut self, world: &World) -> pb::RangeRequest {
        let ordered = self.one_in(2);
        pb::RangeRequest {
            sort_order: if ordered { self.below(3) as i32 } else { 0 },
            sort_target: if ordered { self.below(5) as i32 } else { 0 },
            min_mod_revision: self.bound(world),
            max_mod_revision: self.bound(world),
            min_create_revision: self.bound(world),
            max_create_revision: self.bound(world),
            ..self.plain_range(world)
        }
    }

    fn put(&mut self, world: &World) -> pb::PutRequest {
        let ignore_value = self.one_in(8);
        let ignore_lease = self.one_in(8);
        pb::PutRequest {
            key: self.key(world),
            value: if ignore_value && !self.one_in(6) { Bytes::new() } else { self.value(world) },
            lease: match self.below(3) {
                0 if !ignore_lease || self.one_in(6) => self.lease(world),
                _ => 0,
            },
            prev_kv: self.one_in(3),
            ignore_value,
            ignore_lease,
        }
    }

    fn delete(&mut self, world: &World) -> pb::DeleteRangeRequest {
        let (key, range_end) = self.keys(world);
        pb::DeleteRangeRequest { key, range_end, prev_kv: self.one_in(2) }
    }

    fn compare(&mut self, world: &World) -> pb::Compare {
        let key = self.key(world);
        let range_end = if self.one_in(3) { self.range_end(&key, world) } else { Bytes::new() };
        let there = world.live.get(&key).cloned().unwrap_or_default();
        // A value near the current one, so that all results are likely.
        let by = self.below(3) as i64 - 1;
        let (fitting, union) = choose!(self,
            1 => (0, Some(TargetUnion::Version(there.version + by))),
            1 => (1, Some(TargetUnion::CreateRevision(there.create_revision + by))),
            1 => (2, Some(TargetUnion::ModRevision(there.mod_revision + by))),
            2 => {
                let value = if self.one_in(2) { there.value } else { self.value(world) };
                (3, Some(TargetUnion::Value(value)))
            },
            1 => {
                let lease = if self.one_in(2) { there.lease } else { self.lease(world) };
                (4, Some(TargetUnion::Lease(lease)))
            },
        );
        pb::Compare {
            // Unknown numbers have a meaning, too.
            result: if self.one_in(20) { 9 } else { self.below(4) as i32 },
            target: if self.one_in(10) { self.below(6) as i32 } else { fitting },
            key,
            target_union: union.filter(|_| !self.one_in(20)),
            range_end,
        }
    }

    fn txn(&mut self, world: &World, depth: u32) -> pb::TxnRequest {
        pb::TxnRequest {
            compare: (0..self.below(3)).map(|_| self.compare(world)).collect(),
            success: self.ops(world, depth),
            failure: self.ops(world, depth),
        }
    }

    fn ops(&mut self, world: &World, depth: u32) -> Vec<pb::RequestOp> {
        // Some transactions only read, because members handle these in another way.
        let reads = self.one_in(6);
        (0..self.below(4)).map(|_| self.op(world, depth, reads)).collect()
    }

    fn op(&mut self, world: &World, depth: u32, reads: bool) -> pb::RequestOp {
        let request = match self.below(if depth < 3 { 9 } else { 7 }) {
            _ if reads => Op::RequestRange(self.range(world)),
            0 | 1 => Op::RequestRange(self.range(world)),
            2..=4 => Op::RequestPut(self.put(world)),
            5 | 6 => Op::RequestDeleteRange(self.delete(world)),
            _ => Op::RequestTxn(self.txn(world, depth + 1)),
        };
        pb::RequestOp { request: (!self.one_in(200)).then_some(request) }
    }

    fn leases(&mut self, world: &World) -> Act {
        // Long enough that no lease ends while it is used.
        let ttl = match self.below(12) {
            0 => 9_000_000_001,
            1 => 9_000_000_000,
            _ => 5_000 + self.below(3) as i64,
        };
        Act::Call(choose!(self,
            6 => Call::Grant(pb::LeaseGrantRequest { ttl, id: self.pick(&LEASES) }),
            1 => Call::GrantAny(pb::LeaseGrantRequest { ttl: self.below(4) as i64 - 1, id: 0 }),
            3 => Call::Revoke(pb::LeaseRevokeRequest { id: self.lease(world) }),
        ))
    }

    fn watch(&mut self, world: &World) -> Act {
        let (key, range_end) = self.keys(world);
        let watch_id = if self.one_in(3) { self.pick(&WATCH_IDS) } else { 0 };
        let filters = match self.below(10) {
            0 => vec![0],
            1 => vec![1],
            2 => vec![1, 0],
            3 => vec![5],
            _ => vec![],
        };
        let start_revision = match self.below(4) {
            0 => self.revision(world),
            1 => (world.revision - self.below(10) as i64).max(0),
            _ => 0,
        };
        let request = pb::WatchCreateRequest {
            key,
            range_end,
            start_revision,
            progress_notify: self.one_in(5),
            filters,
            prev_kv: self.one_in(2),
            watch_id,
            fragment: self.one_in(4),
        };
        Act::Watch(self.stream(), request)
    }

    fn raise_alarm(&mut self) -> Act {
        Act::Call(Call::Alarm(pb::AlarmRequest {
            action: AlarmAction::Activate as i32,
            member_id: self.pick(&[0, SELF, 77]),
            alarm: self.pick(&[0, 1, 1, 2]),
        }))
    }

    fn user(&mut self) -> String {
        if self.one_in(15) { self.pick(&["", "eve"]).into() } else { self.pick(&USERS).into() }
    }

    fn role(&mut self) -> String {
        if self.one_in(15) { self.pick(&["", "none"]).into() } else { self.pick(&ROLES).into() }
    }

    /// Changes users and roles. Root keeps its password, and no other user gets role root, because
    /// then other users might do anything.
    fn users(&mut self, world: &World) -> Call {
        let (name, role) = (self.user(), self.role());
        let secret = match name.as_str() {
            "root" => password("root"),
            _ if self.one_in(4) => self.pick(&["", "other"]).to_string(),
            _ => password(&name),
        };
        let (key, range_end) = self.keys(world);
        choose!(self,
            8 => Call::Authenticate(pb::AuthenticateRequest { name, password: secret }),
            4 => {
                let options = self.one_in(8).then_some(UserAddOptions { no_password: true });
                let options = options.filter(|_| name != "root");
                Call::UserAdd(pb::AuthUserAddRequest {
                    name,
                    password: secret,
                    options,
                    ..Default::default()
                })
            },
            1 => Call::UserDelete(pb::AuthUserDeleteRequest { name }),
            2 => {
                let name = if name == "root" { "ann".to_string() } else { name };
                Call::UserChangePassword(pb::AuthUserChangePasswordRequest {
                    name,
                    password: secret,
                    ..Default::default()
                })
            },
            6 => {
                let role = if role == "root" && name != "root" { "reader".into() } else { role };
                Call::UserGrantRole(pb::AuthUserGrantRoleRequest { user: name, role })
            },
            2 => Call::UserRevokeRole(pb::AuthUserRevokeRoleRequest { name, role }),
            4 => Call::RoleAdd(pb::AuthRoleAddRequest { name: role }),
            1 => Call::RoleDelete(pb::AuthRoleDeleteRequest { role }),
            8 => {
                let perm = Permission { perm_type: self.below(3) as i32, key, range_end };
                let perm = (!self.one_in(30)).then_some(perm);
                Call::RoleGrantPermission(pb::AuthRoleGrantPermissionRequest { name: role, perm })
            },
            3 => Call::RoleRevokePermission(pb::AuthRoleRevokePermissionRequest {
                role,
                key,
                range_end,
            }),
        )
    }

    /// Turns authentication off, or makes all calls that turn it on.
    fn secure(&mut self, world: &World) -> Act {
        if world.secured {
            return Act::Call(Call::AuthDisable(pb::AuthDisableRequest {}));
        }
        let mut plan = Vec::new();
        for user in USERS {
            let add = pb::AuthUserAddRequest {
                name: user.into(),
                password: password(user),
                ..Default::default()
            };
            plan.push(Call::UserAdd(add));
        }
        for role in ROLES {
            plan.push(Call::RoleAdd(pb::AuthRoleAddRequest { name: role.into() }));
        }
        for (user, role) in [("root", "root"), ("ann", "reader"), ("bob", "writer")] {
            let grant = pb::AuthUserGrantRoleRequest { user: user.into(), role: role.into() };
            plan.push(Call::UserGrantRole(grant));
        }
        for role in ["reader", "writer"] {
            for _ in 0..2 {
                let (key, range_end) = self.keys(world);
                let perm = Some(Permission { perm_type: self.below(3) as i32, key, range_end });
                let name = role.into();
                let grant = pb::AuthRoleGrantPermissionRequest { name, perm };
                plan.push(Call::RoleGrantPermission(grant));
            }
        }
        plan.push(Call::AuthEnable(pb::AuthEnableRequest {}));
        for user in ["ann", "bob"] {
            let (name, password) = (user.into(), password(user));
            plan.push(Call::Authenticate(pb::AuthenticateRequest { name, password }));
        }
        let steps = plan.into_iter().map(|call| Step { who: ROOT, act: Act::Call(call) });
        self.planned.extend(steps);
        Act::Call(Call::AuthEnable(pb::AuthEnableRequest {}))
    }

    fn members(&mut self, world: &World) -> Call {
        // Only learners are added, because the cluster goes on without them.
        let bad = ["", "foo", "http://127.0.0.1", "http://127.0.0.1:1/path", "ftp://127.0.0.1:1"];
        let good = ["http://127.0.0.1:1", "http://127.0.0.1:2"];
        let id = if world.learner { LEARNER } else { 99 };
        choose!(self,
            3 => Call::MemberAdd(pb::MemberAddRequest {
                peer_ur_ls: match self.pick(&bad) {
                    "" => vec![],
                    bad => vec![bad.into()],
                },
                is_learner: self.one_in(2),
            }),
            2 => Call::MemberAdd(pb::MemberAddRequest {
                peer_ur_ls: vec![self.pick(&good).into()],
                is_learner: true,
            }),
            2 => Call::MemberUpdate(pb::MemberUpdateRequest {
                id: self.pick(&[id, 99]),
                peer_ur_ls: vec![self.pick(&good).into()],
            }),
            4 => Call::MemberRemove(pb::MemberRemoveRequest { id: self.pick(&[id, id, 99]) }),
            1 => Call::MemberPromote(pb::MemberPromoteRequest { id: self.pick(&[SELF, 99]) }),
            1 => Call::MoveLeader(pb::MoveLeaderRequest { target_id: self.pick(&[SELF, id, 99]) }),
        )
    }

    /// Asks only for free locks, because a waiting call would never end here.
    fn locks(&mut self, world: &World) -> Call {
        let lease = self.lease(world);
        let holder =
            |name: &str| world.live.values().find(|pair| pair.key.starts_with(name.as_bytes()));
        // Without a lease, the member would choose one.
        let leading = holder("e/").filter(|pair| pair.lease != 0);
        let leader = leading.map(|pair| election::LeaderKey {
            name: "e".into(),
            key: pair.key.clone(),
            rev: pair.create_revision,
            lease: pair.lease,
        });
        let value = self.value(world);
        // The holder does not call again, since Quorate then writes its key: docs/differences.md.
        let free = |name: &str| holder(name).is_none() && lease != 0;
        choose!(self,
            3 => {
                if free("l/") {
                    Call::Lock(lock::LockRequest { name: "l".into(), lease })
                } else {
                    let key = holder("l/").map_or("l/1".into(), |pair| pair.key.clone());
                    Call::Unlock(lock::UnlockRequest { key })
                }
            },
            3 => {
                if free("e/") {
                    Call::Campaign(election::CampaignRequest { name: "e".into(), lease, value })
                } else {
                    Call::Resign(election::ResignRequest { leader })
                }
            },
            2 => Call::Proclaim(election::ProclaimRequest { leader, value }),
            1 => Call::Resign(election::ResignRequest { leader }),
        )
    }

    /// Changes whose events come in several parts.
    fn large_events(&mut self) -> Act {
        let put = |key: &'static str| {
            let value = vec![b'v'; 700_000].into();
            let put = pb::PutRequest { key: key.into(), value, ..Default::default() };
            pb::RequestOp { request: Some(Op::RequestPut(put)) }
        };
        let txn = pb::TxnRequest { success: vec![put("a"), put("b")], ..Default::default() };
        let watch = pb::WatchCreateRequest {
            key: "a".into(),
            range_end: "c".into(),
            prev_kv: true,
            fragment: !self.one_in(4),
            ..Default::default()
        };
        let delete =
            pb::DeleteRangeRequest { key: "a".into(), range_end: "c".into(), prev_kv: false };
        let acts = [
            Act::Watch(self.stream(), watch),
            Act::Call(Call::Txn(txn.clone())),
            Act::Call(Call::Delete(delete)),
        ];
        self.planned.extend(acts.map(|act| Step { who: ROOT, act }));
        Act::Call(Call::Txn(txn))
    }

    /// Requests beyond one of the limits, and just below it.
    fn too_much(&mut self, world: &World) -> Call {
        let key = self.key(world);
        if self.one_in(2) {
            let len = self.pick(&[1_500_000, 1_572_864, 1_600_000, 2_200_000]);
            // Deleted again, so that it is not in every later answer.
            let delete = pb::DeleteRangeRequest { key: key.clone(), ..Default::default() };
            self.planned.push_back(Step { who: ROOT, act: Act::Call(Call::Delete(delete)) });
            let value = vec![b'v'; len].into();
            return Call::Put(pb::PutRequest { key, value, ..Default::default() });
        }
        let range = pb::RangeRequest { key, ..Default::default() };
        let op = pb::RequestOp { request: Some(Op::RequestRange(range)) };
        let ops = vec![op; self.pick(&[127, 128, 129])];
        Call::Txn(match self.below(3) {
            0 => pb::TxnRequest { success: ops, ..Default::default() },
            1 => pb::TxnRequest { failure: ops, ..Default::default() },
            _ => {
                let inner = pb::TxnRequest { success: ops, ..Default::default() };
                let op = pb::RequestOp { request: Some(Op::RequestTxn(inner)) };
                pb::TxnRequest { success: vec![op], ..Default::default() }
            }
        })
    }
}

fn disarm((member_id, alarm): (u64, i32)) -> Step {
    let request = pb::AlarmRequest { action: AlarmAction::Deactivate as i32, member_id, alarm };
    Step { who: ROOT, act: Act::Call(Call::Alarm(request)) }
}
