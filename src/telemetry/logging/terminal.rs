//! Reformats etcd's JSON log lines to be human-readable on a terminal.
//!
//! A line shows the time of day, the level, the message and the fields as `name=value`. The date,
//! the source location and empty fields are omitted.

use std::fmt;
use std::io;

use serde::de::{Deserialize, Deserializer, MapAccess, Visitor};
use serde_json::Value;

use super::LogLevel;
use super::{Line, Sink};

/// The ANSI escape codes for dim text and for resetting the style.
const DIM: &str = "\x1b[2m";
const PLAIN: &str = "\x1b[0m";

/// Whether to colour terminal output. Any non-empty `NO_COLOR` disables it (no-color.org).
pub fn wants_colour() -> bool {
    let has = |name: &str| std::env::var_os(name).is_some_and(|value| !value.is_empty());
    !has("NO_COLOR") && std::env::var_os("TERM").is_some_and(|term| term != "dumb")
}

/// Reformats a JSON log line to be human-readable, with a final line feed. Returns `None` if `json`
/// is not a log line.
pub fn rewrite(json: &str, coloured: bool) -> Option<String> {
    let Entry { time, level, message, fields } = serde_json::from_str(json).ok()?;
    let mut line = String::with_capacity(json.len());
    let mut styled = |style: &str, text: &str| {
        if coloured {
            line.extend([style, text, PLAIN]);
        } else {
            line.push_str(text);
        }
    };
    styled(DIM, time_of_day(&time));
    styled(style_of(&level), &format!(" {:<5} ", level.to_uppercase()));
    styled("", &visible(&message));
    for (name, value) in &fields {
        let value = shown(value);
        if !value.is_empty() {
            styled(DIM, &format!(" {}=", visible(name)));
            styled("", &value);
        }
    }
    line.push('\n');
    Some(line)
}

/// A standard stream that is a terminal.
pub(super) struct Terminal<S> {
    stream: S,
    coloured: bool,
}

impl<S: Sink> Terminal<S> {
    /// Wraps `stream`, and writes `greeting` to it.
    pub(super) fn greeting(stream: S, greeting: &str) -> Self {
        // An error is ignored, because the first log line will fail too, and the logger reports
        // that.
        let _ = stream.write(&Line { text: greeting, level: LogLevel::Info, file: "" });
        Terminal { stream, coloured: wants_colour() }
    }
}

impl<S: Sink> Sink for Terminal<S> {
    fn write(&self, line: &Line<'_>) -> io::Result<()> {
        match rewrite(line.text, self.coloured) {
            Some(text) => self.stream.write(&Line { text: &text, ..*line }),
            None => self.stream.write(line),
        }
    }
}

/// A parsed JSON log line.
struct Entry {
    time: String,
    level: String,
    message: String,
    /// The remaining fields, in their original order.
    fields: Vec<(String, Value)>,
}

impl<'de> Deserialize<'de> for Entry {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        struct Reader;

        impl<'de> Visitor<'de> for Reader {
            type Value = Entry;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a log line")
            }

            fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Entry, A::Error> {
                let (mut time, mut level, mut message) = (None, None, None);
                let mut fields = Vec::new();
                while let Some((name, value)) = map.next_entry::<String, Value>()? {
                    // A field may reuse the name of a header key such as `level`, so only the first
                    // occurrence counts as the header.
                    match (&*name, value) {
                        ("ts", Value::String(text)) if time.is_none() => time = Some(text),
                        ("level", Value::String(text)) if level.is_none() => level = Some(text),
                        ("msg", Value::String(text)) if message.is_none() => message = Some(text),
                        ("caller" | "logger", _) if message.is_none() => {}
                        (_, value) => fields.push((name, value)),
                    }
                }
                let missing = serde::de::Error::missing_field;
                Ok(Entry {
                    time: time.ok_or_else(|| missing("ts"))?,
                    level: level.ok_or_else(|| missing("level"))?,
                    message: message.ok_or_else(|| missing("msg"))?,
                    fields,
                })
            }
        }

        from.deserialize_map(Reader)
    }
}

/// `21:56:35.682` from `2026-12-20T21:56:35.682150+0100`.
fn time_of_day(time: &str) -> &str {
    let clock = time.split_once('T').map_or(time, |(_, clock)| clock);
    clock.get(.."00:00:00.000".len()).unwrap_or(clock)
}

fn style_of(level: &str) -> &'static str {
    match level {
        "debug" => "\x1b[34m",
        "info" => "\x1b[32m",
        "warn" => "\x1b[33m",
        _ => "\x1b[1;31m",
    }
}

/// The value of a field, as it would be written on a command line.
fn shown(value: &Value) -> String {
    match value {
        Value::String(text) if text.contains([' ', '"']) => {
            format!("\"{}\"", visible(text).replace('"', "\\\""))
        }
        Value::String(text) => visible(text),
        Value::Array(items) => items.iter().map(shown).collect::<Vec<_>>().join(","),
        other => other.to_string(),
    }
}

/// Escapes the control characters in `text`, which could move the cursor, change colours or end the
/// line.
fn visible(text: &str) -> String {
    let mut visible = String::with_capacity(text.len());
    for c in text.chars() {
        if c.is_control() {
            visible.extend(c.escape_default());
        } else {
            visible.push(c);
        }
    }
    visible
}

#[cfg(test)]
mod tests {
    use super::*;

    const LINE: &str = concat!(
        r#"{"level":"info","ts":"2026-12-20T21:56:35.682150+0100","logger":"raft","#,
        r#""caller":"daemon/serve.rs:101","msg":"ready","took":"7ms","urls":["http://a:1","http://b:2"],"#,
        r#""count":7,"pre-vote":true,"none":[],"empty":"","error":"no \"a\" found","level":"field"}"#,
        "\n"
    );

    #[test]
    fn a_line_has_time_level_message_and_fields() {
        assert_eq!(
            rewrite(LINE, false).expect("it is a log line"),
            "21:56:35.682 INFO  ready took=7ms urls=http://a:1,http://b:2 count=7 pre-vote=true \
             error=\"no \\\"a\\\" found\" level=field\n"
        );
    }

    #[test]
    fn colours_change_nothing_else() {
        let coloured = rewrite(LINE, true).expect("it is a log line");
        assert!(coloured.contains("\x1b[32m INFO  \x1b[0m"), "{coloured:?}");
        let codes = coloured.split('\x1b').skip(1).map(|rest| rest.split_once('m'));
        let text: String = codes.map(|code| code.expect("each code ends").1).collect();
        assert_eq!(Some(text), rewrite(LINE, false));
    }

    #[test]
    fn texts_of_others_cannot_steer_the_terminal() {
        let line = r#"{"level":"warn","ts":"T1","msg":"a\u001b[2Jb","c\n":"\u009b5m\r"}"#;
        let shown = rewrite(line, false).expect("it is a log line");
        assert_eq!(shown, "1 WARN  a\\u{1b}[2Jb c\\n=\\u{9b}5m\\r\n");
    }

    #[test]
    fn other_lines_stay_as_they_are() {
        for line in ["", "plain", "{}", "7", r#"{"level":"info","msg":"no time"}"#, "{\"level\":1"]
        {
            assert_eq!(rewrite(line, false), None, "{line}");
        }
    }
}
