//! Makes clap parse command lines as etcd's tools do. [`with_rules`] adjusts the command's
//! definition, and [`prepare`] rewrites the arguments.

use std::any::TypeId;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

use clap::{Arg, ArgAction, Command, FromArgMatches};

use crate::value::{boolean, list, parse_int, parse_uint};

/// Applies the shared parsing rules to `command` and its subcommands.
pub fn with_rules(command: Command) -> Command {
    command
        .infer_subcommands(true)
        .args_override_self(true)
        .mut_args(flag_with_rules)
        .mut_subcommands(with_rules)
}

fn flag_with_rules(arg: Arg) -> Arg {
    if arg.is_positional() {
        return arg;
    }
    if !matches!(arg.get_action(), ArgAction::SetTrue) {
        return arg.allow_hyphen_values(true);
    }
    let is_on = arg.get_default_values().iter().any(|default| default == "true");
    arg.action(ArgAction::Set)
        .num_args(0..=1)
        .require_equals(true)
        .value_name("BOOL")
        .default_missing_value("true")
        .default_value(if is_on { "true" } else { "false" })
        .hide_default_value(!is_on)
        .value_parser(boolean)
}

/// Whether a flag of [`with_rules`] is a boolean, which takes a value only after `=`.
pub fn is_switch(flag: &Arg) -> bool {
    flag.is_require_equals_set()
}

/// Parses the arguments after the program name. `root` comes from [`with_rules`].
///
/// # Errors
/// A request for help, or a usage error.
pub fn parse<T: FromArgMatches>(
    root: Command,
    args: &[impl AsRef<OsStr> + Clone],
) -> Result<T, clap::Error> {
    let (_, args) = prepare(&root, args);
    let words = std::iter::once(OsString::from(root.get_name())).chain(args);
    T::from_arg_matches(&root.try_get_matches_from(words)?)
}

/// Like [`route`], but also normalises numbers, lists and empty values for clap. Rewriting the
/// arguments lets each flag keep its own value parser, with its range and messages.
pub fn prepare<'a>(
    root: &'a Command,
    args: &[impl AsRef<OsStr> + Clone],
) -> (Vec<&'a Command>, Vec<OsString>) {
    let (path, args) = route(root, args);
    let mut kept: Vec<Word<'_>> = Vec::new();
    for word in words(&path, &args) {
        let Word::Flag(flag, Some(value)) = word else {
            kept.push(word);
            continue;
        };
        let value = value.to_str().and_then(|text| plain(flag, text)).map_or(value, OsString::from);
        if !value.is_empty() || !is_unset_if_empty(flag) {
            kept.push(Word::Flag(flag, Some(value)));
        } else if !matches!(flag.get_action(), ArgAction::Append) {
            kept.retain(|word| !matches!(word, Word::Flag(earlier, _) if *earlier == flag));
        }
    }
    if path[path.len() - 1].get_positionals().next().is_none() {
        kept.retain(|word| !matches!(word, Word::Other(word) if word.is_empty()));
    }
    (path, kept.into_iter().map(OsString::from).collect())
}

fn takes<T: 'static>(flag: &Arg) -> bool {
    flag.get_value_parser().type_id() == TypeId::of::<T>()
}

/// Removes spaces and empty entries from a list, and converts numbers to decimal. Returns `None`
/// for other values.
fn plain(flag: &Arg, text: &str) -> Option<String> {
    let is_number =
        takes::<u32>(flag) || takes::<u64>(flag) || takes::<usize>(flag) || takes::<i64>(flag);
    let decimal = |text: &str| {
        let number = parse_uint(text).map(i128::from).or_else(|_| parse_int(text).map(i128::from));
        number.ok().filter(|_| is_number).map(|number| number.to_string())
    };
    if flag.get_value_delimiter().is_none() {
        return decimal(text);
    }
    let entries = list(text).map(|entry| decimal(entry).unwrap_or_else(|| entry.to_owned()));
    Some(entries.collect::<Vec<_>>().join(","))
}

/// Whether an empty value counts as not set. A flag that must distinguish the two takes an
/// `OsString`, or has a default.
fn is_unset_if_empty(flag: &Arg) -> bool {
    let is_optional = flag.get_default_values().is_empty() && !flag.is_required_set();
    // Ignoring an empty value here would make the client connect in plaintext.
    if is_optional && matches!(flag.get_long(), Some("cacert" | "cert" | "key")) {
        return false;
    }
    takes::<PathBuf>(flag) || is_optional && !takes::<OsString>(flag)
}

/// A part of a command line.
pub enum Word<'a> {
    /// A known flag. Only a boolean may lack its value.
    Flag(&'a Arg, Option<OsString>),
    Other(OsString),
}

impl From<Word<'_>> for OsString {
    fn from(word: Word<'_>) -> Self {
        match word {
            Word::Flag(flag, value) => {
                let mut word = OsString::from(format!("--{}", flag.get_long().unwrap_or_default()));
                word.extend(value.into_iter().flat_map(|value| ["=".into(), value]));
                word
            }
            Word::Other(word) => word,
        }
    }
}

/// Pairs the flags of the commands in `path` with their values. Nothing after `--` is a flag.
pub fn words<'a>(path: &[&'a Command], args: &[impl AsRef<OsStr>]) -> Vec<Word<'a>> {
    let mut rest = args.iter().map(|arg| arg.as_ref().to_owned());
    let mut words = Vec::new();
    while let Some(word) = rest.next() {
        if word == "--" {
            words.extend(std::iter::once(word).chain(rest).map(Word::Other));
            break;
        }
        let mut parts = word.as_bytes().splitn(2, |&byte| byte == b'=');
        let name = String::from_utf8_lossy(parts.next().unwrap_or_default());
        let value = parts.next().map(|value| OsStr::from_bytes(value).to_owned());
        let mut flags = path.iter().rev().flat_map(|command| command.get_arguments());
        words.push(match flags.find(|flag| is_named(flag, &name)) {
            Some(flag) if value.is_some() || is_switch(flag) => Word::Flag(flag, value),
            Some(flag) => {
                rest.next().map_or(Word::Other(word), |next| Word::Flag(flag, Some(next)))
            }
            None => Word::Other(word),
        });
    }
    words
}

fn is_named(flag: &Arg, word: &str) -> bool {
    let Some(long) = flag.get_long() else { return false };
    match word.strip_prefix("--") {
        Some(name) => name == long || flag.get_all_aliases().is_some_and(|all| all.contains(&name)),
        None => flag.get_short().is_some_and(|short| word == format!("-{short}")),
    }
}

/// Finds the subcommands that `args` select. Returns their path from the root, and the arguments
/// with the subcommand names moved to the front, because a flag may precede its command.
pub fn route<'a, T: AsRef<OsStr> + Clone>(
    root: &'a Command,
    args: &[T],
) -> (Vec<&'a Command>, Vec<T>) {
    let (mut path, mut names, mut rest) = (vec![root], Vec::new(), args.to_vec());
    while let Some(at) = first_argument(root, path[path.len() - 1], &rest) {
        let next = subcommand(path[path.len() - 1], &rest[at].as_ref().to_string_lossy());
        let Some(next) = next else { break };
        path.push(next);
        names.push(rest.remove(at));
    }
    names.extend(rest);
    (path, names)
}

/// Returns the index of the first argument that is neither a flag nor a flag's value. A flag that
/// `command` does not know may belong to a subcommand, and is assumed to take a value. As in etcd's
/// tools, an empty argument is skipped, and stays an argument of the last command.
fn first_argument<T: AsRef<OsStr>>(root: &Command, command: &Command, args: &[T]) -> Option<usize> {
    let mut words = args.iter().map(|word| word.as_ref().to_string_lossy()).enumerate();
    while let Some((at, word)) = words.next() {
        if word == "--" {
            return None;
        }
        if !word.is_empty() && !word.starts_with('-') {
            return Some(at);
        }
        let long = word.strip_prefix("--").filter(|name| !name.contains('='));
        let short = word.strip_prefix('-').filter(|name| name.len() == 1);
        let mut flags = root.get_arguments().chain(command.get_arguments());
        let stands_alone = flags.any(|flag| is_named(flag, &word) && is_switch(flag));
        if (long.is_some() || short.is_some()) && !stands_alone {
            words.next();
        }
    }
    None
}

/// Finds the subcommand named `word`, or the only one whose name starts with `word`.
fn subcommand<'a>(command: &'a Command, word: &str) -> Option<&'a Command> {
    command.find_subcommand(word).or_else(|| {
        let mut found = command.get_subcommands().filter(|next| next.get_name().starts_with(word));
        found.next().filter(|_| found.next().is_none())
    })
}
