//! End-to-end tests of TLS: between clients and members, between members, and in mixed clusters
//! with etcd.

mod calls;
mod certificates;
mod client;
mod cluster;
mod curl;
mod dialer;
pub mod etcdctl;
mod rotation;
mod users;
