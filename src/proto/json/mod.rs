//! Converts client API messages to and from JSON, using the same protobuf mapping as etcd's
//! gateway: field names as in the .proto files, 64-bit integers as strings, bytes as base64, and
//! defaults omitted.
//!
//! Messages are written directly to a buffer and read directly from one, with no intermediate
//! representation. The generated impls (`src/proto-generator/json.rs`) write through [`Object`] and
//! read through [`Input`]. [`Scanner`] finds the end of a value in input that arrives in chunks.
//!
//! As in etcd's gateway, `null` means that a field is absent, and unknown fields and unknown enum
//! names are skipped. Unknown enum numbers are preserved in both directions.

mod read;
mod scan;
mod write;

pub use read::{Input, MESSAGES_MAX};
pub use scan::Scanner;
pub use write::Object;

/// A message with a JSON form.
pub trait Json: Default {
    /// Writes the fields that are set.
    fn fields(&self, out: &mut Object<'_>);

    /// Reads the value of the field `name`. Returns false if there is no such field. `seen` has a
    /// bit set for each field already read from this object.
    fn field(&mut self, name: &str, seen: &mut u64, input: &mut Input<'_>) -> Result<bool, Error>;

    /// Reads a JSON object into this message.
    ///
    /// # Errors
    /// If the object is invalid. The error includes the position.
    fn read(&mut self, input: &mut Input<'_>) -> Result<(), Error> {
        input.object(self)
    }
}

/// Why JSON input cannot be decoded as a message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Error {
    text: String,
    /// Whether the text has yet to get the position of the field's name.
    needs_place: bool,
}

impl Error {
    fn new(text: String) -> Self {
        Error { text, needs_place: false }
    }

    fn placeless(text: String) -> Self {
        Error { text, needs_place: true }
    }
}

impl std::fmt::Display for Error {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.text)
    }
}

impl std::error::Error for Error {}

/// Appends the JSON encoding of `message` to `out`.
///
/// # Errors
/// If the message contains a `KeyValue` that cannot be decoded. The contents of `out` are then
/// unusable.
pub fn encode<T: Json>(message: &T, out: &mut Vec<u8>) -> Result<(), prost::DecodeError> {
    let mut damage = None;
    Object::write(out, &mut damage, message);
    damage.map_or(Ok(()), Err)
}

/// Decodes a message from a single JSON value, which may be surrounded by white space.
///
/// # Errors
/// If the input is invalid. The error includes the position.
pub fn decode<T: Json>(text: &[u8]) -> Result<T, Error> {
    let mut scanner = Scanner::default();
    let end = match scanner.feed(text)? {
        Some(end) => end,
        None => scanner.finish().map(|()| text.len())?,
    };
    decode_scanned(&text[..end])
}

/// Like [`decode`], for input that a [`Scanner`] has already validated as a single value.
///
/// # Errors
/// If the input is invalid. The error includes the position.
pub fn decode_scanned<T: Json>(text: &[u8]) -> Result<T, Error> {
    let mut message = T::default();
    message.read(&mut Input::new(text)?)?;
    Ok(message)
}

mod generated {
    use super::{Error, Input, Json, Object};

    include!("../generated/json.rs");
}

#[cfg(test)]
mod random_tests;
#[cfg(test)]
mod tests;
