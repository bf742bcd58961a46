//! Runs the scripts under `tests/fixtures/scripts`. Each line `> command` is followed by its
//! expected output. A line `# ---` resets the state.

use std::env;
use std::fs;
use std::path::Path;

/// Runs the scripts in `dir` and compares the answers. `REWRITE_SCRIPTS=1` writes the answers
/// instead.
///
/// `new` makes the state at the beginning. `run` executes a command, and returns the lines of its
/// answer.
pub fn check<S>(dir: &Path, new: impl Fn() -> S, run: impl Fn(&mut S, &str) -> String) {
    let rewrite = env::var_os("REWRITE_SCRIPTS").is_some();
    let mut count = 0;
    for file in fs::read_dir(dir).unwrap() {
        let path = file.unwrap().path();
        let text = fs::read_to_string(&path).unwrap();
        let mut state = new();
        let mut actual = String::new();
        for (at, line) in text.lines().enumerate() {
            if let Some(command) = line.strip_prefix("> ") {
                eprintln!("{} line {}: {command}", path.display(), at + 1);
                actual.extend([line, "\n", &run(&mut state, command)]);
                count += 1;
            } else if line.is_empty() || line.starts_with("# ") {
                actual.extend([line, "\n"]);
            }
            if line.starts_with("# ---") {
                state = new();
            }
        }
        if rewrite {
            fs::write(&path, actual).unwrap();
        } else {
            for (at, (expect, actual)) in text.lines().zip(actual.lines()).enumerate() {
                assert_eq!(actual, expect, "{} line {}", path.display(), at + 1);
            }
            assert_eq!(actual, text, "{}", path.display());
        }
    }
    assert!(count > 0, "scripts are in {}", dir.display());
}
