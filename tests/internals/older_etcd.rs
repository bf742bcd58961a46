//! Tests that the state machine applies an entry as the etcd beside it does. The expected results
//! are spelled out for the releases on both sides of each change.

use bytes::Bytes;
use engine_api::{Durability, Engine};
use engine_memory::Memory;
use prost::Message;
use prost::encoding::encode_varint;
use quorate_core::apply::{ApplyError, Effects, Peers, Reply, StateMachine};
use quorate_core::cluster::membership::{MemberRecord, Membership, Version};
use quorate_core::command::{Command, LoggedCommand};
use quorate_core::mvcc::ValueReader;
use quorate_core::space::quota::{Quota, Sizes};
use quorate_core::types::{ClusterId, MemberId};
use quorate_proto::authpb::Permission;
use quorate_proto::etcdserverpb::request_op::Request as Op;
use quorate_proto::{etcdserverpb as pb, membershippb, raftpb};
use seeded::Random;

const ETCD: u64 = 1;
const OWN: u64 = 2;
const SERVER: Version = Version { major: 3, minor: 7, patch: 5 };

struct Rig {
    machine: StateMachine,
    engine: Memory,
}

fn members() -> Membership {
    let mut members = Membership::new(ClusterId(1), MemberId(OWN), 1);
    members.restore([ETCD, OWN].map(|id| MemberRecord { id, ..Default::default() }), []);
    members
}

fn op(request: Op) -> pb::RequestOp {
    pb::RequestOp { request: Some(request) }
}

fn put(key: &'static str) -> pb::PutRequest {
    pb::PutRequest { key: key.into(), ..Default::default() }
}

fn txn(success: Vec<Op>) -> pb::TxnRequest {
    pb::TxnRequest { success: success.into_iter().map(op).collect(), ..Default::default() }
}

fn grant(key: &'static str, end: &'static str) -> Command {
    let perm = Some(Permission { perm_type: 1, key: key.into(), range_end: end.into() });
    Command::AuthRoleGrantPermission(pb::AuthRoleGrantPermissionRequest { name: "w".into(), perm })
}

fn alarm(action: i32, alarm: pb::AlarmType) -> Command {
    Command::Alarm(pb::AlarmRequest { action, member_id: ETCD, alarm: alarm as i32 })
}

fn delete(key: &'static str) -> Command {
    Command::DeleteRange(pb::DeleteRangeRequest { key: key.into(), ..Default::default() })
}

fn field(number: u64, content: &[u8]) -> Vec<u8> {
    let mut field = Vec::new();
    encode_varint(number << 3 | 2, &mut field);
    encode_varint(content.len() as u64, &mut field);
    [&field, content].concat()
}

impl Rig {
    /// A cluster of the version of `release`, with root, a user `w` who may only write `w`, and the
    /// key `k` with lease 1. The etcd has not connected yet.
    fn unaware(release: &str) -> Rig {
        let mut rig =
            Rig { machine: StateMachine::new(members(), 1, SERVER), engine: Memory::new() };
        let ver = format!("{}.0", &release[..3]);
        let mut commands =
            vec![Command::ClusterVersionSet(membershippb::ClusterVersionSetRequest { ver })];
        for name in ["root", "w"].map(str::to_owned) {
            commands.extend([
                Command::AuthUserAdd(pb::AuthUserAddRequest {
                    name: name.clone(),
                    ..Default::default()
                }),
                Command::AuthRoleAdd(pb::AuthRoleAddRequest { name: name.clone() }),
                Command::AuthUserGrantRole(pb::AuthUserGrantRoleRequest {
                    user: name.clone(),
                    role: name,
                }),
            ]);
        }
        commands.extend([
            grant("w", ""),
            Command::LeaseGrant(pb::LeaseGrantRequest { id: 1, ttl: 60 }),
            Command::Put(pb::PutRequest { lease: 1, ..put("k") }),
            Command::AuthEnable(pb::AuthEnableRequest {}),
        ]);
        commands.into_iter().for_each(|command| drop(rig.apply(ETCD, "", command).unwrap()));
        rig
    }

    fn beside(release: &str) -> Rig {
        let mut rig = Rig::unaware(release);
        rig.machine.hear(
            &Peers::from([(MemberId(ETCD), Version::parse(release))]),
            &mut Effects::default(),
        );
        rig
    }

    fn apply(&mut self, proposer: u64, user: &str, command: Command) -> Result<Reply, ApplyError> {
        let auth_revision = if user.is_empty() { 0 } else { self.machine.auth.revision() };
        self.apply_data(
            LoggedCommand { id: proposer << 48, username: user.into(), auth_revision, command }
                .encode(),
        )
    }

    fn apply_data(&mut self, data: Bytes) -> Result<Reply, ApplyError> {
        let entry = raftpb::Entry {
            index: self.machine.applied().0 + 1,
            term: 1,
            data,
            ..Default::default()
        };
        let (values, effects) = (ValueReader::new(&self.engine), &mut Effects::default());
        self.machine
            .apply(&values, &entry, |_| false, Quota::OFF, Sizes::default, effects)
            .unwrap()
            .unwrap()
            .result
    }

    fn revisions(&self) -> (i64, u64) {
        (self.machine.store.now().revision(), self.machine.auth.revision())
    }

    /// Whether a request through the etcd changes a key or a user.
    fn changes(&mut self, user: &str, command: Command) -> bool {
        let before = self.revisions();
        drop(self.apply(ETCD, user, command));
        self.revisions() != before
    }

    fn is_in_doubt(&self) -> bool {
        self.machine.etcds().doubt().is_some()
    }

    fn restart(&mut self) {
        self.engine.commit(&self.machine.cut().0, Durability::Durable).unwrap();
        let view = self.engine.view().unwrap();
        self.machine = StateMachine::restore(&*view, members(), 1, SERVER).unwrap().machine;
        self.machine.members.restore(members().members().cloned(), []);
    }

    /// Ends the doubt as after a comparison that has found equal keys.
    fn compared(&mut self) {
        let doubt = self.machine.etcds().doubt().unwrap();
        self.machine.change_etcds(&mut Effects::default(), |etcds, _| etcds.resolve(doubt));
    }

    fn keys(&self) -> impl PartialEq + std::fmt::Debug + use<> {
        let all =
            pb::RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() };
        self.machine.store.now().range(&ValueReader::new(&self.engine), &all).unwrap().kvs
    }
}

#[test]
fn an_entry_has_the_effect_that_the_release_of_the_etcd_gives_it_also_after_a_restart() {
    let nested = Command::Txn(txn(vec![Op::RequestTxn(txn(vec![Op::RequestPut(put("k"))]))]));
    let with = |put| Command::Txn(txn(vec![Op::RequestPut(put)]));
    let long = Command::AuthUserAdd(pb::AuthUserAddRequest {
        name: "u".into(),
        password: "é".repeat(40),
        ..Default::default()
    });
    let cases = [
        ("", nested, "3.4.41 3.5.27 3.6.8", "3.4.42 3.5.28 3.6.9 3.7.0"),
        (
            "w",
            with(pb::PutRequest { prev_kv: true, ..put("w") }),
            "3.4.43 3.5.29 3.6.10",
            "3.4.44 3.5.30 3.6.11",
        ),
        ("w", with(pb::PutRequest { lease: 1, ..put("w") }), "3.4.43 3.6.10", "3.4.44 3.7.5"),
        ("root", grant("b", "a"), "3.4.24 3.5.7", "3.4.25 3.5.8 3.6.0"),
        ("root", long, "3.4.27", "3.4.28"),
        ("w", Command::Put(put("k")), "", "3.4.0 3.7.5"),
    ];
    for (user, command, lax, strict) in cases {
        for (releases, wanted) in [(lax, true), (strict, false)] {
            for release in releases.split_whitespace() {
                let mut rig = Rig::beside(release);
                rig.restart();
                assert_eq!(rig.changes(user, command.clone()), wanted, "{release} {command:?}");
                assert!(!rig.is_in_doubt(), "{release} {command:?}");
            }
        }
    }
}

#[test]
fn an_older_etcd_refuses_the_revoke_of_a_stale_root_and_takes_nested_puts_without_space() {
    for (release, wanted) in
        [("3.4.26", false), ("3.4.27", true), ("3.5.9", false), ("3.5.10", true)]
    {
        let command = Command::LeaseRevoke(pb::LeaseRevokeRequest { id: 1 });
        let stale = LoggedCommand { id: 1, username: "root".into(), auth_revision: 2, command };
        assert_eq!(Rig::beside(release).apply_data(stale.encode()).is_ok(), wanted, "{release}");
    }
    for (release, wanted) in
        [("3.5.32", true), ("3.5.33", false), ("3.6.13", true), ("3.7.0", true), ("3.7.1", false)]
    {
        let mut rig = Rig::beside(release);
        rig.apply(ETCD, "root", alarm(1, pb::AlarmType::Nospace)).unwrap();
        let nested = txn(vec![Op::RequestTxn(txn(vec![Op::RequestPut(put("k"))]))]);
        assert_eq!(rig.changes("root", Command::Txn(nested)), wanted, "{release}");
        assert!(!rig.changes("root", Command::Put(put("k"))) && !rig.is_in_doubt());
    }
}

#[test]
fn an_unknown_release_gives_a_doubt_that_lasts_until_a_comparison() {
    let mut rig = Rig::unaware("3.5.18");
    assert!(!rig.changes("w", Command::Put(put("k"))) && !rig.is_in_doubt());
    assert!(!rig.changes("root", grant("b", "a")));
    rig.restart();
    assert!(rig.is_in_doubt());
    assert!(matches!(rig.apply(OWN, "root", delete("k")), Err(ApplyError::Unknown)));
    let quorate = Peers::from([(MemberId(ETCD), None)]);
    rig.machine
        .change_etcds(&mut Effects::default(), |etcds, it| etcds.settle(&quorate, &it.members));
    rig.compared();
    assert!(!rig.changes("root", grant("b", "a")) && !rig.is_in_doubt());
    rig.restart();
    assert!(rig.machine.etcds().is_empty());
}

#[test]
fn what_depends_on_a_restart_of_the_etcd_gives_a_doubt() {
    for (release, is_unchecked) in
        [("3.4.45", true), ("3.5.35", true), ("3.5.36", false), ("3.6.0", false)]
    {
        let mut rig = Rig::beside(release);
        rig.apply(ETCD, "root", alarm(1, pb::AlarmType::Nospace)).unwrap();
        assert!(!rig.changes("", delete("absent")) && !rig.is_in_doubt());
        assert_eq!((rig.changes("", delete("k")), rig.is_in_doubt()), (is_unchecked, is_unchecked));
    }
    // Disarming one of two alarms lifts both.
    let mut rig = Rig::beside("3.5.37");
    for command in [
        alarm(1, pb::AlarmType::Nospace),
        alarm(1, pb::AlarmType::Corrupt),
        alarm(2, pb::AlarmType::Corrupt),
    ] {
        rig.apply(ETCD, "root", command).unwrap();
    }
    assert!(rig.changes("root", Command::Put(put("k"))) && rig.is_in_doubt());
}

#[test]
fn a_doubt_about_users_needs_a_later_write_through_the_etcd() {
    let mut rig = Rig::beside("3.4.23");
    rig.apply(ETCD, "root", alarm(1, pb::AlarmType::Nospace)).unwrap();
    assert!(rig.changes("", grant("a", "")));
    rig.apply(ETCD, "root", alarm(2, pb::AlarmType::Nospace)).unwrap();
    for (proposer, is_ended) in [(OWN, false), (ETCD, true)] {
        drop(rig.apply(proposer, "root", Command::Put(put("k"))));
        rig.compared();
        assert_eq!(rig.is_in_doubt(), !is_ended);
    }
}

#[test]
fn a_read_that_fails_stops_the_writes_exactly_where_it_does_on_the_etcd() {
    let future = pb::RangeRequest { key: "k".into(), revision: 99, ..Default::default() };
    let command = Command::Txn(txn(vec![Op::RequestRange(future), Op::RequestPut(put("k"))]));
    for (release, proposer, writes, doubts) in
        [("3.6.18", ETCD, false, true), ("3.6.18", OWN, true, true), ("3.7.0", OWN, false, false)]
    {
        let mut rig = Rig::beside(release);
        let before = rig.revisions();
        assert!(rig.apply(proposer, "root", command.clone()).is_err());
        assert_eq!((rig.revisions() != before, rig.is_in_doubt()), (writes, doubts), "{release}");
    }
}

/// An entry of `user` with the transaction `txn` below `levels` others.
fn deep(rig: &Rig, user: &str, txn: &pb::TxnRequest, levels: usize) -> Bytes {
    // The keys and lengths are gathered from the inside, so that the work is linear.
    let inner = txn.encode_to_vec();
    let (mut heads, mut length) = (Vec::new(), inner.len());
    for key in [0x22, 0x12].repeat(levels) {
        let mut head = vec![key];
        encode_varint(length as u64, &mut head);
        length += head.len();
        heads.push(head);
    }
    heads.reverse();
    let header = pb::RequestHeader {
        id: 1,
        username: user.into(),
        auth_revision: rig.machine.auth.revision(),
    };
    [field(6, &[heads.concat(), inner].concat()), field(100, &header.encode_to_vec())]
        .concat()
        .into()
}

fn any_txn(random: &mut Random, depth: u32) -> pb::TxnRequest {
    let key = |random: &mut Random| random.pick(&["w", "w", "w", "w", "k"]);
    let branch = |random: &mut Random| {
        Vec::from_iter((0..random.below(3)).map(|_| match random.below(4) {
            0 | 1 if depth < 3 => op(Op::RequestTxn(any_txn(random, depth + 1))),
            0..3 => op(Op::RequestPut(pb::PutRequest {
                value: random.bytes(2).into(),
                lease: random.pick(&[0, 0, 0, 0, 0, 9]),
                ..put(key(random))
            })),
            _ => op(Op::RequestDeleteRange(pb::DeleteRangeRequest {
                key: key(random).into(),
                ..Default::default()
            })),
        }))
    };
    let compare =
        pb::Compare { key: key(random).into(), result: random.pick(&[0, 1]), ..Default::default() };
    let compare = Vec::from_iter(random.one_in(3).then_some(compare));
    pb::TxnRequest { compare, success: branch(random), failure: branch(random) }
}

#[test]
fn a_transaction_of_any_depth_has_the_effect_of_its_innermost_part() {
    let mut random = Random::new(seeded::seed("DEEP_SEED"));
    let (mut shallow, mut nested) = (Rig::beside("3.7.5"), Rig::beside("3.7.5"));
    for round in 0..300 {
        let (txn, user) = (any_txn(&mut random, 0), random.pick(&["root", "w"]));
        let levels = if round == 0 { 100_000 } else { random.pick(&[48, 50, 127]) };
        let wanted = shallow.apply(ETCD, user, Command::Txn(txn.clone())).map(drop);
        let found = nested.apply_data(deep(&nested, user, &txn, levels)).map(drop);
        assert_eq!(format!("{found:?}"), format!("{wanted:?}"), "{txn:?}");
        assert_eq!(
            (nested.revisions(), nested.keys()),
            (shallow.revisions(), shallow.keys()),
            "{txn:?}"
        );
    }
    assert!(shallow.revisions().0 > 30);
}

#[test]
fn names_that_are_not_utf_8_are_stored_as_etcd_stores_them() {
    let mut rig = Rig::beside("3.5.18");
    let header = pb::RequestHeader { id: 1, username: "root".into(), auth_revision: 1 };
    for (number, body) in
        [(1200, field(1, b"a\xff")), (1104, [field(1, b"w"), field(2, b"a\xff")].concat())]
    {
        rig.apply_data([field(100, &header.encode_to_vec()), field(number, &body)].concat().into())
            .unwrap();
    }
    let before = rig.machine.auth.clone();
    rig.restart();
    assert_eq!(rig.machine.auth, before);
    let view = rig.engine.view().unwrap();
    assert!(view.get(engine_api::Table::AuthRoles, b"a\xff").unwrap().is_some());
    let user = [field(1, b"w"), field(3, b"a\xff"), field(3, b"w"), field(4, b"")].concat();
    assert_eq!(view.get(engine_api::Table::AuthUsers, b"w").unwrap().unwrap(), user);
}
