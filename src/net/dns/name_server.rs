//! A query to one DNS server, through hickory: UDP with EDNS, and TCP for longer answers or with
//! `use-vc`.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::future::BoxFuture;
use hickory_resolver::config::{NameServerConfig, ResolverOpts};
use hickory_resolver::net::NetError;
use hickory_resolver::net::runtime::{
    DnsUdpSocket, RuntimeProvider, TokioHandle, TokioRuntimeProvider, TokioTime,
};
use hickory_resolver::net::xfer::{DnsHandle, FirstAnswer};
use hickory_resolver::proto::op::{DnsRequestOptions, Query};
use hickory_resolver::proto::rr::RData;
use hickory_resolver::{NameServerPool, PoolContext, TlsConfig};
use tokio::net::UdpSocket;

/// Returns the records of the query's type. The list is empty if the server reports that there are
/// none.
///
/// # Errors
/// `NotFound` for NXDOMAIN. After any other error, another server may succeed.
pub(super) async fn query(
    server: SocketAddr,
    query: Query,
    options: &resolv_conf::Config,
) -> io::Result<Vec<RData>> {
    let mut config = match options.use_vc {
        true => NameServerConfig::tcp(server.ip()),
        false => NameServerConfig::udp_and_tcp(server.ip()),
    };
    config.connections.iter_mut().for_each(|connection| connection.port = server.port());
    let mut settings = ResolverOpts::default();
    settings.timeout = Duration::from_secs(options.timeout.into());
    // Firewalls and reserved ports expect the system's ephemeral range.
    settings.os_port_selection = true;
    let context = PoolContext::new(settings, TlsConfig::new().map_err(io::Error::other)?);
    let sockets = Sockets { server, tokio: TokioRuntimeProvider::new() };
    let pool = NameServerPool::from_config([config], Arc::new(context), sockets);

    let kind = query.query_type();
    match pool.lookup(query, DnsRequestOptions::default()).first_answer().await {
        Ok(response) => {
            // The server has followed any CNAME.
            let records = response.into_message().answers.into_iter().map(|record| record.data);
            Ok(records.filter(|data| data.record_type() == kind).collect())
        }
        Err(error) if error.is_nx_domain() => Err(super::no_such_host()),
        Err(error) if error.is_no_records_found() => Ok(Vec::new()),
        Err(NetError::Timeout) => Err(io::Error::new(io::ErrorKind::TimedOut, "i/o timeout")),
        Err(NetError::Io(error)) => Err(io::Error::new(error.kind(), error)),
        Err(error) => Err(io::Error::other(format!("server misbehaving: {error}"))),
    }
}

/// Provides hickory with sockets that are connected to the server. hickory's own sockets lose the
/// zone of a link-local address, and wait for the timeout if no server is listening.
#[derive(Clone)]
struct Sockets {
    server: SocketAddr,
    tokio: TokioRuntimeProvider,
}

impl RuntimeProvider for Sockets {
    type Handle = TokioHandle;
    type Timer = TokioTime;
    type Udp = ConnectedUdp;
    type Tcp = <TokioRuntimeProvider as RuntimeProvider>::Tcp;

    fn create_handle(&self) -> TokioHandle {
        self.tokio.create_handle()
    }

    fn connect_tcp(
        &self,
        _: SocketAddr,
        local: Option<SocketAddr>,
        timeout: Option<Duration>,
    ) -> BoxFuture<'static, io::Result<Self::Tcp>> {
        self.tokio.connect_tcp(self.server, local, timeout)
    }

    fn bind_udp(
        &self,
        local: SocketAddr,
        _: SocketAddr,
    ) -> BoxFuture<'static, io::Result<ConnectedUdp>> {
        let server = self.server;
        Box::pin(async move {
            let socket = UdpSocket::bind(local).await?;
            socket.connect(server).await?;
            Ok(ConnectedUdp { socket, server })
        })
    }
}

/// A connected UDP socket that reports `server` as the source of every datagram, because a server
/// that is configured as `0.0.0.0` replies from another address.
struct ConnectedUdp {
    socket: UdpSocket,
    server: SocketAddr,
}

#[async_trait::async_trait]
impl DnsUdpSocket for ConnectedUdp {
    type Time = TokioTime;

    /// Unlike `poll_recv_from`, this also wakes up on an ICMP error.
    async fn recv_from(&self, buffer: &mut [u8]) -> io::Result<(usize, SocketAddr)> {
        Ok((self.socket.recv(buffer).await?, self.server))
    }

    fn poll_recv_from(
        &self,
        cx: &mut Context<'_>,
        buffer: &mut [u8],
    ) -> Poll<io::Result<(usize, SocketAddr)>> {
        let received = DnsUdpSocket::poll_recv_from(&self.socket, cx, buffer);
        received.map_ok(|(length, _)| (length, self.server))
    }

    fn poll_send_to(
        &self,
        cx: &mut Context<'_>,
        buffer: &[u8],
        _: SocketAddr,
    ) -> Poll<io::Result<usize>> {
        self.socket.poll_send(cx, buffer)
    }
}
