//! TLS between real programs: members and their clients, members and each other, and etcd among them.

mod calls;
mod certificates;
mod client;
mod cluster;
mod curl;
mod dialer;
pub mod etcdctl;
mod rotation;
mod users;
