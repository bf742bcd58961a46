//! Renders help in etcdctl's layout, because users' scripts parse commands and flags out of it.

use std::fmt::Write;

use clap::{Arg, Command};

use crate::cli::GROUPS;

/// Returns the two columns of a flag's help line: its names and type, and its description.
fn flag_line(arg: &Arg) -> (String, String) {
    let short = arg.get_short().map_or("    ".to_owned(), |short| format!("-{short}, "));
    let mut names = format!("  {short}--{}", arg.get_long().unwrap_or_default());
    let default = arg.get_default_values().iter().map(|value| value.to_string_lossy());
    let default = default.collect::<Vec<_>>().join(",");
    let kind = match arg.get_value_names() {
        Some([kind]) if !arg.is_require_equals_set() => kind.as_str(),
        _ => "",
    };
    if !kind.is_empty() {
        write!(names, " {kind}").expect("a String grows");
    }
    let mut meaning = arg.get_help().map(ToString::to_string).unwrap_or_default();
    let default = match kind {
        _ if matches!(&*default, "" | "0" | "false") || arg.is_hide_default_value_set() => None,
        "string" => Some(format!("{default:?}")),
        "strings" => Some(format!("[{default}]")),
        _ => Some(default),
    };
    if let Some(default) = default {
        write!(meaning, " (default {default})").expect("a String grows");
    }
    (names, meaning)
}

/// Appends a line for each flag, sorted by long name, with the descriptions aligned.
fn flag_lines<'a>(text: &mut String, flags: impl Iterator<Item = &'a Arg>, help: Option<&str>) {
    let mut lines: Vec<_> = flags.filter(|arg| !arg.is_hide_set()).map(flag_line).collect();
    lines.extend(help.map(|name| ("  -h, --help".to_owned(), format!("help for {name}"))));
    lines.sort_by(|(a, _), (b, _)| a[6..].cmp(&b[6..]));
    let width = lines.iter().map(|(names, _)| names.len()).max().unwrap_or(0);
    for (names, meaning) in lines {
        writeln!(text, "{names:width$}   {meaning}").expect("a String grows");
    }
}

fn about(command: &Command) -> String {
    command.get_about().map(ToString::to_string).unwrap_or_default()
}

/// Returns the help of the last command in `path`. `program` is the name shown for the root
/// command.
pub fn help(program: &str, path: &[&Command]) -> String {
    let command = path[path.len() - 1];
    let names: Vec<&str> = path[1..].iter().map(|command| command.get_name()).collect();
    let name = [&[program], &names[..]].concat().join(" ");
    let long = command.get_long_about().map_or_else(|| about(command), ToString::to_string);
    let mut text = format!("{}\n\nUsage:\n", long.trim_end());
    let mut line = |line: &str| {
        text.push_str(line);
        text.push('\n');
    };
    if command.has_subcommands() {
        line(&format!("  {name} [command]"));
        let width = command.get_subcommands().map(|next| next.get_name().len()).max().unwrap_or(0);
        let width = width.max(11);
        let listed = |next: &Command| format!("  {:width$} {}", next.get_name(), about(next));
        if path.len() == 1 {
            for (title, members) in GROUPS {
                line("");
                line(title);
                for next in members.iter().filter_map(|name| command.find_subcommand(name)) {
                    line(&listed(next));
                }
            }
        } else {
            line("\nAvailable Commands:");
            let mut members: Vec<&Command> = command.get_subcommands().collect();
            members.sort_by_key(|next| next.get_name());
            members.into_iter().for_each(|next| line(&listed(next)));
        }
    } else {
        let usage = command.clone().render_usage().to_string();
        let usage = usage.strip_prefix("Usage: ").unwrap_or(&usage).to_owned();
        let own = names.last().copied().unwrap_or_default();
        let arguments = usage.strip_prefix(own).unwrap_or(&usage);
        line(&format!("  {name}{arguments}"));
    }
    if path.len() > 1 {
        line("\nFlags:");
        // Global flags are listed separately, by `options`.
        let flags = path[1..].iter().flat_map(|command| command.get_opts());
        flag_lines(&mut text, flags, Some(command.get_name()));
    }
    if command.has_subcommands() {
        writeln!(text, "\nUse \"{name} [command] --help\" for more information about a command.")
            .expect("a String grows");
    }
    writeln!(
        text,
        "Use \"{program} options\" for a list of global command-line options (applies to all commands)."
    )
    .expect("a String grows");
    text
}

/// Returns the help of a program that has no subcommands.
pub fn single(program: &str, command: &Command) -> String {
    let long = command.get_long_about().map_or_else(|| about(command), ToString::to_string);
    let mut text = format!("{}\n\nUsage:\n  {program} [flags]\n\nFlags:\n", long.trim_end());
    flag_lines(&mut text, command.get_opts(), Some(command.get_name()));
    text + "\nThe variables of `quorate ctl`, such as ETCDCTL_ENDPOINTS, set its flags here too.\n"
}

/// Returns the help for the global flags.
pub fn options(root: &Command) -> String {
    let mut text = "The following options can be passed to any command:\n\n".to_owned();
    flag_lines(&mut text, root.get_opts(), None);
    text.push_str(
        "\nThe variable ETCDCTL_ENDPOINTS sets --endpoints, and so on for each of these options.\n",
    );
    text
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;
    use crate::cli::Cli;
    use crate::parser::with_rules;

    #[test]
    fn every_command_has_a_place_and_a_line() {
        let root = with_rules(Cli::command());
        let grouped: usize = GROUPS.iter().map(|(_, names)| names.len()).sum();
        assert_eq!(root.get_subcommands().count(), grouped);
        let text = help("etcdctl", &[&root]);
        for command in root.get_subcommands() {
            let line = format!("\n  {:11} {}\n", command.get_name(), about(command));
            assert!(text.contains(&line), "{line} is not in {text}");
            assert!(!about(command).is_empty(), "{} has no help", command.get_name());
        }
    }

    #[test]
    fn flags_are_shown_with_their_types_and_defaults() {
        let root = with_rules(Cli::command());
        let get = root.find_subcommand("get").unwrap();
        let text = help("quorate ctl", &[&root, get]);
        assert!(text.contains("\nUsage:\n  quorate ctl get [flags] <key> [range_end]\n"), "{text}");
        assert!(text.contains("\n  -h, --help                 help for get\n"), "{text}");
        assert!(text.contains("\n      --limit int            "), "{text}");
        assert!(text.contains(" (default \"l\")\n"), "{text}");
        let text = options(&root);
        assert!(text.contains("(default [127.0.0.1:2379])\n"), "{text}");
        assert!(text.contains("\n  -w, --write-out string         "), "{text}");
        assert!(text.contains("(default 5s)\n"), "{text}");
    }
}
