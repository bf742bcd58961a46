//! Compares responses and snapshots byte for byte with those recorded from etcd 3.4.23.

use quorate_core::v2::{Reply, Store, Timestamp};

use crate::form::request;

/// 2026-11-20T15:31:59.325988873Z.
const NOW: Timestamp = Timestamp(1_795_188_719_325_988_873);

/// Applies the request in `line` (method, key and parameters), and returns the response body.
fn call(store: &mut Store, line: &str) -> String {
    let mut words = line.split(' ');
    let mut word = || words.next().unwrap_or_default();
    let request = request(word(), word(), word(), NOW);
    let body = match store.apply(&request, NOW) {
        Ok(Reply::Event(event)) => event.to_json(),
        Ok(Reply::Listing(listing)) => listing.to_json(),
        Ok(Reply::Nothing) => panic!("{line} has a reply"),
        Err(error) => error.to_json(),
    };
    String::from_utf8(body).unwrap().trim_end().to_owned()
}

#[test]
fn calls_are_answered_as_by_etcd() {
    let mut store = Store::new();
    let cases = [
        ("GET /", r#"{"action":"get","node":{"dir":true}}"#),
        (
            "PUT /foo value=bar",
            r#"{"action":"set","node":{"key":"/foo","value":"bar","modifiedIndex":1,"createdIndex":1}}"#,
        ),
        (
            "GET /foo",
            r#"{"action":"get","node":{"key":"/foo","value":"bar","modifiedIndex":1,"createdIndex":1}}"#,
        ),
        (
            "PUT /foo value=baz",
            r#"{"action":"set","node":{"key":"/foo","value":"baz","modifiedIndex":2,"createdIndex":2},"prevNode":{"key":"/foo","value":"bar","modifiedIndex":1,"createdIndex":1}}"#,
        ),
        (
            "GET /nope/a/b",
            r#"{"errorCode":100,"message":"Key not found","cause":"/nope","index":2}"#,
        ),
        (
            "GET /foo/a/b",
            r#"{"errorCode":104,"message":"Not a directory","cause":"/foo","index":2}"#,
        ),
        (
            "PUT /foo/a value=x",
            r#"{"errorCode":104,"message":"Not a directory","cause":"/foo","index":2}"#,
        ),
        (
            "PUT /foo prevExist=false",
            r#"{"errorCode":105,"message":"Key already exists","cause":"/foo","index":2}"#,
        ),
        (
            "PUT / value=x",
            r#"{"errorCode":107,"message":"Root is read only","cause":"/","index":2}"#,
        ),
        ("DELETE / prevValue=x", r#"{"errorCode":102,"message":"Not a file","index":2}"#),
        (
            "PUT /foo value=x&prevValue=zz&prevIndex=1",
            r#"{"errorCode":101,"message":"Compare failed","cause":"[zz != baz] [1 != 2]","index":2}"#,
        ),
        (
            "PUT /foo value=two&prevValue=baz",
            r#"{"action":"compareAndSwap","node":{"key":"/foo","value":"two","modifiedIndex":3,"createdIndex":2},"prevNode":{"key":"/foo","value":"baz","modifiedIndex":2,"createdIndex":2}}"#,
        ),
        (
            "PUT /foo value=upd&prevExist=true",
            r#"{"action":"update","node":{"key":"/foo","value":"upd","modifiedIndex":4,"createdIndex":2},"prevNode":{"key":"/foo","value":"two","modifiedIndex":3,"createdIndex":2}}"#,
        ),
        (
            "DELETE /foo prevIndex=4",
            r#"{"action":"compareAndDelete","node":{"key":"/foo","modifiedIndex":5,"createdIndex":2},"prevNode":{"key":"/foo","value":"upd","modifiedIndex":4,"createdIndex":2}}"#,
        ),
        (
            "PUT /t value=x&ttl=100",
            r#"{"action":"set","node":{"key":"/t","value":"x","expiration":"2026-11-20T15:33:39.325988873Z","ttl":100,"modifiedIndex":6,"createdIndex":6}}"#,
        ),
        // A TTL that overflows into the past means no expiry for a set, but is kept for an update.
        (
            "PUT /t value=x&ttl=8000000000",
            r#"{"action":"set","node":{"key":"/t","value":"x","modifiedIndex":7,"createdIndex":7},"prevNode":{"key":"/t","value":"x","expiration":"2026-11-20T15:33:39.325988873Z","ttl":100,"modifiedIndex":6,"createdIndex":6}}"#,
        ),
        (
            "PUT /t prevExist=true&ttl=18446744073709551615",
            r#"{"action":"update","node":{"key":"/t","value":"","expiration":"2026-11-20T15:31:58.325988873Z","ttl":-1,"modifiedIndex":8,"createdIndex":7},"prevNode":{"key":"/t","value":"x","modifiedIndex":7,"createdIndex":7}}"#,
        ),
        (
            "PUT /d dir=true",
            r#"{"action":"set","node":{"key":"/d","dir":true,"modifiedIndex":9,"createdIndex":9}}"#,
        ),
        ("PUT /d value=x", r#"{"errorCode":102,"message":"Not a file","cause":"/d","index":9}"#),
        // The event has the new index, but the directory keeps its old `modifiedIndex`.
        (
            "PUT /d prevExist=true",
            r#"{"action":"update","node":{"key":"/d","dir":true,"modifiedIndex":10,"createdIndex":9},"prevNode":{"key":"/d","dir":true,"modifiedIndex":9,"createdIndex":9}}"#,
        ),
        (
            "GET /d",
            r#"{"action":"get","node":{"key":"/d","dir":true,"modifiedIndex":9,"createdIndex":9}}"#,
        ),
        (
            "POST /d value=1",
            r#"{"action":"create","node":{"key":"/d/00000000000000000011","value":"1","modifiedIndex":11,"createdIndex":11}}"#,
        ),
        ("DELETE /d", r#"{"errorCode":102,"message":"Not a file","cause":"/d","index":11}"#),
        (
            "DELETE /d dir=true",
            r#"{"errorCode":108,"message":"Directory not empty","cause":"/d","index":11}"#,
        ),
        (
            "DELETE /d recursive=true",
            r#"{"action":"delete","node":{"key":"/d","dir":true,"modifiedIndex":12,"createdIndex":9},"prevNode":{"key":"/d","dir":true,"modifiedIndex":9,"createdIndex":9}}"#,
        ),
        (
            "PUT /n/a/_h/x value=1",
            r#"{"action":"set","node":{"key":"/n/a/_h/x","value":"1","modifiedIndex":13,"createdIndex":13}}"#,
        ),
        (
            "PUT /n/a/y value=2",
            r#"{"action":"set","node":{"key":"/n/a/y","value":"2","modifiedIndex":14,"createdIndex":14}}"#,
        ),
        (
            "PUT /n/b value=3",
            r#"{"action":"set","node":{"key":"/n/b","value":"3","modifiedIndex":15,"createdIndex":15}}"#,
        ),
        (
            "GET /n",
            r#"{"action":"get","node":{"key":"/n","dir":true,"nodes":[{"key":"/n/a","dir":true,"modifiedIndex":13,"createdIndex":13},{"key":"/n/b","value":"3","modifiedIndex":15,"createdIndex":15}],"modifiedIndex":13,"createdIndex":13}}"#,
        ),
        (
            "GET /n recursive=true",
            r#"{"action":"get","node":{"key":"/n","dir":true,"nodes":[{"key":"/n/a","dir":true,"nodes":[{"key":"/n/a/y","value":"2","modifiedIndex":14,"createdIndex":14}],"modifiedIndex":13,"createdIndex":13},{"key":"/n/b","value":"3","modifiedIndex":15,"createdIndex":15}],"modifiedIndex":13,"createdIndex":13}}"#,
        ),
        (
            "GET /n/a/_h",
            r#"{"action":"get","node":{"key":"/n/a/_h","dir":true,"nodes":[{"key":"/n/a/_h/x","value":"1","modifiedIndex":13,"createdIndex":13}],"modifiedIndex":13,"createdIndex":13}}"#,
        ),
    ];
    for (line, body) in cases {
        assert_eq!(call(&mut store, line), body, "{line}");
    }
}

#[test]
fn replies_can_be_short() {
    let mut store = Store::new();
    let cases = [
        ("PUT", "value=x", "{\"action\":\"set\"}\n", true),
        ("PUT", "value=x", "{\"action\":\"set\"}\n", false),
        ("PUT", "prevExist=true", "{\"action\":\"update\"}\n", false),
        ("DELETE", "", "", false),
        ("POST", "", "{\"action\":\"create\"}\n", true),
    ];
    for (method, parameters, body, has_created) in cases {
        let reply = store.apply(&request(method, "/a", parameters, NOW), NOW);
        let Ok(Reply::Event(event)) = reply else { panic!("{method} is done") };
        let mut short = Vec::new();
        event.write_short_json(&mut short);
        let short = String::from_utf8(short).unwrap();
        if body.is_empty() {
            assert_eq!(short.as_bytes(), event.to_json());
        } else {
            assert_eq!(short, body);
        }
        assert_eq!(event.has_created(), has_created, "{method} {parameters}");
    }
}

#[test]
fn a_snapshot_is_read_and_written_byte_by_byte() {
    let saved = include_str!("etcd-3.4.23.json").trim_end();
    let mut store = Store::recover(saved.as_bytes()).unwrap();
    // etcd saved an invalid UTF-8 byte as an escaped U+FFFD. Once loaded, that is an ordinary
    // character, which etcd does not escape either.
    let again = saved.replace("\\ufffd", "\u{fffd}");
    assert!(store.freeze().to_json() == again.as_bytes(), "the bytes differ");
    assert!(store.has_deadlines());
    assert_eq!(store.stats().sets_success, 7);
    let body = r#"{"action":"get","node":{"key":"/q/00000000000000000013","value":"1","modifiedIndex":13,"createdIndex":13}}"#;
    assert_eq!(call(&mut store, "GET /q/00000000000000000013"), body);
    let body = r#"{"action":"create","node":{"key":"/q/00000000000000000022","value":"9","modifiedIndex":22,"createdIndex":22}}"#;
    assert_eq!(call(&mut store, "POST /q value=9"), body);
}
