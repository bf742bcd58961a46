//! Talks to servers of etcd's v3 API: HTTP/2 frames straight from `h2`, over TCP or TLS, logged in or not.
//!
//! Two ways lead to a server, both for the same [`Method`]s and messages:
//!
//! - A [`Client`] has several endpoints. It spreads its calls over them, leaves out an endpoint that has failed, and
//!   tries it again later.
//! - A [`Connection`] has one endpoint, and a [`Channel`] for each task. Channels share no lock while calls succeed, and
//!   hand out replies without a copy.
//!
//! Both are made by a [`Dialer`], which has read the files for TLS and knows user and time limits. [`v2`] has the client
//! of the old v2 API.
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
pub use stream::Stream;
pub use task::spawn;

/// A future whose code is compiled with the function that boxes it. The code of an `async fn` is compiled in each crate
/// that awaits it, with all that it calls: here that is hyper.
type BoxFuture<'a, T> = std::pin::Pin<Box<dyn Future<Output = T> + Send + 'a>>;
