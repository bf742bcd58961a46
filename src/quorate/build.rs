//! Finds the commit that `--version` shows.

use std::path::Path;
use std::process::Command;

fn main() {
    println!("cargo::rerun-if-changed=src/quorate/build.rs");
    // Otherwise each commit would make the tests compile again.
    let is_release = std::env::var("PROFILE").is_ok_and(|profile| profile == "release");
    let commit = is_release.then(commit).flatten();
    let unknown = "Not provided (not a release build of a Git checkout)";
    println!("cargo::rustc-env=BUILD_COMMIT={}", commit.as_deref().unwrap_or(unknown));
}

/// Returns the commit, with `-dirty` if the program's sources differ from it.
fn commit() -> Option<String> {
    const RULES: &str = "deploy/helm/quorate/files/quorate.rules.yml";
    const SOURCES: [&str; 5] = ["Cargo.lock", "Cargo.toml", "engines", "src", RULES];
    // Sources that lie within another repository must not get its commit.
    git(&["rev-parse", "--show-prefix"]).filter(String::is_empty)?;
    let heads = ["HEAD", "logs/HEAD"].map(|name| git(&["rev-parse", "--git-path", name]));
    for path in heads.iter().flatten().map(String::as_str).chain(SOURCES) {
        // Cargo takes a missing file for one that always changes.
        if Path::new(path).exists() {
            println!("cargo::rerun-if-changed={path}");
        }
    }
    let changes = git(&[&["--no-optional-locks", "status", "--porcelain"], &SOURCES[..]].concat())?;
    Some(
        git(&["rev-parse", "--short=12", "HEAD"])? + if changes.is_empty() { "" } else { "-dirty" },
    )
}

fn git(args: &[&str]) -> Option<String> {
    let output = Command::new("git").args(args).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
