//! Runs a program that takes the connection flags of `ctl`: `quorate console`, `quorate rehearse`.

use std::ffi::OsString;
use std::process::ExitCode;

use clap::{ArgMatches, Command, Parser};
use quorate_flags::command::prepare;

pub use crate::failure::{Exit, Failure};
pub use crate::globals::Globals;
use crate::output::{self, Format};
pub use crate::output::{line, tell};
pub use crate::snapshot::DigestVerifier;
pub use crate::survey::MetricsUrls;
use crate::{help, parser};

/// Returns the clap command of `C`. Flags whose IDs are in `hidden` are accepted, but not shown in
/// the help.
pub fn command<C: Parser>(hidden: &[&str]) -> Command {
    parser::with_rules(C::command()).mut_args(|flag| {
        if hidden.contains(&flag.get_id().as_str()) { flag.hide(true) } else { flag }
    })
}

/// Parses `args`, and prints the help or runs `main` on a single-threaded runtime.
pub fn run<C: Parser, F: Future<Output = Result<(), Failure>>>(
    program: &str,
    root: &Command,
    args: &[OsString],
    main: impl FnOnce(C, &ArgMatches) -> F,
) -> ExitCode {
    let start = || {
        let words = std::iter::once(OsString::from(program)).chain(prepare(root, args).1);
        let matches = root.clone().try_get_matches_from(words);
        let matches = matches.map_err(|error| parser::explain(&error, program))?;
        let cli = C::from_arg_matches(&matches)
            .map_err(|error| Failure::new(Exit::Error, error.to_string()))?;
        if matches.get_one("help") == Some(&true) {
            output::print(help::single(program, root).as_bytes())?;
            return Ok(ExitCode::SUCCESS);
        }
        parser::check_surplus(&matches)?;
        parser::check_variables(root, &matches)?;
        crate::warn_of_variables(root);
        crate::block_on(Box::pin(main(cli, &matches)))
    };
    start().unwrap_or_else(crate::failed)
}

/// Whether `--write-out` selects JSON, for a report that is otherwise plain text.
pub fn wants_json(globals: &Globals) -> Result<bool, Failure> {
    match globals.printer()?.format {
        Format::Fields | Format::Protobuf => {
            let message = format!("{} not supported as output format", globals.write_out);
            Err(Failure::new(Exit::Unsupported, message))
        }
        format => Ok(format == Format::Json),
    }
}

/// Prints a report, wrapped to the terminal's width. Control characters are removed, because the
/// lines contain text from servers and files.
pub fn print_lines(lines: &[String]) -> Result<(), Failure> {
    let terminal = console::Term::stdout();
    let width = terminal.size_checked().filter(|_| terminal.is_term()).map(|(_, it)| it.into());
    lines.iter().try_for_each(|text| {
        let text = printable(text);
        // Commands are not wrapped, so that they can be pasted.
        match width.filter(|_| !text.trim_start().starts_with("$ ")) {
            Some(width) => line(wrapped(&text, width)),
            None => line(text),
        }
    })
}

/// Replaces control characters with spaces, so that text from a server cannot control the terminal.
pub(crate) fn printable(text: &str) -> String {
    text.replace(char::is_control, " ")
}

/// Word-wraps `text`. Continuation lines are indented to the start of its last column.
fn wrapped(text: &str, width: usize) -> String {
    const INDENT_MAX: usize = 24;
    let head = &text.as_bytes()[..text.len().min(INDENT_MAX)];
    let start = head.windows(2).rposition(|pair| pair == b"  ").map_or(0, |at| at + 2);
    let indent = if start == 0 { 2 } else { text[..start].chars().count() };
    let (mut result, mut column) = (text[..start].to_owned(), text[..start].chars().count());
    for (nth, word) in text[start..].split(' ').enumerate() {
        let length = word.chars().count();
        if nth > 0 && column + 1 + length > width {
            result += &format!("\n{:indent$}", "");
            column = indent;
        } else if nth > 0 {
            result.push(' ');
            column += 1;
        }
        result += word;
        column += length;
    }
    result
}

#[cfg(test)]
mod tests {
    use super::wrapped;

    #[test]
    fn lines_break_between_words_and_keep_their_column() {
        assert_eq!(
            wrapped("Data   passed   one two 1234567", 24),
            "Data   passed   one two\n                1234567"
        );
        assert_eq!(wrapped("  größer als alles", 12), "  größer als\n  alles");
        assert_eq!(wrapped("WARNING: a b", 10), "WARNING: a\n  b");
        assert_eq!(wrapped("", 10), "");
    }
}
