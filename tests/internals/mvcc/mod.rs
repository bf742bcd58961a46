//! The multi-version store and the state machine around it: scripts, a model, and readers that race with compaction.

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
