//! Checks that every file that repeats the version agrees with `Cargo.toml`.

use std::fs;
use std::path::Path;

const VERSION: &str = env!("CARGO_PKG_VERSION");

/// The versions that the files below `folder` give to Quorate's image, each with its file.
fn images(folder: &Path, found: &mut Vec<(String, String)>) {
    for entry in fs::read_dir(folder).expect("a folder") {
        let path = entry.expect("an entry").path();
        if path.is_dir() {
            images(&path, found);
        } else if let Ok(text) = fs::read_to_string(&path) {
            for rest in text.split("quorate:").skip(1) {
                let end =
                    rest.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(rest.len());
                if end > 0 {
                    found.push((path.display().to_string(), rest[..end].to_owned()));
                }
            }
        }
    }
}

#[test]
fn deploy_has_the_version_of_the_release() {
    let deploy = Path::new(env!("CARGO_MANIFEST_DIR")).join("deploy");
    let mut found = Vec::new();
    images(&deploy, &mut found);
    assert!(found.len() >= 4, "{found:?}");
    let chart = fs::read_to_string(deploy.join("helm/quorate/Chart.yaml")).expect("a chart");
    for line in chart.lines() {
        if let Some(version) = line.strip_prefix("version: ").or(line.strip_prefix("appVersion: "))
        {
            found.push(("Chart.yaml".to_owned(), version.to_owned()));
        }
    }
    found.retain(|(_, version)| version != VERSION);
    assert!(
        found.is_empty(),
        "not {VERSION}, which `scripts/release {VERSION}` corrects: {found:?}"
    );
}
