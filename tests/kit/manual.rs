//! Extracts commands from the manual, so that tests run its procedures as an operator would.
//!
//! A page marks a command with [`MARK`], directly after a code span or on the line before a code
//! block. The text around a command can therefore change freely. Other marks enclose what a test
//! generates.

const MARK: &str = "<!-- tested -->";

const PAGES: [&str; 13] = [
    include_str!("../../docs/backup.md"),
    include_str!("../../docs/files.md"),
    include_str!("../../docs/inspect.md"),
    include_str!("../../docs/operations/certificates.md"),
    include_str!("../../docs/operations/members.md"),
    include_str!("../../docs/operations/migration.md"),
    include_str!("../../docs/operations/recovery.md"),
    include_str!("../../docs/operations/scaling.md"),
    include_str!("../../docs/operations/second-site.md"),
    include_str!("../../docs/operations/setup.md"),
    include_str!("../../docs/operations/snapshots.md"),
    include_str!("../../docs/operations/space.md"),
    include_str!("../../docs/operations/upgrade.md"),
];

/// The marked commands of a text, without their comments.
fn marked(text: &str) -> Vec<String> {
    // A command may continue on the next line.
    let text = text.replace("\\\n", "");
    let code = text.match_indices(MARK).map(|(at, _)| match text[..at].strip_suffix('`') {
        Some(before) => before.rsplit('`').next().expect("a code span"),
        None => text[at..].split("```").nth(1).expect("a code block follows the mark"),
    });
    // As in a shell, a comment begins only at the start of a word.
    let without_comment = |line: &str| {
        let line = format!(" {line}");
        line.split(" #").next().unwrap_or(&line).trim().to_owned()
    };
    code.flat_map(str::lines).map(without_comment).collect()
}

/// The one marked command of a section that contains `words`. `changes` replace the page's
/// examples.
pub fn command(section: &str, words: &str, changes: &[(&str, &str)]) -> String {
    let sections = PAGES.iter().flat_map(|page| page.split("\n## "));
    let found: Vec<_> = sections.filter(|text| text.lines().next() == Some(section)).collect();
    let [section] = found[..] else { panic!("{} sections are named {section:?}", found.len()) };
    let mut commands = marked(section);
    commands.retain(|command| command.contains(words));
    assert_eq!(commands.len(), 1, "commands with {MARK} and {words:?}: {commands:?} in {section}");
    let mut command = commands.remove(0);
    for (example, real) in changes {
        assert!(command.contains(example), "no {example} in {command}");
        command = command.replace(example, real);
    }
    command
}

/// The flags with which a survivor of a lost quorum starts.
pub fn forcing_flags() -> Vec<String> {
    command("Lost quorum", "--force-new-cluster", &[]).split(' ').map(str::to_owned).collect()
}

/// Checks that a page has `text` between the comments `NAME: begin` and `NAME: end`. With
/// `REWRITE_DOCS=1`, it writes the text there instead.
pub fn assert_generated(page: &str, name: &str, text: &str) {
    let path = format!("{}/{page}", env!("CARGO_MANIFEST_DIR"));
    let document = std::fs::read_to_string(&path).unwrap();
    let begin = document.find(&format!("<!-- {name}: begin")).expect("a mark at the beginning");
    let begin = begin + document[begin..].find('\n').expect("the mark is a line") + 1;
    let end = document.find(&format!("<!-- {name}: end -->")).expect("a mark at the end");
    let text = format!("\n{text}\n");
    if document[begin..end] != text {
        assert!(
            std::env::var_os("REWRITE_DOCS").is_some(),
            "{page} is out of date: run this test with REWRITE_DOCS=1. It should have:\n{text}"
        );
        std::fs::write(path, format!("{}{text}{}", &document[..begin], &document[end..])).unwrap();
    }
}
