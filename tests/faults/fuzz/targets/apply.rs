//! Fuzzes applying raft log entries to the state machine.

use bytes::Bytes;
use engine_api::{Durability, Engine, View};
use engine_memory::Memory;
use quorate_core::apply::{Effects, LeaseChange, StateMachine};
use quorate_core::cluster::membership::{Membership, Version};
use quorate_core::command::{Command, LoggedCommand};
use quorate_core::lease::{CHECKPOINT_BATCH, EXPIRED_PER_TICK, Lessor, LessorOptions};
use quorate_core::mvcc::ValueReader;
use quorate_core::space::quota::{Quota, Sizes};
use quorate_core::types::{ClusterId, MemberId, Uptime};
use quorate_proto::raftpb::{Entry, EntryType};

use super::heap::bounded;
use super::input::Input;

pub const SERVER: Version = Version { major: 3, minor: 7, patch: 0 };
pub const TTL_MIN: i64 = 2;

pub fn membership() -> Membership {
    Membership::new(ClusterId(1), MemberId(7), 1)
}

/// Applies entries. A byte before each says whether it is a change of members, and what happens
/// after it. The rows in the engine at the end must stand for the same state.
pub fn apply(data: &[u8]) {
    bounded(data, 4096, || {
        let mut input = Input(data);
        let engine = Memory::new();
        let mut machine = StateMachine::new(membership(), TTL_MIN, SERVER);
        let options = LessorOptions { checkpoint_interval_ms: Some(1000), ..<_>::default() };
        let mut lessor = Lessor::new(options);
        let mut now = Uptime(0);
        lessor.promote(now, 0);
        for index in 1.. {
            if input.is_empty() {
                break;
            }
            let choice = input.byte();
            let data = Bytes::copy_from_slice(input.part());
            let is_change = choice & 1 == 1;
            if !is_change && !bearable(&data) {
                return;
            }
            let kind = if is_change { EntryType::EntryConfChange } else { EntryType::EntryNormal };
            let entry = Entry { r#type: kind as i32, term: 1, index, data };
            let mut effects = Effects::default();
            let values = ValueReader::new(&engine);
            let answered = |_| choice & 2 == 0;
            let sizes = Sizes::default;
            let quota = Quota::OFF;
            if machine.apply(&values, &entry, answered, quota, sizes, &mut effects).is_err() {
                // The member stops.
                return;
            }
            drop(values);
            for change in effects.leases {
                match change {
                    LeaseChange::Granted { id, ttl, remaining } => {
                        lessor.granted(id, ttl, remaining, now);
                    }
                    LeaseChange::Revoked(id) => drop(lessor.revoked(id)),
                    LeaseChange::Checkpointed { id, remaining } => {
                        lessor.checkpointed(id, remaining, now);
                    }
                }
            }
            assert_eq!(lessor.len(), machine.leases.len());
            now = now.plus_ms(u64::from(choice >> 3) * 500);
            lessor.expired(now, EXPIRED_PER_TICK);
            lessor.checkpoints_due(now, CHECKPOINT_BATCH);
            if choice & 4 == 0 {
                commit(&mut machine, &engine);
            }
        }
        commit(&mut machine, &engine);
        same_again(&machine, &*engine.view().unwrap());
    });
}

/// Whether the entry can be applied many times a second. An entry with a password in clear text
/// cannot, because hashing is slow.
fn bearable(data: &Bytes) -> bool {
    let Ok(logged) = LoggedCommand::decode(data.clone()) else { return true };
    let again = LoggedCommand::decode(logged.encode()).expect("it was just written");
    assert_eq!(again, logged);
    let clear = match &logged.command {
        Command::AuthUserAdd(add) => &add.password,
        Command::AuthUserChangePassword(change) => &change.password,
        _ => return true,
    };
    clear.is_empty()
}

fn commit(machine: &mut StateMachine, engine: &Memory) {
    let (batch, _) = machine.cut();
    engine.commit(&batch, Durability::Buffered).expect("a batch that any engine can take");
    machine.store.committed();
}

fn same_again(machine: &StateMachine, view: &dyn View) {
    let again =
        StateMachine::restore(view, membership(), TTL_MIN, SERVER).expect("it was just written");
    let again = again.machine;
    assert_eq!((again.applied(), again.term()), (machine.applied(), machine.term()));
    assert_eq!(again.alarms, machine.alarms);
    assert_eq!(again.auth, machine.auth);
    assert_eq!(again.members, machine.members);
    let state = |machine: &StateMachine| {
        let now = machine.store.now();
        let leases: Vec<_> =
            machine.leases.iter().map(|(id, lease)| (id, lease.ttl, lease.key_count())).collect();
        (now.revision(), now.compact_revision(), now.live_keys(), leases)
    };
    assert_eq!(state(&again), state(machine));
    let hash =
        |machine: &StateMachine| machine.store.now().hash_kv(view, 0).expect("it can be read");
    assert_eq!(hash(&again), hash(machine));
}
