//! Servers and clients on this machine, for tests.

use std::time::Duration;

use quorate_client::{Client, Dialer};

use super::server::{ServerOptions, Service, serve};
use crate::connection_limit::ConnectionLimit;
use crate::threads::Threads;

/// The time after which a test gives up.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(30);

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
    let dialer = Dialer::new(quorate_client::Options::default()).unwrap();
    Client::new(dialer, vec![address.parse().unwrap()])
}
