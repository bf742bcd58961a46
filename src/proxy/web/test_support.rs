//! Servers and clients on this machine, for tests.

pub(crate) use launcher::TIMEOUT;
use quorate_client::{Client, Dialer, Options};

use super::server::{ServerOptions, Service, serve};
use crate::connection_limit::ConnectionLimit;
use crate::threads::Threads;

/// Starts a server on a free port, and returns its address.
pub(crate) async fn start(threads: &Threads, service: impl Service) -> String {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    tokio::spawn(serve(
        listener,
        threads.clone(),
        ServerOptions::default(),
        ConnectionLimit::of(1000),
        service,
    ));
    address
}

pub(crate) fn client(address: &str) -> Client {
    let dialer = Dialer::new(Options { dial_timeout: TIMEOUT, ..Options::default() }).unwrap();
    Client::new(dialer, vec![address.parse().unwrap()])
}
