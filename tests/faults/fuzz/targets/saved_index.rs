//! Fuzzes the saved key index that a member reads at startup.

use engine_api::{Batch, Durability, Engine};
use engine_memory::Memory;
use quorate_core::mvcc::saved_index::SavedIndex;
use quorate_core::mvcc::{Store, ValueReader};
use quorate_proto::etcdserverpb::RangeRequest;

use super::heap::bounded;
use super::input::Input;

/// The bytes behind the file's header, and then as records with valid checksums. An accepted index
/// can be searched.
pub fn saved_index(data: &[u8]) {
    const HEADER: &[u8] = b"qrtindex\x01\0\0\0";
    let (mut input, mut valid, mut crc) = (Input(data), HEADER.to_vec(), 0);
    while !input.is_empty() {
        let record = input.part();
        crc = crc32c::crc32c_append(crc, record);
        valid.extend([record.len() as u32, crc].map(u32::to_le_bytes).as_flattened());
        valid.extend(record);
    }
    for file in [[HEADER, data].concat(), valid] {
        let Ok(saved) = bounded(data, 256, || SavedIndex::read(&mut &file[..])) else { continue };
        let (engine, mut batch) = (Memory::new(), Batch::default());
        saved.basis().mark.put(None, &mut batch);
        engine.commit(&batch, Durability::Buffered).unwrap();
        let Ok(restored) = Store::resume(&*engine.view().unwrap(), saved) else { continue };
        let now = restored.store.now();
        let all = RangeRequest {
            key: "\0".into(),
            range_end: "\0".into(),
            count_only: true,
            ..<_>::default()
        };
        if let Ok(ranged) = now.range(&ValueReader::new(&engine), &all) {
            assert!(ranged.count as usize <= file.len());
        }
    }
}
