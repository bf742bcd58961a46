//! Checks that `cargo install --git URL` needs no package name. Cargo searches the whole
//! repository, also outside the workspace, and fails if two packages have binaries.

use std::fs;
use std::path::Path;

#[test]
fn only_the_root_package_has_a_binary() {
    let mut crates = Vec::new();
    // Other folders may hold crates that are not the project's, such as a `CARGO_HOME`.
    for folder in super::citations::FOLDERS {
        super::layers::crates(&Path::new(env!("CARGO_MANIFEST_DIR")).join(folder), &mut crates);
    }
    assert!(crates.iter().any(|folder| folder.ends_with("parity/programs/rust")), "{crates:?}");
    crates.retain(|folder| {
        let manifest = fs::read_to_string(folder.join("Cargo.toml")).expect("a manifest");
        manifest.lines().any(|line| line == "[[bin]]")
            || ["src/main.rs", "src/bin"].iter().any(|found| folder.join(found).exists())
    });
    assert!(crates.is_empty(), "make the binaries of these packages examples: {crates:?}");
}
