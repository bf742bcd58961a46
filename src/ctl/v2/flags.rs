//! Flags as the old etcdctl takes them: with one dash or two, before or behind the other arguments.

use quorate_flags::value::{boolean, duration, parse_int};

/// A flag, and its help.
pub struct Flag {
    /// The first name is the name by which commands ask for it.
    pub names: &'static [&'static str],
    pub value: Value,
    pub help: &'static str,
}

/// The value that a flag takes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Value {
    /// `true`, if it is not said.
    Bool,
    Text,
    /// A text with this default.
    Preset(&'static str),
    /// A whole number; the default is 0.
    Number,
    /// A duration such as `2s`.
    Duration(&'static str),
}

/// The flags and the other arguments of a command.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct ParsedArgs {
    flags: Vec<(&'static str, String)>,
    pub words: Vec<String>,
    /// How many of the words stand before `--`, if it is there.
    pub separator: Option<usize>,
}

impl ParsedArgs {
    /// All values of a flag.
    pub fn all<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a str> {
        self.flags.iter().filter(move |(flag, _)| *flag == name).map(|(_, value)| value.as_str())
    }

    /// The last value of a flag; empty without a value.
    pub fn text(&self, name: &str) -> &str {
        self.flags.iter().rfind(|(flag, _)| *flag == name).map_or("", |(_, value)| value)
    }

    pub fn is(&self, name: &str) -> bool {
        boolean(self.text(name)) == Ok(true)
    }

    /// A number, or 0. A negative number counts as in Go, where it becomes a large index.
    pub fn number(&self, name: &str) -> i64 {
        number(self.text(name)).unwrap_or_default()
    }
}

/// Reads the flags before the command. The other arguments begin with the first argument that is no flag.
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

/// Reads the flags of a command, which may also stand behind other arguments. Behind `--` there are none. An unknown flag
/// behind another argument is an argument: `set /a -5` sets the value -5.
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

/// `08` is no octal number, so it can only be decimal.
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

/// Reads `arg`, and the next argument if the value is there. `None`: no such flag is known.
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
