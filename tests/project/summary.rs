//! Tests the summary that is printed after a test run. The tests re-run their own binary through
//! the test runner.

use std::path::Path;
use std::process::Command;

use tempfile::TempDir;

const CHILD: &str = "project::summary::child";

/// The subject of the other tests. `SUMMARY_CHILD` says what it does.
#[test]
#[ignore = "started by the other tests of this file"]
fn child() {
    match std::env::var("SUMMARY_CHILD").as_deref() {
        Ok("fails") => {
            (1..=20).for_each(|n| println!("line {n}"));
            panic!("it fails")
        }
        Ok("crashes") => std::process::exit(3),
        Ok("misses") => needs::require!(Program("sh"), Program("no-such-program")),
        Ok("is forbidden") => return needs::forbidden("this user may not mount file systems"),
        Ok("is excused") => return needs::forbidden("this file system counts no reads"),
        Ok("is slow") => needs::require!(Slow),
        Ok("computes") => {
            // It ends after a second of CPU time, however long that takes.
            let script = "while read -r _ _ _ _ _ _ _ _ _ _ _ _ _ user system _ </proc/$$/stat &&
                [ $((user + system)) -lt 100 ]; do :; done";
            return assert!(Command::new("sh").args(["-c", script]).status().unwrap().success());
        }
        _ => return assert_eq!(std::env::var_os("ETCD_DATA_DIR"), None),
    }
    panic!("it goes on");
}

/// Runs the child. Returns whether the summary passes, and its text.
fn summary(child: &str, filters: &[&str], variables: &[(&str, &str)]) -> (bool, String) {
    summary_in(&tempfile::tempdir().unwrap(), child, filters, variables)
}

fn summary_in(
    results: &TempDir,
    child: &str,
    filters: &[&str],
    variables: &[(&str, &str)],
) -> (bool, String) {
    let script = |name: &str| {
        let scripts = Path::new(env!("CARGO_MANIFEST_DIR")).join("scripts/testing");
        let mut command = Command::new(scripts.join(name));
        for name in ["TEST_SLOW", "TEST_FULL", "TEST_ON_DISK", "NEXTEST_TEST_NAME"] {
            command.env_remove(name);
        }
        command.envs(variables.iter().copied());
        command
    };
    let mut runner = script("runner");
    runner.arg(std::env::current_exe().unwrap()).args(["--ignored", "--test-threads", "2"]);
    runner.args(filters).env("CARGO_PKG_NAME", "quorate").env("SUMMARY_CHILD", child);
    let run = runner.env("TEST_RESULTS", results.path()).output().unwrap();
    let output = script("summary").arg(results.path()).output().unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    assert_eq!(run.status.success(), !text.contains("repeat the failures"), "{run:?} {text}");
    (
        output.status.success(),
        text.replace(results.path().to_str().unwrap(), "DIR").trim().to_owned(),
    )
}

/// Chooses the child without naming it.
const UNNAMED: &[&str] = &["--skip", "internals::", "--skip", "compatibility::"];

#[test]
fn a_test_does_not_see_the_settings_of_a_real_member() {
    let found = summary("passes", &[CHILD], &[("ETCD_DATA_DIR", "/var/lib/etcd")]);
    assert_eq!(found, (true, "Tests: 1 passed, 0 failed, 0 ignored.".to_owned()));
}

#[test]
fn a_failure_comes_with_the_command_that_repeats_it() {
    let (passes, text) = summary("fails", &[CHILD], &[]);
    assert!(!passes && text.starts_with("Tests: 0 passed, 1 failed"), "{text}");
    assert!(text.contains("\n  | it fails\n"), "{text}");
    assert!(text.contains("\n  | line 19\n  | line 20\n  | thread "), "{text}");
    assert!(text.contains("| line 13\n") && !text.contains("| line 12\n"), "{text}");
    assert!(text.contains(&format!("\n  cargo test --test core -- --exact {CHILD}  #")), "{text}");
    let (passes, text) = summary("crashes", &[CHILD], &[]);
    assert!(!passes && text.ends_with("--test core  # quorate ended with status 3"), "{text}");
}

#[test]
fn a_missing_program_is_listed_and_fails_a_full_run() {
    let (passes, text) = summary("misses", &[CHILD], &[]);
    assert!(passes && text.ends_with(" 1 no-such-program is not in PATH"), "{text}");
    assert!(!summary("misses", &[CHILD], &[("TEST_FULL", "1")]).0);
}

#[test]
fn a_skip_is_no_pass_and_a_full_run_accepts_only_listed_ones() {
    let (passes, text) = summary("is excused", &[CHILD], &[("TEST_FULL", "1")]);
    assert!(passes && text.starts_with("Tests: 0 passed, 0 failed, 1 skipped"), "{text}");
    assert!(text.ends_with(" 1 this file system counts no reads"), "{text}");
    assert!(summary("is forbidden", &[CHILD], &[]).0);
    let (passes, text) = summary("is forbidden", &[CHILD], &[("TEST_FULL", "1")]);
    assert!(!passes && text.ends_with("lack:\n  this user may not mount file systems"), "{text}");
}

#[test]
fn a_slow_test_runs_only_on_request_and_does_not_count_as_passed() {
    let (passes, text) = summary("is slow", UNNAMED, &[]);
    assert!(passes && text.starts_with("Tests: 0 passed") && text.contains(" 1 slow "), "{text}");
    for (filters, variables) in [
        (&[CHILD][..], &[][..]),
        (UNNAMED, &[("TEST_SLOW", "1")]),
        (UNNAMED, &[("TEST_FULL", "1")]),
    ] {
        let (_, text) = summary("is slow", filters, variables);
        assert!(text.starts_with("Tests: 0 passed, 1 failed"), "{variables:?}: {text}");
    }
}

/// What cargo-nextest sets for the child, and the arguments with which it runs it.
const NEXTEST: [(&str, &str); 2] =
    [("NEXTEST_BINARY_ID", "quorate::core"), ("NEXTEST_TEST_NAME", CHILD)];
const ALONE: &[&str] = &["--exact", CHILD, "--nocapture"];

#[test]
fn the_tests_of_nextest_are_summed_up_in_the_same_way() {
    let with = |variable| [&NEXTEST[..], &[variable]].concat();
    let found = summary("passes", ALONE, &with(("ETCD_DATA_DIR", "/var/lib/etcd")));
    assert_eq!(found, (true, "Tests: 1 passed, 0 failed.".to_owned()));

    let (passes, text) = summary("fails", ALONE, &NEXTEST);
    assert!(!passes && text.starts_with("Tests: 0 passed, 1 failed."), "{text}");
    assert!(text.contains("\n  | line 20\n  | thread ") && text.contains("| it fails\n"), "{text}");
    assert!(text.ends_with(&format!("--test core -- --exact {CHILD}  # quorate")), "{text}");
    let (passes, text) = summary("crashes", ALONE, &NEXTEST);
    assert!(!passes && text.ends_with("# quorate ended with status 3"), "{text}");

    assert!(summary("misses", ALONE, &NEXTEST).0);
    assert!(!summary("misses", ALONE, &with(("TEST_FULL", "1"))).0);
    let (passes, text) = summary("is slow", ALONE, &with(("TEST_SLOW", "0")));
    assert!(passes && text.starts_with("Tests: 0 passed") && text.contains(" 1 slow "), "{text}");
}

#[test]
fn the_cpu_time_of_a_test_includes_the_programs_that_it_runs() {
    let results = tempfile::tempdir().unwrap();
    for child in ["is forbidden", "computes"] {
        assert!(summary_in(&results, child, ALONE, &NEXTEST).0);
    }
    let times = results.path().join("times.tsv");
    let recorded = std::fs::read_to_string(&times).unwrap();
    // A later part runs only those tests again that are not recorded as passed.
    let outcomes: Vec<_> = recorded.lines().filter_map(|line| line.split('\t').next()).collect();
    assert_eq!(outcomes, ["skipped", "passed"]);

    let costliest = Path::new(env!("CARGO_MANIFEST_DIR")).join("scripts/testing/costliest");
    let text = String::from_utf8(Command::new(costliest).arg(times).output().unwrap().stdout);
    let text = text.unwrap();
    let first: Vec<_> = text.trim().lines().nth(1).unwrap().split_whitespace().collect();
    assert_eq!(first[2..], ["quorate::core", CHILD], "{text}");
    assert!(first[..2].iter().all(|seconds| seconds.parse::<f64>().unwrap() >= 0.9), "{text}");
}
