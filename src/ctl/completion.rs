//! `completion`: scripts that complete commands and flags in a shell.

use std::ffi::OsString;

use clap::builder::{OsStr, Resettable};
use clap::{Args, Command, CommandFactory};
use clap_complete::{Shell, generate};

use crate::cli::Cli;
use crate::failure::{Exit, Failure};
use crate::output;

#[derive(Args, Debug)]
pub struct CompletionArgs {
    shell: Vec<OsString>,
}

const SHELLS: [(&str, Shell); 4] = [
    ("bash", Shell::Bash),
    ("zsh", Shell::Zsh),
    ("fish", Shell::Fish),
    ("powershell", Shell::PowerShell),
];

/// The flags that take one of a fixed set of values, each with the values that completion offers.
pub type Choices<'a> = [(&'a str, &'a [&'static str])];

const CHOICES: &Choices<'static> = &[
    ("write-out", &["fields", "json", "protobuf", "simple", "table"]),
    ("consistency", &["l", "s"]),
    ("order", &["ASCEND", "DESCEND"]),
    ("sort-by", &["CREATE", "KEY", "MODIFY", "VALUE", "VERSION"]),
    ("load", &["small", "medium", "large", "xLarge"]),
];

/// Adds the choices to `command` for the script generator. The real parser cannot declare them,
/// because it also accepts other spellings and rejects invalid values with etcdctl's messages.
pub fn with_choices(command: Command, choices: &Choices<'_>) -> Command {
    let command = command.mut_args(|arg| {
        match choices.iter().find(|(flag, _)| arg.get_long() == Some(*flag)) {
            Some((_, words)) => {
                arg.default_value(Resettable::<OsStr>::Reset).value_parser(words.to_vec())
            }
            None => arg,
        }
    });
    command.mut_subcommands(|command| with_choices(command, choices))
}

/// Generates the completion script for `command` under the name `program`, which may be several
/// words. Returns `None` if the shell is not supported.
pub fn script(
    command: Command,
    program: &str,
    shell: &str,
    choices: &Choices<'_>,
) -> Option<Vec<u8>> {
    let (_, shell) = SHELLS.iter().find(|(known, _)| shell == *known)?;
    let mut command = with_choices(command, choices);
    let words: Vec<&str> = program.split(' ').collect();
    // In a name such as `quorate ctl`, each word is a subcommand of the word before it.
    for (index, word) in words.iter().enumerate().rev() {
        command = command.name((*word).to_owned());
        if index > 0 {
            command = Command::new("").subcommand(command);
        }
    }
    let mut script = Vec::new();
    generate(*shell, &mut command, words[0], &mut script);
    Some(script)
}

/// Returns the command tree without clap's built-in help, because we define our own `help` flag and
/// command.
fn command() -> Command {
    Cli::command().disable_help_flag(true).disable_help_subcommand(true)
}

/// Returns the command tree with the values that completion offers.
pub fn completed_command() -> Command {
    with_choices(command(), CHOICES)
}

pub fn run(program: &str, args: &CompletionArgs) -> Result<(), Failure> {
    let shells = SHELLS.map(|(name, _)| name).join(", ");
    let [name] = &args.shell[..] else {
        let message = format!("accepts 1 arg(s), received {}", args.shell.len());
        return Err(Failure::new(Exit::Error, message).hint(format!("name a shell: {shells}")));
    };
    let Some(script) = script(command(), program, &name.to_string_lossy(), CHOICES) else {
        let message = format!("invalid argument {name:?} for \"{program} completion\"");
        return Err(Failure::new(Exit::Error, message).hint(format!("the shells are {shells}")));
    };
    output::print(&script)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scripts_complete_the_program_under_its_name() {
        for (shell, _) in SHELLS {
            for program in ["etcdctl", "quorate ctl"] {
                let script = script(command(), program, shell, CHOICES).unwrap();
                let script = String::from_utf8(script).unwrap();
                for word in [program.split(' ').next().unwrap(), "move-leader", "keys-only"] {
                    assert!(script.contains(word), "{shell}: no {word}");
                }
            }
        }
        assert_eq!(script(command(), "etcdctl", "tcsh", CHOICES), None);
    }

    #[test]
    fn scripts_offer_the_values_of_flags() {
        for shell in ["bash", "zsh", "fish"] {
            let script = script(command(), "etcdctl", shell, CHOICES).unwrap();
            let script = String::from_utf8(script).unwrap();
            for (flag, words) in CHOICES {
                assert!(words.iter().all(|word| script.contains(word)), "{shell}: --{flag}");
            }
        }
    }
}
