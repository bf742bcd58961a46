//! The v2 API's state against etcd's documented replies, a naive model, and a running etcd 3.4.

mod etcd;
mod form;
mod golden;
mod model;
#[path = "../../../../tests/launcher/ports.rs"]
#[allow(clippy::disallowed_types, reason = "only the core itself must not use sockets and locks")]
mod ports;
