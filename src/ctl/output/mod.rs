//! Prints responses in the formats of `--write-out`. docs/internals/etcd/cli.md specifies the
//! formats.

mod json;
mod messages;
mod page;
mod table;

use std::io::{self, IsTerminal, Write};
use std::sync::LazyLock;

pub use json::{Members, Object, base64, list, string};
pub use messages::Acknowledgement;
pub use page::{Page, name};
pub use quorate_flags::quote::{is_printable, quoted};
pub use quorate_flags::table::drawn;
pub use table::Table;

use crate::failure::{Exit, Failure};

/// A value of `--write-out`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Format {
    Simple,
    Json,
    Fields,
    Protobuf,
    Table,
}

/// All formats by their names.
pub const FORMATS: [(&str, Format); 5] = [
    ("fields", Format::Fields),
    ("json", Format::Json),
    ("protobuf", Format::Protobuf),
    ("simple", Format::Simple),
    ("table", Format::Table),
];

impl Format {
    /// Looks up a format by name.
    ///
    /// # Errors
    /// If there is no such format.
    pub fn named(name: &str) -> Result<Format, Failure> {
        let found = FORMATS.iter().find(|(known, _)| *known == name);
        let names = FORMATS.map(|(name, _)| name).join(", ");
        found.map(|(_, format)| *format).ok_or_else(|| {
            Failure::new(Exit::Unsupported, "unsupported output format")
                .hint(format!("--write-out has the values {names}, not {name:?}"))
        })
    }

    fn name(self) -> &'static str {
        FORMATS.iter().find(|(_, format)| *format == self).map_or("", |(name, _)| name)
    }
}

/// The reply cannot be shown in this format.
pub struct Unsupported;

/// A reply that can be printed.
pub trait Reply {
    fn simple(&self, page: &mut Page);

    /// Appends a JSON value.
    fn json(&self, page: &mut Page);

    fn fields(&self, _: &mut Page) -> Result<(), Unsupported> {
        Err(Unsupported)
    }

    fn table(&self) -> Result<Table, Unsupported> {
        Err(Unsupported)
    }

    fn protobuf(&self) -> Result<Vec<u8>, Unsupported> {
        Err(Unsupported)
    }
}

/// A reply without data. Its simple form is a sentence that confirms the command.
pub struct Confirmation<M> {
    message: Vec<u8>,
    reply: M,
}

impl<M: Acknowledgement> Confirmation<M> {
    pub fn new(message: impl Into<Vec<u8>>, reply: M) -> Self {
        Confirmation { message: message.into(), reply }
    }
}

impl<M: Acknowledgement> Reply for Confirmation<M> {
    fn simple(&self, page: &mut Page) {
        page.raw(&self.message);
        page.line("");
    }

    fn json(&self, page: &mut Page) {
        Object::of(page, &self.reply);
    }

    fn fields(&self, page: &mut Page) -> Result<(), Unsupported> {
        page.header(self.reply.header());
        Ok(())
    }

    fn protobuf(&self) -> Result<Vec<u8>, Unsupported> {
        Ok(self.reply.encode_to_vec())
    }
}

/// Implements `Reply::json` and `Reply::protobuf` for a protobuf message.
macro_rules! as_message {
    () => {
        fn json(&self, page: &mut $crate::output::Page) {
            $crate::output::Object::of(page, self);
        }

        fn protobuf(&self) -> Result<Vec<u8>, $crate::output::Unsupported> {
            Ok(prost::Message::encode_to_vec(self))
        }
    };
}
pub(crate) use as_message;

/// Prints replies in the format that the flags select.
#[derive(Clone, Copy, Debug)]
pub struct Printer {
    pub format: Format,
    /// `--hex`
    pub hex: bool,
    /// `--print-value-only`
    pub values_only: bool,
}

impl Printer {
    pub fn new(format: Format, hex: bool) -> Self {
        Printer { format, hex, values_only: false }
    }

    /// Renders a reply to bytes.
    ///
    /// # Errors
    /// If the reply does not support the format, or contains a key-value pair that cannot be
    /// decoded.
    pub fn render(&self, reply: &dyn Reply, page: Page) -> Result<Vec<u8>, Failure> {
        let mut page = page;
        let done = match self.format {
            Format::Simple => {
                reply.simple(&mut page);
                Ok(())
            }
            Format::Json => {
                reply.json(&mut page);
                page.bytes.push(b'\n');
                Ok(())
            }
            Format::Fields => reply.fields(&mut page),
            Format::Protobuf => reply.protobuf().map(|message| page.bytes = message),
            Format::Table => reply.table().map(|table| table.write(&mut page.bytes)),
        };
        if done.is_err() {
            let name = self.format.name();
            let message = format!("{name} not supported as output format");
            return Err(Failure::new(Exit::Unsupported, message));
        }
        if let Some(damage) = page.damage {
            return Err(Failure::malformed(damage));
        }
        Ok(page.bytes)
    }

    /// Prints a reply.
    ///
    /// # Errors
    /// As [`Printer::render`], or if standard output cannot be written.
    pub fn show(&self, reply: &dyn Reply) -> Result<(), Failure> {
        let page = Page::for_stdout(self.hex, self.values_only);
        let text = self.render(reply, page)?;
        if self.is_simple() { print_coloured(&text) } else { print(&text) }
    }

    pub fn is_simple(&self) -> bool {
        self.format == Format::Simple
    }
}

/// Writes to a stream and flushes it. A terminal gets control characters as `\xHH`, except tabs and
/// newlines, because most texts have parts that users or servers have chosen.
///
/// # Errors
/// If the stream cannot be written.
pub fn write_text(mut stream: impl Write + IsTerminal, bytes: &[u8]) -> io::Result<()> {
    if stream.is_terminal() {
        let mut text = Vec::with_capacity(bytes.len());
        page::visible(&mut text, bytes);
        stream.write_all(&text)?;
    } else {
        stream.write_all(bytes)?;
    }
    stream.flush()
}

/// Writes to standard output, as [`write_text`] does.
pub fn print(bytes: &[u8]) -> Result<(), Failure> {
    Ok(write_text(io::stdout().lock(), bytes)?)
}

/// Writes to standard output without escaping. The caller has escaped all but its own colours.
pub fn print_coloured(bytes: &[u8]) -> Result<(), Failure> {
    let mut out = io::stdout().lock();
    out.write_all(bytes)?;
    Ok(out.flush()?)
}

/// Returns a name or a key for a list on standard output. At a terminal, it is quoted if it could
/// forge a line.
pub fn listed(text: &str) -> String {
    static IS_TERMINAL: LazyLock<bool> = LazyLock::new(|| io::stdout().is_terminal());
    if *IS_TERMINAL { name(text) } else { text.to_owned() }
}

/// Returns `bytes` in double quotes, within which neither a shell nor systemd expands anything. For
/// plain text, that is Go's quoting.
pub fn quoted_for_shell(bytes: &[u8]) -> String {
    // An interactive shell expands `!` from its history, and keeps a backslash before it.
    quoted(bytes).replace('$', r"\$").replace('`', r"\`").replace('!', r#""'!'""#)
}

/// Writes a line to standard output.
pub fn line(text: impl std::fmt::Display) -> Result<(), Failure> {
    print(format!("{text}\n").as_bytes())
}

/// Writes a line to standard error. A failure is ignored, because there is no place left to report
/// it.
pub fn tell(text: impl std::fmt::Display) {
    let _unheard = write_text(io::stderr().lock(), format!("{text}\n").as_bytes());
}
