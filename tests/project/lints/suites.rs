//! No test is forgotten: `scripts/test` names every test program, and every suite is compiled.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::Command;

use serde_json::Value;

const GROUPS: [&str; 5] = ["compatibility", "faults", "features", "internals", "project"];

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

/// Returns the words of an array in `scripts/test`.
fn listed(array: &str) -> BTreeSet<String> {
    let script = fs::read_to_string(root().join("scripts/test")).unwrap();
    let (_, rest) = script.split_once(&format!("\n{array}=(")).expect(array);
    rest.split_once(')').expect(array).0.split_whitespace().map(str::to_owned).collect()
}

#[test]
fn the_script_names_every_program() {
    let mut cargo = Command::new(env!("CARGO"));
    cargo.args(["metadata", "--no-deps", "--offline", "--format-version=1"]).current_dir(root());
    let output = cargo.output().unwrap();
    assert!(output.status.success(), "{output:?}");
    let metadata: Value = serde_json::from_slice(&output.stdout).unwrap();
    let packages = metadata["packages"].as_array().unwrap();
    let mut programs = BTreeSet::new();
    for target in packages.iter().flat_map(|package| package["targets"].as_array().unwrap()) {
        let name = target["name"].as_str().unwrap();
        assert_eq!(target["doctest"], false, "scripts/test does not run the doctests of {name}");
        match target["kind"][0].as_str().unwrap() {
            "lib" => programs.insert("--lib".to_owned()),
            kind if target["test"] == true => programs.insert(format!("--{kind}={name}")),
            _ => continue,
        };
    }
    let arrays = ["member_programs", "quick_programs", "slow_programs", "bench_programs"];
    let named: BTreeSet<String> = arrays.into_iter().flat_map(listed).collect();
    assert_eq!(named, programs, "name each program at the top of scripts/test");
}

#[test]
fn every_slow_suite_exists() {
    for suite in listed("slow_suites") {
        let path = root().join("tests").join(suite.replace("::", "/"));
        assert!(path.is_dir() || path.with_extension("rs").is_file(), "scripts/test names {suite}");
    }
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
