//! Formats an event as a log line, with its fields as JSON.

use std::fmt::{self, Write as _};
use std::time::SystemTime;

use tracing::field::{Field, Visit};

use super::error_chain::with_causes;
use super::timestamp::Stamp;
use super::{LogFormat, LogLevel};

/// The metadata at the start of a log line.
pub(super) struct Head<'a> {
    pub(super) time: SystemTime,
    pub(super) level: LogLevel,
    /// The name of the logger, if it has one.
    pub(super) logger: Option<&'a str>,
    /// The source location: the file as `directory/name`, and the line number.
    pub(super) caller: (&'a str, u32),
}

/// Collects the message and the fields of an event, and formats them as a line.
#[derive(Default)]
pub(super) struct Buffers {
    line: String,
    pub(super) message: String,
    /// All fields, each as `,"name":value`.
    fields: String,
}

impl Buffers {
    /// Clears the buffers for the next event.
    pub(super) fn clear(&mut self) {
        /// The maximum capacity that a cleared buffer keeps, so that one long line does not tie up
        /// memory.
        const KEPT_BYTES_MAX: usize = 64 * 1024;
        for buffer in [&mut self.line, &mut self.message, &mut self.fields] {
            buffer.clear();
            if buffer.capacity() > KEPT_BYTES_MAX {
                buffer.shrink_to(KEPT_BYTES_MAX);
            }
        }
    }

    /// Formats the line, including its final line feed.
    pub(super) fn compose(&mut self, format: LogFormat, head: &Head<'_>) -> &str {
        let Buffers { line, message, fields } = self;
        let Head { time, level, logger, caller: (file, row) } = *head;
        // Writing into a string cannot fail.
        let _ = match format {
            LogFormat::Json => {
                let _ = write!(line, "{{\"level\":\"{level}\",\"ts\":\"{}\"", Stamp(time));
                if let Some(logger) = logger {
                    line.push_str(",\"logger\":");
                    quote(line, logger);
                }
                line.push_str(",\"caller\":");
                quote(line, format_args!("{file}:{row}"));
                line.push_str(",\"msg\":");
                quote(line, message.as_str());
                writeln!(line, "{fields}}}")
            }
            LogFormat::Console => {
                let _ = write!(line, "{}\t{level}", Stamp(time));
                if let Some(logger) = logger {
                    let _ = write!(line, "\t{logger}");
                }
                let _ = write!(line, "\t{file}:{row}\t{message}");
                match fields.strip_prefix(',') {
                    Some(fields) => writeln!(line, "\t{{{fields}}}"),
                    None => writeln!(line),
                }
            }
        };
        line
    }

    /// Writes a field's name, and returns the buffer to append its value to.
    fn name(&mut self, field: &Field) -> &mut String {
        self.fields.push(',');
        quote(&mut self.fields, field.name());
        self.fields.push(':');
        &mut self.fields
    }
}

impl Visit for Buffers {
    fn record_i64(&mut self, field: &Field, value: i64) {
        let _ = write!(self.name(field), "{value}");
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        let _ = write!(self.name(field), "{value}");
    }

    fn record_i128(&mut self, field: &Field, value: i128) {
        let _ = write!(self.name(field), "{value}");
    }

    fn record_u128(&mut self, field: &Field, value: u128) {
        let _ = write!(self.name(field), "{value}");
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        let _ = write!(self.name(field), "{value}");
    }

    fn record_f64(&mut self, field: &Field, value: f64) {
        let fields = self.name(field);
        // JSON cannot represent NaN or infinity, so they are written as strings, as in zap.
        let _ = match value {
            _ if value.is_nan() => write!(fields, "\"NaN\""),
            f64::INFINITY => write!(fields, "\"+Inf\""),
            f64::NEG_INFINITY => write!(fields, "\"-Inf\""),
            _ => write!(fields, "{value}"),
        };
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        if field.name() == "message" {
            self.message.push_str(value);
        } else {
            quote(self.name(field), value);
        }
    }

    fn record_error(&mut self, field: &Field, value: &(dyn std::error::Error + 'static)) {
        let fields = self.name(field);
        if let Some(List(array)) = value.downcast_ref() {
            fields.push_str(array);
            return;
        }
        quote(fields, with_causes(value));
    }

    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        if field.name() == "message" {
            let _ = write!(self.message, "{value:?}");
        } else {
            quote(self.name(field), format_args!("{value:?}"));
        }
    }
}

/// Builds an array of strings to use as a field value:
/// `info!("urls" = list(&urls).value(), "message")`.
pub fn list<T: fmt::Display>(items: impl IntoIterator<Item = T>) -> List {
    let mut array = String::from("[");
    for item in items {
        if array.len() > 1 {
            array.push(',');
        }
        quote(&mut array, item);
    }
    array.push(']');
    List(array)
}

/// A JSON array, made by [`list`].
///
/// The array is passed through tracing as an error, because errors are the only values that a
/// subscriber can downcast.
#[derive(Debug)]
pub struct List(String);

impl List {
    /// Returns the list in the form that tracing accepts as a field value.
    pub fn value(&self) -> &(dyn std::error::Error + 'static) {
        self
    }
}

impl fmt::Display for List {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for List {}

/// Writes `text` as a JSON string.
fn quote(to: &mut String, text: impl fmt::Display) {
    struct Escaped<'a>(&'a mut String);

    impl fmt::Write for Escaped<'_> {
        fn write_str(&mut self, text: &str) -> fmt::Result {
            let mut plain = 0;
            for (at, byte) in text.bytes().enumerate() {
                if byte >= b' ' && byte != b'"' && byte != b'\\' {
                    continue;
                }
                self.0.push_str(&text[plain..at]);
                plain = at + 1;
                match byte {
                    b'"' => self.0.push_str("\\\""),
                    b'\\' => self.0.push_str("\\\\"),
                    b'\n' => self.0.push_str("\\n"),
                    b'\r' => self.0.push_str("\\r"),
                    b'\t' => self.0.push_str("\\t"),
                    _ => write!(self.0, "\\u{byte:04x}")?,
                }
            }
            self.0.push_str(&text[plain..]);
            Ok(())
        }
    }

    to.push('"');
    let _ = write!(Escaped(to), "{text}"); // Writing to a string cannot fail.
    to.push('"');
}
