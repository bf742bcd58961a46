//! What a test skips reaches the list at the end of `scripts/test`, and fails `--full` unless the kernel forbids it.

use std::path::Path;
use std::process::Command;

/// Whether `scripts/skipped` passes, and its list without the heading.
fn listed(skips: &Path, full: &str) -> (bool, String) {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("scripts/skipped");
    let output = Command::new(script).arg(skips).env("TEST_FULL", full).output().unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    (output.status.success(), text.split_once('\n').expect("a heading").1.to_owned())
}

#[test]
fn a_missing_program_is_listed_and_fails_a_full_run() {
    const NAME: &str = "project::lints::skips::a_missing_program_is_listed_and_fails_a_full_run";
    if std::env::var_os("SKIPS_CHILD").is_some() {
        needs::require!(Program("sh"), Program("no-such-program"));
        panic!("the test goes on without its program");
    }
    let skips = tempfile::NamedTempFile::new().unwrap();
    let mut child = Command::new(std::env::current_exe().unwrap());
    child.args(["--exact", NAME, "--test-threads=2"]);
    let output = child.env("SKIPS_CHILD", "1").env("TEST_SKIPS", skips.path()).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    let list = format!("  missing: no-such-program is not in PATH\n      {NAME}\n");
    assert_eq!(listed(skips.path(), ""), (true, list));
    assert!(!listed(skips.path(), "1").0);
}

#[test]
fn what_the_kernel_forbids_is_listed_and_passes_a_full_run() {
    let skips = tempfile::NamedTempFile::new().unwrap();
    assert_eq!(listed(skips.path(), "1"), (true, String::new()));
    let lines = ["a::x", "b::x", "a::y", "a::x", "g::c::x", "g::c::d::y", "g::e::x"]
        .map(|test| format!("forbidden\tno mounts\t{test}\n"));
    std::fs::write(&skips, lines.concat()).unwrap();
    let list = "  forbidden: no mounts\n      a: 2 tests\n      b::x\n      g::c: 2 tests\n      g::e::x\n";
    assert_eq!(listed(skips.path(), "1"), (true, list.to_owned()));
}
