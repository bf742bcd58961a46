//! A client for etcd's v2 API: JSON over HTTP/1.1, with or without TLS.
//!
//! A [`Client`] sends any [`Request`] to a cluster, for example to manage members, users and roles,
//! or to read statistics. [`Keys`] builds on the client to read, write and watch keys.
//!
//! ```no_run
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! use quorate_client::v2::{Client, Keys, Options, Write};
//!
//! let client = Client::new(&Options::default(), vec!["127.0.0.1:2379".parse()?])?;
//! let keys = Keys::new(client);
//! keys.write("/greeting", &Write { value: "hello".into(), ..Write::default() }).await?;
//! let next = keys.watch("/greeting", false, 0).next().await?;
//! # Ok(())
//! # }
//! ```

mod client;
mod error;
mod exchange;
mod keys;
mod proxy;
mod request;

#[cfg(test)]
mod tests;

pub use client::Client;
pub use error::{Error, Failure, KeyError};
pub use exchange::{Options, Reply, SentRequest};
pub use keys::{Delete, Exists, Keys, Node, Response, Watcher, Write};
pub use proxy::{Proxy, ProxyError};
pub use request::Request;
