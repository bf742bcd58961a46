//! Tests the order of `scripts/release`, in a repository whose other scripts are stubs.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

use tempfile::TempDir;

const STUB: &str = r#"#!/bin/sh
call="${0##*/} $*"
echo "$call" >>"$HOME/target/calls"
case $call in
    *"$FAILING"*) exit 1 ;;
    summary*) echo 'Tests: 1 passed' ;;
    *--ignored\ released*) mkdir -p tests/compatibility/released/data/0.2.0 && echo $$ >>Cargo.lock ;;
    package*)
        name=quorate-0.2.0-linux-$(uname -m | sed 's/x86_64/amd64/; s/aarch64/arm64/')
        mkdir -p target/packages/$name && cd target/packages
        echo "echo Git SHA: $(git rev-parse --short=12 HEAD)" >$name/quorate
        chmod +x $name/quorate && tar -czf $name.tar.gz $name && touch $name-image.tar
        ;;
esac
"#;

/// The files of release 0.1.0, which is tagged.
const FIRST_RELEASE: &str = r#"
mkdir -p target docs deploy/helm/quorate tests/compatibility/released/data/0.1.0
touch tests/compatibility/released/data/0.1.0/redb.txt
echo /target >.git/info/exclude
printf '[workspace.package]\nversion = "0.1.0"\n' >Cargo.toml
echo 'image: quorate:0.1.0' >deploy/helm/quorate/Chart.yaml
echo '## Unreleased' >CHANGELOG.md
echo '| 2 | unreleased |' >docs/formats.md
git config user.name a && git config user.email a@example.com
git add --all && git commit -qm first && git tag v0.1.0"#;

struct Repository(TempDir);

impl Repository {
    fn new() -> Self {
        let repository = Repository(tempfile::tempdir().unwrap());
        let (dir, root) = (repository.0.path(), Path::new(env!("CARGO_MANIFEST_DIR")));
        repository.shell("git init --quiet && mkdir -p bin scripts/testing .git/info");
        for file in ["scripts/release", "scripts/testing/parts"] {
            fs::copy(root.join(file), dir.join(file)).unwrap();
        }
        let scripts = "test test-machines testing/summary package check-image install-packages install-cargo-deny";
        let stubs = scripts.split(' ').map(|name| dir.join("scripts").join(name));
        for path in stubs.chain([dir.join("bin/cargo")]) {
            fs::write(&path, STUB).unwrap();
            fs::set_permissions(path, fs::Permissions::from_mode(0o755)).unwrap();
        }
        repository.shell(FIRST_RELEASE);
        repository
    }

    fn command(&self, script: &str) -> Command {
        let mut command = Command::new("bash");
        let path = format!("{}/bin:{}", self.0.path().display(), std::env::var("PATH").unwrap());
        command.args(["-ec", script]).current_dir(&self.0).env_clear();
        command.env("PATH", path).env("HOME", self.0.path()).env("RELEASE_OFFLINE", "1");
        command
    }

    fn shell(&self, script: &str) -> String {
        let output = self.command(script).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    /// Runs the script, while the calls that contain `failing` fail. Returns the calls, as an error
    /// with the script's message if it has failed.
    fn release(&self, args: &str, failing: &str) -> Result<String, String> {
        let script = format!(": >target/calls; scripts/release {args}");
        let output = self.command(&script).env("FAILING", failing).output().unwrap();
        let calls = self.shell("cat target/calls") + &String::from_utf8_lossy(&output.stderr);
        if output.status.success() { Ok(calls) } else { Err(calls) }
    }
}

const NOTHING: &str = "no call has this";

#[test]
fn a_release_goes_on_where_it_has_failed_and_tags_last() {
    needs::require!(Program("git"), Program("tar"));
    let repository = Repository::new();
    let calls = repository.release("0.2.0", "--full space").unwrap_err();
    assert!(calls.contains("test --full gate\n") && calls.ends_with("--full space\n"), "{calls}");
    let refusal = repository.release("0.2.0 tag", NOTHING).unwrap_err();
    assert!(refusal.contains("has not passed the step space"), "{refusal}");

    let calls = repository.release("0.2.0", NOTHING).unwrap();
    assert!(calls.starts_with("test --full space\n") && !calls.contains("gate"), "{calls}");
    for step in ["--full benchmarks\n", "upgrade::", "package \n", "--full server\n", "check-image"]
    {
        assert!(calls.contains(step), "{step}: {calls}");
    }
    assert!(
        calls.ends_with("test-machines hosts\n") && calls.contains("machines nodes\n"),
        "{calls}"
    );
    let tagged = repository.shell("git log --format=%s v0.2.0; cat CHANGELOG.md docs/formats.md");
    assert_eq!(tagged, "Release 0.2.0\nfirst\n## 0.2.0\n| 2 | 0.2.0 |\n");
    assert_eq!(repository.release("0.2.0", NOTHING).unwrap(), "");
}

#[test]
fn a_new_commit_has_to_pass_all_steps_again() {
    needs::require!(Program("git"), Program("tar"));
    let repository = Repository::new();
    repository.release("0.2.0", "check-image").unwrap_err();
    repository.shell("echo 1 >fix");
    assert!(repository.release("0.2.0", NOTHING).unwrap_err().contains("has changes"));
    repository.shell("git add fix && git commit -qm fix");
    let calls = repository.release("0.2.0", NOTHING).unwrap();
    assert!(calls.contains("released::record::") && calls.contains("--full gate\n"), "{calls}");
}

#[test]
fn packages_that_are_built_again_are_tested_again() {
    needs::require!(Program("git"), Program("tar"));
    let repository = Repository::new();
    repository.release("0.2.0", "check-image").unwrap_err();
    repository.release("0.2.0 image packages", NOTHING).unwrap();
    let refusal = repository.release("0.2.0 tag", NOTHING).unwrap_err();
    assert!(refusal.contains("has not passed the step packaged"), "{refusal}");
}

#[test]
fn nothing_is_recorded_if_a_name_has_gone_or_the_version_is_taken() {
    needs::require!(Program("git"), Program("tar"));
    let repository = Repository::new();
    for version in ["0.1.0", "0.0.9"] {
        assert!(!repository.release(version, NOTHING).unwrap_err().contains("cargo"));
    }
    for check in ["--test core released::", "released::binary::"] {
        let calls = repository.release("0.2.0", check).unwrap_err();
        assert!(calls.contains(check) && !calls.contains("record"), "{calls}");
    }
    repository.shell("touch scratch");
    assert!(repository.release("0.2.0", NOTHING).unwrap_err().contains("has changes"));
    assert_eq!(repository.shell("git log --format=%s"), "first\n");
}
