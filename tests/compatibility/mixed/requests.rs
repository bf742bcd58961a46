//! The requests of the mixed clusters. Those that stop some etcd go only through Quorate.

use prost::Message;
use prost::encoding::encode_varint;
use quorate_proto::authpb::Permission;
use quorate_proto::etcdserverpb::alarm_request::AlarmAction;
use quorate_proto::etcdserverpb::request_op::Request as Op;
use quorate_proto::{etcdserverpb as pb, v3electionpb, v3lockpb};
use seeded::Random;

use super::call::{PASSWORD, Request};
use crate::kit::server::op;

/// Each has the role of its name. `w` may write `w/`, and `rw` also read it. `x` comes and goes.
pub const USERS: [&str; 3] = ["w", "rw", "x"];
const KEYS: [&str; 5] = ["w/a", "w/b", "w/c", "secret", "z"];

pub fn put(key: &str) -> Request {
    Request::of("KV/Put", &pb::PutRequest { key: key.to_owned().into(), ..<_>::default() })
}

pub fn alarm(action: AlarmAction, alarm: i32) -> Request {
    Request::of(
        "Maintenance/Alarm",
        &pb::AlarmRequest { action: action as i32, member_id: 7, alarm },
    )
}

fn add_user(name: &str, password: &str) -> Request {
    let add =
        pb::AuthUserAddRequest { name: name.into(), password: password.into(), ..<_>::default() };
    Request::of("Auth/UserAdd", &add)
}

fn add_role(name: &str) -> Request {
    Request::of("Auth/RoleAdd", &pb::AuthRoleAddRequest { name: name.into() })
}

fn grant_role(user: &str, role: &str) -> Request {
    Request::of(
        "Auth/UserGrantRole",
        &pb::AuthUserGrantRoleRequest { user: user.into(), role: role.into() },
    )
}

fn grant(role: &str, perm_type: i32, (key, end): (&'static str, &'static str)) -> Request {
    let perm = Some(Permission { perm_type, key: key.into(), range_end: end.into() });
    Request::of(
        "Auth/RoleGrantPermission",
        &pb::AuthRoleGrantPermissionRequest { name: role.into(), perm },
    )
}

fn grant_lease(id: i64, ttl: i64) -> Request {
    Request::of("Lease/LeaseGrant", &pb::LeaseGrantRequest { id, ttl })
}

/// Makes the users, and lease 1 with a key that only root may write.
pub fn set_up() -> Vec<Request> {
    let users = ["root", "w", "rw"].into_iter();
    let users =
        users.flat_map(|name| [add_user(name, PASSWORD), add_role(name), grant_role(name, name)]);
    let leased = pb::PutRequest { key: "secret".into(), lease: 1, ..<_>::default() };
    let rest = [
        grant("w", 1, ("w/", "w0")),
        grant("rw", 2, ("w/", "w0")),
        grant_lease(1, 3600),
        grant_lease(2, 3600),
        Request::of("KV/Put", &leased),
        put("w/a"),
        Request::of("Auth/AuthEnable", &()),
    ];
    users.chain(rest).collect()
}

fn key(random: &mut Random) -> &'static str {
    if random.percent(70) { random.pick(&KEYS[..3]) } else { random.pick(&KEYS) }
}

fn range(random: &mut Random) -> (&'static str, &'static str) {
    (key(random), random.pick(&["", "", "", "w0", "a", "zz"]))
}

fn any_put(random: &mut Random) -> pb::PutRequest {
    let ignore_value = random.one_in(10);
    pb::PutRequest {
        key: key(random).into(),
        value: if ignore_value { "".into() } else { random.below(1000).to_string().into() },
        lease: random.pick(&[0, 0, 0, 1, 2, 3]),
        prev_kv: random.one_in(3),
        ignore_value,
        ignore_lease: false,
    }
}

fn any_delete(random: &mut Random) -> pb::DeleteRangeRequest {
    let (key, end) = range(random);
    pb::DeleteRangeRequest { key: key.into(), range_end: end.into(), prev_kv: random.one_in(3) }
}

fn any_txn(random: &mut Random, depth: u32) -> pb::TxnRequest {
    let branch = |random: &mut Random, least| {
        Vec::from_iter((0..random.within(least, 2)).map(|_| match random.below(8) {
            0..3 => op::any(Op::RequestPut(any_put(random))),
            3 => op::any(Op::RequestDeleteRange(any_delete(random))),
            4 | 5 if depth < 2 => op::any(Op::RequestTxn(any_txn(random, depth + 1))),
            _ => {
                let ((key, end), revision) = (range(random), random.pick(&[0, 0, 1, 3, 9999]));
                op::range(pb::RangeRequest {
                    key: key.into(),
                    range_end: end.into(),
                    revision,
                    ..<_>::default()
                })
            }
        }))
    };
    let compare =
        pb::Compare { key: key(random).into(), result: random.pick(&[0, 1]), ..<_>::default() };
    let compare = Vec::from_iter(random.one_in(4).then_some(compare));
    let failure = if compare.is_empty() { Vec::new() } else { branch(random, 0) };
    pb::TxnRequest { compare, success: branch(random, 1), failure }
}

fn field(key: u8, content: &[u8]) -> Vec<u8> {
    let mut field = vec![key];
    encode_varint(content.len() as u64, &mut field);
    [&field, content].concat()
}

/// Puts `txn` below `levels` transactions.
pub fn nested(txn: &pb::TxnRequest, levels: usize) -> Request {
    let body = (0..levels).fold(txn.encode_to_vec(), |inner, _| field(0x12, &field(0x22, &inner)));
    Request { method: "KV/Txn", body, about: format!("{levels} levels above {txn:?}") }
}

/// Appends a field that etcd may pass on to its log, and that prost refuses.
fn with_odd_field(random: &mut Random, mut request: Request) -> Request {
    let deep_group = [[0x7b; 120], [0x7c; 120]].concat();
    let odd: &[u8] = random.pick(&[&deep_group[..], &[0x0d, 1, 2, 3, 4], &[0x7b, 0x74]]);
    request.body.extend(odd);
    request.about += &format!(" and {:02x?}", &odd[..2]);
    request
}

fn about_users(random: &mut Random, is_for_etcd: bool) -> Request {
    let (name, role) = (random.pick(&USERS), random.pick(&USERS));
    match random.below(12) {
        0 => add_user(random.pick(&["x", "x", ""]), random.pick(&[PASSWORD, ""])),
        1 => add_role(random.pick(&["x", "x", ""])),
        2 => grant_role(name, role),
        3 | 4 => grant(
            role,
            random.pick(&[0, 1, 2, 7]),
            random.pick(&[("b", "a"), ("", "a"), ("z", ""), ("z", "z")]),
        ),
        5 => Request::of("Auth/UserDelete", &pb::AuthUserDeleteRequest { name: "x".into() }),
        6 => Request::of("Auth/RoleDelete", &pb::AuthRoleDeleteRequest { role: "x".into() }),
        7 => {
            let password = PASSWORD.repeat(random.pick(&[1, 20]));
            let change =
                pb::AuthUserChangePasswordRequest { name: "x".into(), password, ..<_>::default() };
            Request::of("Auth/UserChangePassword", &change)
        }
        8 => {
            let method = random.pick(&["Auth/UserGet", "Auth/RoleAdd", "Auth/RoleDelete"]);
            Request { method, body: field(0x0a, b"x\xff"), about: "x\\xff".into() }
        }
        9 => Request::of(
            random.pick(&["Auth/AuthDisable", "Auth/AuthEnable", "Auth/AuthEnable"]),
            &(),
        ),
        10 if !is_for_etcd => {
            let grant = pb::AuthRoleGrantPermissionRequest { name: role.into(), perm: None };
            Request::of("Auth/RoleGrantPermission", &grant)
        }
        _ => {
            let revoke = pb::AuthUserRevokeRoleRequest { name: name.into(), role: "x".into() };
            Request::of("Auth/UserRevokeRole", &revoke)
        }
    }
}

fn about_members(random: &mut Random, is_for_etcd: bool) -> Request {
    let url = if is_for_etcd {
        "http://127.0.0.1:1"
    } else {
        random.pick(&["127.0.0.1:1", "http://%zz:1", "unix:///m1", "http://127.0.0.1:1"])
    };
    let peer_ur_ls = vec![url.to_owned()];
    match random.below(3) {
        0 => {
            Request::of("Cluster/MemberAdd", &pb::MemberAddRequest { peer_ur_ls, is_learner: true })
        }
        1 => Request::of("Cluster/MemberUpdate", &pb::MemberUpdateRequest { id: 7, peer_ur_ls }),
        _ => Request::of("Cluster/MemberRemove", &pb::MemberRemoveRequest { id: 7 }),
    }
}

/// Draws a request. Root mostly changes users and alarms, and the others mostly keys.
pub fn draw(random: &mut Random, is_root: bool, is_for_etcd: bool) -> Request {
    let request =
        match if is_root && random.percent(60) { 14 + random.below(6) } else { random.below(20) } {
            0..7 => Request::of("KV/Txn", &any_txn(random, 0)),
            7 | 8 => nested(&any_txn(random, 1), random.pick(&[1, 49, 51, 127, 1000])),
            9 => Request::of("KV/Put", &any_put(random)),
            10 => Request::of("KV/DeleteRange", &any_delete(random)),
            11 => match random.below(3) {
                0 => grant_lease(random.within(1, 3), random.pick(&[3600, i64::MAX])),
                _ => Request::of(
                    "Lease/LeaseRevoke",
                    &pb::LeaseRevokeRequest { id: random.within(1, 3) },
                ),
            },
            12 => Request::of(
                "v3lockpb.Lock/Unlock",
                &v3lockpb::UnlockRequest { key: key(random).into() },
            ),
            13 => {
                let (name, key) = ("w".into(), key(random).into());
                let leader =
                    Some(v3electionpb::LeaderKey { name, key, rev: random.within(0, 4), lease: 2 });
                Request::of(
                    "v3electionpb.Election/Proclaim",
                    &v3electionpb::ProclaimRequest { leader, value: "p".into() },
                )
            }
            14..17 => about_users(random, is_for_etcd),
            17 => {
                let kind =
                    if is_for_etcd { random.pick(&[1, 1, 2]) } else { random.pick(&[0, 1, 2, 9]) };
                let action = if kind == 9 || random.percent(70) {
                    AlarmAction::Activate
                } else {
                    AlarmAction::Deactivate
                };
                alarm(action, kind)
            }
            18 => Request::of(
                "KV/Compact",
                &pb::CompactionRequest { revision: random.within(1, 8), physical: true },
            ),
            _ => about_members(random, is_for_etcd),
        };
    if random.one_in(10) { with_odd_field(random, request) } else { request }
}
