//! Tests the MVCC store and the state machine around it, with scripts, a model, and readers that
//! race with compaction.

mod auth;
mod compaction;
mod engine_reads;
mod member;
mod model;
mod readers;
mod restore;
mod rig;
mod script;
mod twin;
