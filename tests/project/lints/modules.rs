//! Checks that every test suite is compiled. Cargo would ignore a file that no test binary
//! declares.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

const GROUPS: [&str; 5] = ["compatibility", "faults", "features", "internals", "project"];

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

/// Returns the names of the Rust modules in a folder of `tests/`.
fn modules(folder: &str) -> BTreeSet<String> {
    fs::read_dir(root().join("tests").join(folder))
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .filter(|path| path.extension() == Some("rs".as_ref()) || path.join("mod.rs").is_file())
        .map(|path| path.file_stem().unwrap().to_str().unwrap().to_owned())
        .collect()
}

#[test]
fn every_suite_is_in_a_group_and_in_a_program() {
    assert_eq!(
        Vec::from_iter(modules("")),
        ["core", "kit", "server"],
        "move it into one of {GROUPS:?}"
    );
    let programs = concat!(include_str!("../../core.rs"), include_str!("../../server.rs"));
    for group in GROUPS {
        let start = format!("\nmod {group} {{");
        let declared: String =
            programs.split(&start).skip(1).filter_map(|rest| rest.split("\n}").next()).collect();
        for suite in modules(group) {
            assert!(
                declared.contains(&format!("mod {suite};")),
                "add {group}::{suite} to tests/server.rs or tests/core.rs"
            );
        }
    }
}
