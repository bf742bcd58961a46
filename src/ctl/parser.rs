//! The parsing rules that etcdctl adds to those of [`quorate_flags`], and its messages for invalid
//! command lines.
//!
//! - A command that takes no arguments ignores empty words, and [`check_surplus`] refuses others.
//! - An environment variable with an invalid value does not fail the command. A boolean flag is
//!   then false.

use std::ffi::{OsStr, OsString};

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Command, value_parser};
use quorate_flags::command::is_switch;
use quorate_flags::value::{boolean, duration, size_limit};

use crate::failure::{Exit, Failure};
use crate::globals::{variable, with_password};
use crate::values::at_most;

/// The hidden argument that collects the words of a command that takes none.
const SURPLUS: &str = "surplus";

/// Applies these rules to `command`, and binds the global flags to their environment variables.
pub fn with_rules(command: Command) -> Command {
    with_own_rules(quorate_flags::command::with_rules(command))
}

fn with_own_rules(command: Command) -> Command {
    let takes_words = command.get_positionals().next().is_some() || command.has_subcommands();
    let mut command = command
        .disable_help_flag(true)
        .disable_help_subcommand(true)
        .disable_version_flag(true)
        .mut_args(with_variable)
        .mut_subcommands(with_own_rules);
    if !takes_words {
        command = command
            .arg(Arg::new(SURPLUS).num_args(0..).value_parser(value_parser!(OsString)).hide(true));
    }
    command
}

/// Refuses the arguments of a command that takes none.
pub fn check_surplus(mut matches: &ArgMatches) -> Result<(), Failure> {
    while let Some((_, below)) = matches.subcommand() {
        matches = below;
    }
    let words = matches.try_get_raw(SURPLUS).ok().flatten();
    at_most(0, &Vec::from_iter(words.into_iter().flatten())).map(drop)
}

fn with_variable(arg: Arg) -> Arg {
    match setting(&arg) {
        Some((name, value)) if can_have(&arg, &value.to_string_lossy()) => arg.env(name),
        Some(_) if is_switch(&arg) => arg.default_value("false"),
        _ => arg,
    }
}

/// Returns the name and value of the environment variable that sets `flag`. An empty variable
/// counts as unset.
pub fn setting(flag: &Arg) -> Option<(String, OsString)> {
    let name = flag.get_long().filter(|_| flag.is_global_set()).map(variable)?;
    let value = std::env::var_os(&name).filter(|value| !value.is_empty())?;
    Some((name, value))
}

/// Whether `value`, from an environment variable, is valid for the global flag `flag`.
pub fn can_have(flag: &Arg, value: &str) -> bool {
    if is_switch(flag) {
        return boolean(value).is_ok();
    }
    match flag.get_value_names() {
        Some([kind]) if kind.as_str() == "duration" => duration(value).is_ok(),
        Some([kind]) if kind.as_str() == "int" => size_limit(value).is_ok(),
        _ => true,
    }
}

/// Whether a flag says the same as its variable, as the flags do that the console prints.
fn repeats_variable(arg: &Arg, matches: &ArgMatches, variable: &OsStr) -> bool {
    let given = matches.get_raw(arg.get_id().as_str()).into_iter().flatten();
    let given: Option<Vec<&str>> = given.map(OsStr::to_str).collect();
    let (Some(given), Some(variable)) = (given, variable.to_str()) else { return false };
    let (given, absolute) = (given.join(","), |file: &str| std::path::absolute(file).ok());
    match arg.get_long() {
        Some("endpoints") => given.replace("http://", "") == variable.replace("http://", ""),
        Some("cacert" | "cert" | "key") => absolute(&given) == absolute(variable),
        Some("user") => given == variable || with_password(&given).is_some(),
        _ => given == variable,
    }
}

/// Refuses a flag whose variable has another value, because it is unclear which is meant.
pub fn check_variables(command: &Command, matches: &ArgMatches) -> Result<(), Failure> {
    for arg in command.get_arguments() {
        if setting(arg).is_some_and(|(_, value)| !repeats_variable(arg, matches, &value))
            && matches.value_source(arg.get_id().as_str()) == Some(ValueSource::CommandLine)
        {
            let flag = arg.get_long().unwrap_or_default();
            let message = format!("both --{flag} and {} are set", variable(flag));
            return Err(
                Failure::new(Exit::Error, message).hint("drop the flag, or unset the variable")
            );
        }
    }
    Ok(())
}

fn texts(error: &clap::Error, kind: ContextKind) -> Vec<&str> {
    match error.get(kind) {
        Some(ContextValue::String(text)) => vec![text],
        Some(ContextValue::Strings(texts)) => texts.iter().map(String::as_str).collect(),
        _ => Vec::new(),
    }
}

/// Extracts the flag's name from text such as `--limit <int>`.
fn flag_name(text: &str) -> &str {
    text.split([' ', '=', '[']).next().unwrap_or(text)
}

/// Converts a clap error to etcdctl's wording, with a hint that suggests the closest valid word.
/// `name` is the name of the command.
pub fn explain(error: &clap::Error, name: &str) -> Failure {
    let text = |kind| texts(error, kind).first().copied().unwrap_or_default();
    let flag = flag_name(text(ContextKind::InvalidArg));
    let mut nearest = Vec::new();
    let message = match error.kind() {
        ErrorKind::InvalidSubcommand => {
            nearest = texts(error, ContextKind::SuggestedSubcommand);
            // These are etcdctl's abbreviations, which may stand for quite another command.
            nearest.retain(|name| !["do", "o", "r", "re", "u"].contains(name));
            let word = text(ContextKind::InvalidSubcommand);
            format!("unknown command {word:?} for {name:?}")
        }
        ErrorKind::UnknownArgument => {
            nearest = texts(error, ContextKind::SuggestedArg);
            format!("unknown flag: {flag}")
        }
        ErrorKind::InvalidValue | ErrorKind::NoEquals | ErrorKind::TooFewValues
            if text(ContextKind::InvalidValue).is_empty() =>
        {
            format!("flag needs an argument: {flag}")
        }
        ErrorKind::ValueValidation | ErrorKind::InvalidValue => {
            let value = text(ContextKind::InvalidValue);
            let why =
                std::error::Error::source(error).map_or(String::new(), |why| format!(": {why}"));
            format!("invalid argument {value:?} for {flag:?} flag{why}")
        }
        _ => {
            let text = error.render().to_string();
            let first = text.lines().next().unwrap_or_default();
            first.strip_prefix("error: ").unwrap_or(first).to_owned()
        }
    };
    let failure = Failure::new(Exit::Error, message);
    let help = format!("{name} --help explains the command");
    match &nearest[..] {
        [] if flag.len() == 2 => {
            failure.hint(format!("an argument that begins with - stands behind --; {help}"))
        }
        [] => failure.hint(help),
        nearest => failure.hint(format!("did you mean {}? {help}", nearest.join(" or "))),
    }
}

#[cfg(test)]
mod tests {
    use clap::{CommandFactory, FromArgMatches};
    use quorate_flags::command::route;

    use super::*;
    use crate::cli::{self, Cli};

    fn parse(words: &[&str]) -> Result<Cli, Failure> {
        let command = with_rules(Cli::command());
        let args = std::iter::once("etcdctl").chain(words.iter().copied());
        let matches =
            command.try_get_matches_from(args).map_err(|error| explain(&error, "etcdctl"))?;
        Ok(Cli::from_arg_matches(&matches).unwrap())
    }

    fn get(words: &[&str]) -> crate::kv::get::GetArgs {
        match parse(words).unwrap().command {
            Some(cli::Command::Get(args)) => args,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn the_tree_of_commands_is_sound() {
        with_rules(Cli::command()).debug_assert();
    }

    #[test]
    fn flags_stand_anywhere_and_take_the_next_word() {
        let args = get(&["get", "a", "--limit", "-1", "--prefix=false", "b", "--keys-only"]);
        assert_eq!((args.limit, args.prefix, args.keys_only), (-1, false, true));
        assert_eq!(args.range, ["a", "b"]);
        let args = get(&["get", "--limit=1", "--limit=2", "--", "-a"]);
        assert_eq!((args.limit, &args.range[..]), (2, &["-a".into()][..]));
        let cli = parse(&["get", "a", "-wjson", "--endpoints", "a:1,b:2", "--endpoints=c:3"]);
        let globals = cli.unwrap().globals;
        assert_eq!(globals.write_out, "json");
        assert_eq!(globals.endpoints, ["a:1", "b:2", "c:3"]);
    }

    #[test]
    fn commands_may_be_shortened_and_flags_not() {
        assert!(matches!(
            parse(&["compact", "1"]).unwrap().command,
            Some(cli::Command::Compaction(_))
        ));
        assert!(matches!(parse(&["u", "list"]).unwrap().command, Some(cli::Command::User(_))));
        let failure = parse(&["get", "--pref", "a"]).unwrap_err();
        assert_eq!(failure.message, "unknown flag: --pref");
        assert!(failure.hint.unwrap().starts_with("did you mean --prefix?"));
        let failure = parse(&["memebr"]).unwrap_err();
        assert_eq!(failure.message, r#"unknown command "memebr" for "etcdctl""#);
        assert!(failure.hint.unwrap().starts_with("did you mean member?"));
        let hint = parse(&["ok-to-stpo", "m1"]).unwrap_err().hint.unwrap();
        assert!(hint.starts_with("did you mean ok-to-stop?"), "{hint}");
    }

    #[test]
    fn a_wrong_value_is_named_with_its_flag() {
        let message = |words: &[&str]| parse(words).unwrap_err().message;
        let text = message(&["get", "a", "--limit", "x"]);
        assert!(text.starts_with(r#"invalid argument "x" for "--limit" flag: "#), "{text}");
        assert_eq!(message(&["get", "a", "--limit"]), "flag needs an argument: --limit");
        let text = message(&["get", "--prefix=maybe", "a"]);
        assert_eq!(text, r#"invalid argument "maybe" for "--prefix" flag: want true or false"#);
    }

    #[test]
    fn a_variable_has_to_fit_its_flag() {
        let root = with_rules(Cli::command());
        let can_have = |name: &str, value: &str| {
            let flag = root.get_opts().find(|flag| flag.get_long() == Some(name)).unwrap();
            super::can_have(flag, value)
        };
        for (name, right, wrong) in [
            ("dial-timeout", "3s", "3"),
            ("hex", "1", "yes"),
            ("insecure-transport", "False", "no"),
            ("max-recv-bytes", "10", "10MB"),
        ] {
            assert!(can_have(name, right) && !can_have(name, wrong), "{name}");
        }
        assert!(can_have("user", "3"));
    }

    #[test]
    fn the_words_of_a_command_line_lead_to_its_command() {
        let root = with_rules(Cli::command());
        let names = |words: &[&str]| {
            let (path, _) = route(&root, words);
            path.iter().map(|command| command.get_name().to_owned()).collect::<Vec<_>>()
        };
        assert_eq!(
            names(&["--endpoints", "member", "-w", "json", "lease", "li"])[1..],
            ["lease", "list"]
        );
        assert_eq!(names(&["--hex", "member", "lst"])[1..], ["member"]);
        assert_eq!(names(&["--", "get"]).len(), 1);
    }

    #[test]
    fn flags_may_stand_before_their_command() {
        let root = with_rules(Cli::command());
        let words = |words: &[&str]| route(&root, words).1.join(" ");
        assert_eq!(words(&["--consistency", "s", "get", "a"]), "get --consistency s a");
        assert_eq!(words(&["--limit=1", "--hex", "get", "get"]), "get --limit=1 --hex get");
        assert_eq!(
            words(&["lease", "--once=true", "keep-alive", "--", "list"]),
            "lease keep-alive --once=true -- list"
        );
        // As in etcdctl, a subcommand's boolean flag is not known yet, so it would consume the
        // subcommand's name as its value.
        assert_eq!(words(&["--prefix", "get", "a"]), "--prefix get a");
    }
}
