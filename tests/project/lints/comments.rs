//! Checks that comments keep the width of the code, which rustfmt does not enforce.

use std::fs;
use std::path::Path;

const COLUMNS: usize = 100;

/// Returns the numbers of the lines of prose that are too long. Tables and fenced blocks cannot be
/// wrapped, and clap prints a verbatim help text with its line breaks.
fn long_lines(source: &str) -> Vec<usize> {
    let (mut long, mut in_block) = (Vec::new(), Vec::new());
    let mut is_fenced = false;
    for (number, line) in (1..).zip(source.lines()) {
        let Some(comment) = line.trim_start().strip_prefix("//") else {
            if !line.contains("verbatim_doc_comment") {
                long.append(&mut in_block);
            }
            in_block.clear();
            continue;
        };
        let text = comment.trim_start_matches(['/', '!', ' ']);
        is_fenced ^= text.starts_with("```");
        if !is_fenced && !text.starts_with('|') && line.chars().count() > COLUMNS {
            in_block.push(number);
        }
    }
    [long, in_block].concat()
}

fn check(folder: &Path, found: &mut Vec<String>) {
    for entry in fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        if ["generated", "node_modules", "target"].iter().any(|name| path.ends_with(name)) {
            continue;
        }
        if path.is_dir() {
            check(&path, found);
        } else if path.extension() == Some("rs".as_ref()) {
            let long = long_lines(&fs::read_to_string(&path).unwrap());
            found.extend(long.iter().map(|number| format!("{}:{number}", path.display())));
        }
    }
}

#[test]
fn no_comment_is_wider_than_the_code() {
    let mut found = Vec::new();
    for folder in ["benches", "engines", "src", "tests"] {
        check(&Path::new(env!("CARGO_MANIFEST_DIR")).join(folder), &mut found);
    }
    assert!(found.is_empty(), "wrap these comments at {COLUMNS} columns: {found:#?}");
}

#[test]
fn only_prose_has_to_be_wrapped() {
    let long = "word ".repeat(21);
    let source = format!(
        "// {long}\n/// | {long}\n/// ```\n/// {long}\n/// ```\nfn f() {{}}\n/// {long}\n\
         #[command(verbatim_doc_comment)]\n//! {long}"
    );
    assert_eq!(long_lines(&source), [1, 9]);
}
