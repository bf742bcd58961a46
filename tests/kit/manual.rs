//! The commands that the manual names, so that tests carry out their procedures as an operator does.

const PAGES: [&str; 9] = [
    include_str!("../../docs/backup.md"),
    include_str!("../../docs/operations/members.md"),
    include_str!("../../docs/operations/migration.md"),
    include_str!("../../docs/operations/network.md"),
    include_str!("../../docs/operations/recovery.md"),
    include_str!("../../docs/operations/setup.md"),
    include_str!("../../docs/operations/snapshots.md"),
    include_str!("../../docs/operations/space.md"),
    include_str!("../../docs/operations/upgrade.md"),
];

/// The command of a section that contains `words`, without its comment. `changes` replace the page's examples.
pub fn command(section: &str, words: &str, changes: &[(&str, &str)]) -> String {
    let sections = PAGES.iter().flat_map(|page| page.split("\n## "));
    let found: Vec<_> = sections.filter(|text| text.lines().next() == Some(section)).collect();
    let [section] = found[..] else { panic!("{} sections are named {section:?}", found.len()) };
    // A command may continue on the next line.
    let section = section.replace("\\\n", "");
    let at = section.find(words).unwrap_or_else(|| panic!("no {words:?} in {section}"));
    let begin = section[..at].rfind(['`', '\n']).map_or(0, |before| before + 1);
    let text = &section[begin..];
    let mut command = text[..text.find(['`', '\n', '#']).unwrap_or(text.len())].trim().to_owned();
    for (example, real) in changes {
        assert!(command.contains(example), "no {example} in {command}");
        command = command.replace(example, real);
    }
    command
}
