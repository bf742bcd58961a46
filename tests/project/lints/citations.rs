//! Checks that every page and heading cited in the repository exists, as does every link target and
//! every file that a page names.
//!
//! A citation is the path of a page, optionally with a heading: `docs/PAGE.md, "Heading"`. It may
//! continue on the next line of a comment.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

/// Folders whose text is looked at, besides the pages and manifests at the root.
pub(super) const FOLDERS: [&str; 9] =
    ["benches", "config", "deploy", "docs", "engines", "examples", "scripts", "src", "tests"];
/// This file: its examples are wrong on purpose.
const OWN: &str = "tests/project/lints/citations.rs";

/// Texts by their paths, which begin at the root.
type Texts = BTreeMap<String, String>;

fn read(root: &Path, folder: &str, texts: &mut Texts) {
    for entry in fs::read_dir(root.join(folder)).expect("a folder") {
        let entry = entry.expect("an entry");
        let name = entry.file_name().into_string().expect("a plain name");
        let path = if folder.is_empty() { name.clone() } else { format!("{folder}/{name}") };
        if entry.file_type().expect("a type").is_dir() {
            let wanted = !folder.is_empty() || FOLDERS.contains(&&*name);
            if wanted && !["target", "node_modules"].contains(&&*name) {
                read(root, &path, texts);
            }
        } else if !folder.is_empty() || name.ends_with(".md") || name.ends_with(".toml") {
            // A file that is not text cites nothing.
            if let Ok(text) = fs::read_to_string(entry.path()) {
                texts.insert(path, text);
            }
        }
    }
}

/// A text as a single line: without line ends, and without the signs that begin a line of a
/// comment.
struct Joined {
    text: String,
    /// The position of each line's first byte.
    lines: Vec<usize>,
}

impl Joined {
    fn new(text: &str) -> Joined {
        let mut joined = Joined { text: String::new(), lines: Vec::new() };
        for line in text.lines() {
            joined.lines.push(joined.text.len());
            let bare =
                line.trim().trim_start_matches("//").trim_start_matches(['/', '!', '#', '*']);
            joined.text.extend([bare.trim(), " "]);
        }
        joined
    }

    /// Every place of `word` that is no part of a longer word or path: its line, and the text
    /// behind it.
    fn places<'a>(&'a self, word: &'a str) -> impl Iterator<Item = (usize, &'a str)> {
        self.text.match_indices(word).filter_map(move |(at, _)| {
            let before = self.text[..at].chars().next_back().unwrap_or(' ');
            let whole = !before.is_alphanumeric() && !"/._-".contains(before);
            let line = self.lines.partition_point(|begin| *begin <= at);
            whole.then(|| (line, &self.text[at + word.len()..]))
        })
    }
}

/// The lines of a page that are not in a block of code, with their numbers.
fn prose(page: &str) -> impl Iterator<Item = (usize, &str)> {
    let mut code = false;
    (1..).zip(page.lines()).filter(move |(_, line)| {
        let fence = line.trim_start().starts_with("```");
        code ^= fence;
        !code && !fence
    })
}

fn headings(page: &str) -> impl Iterator<Item = String> {
    prose(page).filter_map(|(_, line)| {
        let text = line.trim_start_matches('#');
        let heading = text.len() < line.len() && text.starts_with(' ');
        heading.then(|| text.trim().replace('`', ""))
    })
}

/// The anchors of a page's headings, made as GitHub makes them.
fn anchors(page: &str) -> Vec<String> {
    let mut anchors: Vec<String> = Vec::new();
    for heading in headings(page) {
        let kept = heading.chars().filter(|c| c.is_alphanumeric() || " -_".contains(*c));
        let plain = kept.collect::<String>().to_lowercase().replace(' ', "-");
        let repeated = (1..).map(|n| format!("{plain}-{n}"));
        let free = std::iter::once(plain.clone()).chain(repeated).find(|a| !anchors.contains(a));
        anchors.extend(free);
    }
    anchors
}

/// The path from the root that `target` means in a page of `folder`.
fn resolve(folder: &str, target: &str) -> String {
    let mut path: Vec<&str> = folder.split('/').filter(|part| !part.is_empty()).collect();
    for part in target.split('/') {
        match part {
            "" | "." => {}
            ".." => {
                path.pop();
            }
            part => path.push(part),
        }
    }
    path.join("/")
}

fn check_citations(text: &Joined, texts: &Texts, mut wrong: impl FnMut(usize, String)) {
    for (line, rest) in text.places("docs/") {
        let end = rest.find(|c: char| !c.is_alphanumeric() && !"/._-".contains(c));
        let (path, behind) = rest.split_at(end.unwrap_or(rest.len()));
        let path = path.trim_end_matches('.');
        if !path.ends_with(".md") {
            continue;
        }
        let Some(page) = texts.get(&format!("docs/{path}")) else {
            wrong(
                line,
                format!("there is no docs/{path}: cite a page that exists, or state the fact"),
            );
            continue;
        };
        let heading = behind.strip_prefix(", \"").and_then(|rest| rest.split_once('"'));
        if let Some((heading, _)) = heading.filter(|(h, _)| !headings(page).any(|has| has == *h)) {
            let advice = "cite a heading that exists, or give the section its name back";
            wrong(line, format!("docs/{path} has no heading \"{heading}\": {advice}"));
        }
    }
}

fn check_links(
    path: &str,
    texts: &Texts,
    exists: &dyn Fn(&str) -> bool,
    mut wrong: impl FnMut(usize, String),
) {
    let folder = path.rsplit_once('/').map_or("", |(folder, _)| folder);
    for (line, text) in prose(&texts[path]) {
        for link in text.split("](").skip(1) {
            let target = link.split([')', ' ']).next().unwrap_or_default();
            if target.contains(':') {
                continue;
            }
            let (file, anchor) = target.split_once('#').unwrap_or((target, ""));
            let file = if file.is_empty() { path.to_owned() } else { resolve(folder, file) };
            if !exists(&file) {
                wrong(line, format!("the link to {target} leads nowhere: there is no {file}"));
            } else if !anchor.is_empty()
                && !texts.get(&file).is_some_and(|page| anchors(page).iter().any(|a| a == anchor))
            {
                let advice = "link to a heading that exists, or give the section its name back";
                wrong(line, format!("{file} has no heading for #{anchor}: {advice}"));
            }
        }
    }
}

/// Checks the paths between backticks that begin at the root.
fn check_paths(page: &str, exists: &dyn Fn(&str) -> bool, mut wrong: impl FnMut(usize, String)) {
    for (line, text) in prose(page) {
        let words = text.split('`').skip(1).step_by(2).filter_map(|code| code.split(' ').next());
        let plain = |word: &&str| word.chars().all(|c| c.is_alphanumeric() || "/._-".contains(c));
        for path in words.filter(plain) {
            let below = path.split_once('/').is_some_and(|(top, _)| FOLDERS.contains(&top));
            if below && !exists(path) {
                wrong(line, format!("there is no {path}"));
            }
        }
    }
}

/// The wrong citations and links, with file and line.
fn faults(texts: &Texts, exists: &dyn Fn(&str) -> bool) -> Vec<String> {
    let mut faults = Vec::new();
    for (path, text) in texts.iter().filter(|(path, _)| *path != OWN) {
        let mut wrong = |line: usize, what: String| faults.push(format!("{path}:{line}: {what}"));
        let joined = Joined::new(text);
        check_citations(&joined, texts, &mut wrong);
        if path.ends_with(".md") {
            check_links(path, texts, exists, &mut wrong);
            check_paths(&texts[path], exists, &mut wrong);
        }
    }
    faults
}

#[test]
fn everything_cited_exists() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut texts = Texts::new();
    read(root, "", &mut texts);
    let faults = faults(&texts, &|path| root.join(path).exists());
    assert!(faults.is_empty(), "{} citations lead nowhere:\n{}", faults.len(), faults.join("\n"));
}

#[test]
fn every_kind_of_fault_is_found() {
    let found = |path: &str, text: &str| {
        let page = "# Page\n\n```sh\n# Comment\n```\n\n## Two words, `code`\n## Same\n## Same\n";
        let texts = [("docs/page.md", page), (path, text)];
        let texts: Texts = texts.map(|(path, text)| (path.into(), text.into())).into();
        faults(&texts, &|path| texts.contains_key(path)).join("\n")
    };
    for good in [
        "// docs/page.md, \"Same\"",
        "/// as docs/page.md,\n    /// \"Two words,\n    /// code\" says",
        "# docs/page.md.",
        "// https://host/docs/other.md; quorate/cli.rs",
    ] {
        assert_eq!(found("src/a.rs", good), "", "{good}");
    }
    for (bad, says) in [
        ("\n// docs/page.md, \"Other\"", "src/a.rs:2: docs/page.md has no heading \"Other\""),
        ("// docs/page.md,\n// \"Comment\"", "src/a.rs:1: docs/page.md has no heading \"Comment\""),
        ("// (docs/other.md)", "src/a.rs:1: there is no docs/other.md"),
    ] {
        assert!(found("src/a.rs", bad).starts_with(says), "{bad}: {}", found("src/a.rs", bad));
    }
    let good =
        "[a](page.md#two-words-code) [b](./page.md#same-1) [c](../README.md) [d](http://e.f/#g)";
    assert_eq!(found("docs/b.md", &good.replace("../README.md", "../docs/b.md")), "");
    for (bad, says) in [
        (good, "docs/b.md:1: the link to ../README.md leads nowhere"),
        ("[a](page.md#same-2)", "docs/b.md:1: docs/page.md has no heading for #same-2"),
        ("[a](#here)", "docs/b.md:1: docs/b.md has no heading for #here"),
        ("`src/{a,b}/` is `src/a.rs`", "docs/b.md:1: there is no src/a.rs"),
    ] {
        assert!(found("docs/b.md", bad).starts_with(says), "{bad}: {}", found("docs/b.md", bad));
    }
}
