//! Replaces the `protobuf` crate, from which the `raft` crate needs only a trait and an error type.
//!
//! Version 2 of the real crate is unmaintained (RUSTSEC-2024-0437), and Quorate never uses its
//! codec. The replacement is optional: a build without the workspace's `[patch]` section uses the
//! real crate.

#![forbid(unsafe_code)]

/// Why a message cannot be encoded or decoded.
pub type ProtobufError = prost::DecodeError;

/// The methods that `raft` calls to get the size of a message, and to encode and decode conf
/// changes.
pub trait Message: prost::Message + Default {
    /// The length of the encoded message in bytes.
    fn compute_size(&self) -> u32 {
        u32::try_from(self.encoded_len()).unwrap_or(u32::MAX)
    }

    /// The encoded message.
    ///
    /// # Errors
    /// Never fails. The `Result` matches the real crate's signature.
    fn write_to_bytes(&self) -> Result<Vec<u8>, ProtobufError> {
        Ok(self.encode_to_vec())
    }

    /// Decodes `bytes` and merges the fields into this message.
    ///
    /// # Errors
    /// If `bytes` do not encode a message of this type.
    fn merge_from_bytes(&mut self, bytes: &[u8]) -> Result<(), ProtobufError> {
        self.merge(bytes)
    }

    /// Decodes a message from `bytes`.
    ///
    /// # Errors
    /// If `bytes` do not encode a message of this type.
    fn parse_from_bytes(bytes: &[u8]) -> Result<Self, ProtobufError> {
        Self::decode(bytes)
    }
}

impl<M: prost::Message + Default> Message for M {}

/// A protobuf enum.
pub trait ProtobufEnum: Sized {
    /// Returns the variant with the given number, if there is one.
    fn from_i32(number: i32) -> Option<Self>;
}
