//! Helpers that several suites share. CONTRIBUTING.md, "Writing a test that starts a member", says
//! which one to use.

pub mod apiserver;
pub mod azurite;
pub mod browser;
pub mod check;
pub mod ctl;
pub mod deadlines;
pub mod deck;
pub mod etcd;
pub mod login;
pub mod manual;
pub mod page;
pub mod peers;
pub mod process;
pub mod raw;
pub mod record;
pub mod rig;
pub mod s3;
pub mod scenario;
pub mod server;
pub mod tmpfs;
pub mod tools;

pub use launcher::{Process, member_flags, ports, sole_member_flags};
