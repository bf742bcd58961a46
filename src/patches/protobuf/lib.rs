//! Stands in for the crate `protobuf`, of which the `raft` crate uses a trait and an error.
//!
//! The real crate is abandoned in version 2 (RUSTSEC-2024-0437), and Quorate never uses its codec.
//! Both crates work: a build without the `[patch]` section of the workspace uses the real crate.

#![forbid(unsafe_code)]

/// Why a message cannot be encoded or decoded.
pub type ProtobufError = prost::DecodeError;

/// The methods that `raft` calls on its messages: their size, and the bytes of a conf change.
pub trait Message: prost::Message + Default {
    /// The length of the encoded message in bytes.
    fn compute_size(&self) -> u32 {
        u32::try_from(self.encoded_len()).unwrap_or(u32::MAX)
    }

    /// The encoded message.
    ///
    /// # Errors
    /// Never fails. The real crate's signature has an error.
    fn write_to_bytes(&self) -> Result<Vec<u8>, ProtobufError> {
        Ok(self.encode_to_vec())
    }

    /// Reads the fields in `bytes` over those of this message.
    ///
    /// # Errors
    /// If `bytes` do not encode a message of this type.
    fn merge_from_bytes(&mut self, bytes: &[u8]) -> Result<(), ProtobufError> {
        self.merge(bytes)
    }

    /// The message that `bytes` encodes.
    ///
    /// # Errors
    /// If `bytes` is no such message.
    fn parse_from_bytes(bytes: &[u8]) -> Result<Self, ProtobufError> {
        Self::decode(bytes)
    }
}

impl<M: prost::Message + Default> Message for M {}

/// An enumeration whose values have numbers.
pub trait ProtobufEnum: Sized {
    /// The value of number `number`, if there is one.
    fn from_i32(number: i32) -> Option<Self>;
}
