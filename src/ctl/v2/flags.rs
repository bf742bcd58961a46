//! Parses flags as the v2 etcdctl does: with one dash or two, before or after the positional
//! arguments.

use quorate_flags::value::{boolean, duration, parse_int};

/// A flag, and its help.
pub struct Flag {
    /// The flag's names. Commands look the flag up by the first one.
    pub names: &'static [&'static str],
    pub value: Value,
    pub help: &'static str,
}

/// The value that a flag takes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Value {
    /// A boolean, which is `true` if the flag is given without a value.
    Bool,
    Text,
    /// A string with this default.
    Preset(&'static str),
    /// An integer that defaults to 0.
    Number,
    /// A duration such as `2s`.
    Duration(&'static str),
}

/// The flags and the other arguments of a command.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct ParsedArgs {
    flags: Vec<(&'static str, String)>,
    pub words: Vec<String>,
    /// The number of words before `--`, if it is present.
    pub separator: Option<usize>,
}

impl ParsedArgs {
    /// All values of a flag.
    pub fn all<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a str> {
        self.flags.iter().filter(move |(flag, _)| *flag == name).map(|(_, value)| value.as_str())
    }

    /// Returns the last value of a flag, or an empty string if the flag was not given.
    pub fn text(&self, name: &str) -> &str {
        self.flags.iter().rfind(|(flag, _)| *flag == name).map_or("", |(_, value)| value)
    }

    pub fn is(&self, name: &str) -> bool {
        boolean(self.text(name)) == Ok(true)
    }

    /// Returns a flag's integer value, or 0. As in Go, a negative number wraps around when it is
    /// used as an index.
    pub fn number(&self, name: &str) -> i64 {
        number(self.text(name)).unwrap_or_default()
    }
}

/// Parses the flags before the command. Parsing stops at the first argument that is not a flag.
pub fn parse(flags: &[Flag], args: &[String]) -> Result<ParsedArgs, String> {
    let mut parsed = ParsedArgs::default();
    let mut rest = args.iter();
    while let Some(arg) = rest.as_slice().first().filter(|arg| is_flag(arg)) {
        rest.next();
        if arg == "--" {
            break;
        }
        match read(flags, arg, &mut rest)? {
            Some(flag) => parsed.flags.push(flag),
            None => return Err(undefined(arg)),
        }
    }
    parsed.words = rest.cloned().collect();
    Ok(parsed)
}

/// Parses a command's flags, which may follow positional arguments but not `--`. An unknown flag
/// after a positional argument is positional too: `set /a -5` sets the value -5.
pub fn parse_anywhere(flags: &[Flag], args: &[String]) -> Result<ParsedArgs, String> {
    let mut parsed = ParsedArgs::default();
    let mut rest = args.iter();
    while let Some(arg) = rest.next() {
        if arg == "--" {
            parsed.separator = Some(parsed.words.len());
            parsed.words.extend(rest.cloned());
            break;
        }
        let known = if is_flag(arg) { read(flags, arg, &mut rest)? } else { None };
        match known {
            Some(flag) => parsed.flags.push(flag),
            None if is_flag(arg) && parsed.words.is_empty() => return Err(undefined(arg)),
            None => parsed.words.push(arg.clone()),
        }
    }
    Ok(parsed)
}

/// Parses a Go integer, and falls back to decimal for input such as `08`, which is not valid octal.
fn number(text: &str) -> Option<i64> {
    parse_int(text).ok().or_else(|| text.parse().ok())
}

fn is_flag(arg: &str) -> bool {
    arg.len() > 1 && arg.starts_with('-')
}

fn undefined(arg: &str) -> String {
    let name = arg.trim_start_matches('-').split('=').next().unwrap_or_default();
    format!("flag provided but not defined: -{name}")
}

/// Parses the flag `arg`, taking its value from `rest` if needed. Returns `None` if the flag is
/// unknown.
fn read(
    flags: &[Flag],
    arg: &str,
    rest: &mut std::slice::Iter<'_, String>,
) -> Result<Option<(&'static str, String)>, String> {
    let body = arg.strip_prefix("--").or(arg.strip_prefix('-')).unwrap_or_default();
    let (name, value) = match body.split_once('=') {
        Some((name, value)) => (name, Some(value.to_owned())),
        None => (body, None),
    };
    let Some(flag) = flags.iter().find(|flag| flag.names.contains(&name)) else { return Ok(None) };
    let value = match value {
        Some(value) => value,
        None if flag.value == Value::Bool => "true".to_owned(),
        None => rest.next().ok_or(format!("flag needs an argument: -{name}"))?.clone(),
    };
    let wrong = |what| Err(format!("invalid {what}-{name}: parse error"));
    match flag.value {
        Value::Bool if boolean(&value).is_err() => wrong(format!("boolean value {value:?} for ")),
        Value::Number if number(&value).is_none() => wrong(format!("value {value:?} for flag ")),
        Value::Duration(_) if duration(&value).is_err() => {
            wrong(format!("value {value:?} for flag "))
        }
        _ => Ok(Some((flag.names[0], value))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FLAGS: &[Flag] = &[
        Flag { names: &["ttl"], value: Value::Number, help: "" },
        Flag { names: &["recursive", "r"], value: Value::Bool, help: "" },
    ];

    fn read(line: &str) -> Result<(i64, bool, String), String> {
        let args: Vec<String> = line.split_whitespace().map(str::to_owned).collect();
        let parsed = parse_anywhere(FLAGS, &args)?;
        Ok((parsed.number("ttl"), parsed.is("recursive"), parsed.words.join(" ")))
    }

    #[test]
    fn flags_stand_anywhere_before_two_dashes() {
        let read = |line: &str| read(line).unwrap();
        assert_eq!(read("/a v --ttl 5"), (5, false, "/a v".into()));
        assert_eq!(read("-r=true --ttl=7 /a v"), (7, true, "/a v".into()));
        assert_eq!(read("/a -- -r --"), (0, false, "/a -r --".into()));
        assert_eq!(read("-r /a -- sh -c x"), (0, true, "/a sh -c x".into()));
        assert_eq!(read("/a -5 -"), (0, false, "/a -5 -".into()));
    }

    #[test]
    fn wrong_flags_are_told_in_the_words_of_go() {
        let error = |line: &str| read(line).unwrap_err();
        assert_eq!(error("--nope=1 /a"), "flag provided but not defined: -nope");
        assert_eq!(error("--ttl"), "flag needs an argument: -ttl");
        assert_eq!(error("--ttl=x"), r#"invalid value "x" for flag -ttl: parse error"#);
        assert_eq!(error("-r=x"), r#"invalid boolean value "x" for -r: parse error"#);
    }
}
