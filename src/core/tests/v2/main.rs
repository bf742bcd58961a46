//! The v2 API's state against etcd's documented replies, a naive model, and a running etcd 3.4.

mod etcd;
mod form;
mod golden;
mod model;
