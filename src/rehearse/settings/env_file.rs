//! Reads an environment file by the rules of systemd's `EnvironmentFile=`, in systemd.exec(5).
//!
//! The file is not a shell script: nothing is expanded, `export` is not a keyword, and `#` starts a
//! comment only at the start of a line. Where that is surprising, the parser follows systemd and
//! adds a warning.

use std::iter::Peekable;
use std::str::Chars;

use super::Invocation;
use crate::report::{Stop, failed};

struct Reader<'a> {
    chars: Peekable<Chars<'a>>,
    line: usize,
}

fn is_line_end(it: char) -> bool {
    matches!(it, '\n' | '\r')
}

fn is_blank(it: char) -> bool {
    matches!(it, ' ' | '\t')
}

impl Reader<'_> {
    fn next_if(&mut self, accept: impl Fn(char) -> bool) -> Option<char> {
        let next = self.chars.next_if(|it| accept(*it))?;
        self.line += usize::from(next == '\n');
        Some(next)
    }

    fn take_while(&mut self, accept: impl Fn(char) -> bool) -> String {
        std::iter::from_fn(|| self.next_if(&accept)).collect()
    }

    /// Parses a value: any quoted parts, then an unquoted remainder. Returns the value, and a
    /// warning if it looks unintended.
    fn value(&mut self) -> (String, Option<&'static str>) {
        let (mut value, mut oddity, mut has_quotes) = (String::new(), None, false);
        loop {
            self.take_while(is_blank);
            let Some(quote) = self.next_if(|it| matches!(it, '"' | '\'')) else { break };
            has_quotes = true;
            while let Some(next) = self.next_if(|it| it != quote) {
                match (next == '\\' && quote == '"').then(|| self.next_if(|_| true)).flatten() {
                    None => value.push(next),
                    Some('\n') => {}
                    Some(special @ ('"' | '\\' | '`' | '$')) => value.push(special),
                    Some(other) => value.extend(['\\', other]),
                }
            }
            if self.next_if(|it| it == quote).is_none() {
                oddity =
                    Some("lacks a closing quote, so the rest of the file is part of its value");
            }
        }
        let (mut kept, mut follows_blank) = (value.len(), has_quotes);
        while let Some(next) = self.next_if(|it| !is_line_end(it)) {
            if next == '#' && follows_blank {
                oddity = Some(
                    "has a comment behind its value, which systemd takes as a part of the value",
                );
            }
            follows_blank = is_blank(next);
            match next {
                '\\' => value.extend(self.next_if(|_| true).filter(|it| !is_line_end(*it))),
                _ => value.push(next),
            }
            if !follows_blank {
                kept = value.len();
            }
        }
        value.truncate(kept);
        (value, oddity)
    }
}

pub fn add(text: &str, invocation: &mut Invocation) -> Result<(), Stop> {
    let mut reader = Reader { chars: text.chars().peekable(), line: 1 };
    loop {
        reader.take_while(|it| is_blank(it) || is_line_end(it));
        let number = reader.line;
        // Warnings give only the line number, because the line may contain a secret.
        let mut warn =
            |what: &str| invocation.warnings.push(format!("line {number} of --env-file {what}"));
        match reader.chars.peek() {
            None => break,
            Some('#' | ';') => {
                if reader.take_while(|it| !is_line_end(it)).ends_with('\\') {
                    warn(
                        "is a comment that ends in a backslash: systemd before 254 drops the next line too",
                    );
                }
                continue;
            }
            Some(_) => {}
        }
        let name = reader.take_while(|it| it != '=' && !is_line_end(it));
        if reader.next_if(|it| it == '=').is_none() {
            warn("is not NAME=value, so systemd skips it");
            continue;
        }
        let (name, (value, oddity)) = (name.trim_end_matches(is_blank), reader.value());
        if matches!(name, "Environment" | "ExecStart") {
            let advice = "belongs to a systemd unit: give the unit's flags after --";
            return Err(failed(format!("line {number} {advice}")));
        }
        let is_name = name.starts_with(|it: char| !it.is_ascii_digit())
            && name.chars().all(|it| it.is_ascii_alphanumeric() || it == '_');
        if is_name {
            oddity.into_iter().for_each(warn);
            invocation.env.insert(name.to_owned(), value);
        } else if name.starts_with("export ") {
            warn("begins with `export`, so systemd skips it");
        } else {
            warn("has no valid name before its `=`, so systemd skips it");
        }
    }
    // Debian's unit passes `DAEMON_ARGS` to etcd as flags.
    let flags = invocation.env.remove("DAEMON_ARGS").unwrap_or_default();
    invocation.flags.extend(split(&flags));
    Ok(())
}

/// Splits a variable into words, as `$NAME` in `ExecStart=` does. Quotes group words and are
/// removed.
fn split(text: &str) -> Vec<String> {
    let (mut words, mut word, mut quote) = (Vec::new(), None::<String>, None);
    let mut chars = text.chars();
    while let Some(next) = chars.next() {
        match (next, quote) {
            ('\\', _) => word.get_or_insert_default().extend(chars.next()),
            ('"' | '\'', None) => {
                quote = Some(next);
                word.get_or_insert_default();
            }
            (_, Some(open)) if next == open => quote = None,
            (_, None) if next.is_ascii_whitespace() => words.extend(word.take()),
            _ => word.get_or_insert_default().push(next),
        }
    }
    words.extend(word);
    words
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> Invocation {
        let mut read = Invocation::default();
        add(text, &mut read).unwrap();
        read
    }

    #[test]
    fn values_are_those_of_systemd() {
        for (text, value, warnings) in [
            ("# only\n; comments\r\n\n", None, 0),
            (" A = x y \r\n", Some("x y"), 0),
            ("A=a=1,\\\n  b=2", Some("a=1,  b=2"), 0),
            ("A=\"one\ntwo\"\n", Some("one\ntwo"), 0),
            ("A=\"one\\\ntwo \\\" \\n\"", Some("onetwo \" \\n"), 0),
            ("A='a\\b' \"c\"", Some("a\\bc"), 0),
            ("A=say \"x\"#1", Some("say \"x\"#1"), 0),
            ("A=\"5000\" # was \"10000\"", Some("5000# was \"10000\""), 1),
            ("A=5000 # why", Some("5000 # why"), 1),
            ("A=\"open\nB=1", Some("open\nB=1"), 1),
            ("export A=x", None, 1),
            ("[Member]\nA=1", Some("1"), 1),
            ("#old \\\nA=1", Some("1"), 1),
        ] {
            let read = read(text);
            let found = (read.env.get("A").map(String::as_str), read.warnings.len());
            assert_eq!(found, (value, warnings), "{text:?}");
        }
    }

    #[test]
    fn debians_flags_lose_their_quotes_and_a_unit_is_refused() {
        let flags = read("DAEMON_ARGS=\"--snapshot-count '5000' --name='a b'\"").flags;
        assert_eq!(flags, ["--snapshot-count", "5000", "--name=a b"]);
        let unit = add("[Service]\nEnvironment=A=1", &mut Invocation::default());
        assert!(unit.unwrap_err().reason.starts_with("line 2 "));
    }
}
