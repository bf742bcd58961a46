//! A client for etcd's v3 API, built directly on `h2`, with optional TLS and authentication.
//!
//! There are two interfaces, which use the same [`Method`]s and messages:
//!
//! - A [`Client`] has several endpoints. It balances its calls over them, skips an endpoint that
//!   has failed, and retries that endpoint later.
//! - A [`Connection`] has one endpoint, and a [`Channel`] for each task. Channels share no lock
//!   while calls succeed, and return responses without copying them.
//!
//! Both are created from a [`Dialer`], which holds the TLS configuration, credentials and timeouts.
//! [`v2`] has the client for the old v2 API.
//!
//! ```no_run
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! use quorate_client::{Client, Dialer, Options, methods};
//! use quorate_proto::etcdserverpb::PutRequest;
//!
//! let dialer = Dialer::new(Options::default())?;
//! let client = Client::new(dialer, vec!["127.0.0.1:2379".parse()?]);
//! let put = PutRequest { key: "k".into(), value: "v".into(), ..Default::default() };
//! let revision = client.call(methods::PUT, &put).await?.header.map(|header| header.revision);
//! # Ok(())
//! # }
//! ```

#![forbid(unsafe_code)]

mod channel;
mod client;
mod connection;
mod endpoint;
mod error;
pub mod frame;
mod login;
pub mod methods;
mod security;
mod server_error;
mod stream;
mod task;
pub mod v2;

#[cfg(test)]
mod tests;

pub use channel::{Channel, RawCall};
pub use client::{Client, ClientError, Route};
pub use connection::{Connection, Connector, Dialer, KeepAlive, Options};
pub use endpoint::{Endpoint, EndpointError};
pub use error::{CallError, ConnectError, is_unread};
pub use frame::Malformed;
pub use login::{Credentials, CredentialsError};
pub use methods::Method;
pub use quorate_net::tls::TlsError;
pub use security::Security;
pub use server_error::ServerError;
pub use stream::Stream;
pub use task::spawn;

/// A boxed future, whose code is compiled once, in this crate. An `async fn` is compiled in each
/// crate that awaits it, along with everything that it calls, which here includes hyper.
type BoxFuture<'a, T> = std::pin::Pin<Box<dyn Future<Output = T> + Send + 'a>>;
