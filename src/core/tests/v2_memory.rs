//! Tests how much memory v2 keys use. All of them are held in memory, and there may be a million.

use quorate_core::command::V2Request;
use quorate_core::v2::{Store, Timestamp};

mod heap;

use heap::held;

const KEYS: usize = 100_000;
const VALUE_BYTES: usize = 100;
/// The maximum overhead per key in bytes, beyond its path and its value.
const BESIDE_MAX: usize = 300;
/// The maximum overhead per key after recovery from a snapshot, when the nodes are densely packed.
const BESIDE_AFTER_START_MAX: usize = 150;

fn check(what: &str, before: usize, payload: usize, max: usize) {
    let beside = (held() - before - payload) / KEYS;
    println!("{what}: {beside} bytes");
    assert!(beside <= max, "{what}: {beside} bytes beside key and value");
}

#[test]
fn a_key_takes_little_beside_its_path_and_its_value() {
    needs::require!(Slow);
    let before = held();
    let mut store = Store::new();
    let mut payload = 0;
    for what in ["written", "written again"] {
        payload = 0;
        let mut reader = store.shown();
        for n in 0..KEYS {
            // Keys are written out of order, while a reader holds a snapshot of the tree.
            let n = n * 7919 % KEYS;
            let path = format!("/1/services/group{}/instance{n}", n / 1000);
            payload += path.len() + VALUE_BYTES;
            let value = vec![b'x'; VALUE_BYTES].into();
            let method = "PUT".to_owned();
            let request = V2Request { method, path: path.into(), value, ..V2Request::default() };
            store.apply(&request, Timestamp(0)).expect("a file may be written again");
            reader = store.shown();
        }
        drop(reader);
        check(what, before, payload, BESIDE_MAX);
    }
    let text = store.freeze().to_json();
    drop(store);
    let before = held();
    let store = Store::recover(&text).expect("it was just written");
    check("recovered", before, payload, BESIDE_AFTER_START_MAX);
    drop(store);
}
