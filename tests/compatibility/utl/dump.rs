//! Tests `dump-logs` and `dump-db`.

use serde_json::Value;

use crate::kit::process::runtime;

use super::{done, str, with_engine};

#[test]
fn the_log_is_shown_as_lines_and_as_json() {
    let setup = with_engine("redb");
    let daemon = setup.start();
    runtime().block_on(async {
        let client = daemon.client();
        client.put("a", "1\n").await.unwrap();
        client.put("b", "2").await.unwrap();
        client.delete("a").await.unwrap();
    });
    // It can be read while the member runs.
    let data = str(&setup.data);
    let text = done(&["dump-logs", data]);
    daemon.stop();
    let lines: Vec<&str> = text.lines().collect();
    assert_eq!(lines[..3], ["Snapshot:", "empty", "Start dumping log entries from snapshot."]);
    assert!(lines.contains(&"term\t     index\ttype\tdata"), "{text}");
    assert!(
        lines
            .iter()
            .any(|line| line.starts_with("   1\t         1\tconf\tmethod=ConfChangeAddNode id=")),
        "{text}"
    );
    let put = r#"put:{key:"a" value:"1\n"}"#;
    assert!(lines.iter().any(|line| line.contains("\tnorm\t") && line.ends_with(put)), "{text}");
    assert!(text.contains("\nEntry types (Normal,ConfigChange) count is : "), "{text}");

    let json = done(&["-w", "json", "dump-logs", data, "--entry-type=IRRPut,IRRDeleteRange"]);
    let entries: Vec<Value> =
        json.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    let keys: Vec<&Value> = entries
        .iter()
        .map(|entry| &entry["request"])
        .map(|request| request.get("put").unwrap_or(&request["delete_range"]))
        .map(|body| &body["key"])
        .collect();
    assert_eq!(keys, ["YQ==", "Yg==", "YQ=="]);
    let first = entries[0]["index"].as_u64().unwrap();
    let from = (first + 1).to_string();
    let to = (first + 2).to_string();
    let some = ["-w=json", "dump-logs", "-start-index", &from, "-end-index", &to, data];
    assert_eq!(done(&some).lines().count(), 1);

    let raw = done(&["dump-logs", "-raw", data]);
    assert!(raw.starts_with("CRC: 0\nMetadata: NodeID:"), "{raw}");
    assert!(raw.ends_with("EOF: All entries were processed.\n"), "{raw}");
}

#[test]
fn tables_are_shown_whatever_the_engine() {
    needs::require!(Slow);
    for engine in super::persistent() {
        let setup = with_engine(engine.name());
        let daemon = setup.start();
        runtime().block_on(async {
            let client = daemon.client();
            client.put("a", "1").await.unwrap();
            client.put("b", "2").await.unwrap();
            client.delete("a").await.unwrap();
        });
        daemon.stop();
        let data = str(&setup.data);
        let names = done(&["dump-db", "list-bucket", data]);
        assert_eq!(names.lines().count(), 10, "{engine:?}: {names}");
        let wanted = "rev={Revision:{Main:4 Sub:0} tombstone:true}, value=[key \"a\" | val \"\" | created 0 | mod 0 | ver 0]\n\
                      rev={Revision:{Main:3 Sub:0} tombstone:false}, value=[key \"b\" | val \"2\" | created 3 | mod 3 | ver 1]\n";
        let rows = ["dump-db", "iterate-bucket", data, "key", "--decode", "--limit=2"];
        assert_eq!(done(&rows), wanted, "{engine:?}");
        let version = done(&["dump-db", "iterate-bucket", data, "cluster"]);
        assert_eq!(version, "key=\"clusterVersion\", value=\"3.7.0\"\n", "{engine:?}");
        let hash = done(&["dump-db", "hash", data]);
        assert!(hash.starts_with("db path: ") && hash.contains("\nHash: "), "{hash}");
    }
}
