//! The v2 API as its users meet it: beside etcd 3.4, by their own clients, over their own data directories.

mod clients;
mod cluster;
mod connections;
mod directory;
mod downgrade;
mod lockstep;
pub(crate) mod member;
mod mixed;
mod watches;
