//! The output buffer, with helpers for the `simple` and `fields` formats.

use std::fmt::Display;
use std::io::Write as _;

use prost::DecodeError;
use quorate_flags::quote::{is_printable, quoted};
use quorate_proto::etcdserverpb::ResponseHeader;
use quorate_proto::{KeyValue, KeyValueBytes};

/// Bytes that are about to be printed.
#[derive(Default, Debug)]
pub struct Page {
    pub bytes: Vec<u8>,
    /// `--hex`
    pub hex: bool,
    /// Whether pairs are printed without their keys.
    pub values_only: bool,
    /// The first error from decoding a key-value pair of the reply.
    pub damage: Option<DecodeError>,
    /// Whether the output goes to a terminal. If so, keys are coloured and control characters are
    /// escaped.
    terminal: bool,
}

impl Page {
    /// Creates a page without colours or escaping, for output that a program reads.
    pub fn new(hex: bool, values_only: bool) -> Self {
        Page { hex, values_only, ..Page::default() }
    }

    /// Creates a page for standard output, which may be a terminal.
    pub fn for_stdout(hex: bool, values_only: bool) -> Self {
        Page { terminal: console::user_attended(), ..Page::new(hex, values_only) }
    }

    pub fn line(&mut self, text: impl Display) {
        self.raw(format!("{text}\n").as_bytes());
    }

    /// Appends arbitrary bytes, escaped if the output is a terminal.
    pub fn raw(&mut self, bytes: &[u8]) {
        if self.terminal {
            visible(&mut self.bytes, bytes);
        } else {
            self.bytes.extend_from_slice(bytes);
        }
    }

    fn parsed(&mut self, pair: &KeyValueBytes) -> KeyValue {
        pair.parse().unwrap_or_else(|error| {
            self.damage.get_or_insert(error);
            KeyValue::default()
        })
    }

    /// Appends a key and its value, each on its own line.
    pub fn pair(&mut self, pair: &KeyValueBytes) {
        let KeyValue { key, value, .. } = self.parsed(pair);
        if !self.values_only {
            let coloured = self.terminal && console::colors_enabled();
            if coloured {
                self.bytes.extend_from_slice(b"\x1b[36m");
            }
            self.bytes_or_hex(&key);
            if coloured {
                self.bytes.extend_from_slice(b"\x1b[0m");
            }
            self.bytes.push(b'\n');
        }
        self.bytes_or_hex(&value);
        self.bytes.push(b'\n');
    }

    fn bytes_or_hex(&mut self, bytes: &[u8]) {
        if self.hex {
            for byte in bytes {
                write!(self.bytes, "\\x{byte:02x}").expect("a Vec grows");
            }
        } else {
            self.raw(bytes);
        }
    }

    /// Appends a line in the `fields` format.
    pub fn field(&mut self, name: &str, value: impl Display) {
        self.line(format_args!("\"{name}\" : {value}"));
    }

    /// Appends a field with a cluster or member ID.
    pub fn id(&mut self, name: &str, id: u64) {
        match self.hex {
            true => self.field(name, format_args!("{id:x}")),
            false => self.field(name, id),
        }
    }

    pub fn lease(&mut self, name: &str, id: i64) {
        match self.hex {
            true => self.field(name, format_args!("{id:016x}")),
            false => self.field(name, id),
        }
    }

    pub fn header(&mut self, header: Option<&ResponseHeader>) {
        let header = header.copied().unwrap_or_default();
        self.id("ClusterID", header.cluster_id);
        self.id("MemberID", header.member_id);
        // Only key-value responses have a revision.
        if header.revision > 0 {
            self.field("Revision", header.revision);
        }
        self.field("RaftTerm", header.raft_term);
    }

    /// Appends all fields of a key-value pair, with `prefix` before each field name.
    pub fn pair_fields(&mut self, prefix: &str, pair: &KeyValueBytes) {
        let pair = self.parsed(pair);
        self.field(&format!("{prefix}Key"), quoted(&pair.key));
        self.field(&format!("{prefix}CreateRevision"), pair.create_revision);
        self.field(&format!("{prefix}ModRevision"), pair.mod_revision);
        self.field(&format!("{prefix}Version"), pair.version);
        self.field(&format!("{prefix}Value"), quoted(&pair.value));
        self.lease(&format!("{prefix}Lease"), pair.lease);
    }
}

/// Appends `bytes` with control characters escaped, except tabs and newlines, so that a value
/// cannot control the terminal.
pub(super) fn visible(to: &mut Vec<u8>, bytes: &[u8]) {
    for chunk in bytes.utf8_chunks() {
        for letter in chunk.valid().chars() {
            match letter {
                '\t' | '\n' => to.push(letter as u8),
                _ if letter.is_control() => {
                    write!(to, "\\x{:02x}", u32::from(letter)).expect("a Vec grows");
                }
                _ => write!(to, "{letter}").expect("a Vec grows"),
            }
        }
        for byte in chunk.invalid() {
            write!(to, "\\x{byte:02x}").expect("a Vec grows");
        }
    }
}

/// Returns the name of a user or a role as it is, unless it could control a terminal or forge a
/// line.
pub fn name(name: &str) -> String {
    if name.chars().all(is_printable) { name.to_owned() } else { quoted(name.as_bytes()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_name_that_is_not_plain_text_is_quoted() {
        assert_eq!(name(r#"CORP\jörg "j""#), r#"CORP\jörg "j""#);
        assert_eq!(name("a\nroot\u{1b}[2J"), r#""a\nroot\x1b[2J""#);
    }

    #[test]
    fn a_value_does_not_steer_the_terminal() {
        let mut page = Page { terminal: true, ..Page::default() };
        page.raw(b"a\tb\n\x1b[2J\xff\xc3\xa9");
        assert_eq!(page.bytes, "a\tb\n\\x1b[2J\\xffé".as_bytes());
        let mut page = Page::default();
        page.raw(b"\x1b[2J\xff");
        assert_eq!(page.bytes, b"\x1b[2J\xff");
    }
}
