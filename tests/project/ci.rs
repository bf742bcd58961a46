//! Tests the order of `.ci/run`, in a repository whose `scripts/test` and `cargo` do nothing.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

use tempfile::TempDir;

const GATE: [&str; 3] = ["", "--full lint", "--full guards"];

struct Repository(TempDir);

struct Run {
    has_passed: bool,
    /// The arguments of each call of `scripts/test`.
    calls: Vec<String>,
    printed: String,
}

impl Repository {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        for folder in [".ci", "scripts/testing", "bin"] {
            fs::create_dir_all(dir.path().join(folder)).unwrap();
        }
        let root = Path::new(env!("CARGO_MANIFEST_DIR"));
        for file in [".ci/run", "scripts/testing/parts"] {
            fs::copy(root.join(file), dir.path().join(file)).unwrap();
        }
        let test = r#"echo "$*" >>calls; [ "$*" != "$FAILING" ]"#;
        for (file, text) in
            [("scripts/test", test), ("scripts/install-tools", ""), ("bin/cargo", "")]
        {
            let path = dir.path().join(file);
            fs::write(&path, format!("#!/bin/sh\n{text}\n")).unwrap();
            fs::set_permissions(path, fs::Permissions::from_mode(0o755)).unwrap();
        }
        let repository = Repository(dir);
        repository.shell("git init --quiet");
        repository.commit();
        repository
    }

    fn command(&self, script: &str) -> Command {
        let mut command = Command::new("bash");
        let path = format!("{}/bin:{}", self.0.path().display(), std::env::var("PATH").unwrap());
        command.args(["-c", script]).current_dir(&self.0).env_clear().env("PATH", path);
        command
    }

    fn shell(&self, script: &str) -> String {
        let output = self.command(script).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    fn commit(&self) {
        self.shell("git -c user.name=a -c user.email=a@example.com commit --allow-empty -qm a");
    }

    fn slices(&self) -> Vec<String> {
        let names = self.shell(r#". scripts/testing/parts; echo "${slices[@]}""#);
        names.split_whitespace().map(str::to_owned).collect()
    }

    fn run(&self, last_start: &str, failing: &str) -> Run {
        let mut command = self.command(": >calls; bash .ci/run");
        let output = command.env("CI_LAST_START", last_start).env("FAILING", failing).output();
        let output = output.unwrap();
        let calls = fs::read_to_string(self.0.path().join("calls")).unwrap();
        Run {
            has_passed: output.status.success(),
            calls: calls.lines().map(str::to_owned).collect(),
            printed: String::from_utf8(output.stdout).unwrap(),
        }
    }
}

#[test]
fn each_commit_begins_with_the_next_slice() {
    needs::require!(Program("git"));
    let repository = Repository::new();
    let mut slices: Vec<_> = repository.slices().iter().map(|it| format!("--full {it}")).collect();
    for _ in 0..2 {
        slices.rotate_left(1);
        let Run { has_passed, calls, printed } = repository.run("45", "nothing");
        assert!(has_passed && printed.ends_with("No slice was left out.\n"), "{printed}");
        assert_eq!((&calls[..3], &calls[3..]), (&GATE.map(String::from)[..], &slices[..]));
        repository.commit();
    }
}

#[test]
fn a_late_run_has_the_whole_gate_and_names_the_slices_that_it_leaves_out() {
    needs::require!(Program("git"));
    let repository = Repository::new();
    let mut slices = repository.slices();
    slices.rotate_left(1);
    let Run { has_passed, calls, printed } = repository.run("0", "nothing");
    assert!(has_passed && printed.ends_with(&format!(" {}\n", slices.join(" "))), "{printed}");
    assert_eq!(calls, GATE);
}

#[test]
fn a_failed_step_fails_the_run_after_all_steps() {
    needs::require!(Program("git"));
    let repository = Repository::new();
    for (failing, name) in [("", "quick"), ("--full guards", "guards"), ("--full page", "page")] {
        let Run { has_passed, calls, printed } = repository.run("45", failing);
        assert!(!has_passed && printed.ends_with(&format!("FAILED: {name}\n")), "{printed}");
        assert_eq!(calls.len(), GATE.len() + repository.slices().len());
    }
}
