//! Mutation tests. Each patch next to this file introduces a bug, and names the test that catches
//! it. Numbers up to 17 are bugs that etcd releases have had, according to its robustness tests and
//! issues. The others are easy mistakes in Quorate's correctness-critical code. From 50 on, each
//! removes a safety rule of the repair, and from 80 on, a safety rule of the continuous backup, of
//! failover, of locks or of single-member bootstrap. From 133 on, each brings back a fault that
//! Quorate had up to 0.6.0.
//!
//! `scripts/mutate` applies each patch to a copy of the code and runs its test. This module only
//! checks that each patch still applies in exactly one place, and that its test exists.

use std::path::{Path, PathBuf};

struct Patch {
    name: String,
    /// The bug, and the project that had it.
    about: String,
    /// The arguments of `cargo`.
    test: Vec<String>,
    /// A part of the failing test's output.
    says: String,
    changes: Vec<Change>,
}

/// The lines of a file with their neighbours, and the changed lines.
struct Change {
    file: String,
    old: String,
    new: String,
}

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

fn parse(name: &str, text: &str) -> Patch {
    let begin = text.find("--- a/").unwrap_or_else(|| panic!("{name} changes nothing"));
    let (head, diff) = text.split_at(begin);
    let field = |key: &str| {
        let mut found = head.lines().filter_map(|line| line.strip_prefix(key));
        let value = found.next().unwrap_or_else(|| panic!("{name} has no line {key}"));
        assert!(found.next().is_none() && !value.trim().is_empty(), "{name}: {key}");
        value.trim().to_owned()
    };
    let test = field("test: cargo ").split_whitespace().map(str::to_owned).collect();
    let mut changes: Vec<Change> = Vec::new();
    let mut file = "";
    for line in diff.lines() {
        if let Some(path) = line.strip_prefix("--- a/") {
            file = path;
        } else if line.starts_with("@@ ") {
            let (old, new) = (String::new(), String::new());
            changes.push(Change { file: file.to_owned(), old, new });
        } else if !line.starts_with("+++ b/") {
            let change = changes.last_mut().unwrap_or_else(|| panic!("{name}: {line}"));
            let (kind, line) = line.split_at_checked(1).unwrap_or((" ", ""));
            assert!([" ", "-", "+"].contains(&kind), "{name}: {kind}{line}");
            if kind != "+" {
                change.old.extend([line, "\n"]);
            }
            if kind != "-" {
                change.new.extend([line, "\n"]);
            }
        }
    }
    let about = head.lines().next().unwrap_or_default().to_owned();
    Patch { name: name.to_owned(), about, test, says: field("says: "), changes }
}

fn patches() -> Vec<Patch> {
    let mut patches = Vec::new();
    for file in std::fs::read_dir(root().join("tests/faults/mutants")).unwrap() {
        let path = file.unwrap().path();
        let name = path.file_name().unwrap().to_str().unwrap();
        if name.ends_with(".patch") {
            patches.push(parse(name, &std::fs::read_to_string(&path).unwrap()));
        }
    }
    patches.sort_by(|a, b| a.name.cmp(&b.name));
    patches
}

#[test]
fn every_patch_applies_in_one_place() {
    let patches = patches();
    assert!(patches.len() > 30, "only {} patches", patches.len());
    for Patch { name, about, says, changes, .. } in patches {
        assert!(!about.is_empty() && !says.is_empty(), "{name} says what it is");
        for Change { file, old, new } in changes {
            let source = std::fs::read_to_string(root().join(&file));
            let source = source.unwrap_or_else(|error| panic!("{name}: {file}: {error}"));
            let places = source.matches(&old).count();
            assert_eq!(places, 1, "{name} finds this {places} times in {file}:\n{old}");
            assert_ne!(old, new, "{name} changes nothing in {file}");
        }
    }
}

/// The files that can hold a test which `cargo` is asked for in this way.
fn sources(arguments: &[&str]) -> Vec<PathBuf> {
    let files = |dir: PathBuf| {
        let files = std::fs::read_dir(dir).into_iter().flatten();
        files.map(|file| file.unwrap().path()).filter(|path| path.is_file())
    };
    let module = |crate_dir: &str, path: &str| {
        let (module, _) = path.split_once("tests::").expect("a test's path");
        // The tests are in the module `tests`, or in one such as `single_node_tests`.
        let (module, _) = module.rsplit_once("::").expect("a test's module");
        let module = root().join(crate_dir).join(module.replace("::", "/"));
        files(module.clone()).chain([module.with_extension("rs")]).collect()
    };
    match arguments {
        ["test", "--test", _, path] => {
            let suite: PathBuf = path.split("::").take(2).collect();
            let dir = root().join("tests").join(suite);
            files(dir.clone()).chain([dir.with_extension("rs")]).collect()
        }
        ["test", "-p", "quorate-core", "--lib", path] => module("src/core", path),
        ["test", "-p", "quorate-server", "--lib", path] => module("src/server", path),
        ["test", "-p", "quorate-storage", "--lib", path] => module("src/storage", path),
        ["test", "-p", "quorate-models", "--lib", path] => module("tests/faults/models", path),
        ["test", "-p", "quorate-sim", "--test", "seeds", _] => {
            files(root().join("tests/faults/sim/tests/seeds")).collect()
        }
        ["test", "-p", package, "--lib", _] => {
            let engine = package.strip_prefix("engine-").expect("an engine's package");
            let dirs = [engine, "conformance"].map(|dir| root().join("engines").join(dir));
            let places = ["", "reclaim"];
            dirs.iter()
                .flat_map(|dir| places.map(|place| files(dir.join(place))))
                .flatten()
                .collect()
        }
        other => panic!("cargo {other:?} is none of the ways to run one test"),
    }
}

#[test]
fn the_test_of_every_patch_exists() {
    for Patch { name, test, says, .. } in patches() {
        let arguments: Vec<&str> = test.iter().map(String::as_str).collect();
        let wanted = arguments.last().and_then(|path| path.rsplit("::").next()).unwrap();
        let has = |path: &PathBuf| {
            let source = std::fs::read_to_string(path).unwrap_or_default();
            ["(", "<"].iter().any(|next| source.contains(&format!("fn {wanted}{next}")))
        };
        assert!(sources(&arguments).iter().any(has), "{name}: there is no test {wanted}");
        if let Some(file) = says.strip_prefix("panicked at ") {
            assert!(has(&root().join(file)), "{name}: {wanted} is not in {file}");
        }
    }
}

/// `scripts/mutate` builds without the modules that its line `outer=` names.
#[test]
fn what_is_left_out_of_the_copy_is_not_missed() {
    let script = std::fs::read_to_string(root().join("scripts/mutate")).unwrap();
    let outer = script.lines().find_map(|line| line.strip_prefix("outer='")?.strip_suffix('\''));
    let outer: Vec<&str> = outer.expect("the script names them").split('|').collect();
    let mut files = 0;
    let server = root().join("src/server");
    let mut paths = vec![server.clone()];
    while let Some(path) = paths.pop() {
        let module = path.file_stem().unwrap().to_str().unwrap();
        if path.parent() == Some(&server) && outer.contains(&module) {
            continue;
        }
        if path.is_dir() {
            paths.extend(std::fs::read_dir(path).unwrap().map(|entry| entry.unwrap().path()));
        } else if let Ok(source) = std::fs::read_to_string(&path) {
            files += 1;
            for (name, line) in outer.iter().flat_map(|name| source.lines().map(move |l| (name, l)))
            {
                let uses = line.contains(&format!("crate::{name}::")) && !line.contains("//");
                assert!(!uses, "{} needs {name}, which scripts/mutate leaves out", path.display());
            }
        }
    }
    assert!(files > 40, "only {files} files");
}
