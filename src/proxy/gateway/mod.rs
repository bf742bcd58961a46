//! `gateway start`: forwards TCP connections to members without inspecting the bytes.

mod balance;
mod relay;

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_client::spawn;
use quorate_flags::address;
use quorate_flags::value::{duration, or_default};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{sleep, timeout};

use self::balance::Balancer;
use self::relay::relay;
use crate::connection_limit::ConnectionLimit;
use crate::discovery::{self, Record, Srv, SrvError};
use crate::sockets::{self, split};
use crate::threads::{Threads, allow_many_files};

/// A server that does not accept a connection within this time is marked inactive.
const DIAL_TIMEOUT: Duration = Duration::from_secs(5);

/// The options of the command line.
#[derive(clap::Args, Clone, Debug)]
pub struct Options {
    /// Address to listen on
    #[arg(long, value_name = "HOST:PORT", default_value = "127.0.0.1:23790")]
    pub listen_addr: String,
    /// Addresses of the members
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',', default_value = "127.0.0.1:2379")]
    pub endpoints: Vec<String>,
    #[command(flatten)]
    pub srv: Srv,
    /// No effect: clients check the certificates of members themselves
    #[arg(long, value_name = "FILE", default_value = "", hide_default_value = true)]
    pub trusted_ca_file: String,
    /// Interval between retries of unreachable members; 0 means 5m
    #[arg(long, value_name = "TIME", default_value = "1m", value_parser = duration)]
    pub retry_delay: Duration,
}

/// Why the gateway failed to start. The messages match etcd's.
#[derive(thiserror::Error, Debug)]
pub enum GatewayError {
    #[error(transparent)]
    Srv(#[from] SrvError),
    #[error("error parsing endpoint {0:?}: want host:port")]
    Endpoint(String),
    #[error("no endpoints found")]
    NoEndpoint,
    #[error("failed to validate listen address: {0}")]
    Listen(String),
    #[error("failed to resolve listen host: {0}")]
    ListenHost(String),
    #[error("failed to resolve endpoint host: {0}")]
    EndpointHost(String),
    #[error(
        "SRV or endpoint ({record}->{found}) should not resolve to the gateway listen addr ({listen})"
    )]
    Loop { record: Record, found: SocketAddr, listen: String },
    #[error("listen tcp {address}: {source}")]
    Bind { address: String, source: io::Error },
    #[error("cannot start a thread: {0}")]
    Thread(#[from] io::Error),
}

impl Options {
    /// Runs the gateway until its process ends. Calls `ready` when it accepts connections.
    pub async fn run(&self, ready: fn()) -> Result<Infallible, GatewayError> {
        let (listener, records) = self.prepare().await?;
        let threads = Threads::start()?;
        let connection_limit = ConnectionLimit::new(allow_many_files(), 2, 0);
        let gateway = Gateway::new(records, or_default(self.retry_delay, Duration::from_secs(300)));
        ready();
        gateway.serve(listener, threads, connection_limit).await
    }

    /// Finds the servers, and binds the address.
    async fn prepare(&self) -> Result<(TcpListener, Vec<Record>), GatewayError> {
        let mut records = discovery::find(&self.srv).await?;
        if records.is_empty() {
            let warn = |error: GatewayError| tracing::warn!(%error, "ignoring an invalid endpoint");
            records = address::endpoints(&self.endpoints, parse, warn)?;
        }
        if records.is_empty() {
            return Err(GatewayError::NoEndpoint);
        }
        let (host, port) = split(&self.listen_addr)
            .ok_or_else(|| GatewayError::Listen(self.listen_addr.clone()))?;
        let own: Vec<SocketAddr> = sockets::resolve(&host, port)
            .await
            .map_err(|_| GatewayError::ListenHost(host.clone()))?;
        for record in &records {
            let found = quorate_net::dns::lookup(&record.host, record.port).await;
            let found = found.map_err(|_| GatewayError::EndpointHost(record.host.clone()))?;
            let same = |found: &SocketAddr| own.iter().any(|own| is_reached_by(own, found));
            if let Some(found) = found.into_iter().find(same) {
                let listen = self.listen_addr.clone();
                return Err(GatewayError::Loop { record: record.clone(), found, listen });
            }
        }
        let listener = sockets::listen(&own)
            .map_err(|source| GatewayError::Bind { address: self.listen_addr.clone(), source })?;
        Ok((listener, records))
    }
}

/// Returns whether a connection to `dialled` would reach a listener on `own`, judging by the
/// addresses alone.
fn is_reached_by(own: &SocketAddr, dialled: &SocketAddr) -> bool {
    own.port() != 0
        && own.port() == dialled.port()
        && (own.ip() == dialled.ip() || own.ip().is_unspecified() && dialled.ip().is_loopback())
}

/// Parses an endpoint, ignoring any scheme.
fn parse(text: &str) -> Result<Record, GatewayError> {
    let (_, bare) = address::target(text);
    let bare = bare.split('/').next().unwrap_or_default();
    match split(bare) {
        Some((host, port)) if !host.is_empty() && port != 0 => {
            Ok(Record { scheme: "", host, port, priority: 0, weight: 0 })
        }
        _ => Err(GatewayError::Endpoint(text.to_owned())),
    }
}

/// Forwards connections; a handle that is cheap to clone.
#[derive(Clone)]
struct Gateway {
    balance: Arc<Mutex<Balancer>>,
    retry_delay: Duration,
}

impl Gateway {
    fn new(records: Vec<Record>, retry_delay: Duration) -> Self {
        let endpoints: Vec<String> = records.iter().map(Record::to_string).collect();
        tracing::info!(endpoints = endpoints.join(","), "ready to proxy client requests");
        Gateway { balance: Arc::new(Mutex::new(Balancer::new(records))), retry_delay }
    }

    /// Accepts connections for ever.
    async fn serve(
        self,
        listener: TcpListener,
        threads: Threads,
        connection_limit: ConnectionLimit,
    ) -> Infallible {
        spawn(self.clone().reactivate());
        loop {
            let place = connection_limit.place().await;
            let client = sockets::accept(&listener).await;
            let gateway = self.clone();
            let (_, thread) = threads.next();
            thread.spawn(async move {
                let _place = place;
                let Ok(client) = TcpStream::from_std(client) else { return };
                if let Some(server) = gateway.connect().await {
                    // The error can be ignored, because `relay` has passed it on to both sides.
                    let _ = relay(client, server).await;
                }
            });
        }
    }

    /// Connects to a server. If no active server is left, tries the inactive ones, which may have
    /// recovered.
    async fn connect(&self) -> Option<TcpStream> {
        loop {
            let Some(server) = self.balance.lock().pick(|below| fastrand::u32(..below)) else {
                break;
            };
            if let Ok(stream) = self.dial(server).await {
                return Some(stream);
            }
        }
        let inactive = self.balance.lock().inactive();
        for server in inactive {
            if let Ok(stream) = self.dial(server).await {
                return Some(stream);
            }
        }
        None
    }

    /// Dials a server, and marks it active or inactive by the result.
    async fn dial(&self, server: usize) -> io::Result<TcpStream> {
        let record = self.balance.lock().record(server).clone();
        let dialled =
            timeout(DIAL_TIMEOUT, quorate_net::happy_eyeballs::connect(&record.host, record.port));
        let dialled = dialled.await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
        let is_news = self.balance.lock().set_active(server, dialled.is_ok());
        match &dialled {
            Ok(stream) => {
                sockets::prepare_dialled(stream);
                if is_news {
                    tracing::info!(address = %record, "activated");
                }
            }
            Err(error) if is_news => {
                tracing::warn!(address = %record, interval = ?self.retry_delay, %error, "deactivated endpoint");
            }
            Err(_) => {}
        }
        dialled
    }

    /// Periodically retries the inactive servers.
    async fn reactivate(self) {
        loop {
            sleep(self.retry_delay).await;
            let inactive = self.balance.lock().inactive();
            for server in inactive {
                if let Err(error) = self.dial(server).await {
                    let address = self.balance.lock().record(server).to_string();
                    tracing::warn!(
                        address,
                        interval = ?self.retry_delay,
                        %error,
                        "failed to activate endpoint (stay inactive for another interval)"
                    );
                }
            }
        }
    }
}
