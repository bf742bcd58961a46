//! The fuzz targets: one function for each decoder of network or disk data. A target takes
//! arbitrary bytes, and panics if the decoder violates an invariant.
//!
//! No mutation gets past a checksum, so the decoders behind one would never be reached. Input for
//! such formats is therefore decoded twice: as it is, and wrapped in a valid envelope.

mod apply;
mod backup;
mod bbolt;
mod certificate;
mod chain;
mod config;
mod dns;
mod grpc;
mod head_last;
mod heap;
mod http;
mod input;
mod json;
mod kubernetes;
mod marks;
mod peer;
mod raft;
mod rows;
mod saved_index;
mod scratch;
mod snap;
mod token;
mod tools;
mod txn;
mod v2;
mod wal;

pub use apply::apply;
pub use backup::{backup_frames, backup_time};
pub use bbolt::{bbolt, bbolt_checksums, bbolt_engine, install};
pub use certificate::certificate;
pub use chain::chain;
pub use config::{config_file, config_words, limits_file};
pub use dns::dns_config;
pub use grpc::{grpc_frames, grpc_response, grpc_timeout};
pub use head_last::head_last;
pub use http::http2;
pub use json::json;
pub use kubernetes::kubernetes;
pub use marks::{
    compressed_row, fjall_journal, fjall_mark, lmdb_head, redb_pointer, row_checksums,
};
pub use peer::{peer_response, peer_snapshot, peer_stream, progress_ledger};
pub use raft::raft;
pub use rows::rows;
pub use saved_index::saved_index;
pub use snap::{snap, v2_store};
pub use token::token;
pub use tools::{command_line, ctl_line, dump, failpoint_request, metrics_page};
pub use txn::txn_outline;
pub use v2::v2_request;
pub use wal::{wal, wal_crash, wal_records};
