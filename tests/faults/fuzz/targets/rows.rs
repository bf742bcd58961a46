//! Fuzzes the decoding of engine rows, which may be damaged or written by another server.

use bytes::Bytes;
use engine_api::{Batch, Durability, Engine, Table};
use engine_memory::Memory;
use quorate_core::apply::StateMachine;
use quorate_core::mvcc::ValueReader;
use quorate_proto::etcdserverpb::RangeRequest;

use super::apply::{SERVER, TTL_MIN, membership};
use super::heap::bounded;
use super::input::Input;

/// Rows, each a byte for its table, a key and a value. A state that is taken over can be read.
pub fn rows(data: &[u8]) {
    bounded(data, 1024, || {
        let mut input = Input(data);
        let mut batch = Batch::default();
        while !input.is_empty() {
            let table = Table::ALL[usize::from(input.byte()) % Table::ALL.len()];
            let (key, value) = (input.part(), input.part());
            if !key.is_empty() {
                batch.put(table, Bytes::copy_from_slice(key), Bytes::copy_from_slice(value));
            }
        }
        let engine = Memory::new();
        engine.commit(&batch, Durability::Buffered).expect("no key is empty");
        let view = engine.view().unwrap();
        let Ok(restored) = StateMachine::restore(&*view, membership(), TTL_MIN, SERVER) else {
            return;
        };
        let now = restored.machine.store.now();
        let values = ValueReader::new(&engine);
        let all = RangeRequest { key: "\0".into(), range_end: "\0".into(), ..<_>::default() };
        // A value that is damaged behind its key is an error for its readers.
        if let Ok(ranged) = now.range(&values, &all) {
            assert!(ranged.count as usize <= now.live_keys());
        }
        drop(now.hash_kv(&*view, 0));
        let (auth, members) = (&restored.machine.auth, &restored.machine.members);
        auth.role_names().iter().for_each(|role| drop(auth.role_permissions(role)));
        drop(members.conf_state());
    });
}
