//! Guards the public Rust API by acting as an external program. It uses everything that releases
//! have offered: the crates `engine-api`, `engine-conformance` and `quorate-proto`, and the
//! modules `cli`, `config`, `daemon`, `engines` and `logging` of `quorate`. If a public item is
//! removed, renamed or changes its type, these tests stop compiling. In that case fix the product,
//! not the tests: keep the old name alongside the new one.
//!
//! `binary.rs` does the same for commands, routes, metrics and JSON output, and `console.rs` for
//! the console's API. `data.rs` opens what releases have written, and `record.rs` extends the
//! lists. They start members, so they are modules of `tests/server.rs`.

mod engine;
mod items;
mod messages;
mod protocol;
mod server;
mod settings;
mod unstable;

#[test]
fn cargo_features_stay() {
    let root = std::path::Path::new(env!("CARGO_MANIFEST_DIR"));
    for (manifest, features, default) in [
        ("Cargo.toml", &["no-trace", "failpoints"][..], "no-trace"),
        ("src/proto/Cargo.toml", &["channel"], "channel"),
    ] {
        let text = std::fs::read_to_string(root.join(manifest)).unwrap();
        let table = text.split("\n[").find(|table| table.starts_with("features]")).unwrap();
        let find = |name| table.lines().find(|line| line.starts_with(&format!("{name} = ")));
        for feature in features {
            assert!(find(*feature).is_some(), "{manifest} lacks {feature}");
        }
        assert!(find("default").unwrap().contains(default), "{manifest}: {default} is off");
    }
}
