//! Tests the v2 store against etcd's documented responses, a naive model, and a running etcd 3.4.

mod etcd;
mod form;
mod golden;
mod model;
