//! Fuzzes the decoding of `.snap` files and of the v2 store in them.

use bytes::Bytes;
use prost::Message;
use quorate_core::snap::{self, V2Membership};
use quorate_core::v2::Store;
use quorate_proto::snappb;

use super::heap::bounded;

/// Reads the bytes as a snapshot file, and as the content of a valid file.
pub fn snap(data: &[u8]) {
    let content = Bytes::copy_from_slice(data);
    let crc = crc32c::crc32c(&content);
    let sound = snappb::Snapshot { crc: Some(crc), data: Some(content.clone()) }.encode_to_vec();
    for file in [content, sound.into()] {
        let read = bounded(data, 256, || snap::decode(file));
        let Ok(snapshot) = read else { continue };
        if snapshot.encoded_len() == 0 {
            // The content has only unknown fields, and an empty snapshot makes no valid file.
            continue;
        }
        assert_eq!(snap::decode(snap::encode(&snapshot).into()), Ok(snapshot.clone()));
        v2_store(&snapshot.data);
    }
}

/// A v2 store, of which the membership is read, and then the whole tree.
pub fn v2_store(data: &[u8]) {
    let read = bounded(data, 256, || V2Membership::from_v2_store(data));
    if let Ok(membership) = read {
        let again = V2Membership::from_v2_store(&membership.to_v2_store());
        assert_eq!(again.expect("it was just written"), membership);
    }
    // Not bounded: each node holds its whole path, which the text need not repeat.
    if let Ok(store) = Store::recover(data) {
        let again = Store::recover(&store.freeze().to_json()).expect("it was just written");
        assert_eq!(again.tree(), store.tree());
    }
}
