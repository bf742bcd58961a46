//! etcd's messages and services as Rust types, generated from the files in `proto/` by `generator`.
//!
//! One type is written by hand: [`KeyValueBytes`] replaces `mvccpb.KeyValue` in every generated
//! message. It holds the encoded message unparsed, because the bytes stored under a revision key
//! *are* that encoding. A range response or a watch event therefore copies those bytes and never
//! decodes a value.

#![forbid(unsafe_code)]
#![allow(clippy::all, clippy::pedantic, rustdoc::all)]

#[cfg(feature = "channel")]
mod connect;
pub mod json;
mod key_value;
// Only for Quorate's own crates. The module's enums will gain variants, so they are not a stable
// API.
#[doc(hidden)]
pub mod methods;

pub use key_value::{KeyValue, KeyValueBytes};

/// With this header, `Status` first proves a write on each disk of a Quorate member.
#[doc(hidden)]
pub const PROBE_DISKS: &str = "quorate-probe-disks";
/// The beginning of the error that the response has if that fails.
#[doc(hidden)]
pub const PROBE_FAILED: &str = "the probe of the disks has failed: ";

/// Stored keys and values, watch events (`mvccpb`).
pub mod mvccpb {
    pub use crate::key_value::{KeyValue, KeyValueBytes};
    include!("generated/mvccpb.rs");
}

/// Users, roles, permissions (`authpb`).
pub mod authpb {
    include!("generated/authpb.rs");
}

/// The client API and the content of log entries (`etcdserverpb`).
pub mod etcdserverpb {
    include!("generated/etcdserverpb.rs");
}

/// Membership requests in the raft log (`membershippb`).
pub mod membershippb {
    include!("generated/membershippb.rs");
}

/// Stored leases (`leasepb`).
pub mod leasepb {
    include!("generated/leasepb.rs");
}

/// The lock service (`v3lockpb`).
pub mod v3lockpb {
    include!("generated/v3lockpb.rs");
}

/// The election service (`v3electionpb`).
pub mod v3electionpb {
    include!("generated/v3electionpb.rs");
}

/// Raft messages with etcd's numbering (`raftpb`).
pub mod raftpb {
    include!("generated/raftpb.rs");
}

/// WAL records (`walpb`).
pub mod walpb {
    include!("generated/walpb.rs");
}

/// `.snap` files (`snappb`).
pub mod snappb {
    include!("generated/snappb.rs");
}

/// Quorate's own services, for its own tools. Their messages will gain fields, so these types are
/// not stable.
#[doc(hidden)]
pub mod quoratepb {
    include!("generated/quoratepb.rs");
}

/// The gRPC health protocol (`grpc.health.v1`).
pub mod health {
    include!("generated/grpc.health.v1.rs");
}

/// The encoded `FileDescriptorSet` of all files, for server reflection.
pub const DESCRIPTORS: &[u8] = include_bytes!("generated/descriptors.bin");

/// The names of the gRPC status codes, indexed by number.
pub const CODES: [&str; 17] = [
    "OK",
    "Canceled",
    "Unknown",
    "InvalidArgument",
    "DeadlineExceeded",
    "NotFound",
    "AlreadyExists",
    "PermissionDenied",
    "ResourceExhausted",
    "FailedPrecondition",
    "Aborted",
    "OutOfRange",
    "Unimplemented",
    "Internal",
    "Unavailable",
    "DataLoss",
    "Unauthenticated",
];
