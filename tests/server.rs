//! All tests that run members as their users do: processes, connections, clusters. They are a single program, because
//! each program of this kind links the whole server. The tests mostly wait, so many run at a time.
//!
//! CONTRIBUTING.md, "Writing a test that starts a member", says which helper to use.

// What several suites need.
#[path = "kit/apiserver.rs"]
mod apiserver;
#[path = "kit/azurite/mod.rs"]
mod azurite;
#[path = "kit/check/mod.rs"]
mod check;
#[path = "kit/ctl.rs"]
mod ctl;
#[path = "kit/deck.rs"]
mod deck;
#[path = "kit/etcd.rs"]
mod etcd;
#[path = "kit/login.rs"]
mod login;
#[path = "kit/manual.rs"]
mod manual;
#[path = "kit/page.rs"]
mod page;
#[path = "kit/peers.rs"]
mod peers;
#[path = "kit/pki.rs"]
mod pki;
#[path = "kit/ports.rs"]
mod ports;
#[path = "kit/process.rs"]
mod process;
#[path = "kit/raw.rs"]
mod raw;
#[path = "kit/record.rs"]
mod record;
#[path = "kit/rig/mod.rs"]
mod rig;
#[path = "kit/s3.rs"]
mod s3;
#[path = "kit/scenario.rs"]
mod scenario;
#[path = "kit/server.rs"]
mod server;
#[path = "kit/tmpfs.rs"]
mod tmpfs;
#[path = "kit/tools.rs"]
mod tools;

mod abuse;
mod admission;
mod audit;
mod auth;
mod backup;
mod bench;
mod bench_engines;
mod bootstrap;
mod chart;
mod client;
mod clients;
mod cluster;
mod config;
mod console;
mod crash;
#[path = "ctl/mod.rs"]
mod ctl_tests;
mod daemon;
mod differential;
mod discovery;
mod dns;
mod engines;
mod formats;
mod gateway;
mod http2;
mod inspect;
mod intermediaries;
mod kubernetes;
mod limits;
mod linearizability;
mod members;
mod metrics;
mod packages;
mod peer;
mod proxy;
mod reference;
#[path = "released/binary.rs"]
mod released;
mod repair;
mod settings;
mod spans;
mod tls;
mod tutorial;
mod utl;
mod v2;
mod wire;
