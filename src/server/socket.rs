//! An accepted connection: its socket, with TLS over it if the listener has TLS.
//!
//! A listener may serve an http and an https URL on the same address. The first byte of a
//! connection then shows whether it uses TLS. hyper and the guard below it see a single stream
//! type.

use std::any::Any;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsFd;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use quorate_net::status_client::TLS_FIRST_BYTE;
use quorate_net::tls::HelloFilter;
use quorate_telemetry::logging;
use quorate_telemetry::metrics::CertificateInUse;
use rustls::pki_types::CertificateDer;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf};
use tokio::net::{TcpStream, UnixStream};
use tokio_rustls::server::TlsStream;

use crate::auth::identity::ClientCert;
use crate::tls::san::{self, Sans};
use crate::tls::{self, Handshakes};

/// A socket that is being passed between threads, and is not registered with a runtime.
pub enum DetachedSocket {
    Tcp(std::net::TcpStream, SocketAddr),
    Unix(std::os::unix::net::UnixStream),
}

/// Both ends of a TCP connection.
#[derive(Clone, Copy, Debug)]
pub struct Addresses {
    pub local: SocketAddr,
    pub remote: SocketAddr,
}

impl DetachedSocket {
    /// `None` for a unix socket.
    pub fn addresses(&self) -> Option<Addresses> {
        let DetachedSocket::Tcp(stream, remote) = self else { return None };
        Some(Addresses { local: stream.local_addr().ok()?, remote: *remote })
    }

    /// The address that the connection comes from.
    pub fn remote(&self) -> RemoteAddr {
        match self {
            DetachedSocket::Tcp(_, remote) => RemoteAddr(Some(*remote)),
            DetachedSocket::Unix(_) => RemoteAddr(None),
        }
    }

    /// Registers the socket with the runtime of this thread.
    pub fn attach(self) -> io::Result<(Socket, RemoteAddr)> {
        let remote = self.remote();
        let socket = match self {
            DetachedSocket::Tcp(stream, _) => Socket::Tcp(TcpStream::from_std(stream)?),
            DetachedSocket::Unix(stream) => Socket::Unix(UnixStream::from_std(stream)?),
        };
        Ok((socket, remote))
    }
}

/// The address that a connection comes from. `None` for a unix socket.
#[derive(Clone, Copy, Debug)]
pub struct RemoteAddr(pub Option<SocketAddr>);

impl std::fmt::Display for RemoteAddr {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.0 {
            Some(address) => address.fmt(f),
            None => f.write_str("@"),
        }
    }
}

impl RemoteAddr {
    /// Returns the IP address. An IPv4-mapped IPv6 address is converted to IPv4.
    fn ip(self) -> Option<IpAddr> {
        self.0.map(|address| address.ip().to_canonical())
    }
}

/// A socket of either kind.
pub enum Socket {
    Tcp(TcpStream),
    Unix(UnixStream),
}

/// A socket whose first bytes may have been read already.
pub struct PeekedSocket {
    first: Vec<u8>,
    socket: Socket,
    /// Keeps the client's certificate in the metrics for as long as the connection lasts.
    certificate: Option<CertificateInUse>,
}

impl From<Socket> for PeekedSocket {
    fn from(socket: Socket) -> Self {
        PeekedSocket { first: Vec::new(), socket, certificate: None }
    }
}

impl PeekedSocket {
    /// The bytes that have been peeked at. The next read begins with them.
    pub fn peeked(&self) -> &[u8] {
        &self.first
    }

    /// Waits for more bytes, unless `count` have been peeked at. Returns `None` if the connection
    /// ends. No byte is lost if the wait is cancelled.
    pub async fn peek_up_to(&mut self, count: usize) -> Option<()> {
        if self.first.len() < count {
            let mut bytes = vec![0; count - self.first.len()];
            let length = self.socket.read(&mut bytes).await.ok().filter(|length| *length > 0)?;
            self.first.extend_from_slice(&bytes[..length]);
        }
        Some(())
    }
}

/// A plaintext or TLS connection.
pub enum Stream {
    Clear(PeekedSocket),
    Tls(Box<TlsStream<HelloFilter<PeekedSocket>>>),
}

impl Stream {
    /// Waits for the first bytes, and returns up to `count` of them without consuming any. Returns
    /// none for a unix socket.
    pub async fn peek(&mut self, count: usize) -> io::Result<Vec<u8>> {
        match self {
            Stream::Tls(stream) => {
                Ok(stream.fill_buf().await?.iter().copied().take(count).collect())
            }
            Stream::Clear(PeekedSocket { first, socket: Socket::Tcp(socket), .. }) => {
                let mut bytes = vec![0; count];
                let length = socket.peek(&mut bytes).await?;
                Ok(first.iter().chain(&bytes[..length]).copied().take(count).collect())
            }
            Stream::Clear(_) => Ok(Vec::new()),
        }
    }

    /// Registers the socket with the runtime of this thread, instead of the one that accepted it.
    pub fn move_here(&mut self) -> io::Result<()> {
        let PeekedSocket { socket, .. } = match self {
            Stream::Clear(socket) => socket,
            Stream::Tls(stream) => &mut stream.get_mut().0.io,
        };
        if let Socket::Tcp(socket) = socket {
            *socket = TcpStream::from_std(socket.as_fd().try_clone_to_owned()?.into())?;
        }
        Ok(())
    }
}

/// Runs `$call` with the socket in `$self`, pinned, as `$io`.
macro_rules! with {
    ($self:ident, $($variant:path)|+, $io:ident => $call:expr) => {
        match $self.get_mut() {
            $($variant($io) => {
                let $io = Pin::new($io);
                $call
            })+
        }
    };
}

macro_rules! delegate_write {
    ($type:ty, $($variant:path)|+) => {
        impl AsyncWrite for $type {
            fn poll_write(
                self: Pin<&mut Self>,
                cx: &mut Context<'_>,
                buf: &[u8],
            ) -> Poll<io::Result<usize>> {
                with!(self, $($variant)|+, io => io.poll_write(cx, buf))
            }

            fn poll_write_vectored(
                self: Pin<&mut Self>,
                cx: &mut Context<'_>,
                bufs: &[io::IoSlice<'_>],
            ) -> Poll<io::Result<usize>> {
                with!(self, $($variant)|+, io => io.poll_write_vectored(cx, bufs))
            }

            fn is_write_vectored(&self) -> bool {
                match self {
                    $($variant(io) => io.is_write_vectored(),)+
                }
            }

            fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
                with!(self, $($variant)|+, io => io.poll_flush(cx))
            }

            fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
                with!(self, $($variant)|+, io => io.poll_shutdown(cx))
            }
        }
    };
}

macro_rules! delegate_read {
    ($type:ty, $($variant:path)|+) => {
        impl AsyncRead for $type {
            fn poll_read(
                self: Pin<&mut Self>,
                cx: &mut Context<'_>,
                buf: &mut ReadBuf<'_>,
            ) -> Poll<io::Result<()>> {
                with!(self, $($variant)|+, io => io.poll_read(cx, buf))
            }
        }
    };
}

delegate_read!(Socket, Socket::Tcp | Socket::Unix);
delegate_write!(Socket, Socket::Tcp | Socket::Unix);
delegate_read!(Stream, Stream::Clear | Stream::Tls);
delegate_write!(Stream, Stream::Clear | Stream::Tls);

impl AsyncRead for PeekedSocket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let count = self.first.len().min(buf.remaining());
        if count > 0 {
            buf.put_slice(&self.first[..count]);
            self.first = self.first[count..].to_vec();
            return Poll::Ready(Ok(()));
        }
        Pin::new(&mut self.socket).poll_read(cx, buf)
    }
}

impl AsyncWrite for PeekedSocket {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}

/// How a listener's connections are protected.
#[derive(Clone)]
pub enum Security {
    Clear,
    Tls(ListenerTls),
    /// Plaintext or TLS, depending on the connection's first byte.
    Either(ListenerTls),
}

/// TLS on a listener.
#[derive(Clone)]
pub struct ListenerTls {
    server: tls::Server,
    handshakes: Handshakes,
    endpoint: &'static str,
    checks_address: bool,
}

impl ListenerTls {
    /// `endpoint` is the listener's name in log lines. With `checks_address`, a client's
    /// certificate must match the address that the client connects from.
    pub fn new(server: tls::Server, endpoint: &'static str, checks_address: bool) -> Self {
        ListenerTls { server, handshakes: Handshakes::default(), endpoint, checks_address }
    }

    async fn accept(&self, io: PeekedSocket, remote: RemoteAddr) -> Option<AcceptedConnection> {
        let handshake = self.handshakes.begin().run(self.handshake(io, remote));
        let (server_name, leaf, error) = match handshake.await {
            Ok(Ok(opened)) => return Some(opened),
            Ok(Err(AcceptError::Handshake(refused))) if refused.is_eof() => {
                tracing::debug!(
                    "remote-addr" = %remote,
                    "server-name" = refused.server_name,
                    error = refused.reason(),
                    "rejected connection on {} endpoint", self.endpoint
                );
                return None;
            }
            Ok(Err(AcceptError::Handshake(refused))) => {
                let (reason, leaf) = (refused.reason(), refused.leaf().cloned());
                (refused.server_name, leaf, reason)
            }
            Ok(Err(AcceptError::Address { server_name, leaf, error })) => {
                (server_name, Some(leaf), error.to_string())
            }
            Err(ended) => {
                self.server.count_cut_off();
                (String::new(), None, ended.to_string())
            }
        };
        // If the certificate's alternative names cannot be parsed, log the warning without them.
        let names = leaf.and_then(|leaf| Sans::of(&leaf).ok()).unwrap_or_default();
        let ips: Vec<String> = names.ips.iter().map(ToString::to_string).collect();
        tracing::warn!(
            "remote-addr" = %remote,
            "server-name" = server_name,
            "ip-addresses" = logging::list(ips.iter().map(String::as_str)).value(),
            "dns-names" = logging::list(names.dns.iter().map(String::as_str)).value(),
            error,
            "rejected connection on {} endpoint", self.endpoint
        );
        None
    }

    async fn handshake(
        &self,
        io: PeekedSocket,
        remote: RemoteAddr,
    ) -> Result<AcceptedConnection, AcceptError> {
        let mut accepted = self.server.accept(io).await.map_err(AcceptError::Handshake)?;
        if self.checks_address
            && let (Some(leaf), Some(ip)) = (&accepted.leaf, remote.ip())
            && let Err(error) = san::check(leaf, ip).await
        {
            let (_, connection) = accepted.stream.get_ref();
            return Err(AcceptError::Address {
                server_name: connection.server_name().unwrap_or_default().to_owned(),
                leaf: leaf.clone(),
                error,
            });
        }
        let in_use = accepted.expiries.take().map(|dates| self.server.record(dates, remote.ip()));
        accepted.stream.get_mut().0.io.certificate = in_use;
        let common_name = accepted.leaf.as_ref().and_then(tls::common_name);
        let names_user = accepted.leaf.is_some() && self.server.names_users();
        let client = names_user.then(|| ClientCert { common_name: common_name.clone() });
        Ok(AcceptedConnection { stream: Stream::Tls(accepted.stream), client, common_name })
    }
}

/// Why a connection is not served.
enum AcceptError {
    Handshake(tls::HandshakeFailure),
    Address { server_name: String, leaf: CertificateDer<'static>, error: san::SanError },
}

/// A connection that is to be served.
pub struct AcceptedConnection {
    pub stream: Stream,
    /// The identity in the client's certificate. `None` if certificates are not used to
    /// authenticate users.
    pub client: Option<ClientCert>,
    /// The Common Name of the verified certificate, even if it is not used as a user name. It
    /// grants no permissions.
    pub common_name: Option<String>,
}

impl AcceptedConnection {
    /// Whether the connection uses TLS.
    pub fn is_tls(&self) -> bool {
        matches!(self.stream, Stream::Tls(_))
    }
}

/// Marks the extensions of an HTTP request that came over TLS.
#[derive(Clone, Copy, Debug)]
pub struct OverTls;

/// A value in the extensions of an HTTP request. It must live as long as the request's connection,
/// even after the connection has become a WebSocket.
#[derive(Clone)]
pub struct ConnectionScoped(pub Arc<dyn Any + Send + Sync>);

impl Security {
    /// Prepares a connection, with a handshake if it uses TLS. Returns `None` if the connection is
    /// refused, which is logged. On a listener that accepts both plaintext and TLS, `silence` is
    /// the timeout for the first byte.
    pub async fn open(
        &self,
        socket: impl Into<PeekedSocket>,
        remote: RemoteAddr,
        silence: Duration,
    ) -> Option<AcceptedConnection> {
        let mut io = socket.into();
        match self {
            Security::Clear => Some(AcceptedConnection {
                stream: Stream::Clear(io),
                client: None,
                common_name: None,
            }),
            Security::Tls(secured) => secured.accept(io, remote).await,
            Security::Either(secured) => {
                tokio::time::timeout(silence, io.peek_up_to(1)).await.ok()??;
                if io.first.first() == Some(&TLS_FIRST_BYTE) {
                    secured.accept(io, remote).await
                } else {
                    Some(AcceptedConnection {
                        stream: Stream::Clear(io),
                        client: None,
                        common_name: None,
                    })
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use launcher::TIMEOUT;
    use pki::{Authority, Issued, Leaf, replace};
    use quorate_config::Config;
    use quorate_telemetry::metrics::Metrics;
    use rustls::ClientConfig;
    use rustls::crypto::aws_lc_rs;
    use rustls::pki_types::pem::PemObject;
    use rustls::pki_types::{PrivateKeyDer, ServerName};
    use tokio::io::AsyncWriteExt;
    use tokio_rustls::TlsConnector;

    use super::*;

    /// Returns the TLS settings of a server that requires client certificates from `ca`.
    fn secured(ca: &Authority, dir: &tempfile::TempDir, checks_address: bool) -> ListenerTls {
        let files = ca.issue(&Leaf::named("server")).write(dir.path(), "server");
        replace(&dir.path().join("ca.crt"), ca.pem.as_bytes());
        let mut config = Config::default();
        config.client_tls.cert_file = files.cert;
        config.client_tls.key_file = files.key;
        config.client_tls.trusted_ca_file = dir.path().join("ca.crt");
        config.client_tls.client_cert_auth = true;
        let metrics = Box::leak(Box::new(Metrics::new()));
        let server = tls::Server::for_clients(&config, metrics).unwrap().unwrap();
        ListenerTls::new(server, "client", checks_address)
    }

    fn client(ca: &Authority, issued: &Issued) -> TlsConnector {
        let mut roots = rustls::RootCertStore::empty();
        roots.add(CertificateDer::from_pem_slice(ca.pem.as_bytes()).unwrap()).unwrap();
        let chain = CertificateDer::pem_slice_iter(issued.chain.as_bytes()).map(Result::unwrap);
        let key = PrivateKeyDer::from_pem_slice(issued.key.as_bytes()).unwrap();
        let provider = Arc::new(aws_lc_rs::default_provider());
        let config = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(roots)
            .with_client_auth_cert(chain.collect(), key)
            .unwrap();
        TlsConnector::from(Arc::new(config))
    }

    /// Returns the dialled and the accepted end of a loopback connection.
    async fn pair() -> (TcpStream, Socket, RemoteAddr) {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let dialled = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (accepted, remote) = listener.accept().await.unwrap();
        (dialled, Socket::Tcp(accepted), RemoteAddr(Some(remote)))
    }

    async fn open(security: &Security, connector: TlsConnector) -> Option<AcceptedConnection> {
        let (dialled, socket, remote) = pair().await;
        let name = ServerName::try_from("localhost").unwrap();
        let (opened, dialled) =
            tokio::join!(security.open(socket, remote, TIMEOUT), connector.connect(name, dialled));
        let mut opened = opened?;
        let mut read = [0; 4];
        dialled.unwrap().write_all(b"GET ").await.unwrap();
        opened.stream.read_exact(&mut read).await.unwrap();
        assert_eq!(&read, b"GET ");
        Some(opened)
    }

    #[tokio::test]
    async fn the_first_byte_tells_what_is_spoken() {
        let (ca, dir) = (Authority::new("the root"), tempfile::TempDir::new().unwrap());
        let alice = ca.issue(&Leaf::client("alice"));
        let secured = secured(&ca, &dir, false);
        let either = Security::Either(secured.clone());
        let opened = open(&either, client(&ca, &alice)).await.expect("TLS is served");
        assert!(opened.is_tls());
        let named = ClientCert { common_name: Some("alice".to_owned()) };
        assert_eq!(opened.client, Some(named));

        for (security, served) in
            [(&either, true), (&Security::Clear, true), (&Security::Tls(secured), false)]
        {
            let (mut dialled, socket, remote) = pair().await;
            dialled.write_all(b"GET / HTTP/1.1").await.unwrap();
            let opened = security.open(socket, remote, TIMEOUT).await;
            assert_eq!(opened.is_some(), served);
            if let Some(mut opened) = opened {
                assert!(!opened.is_tls());
                assert_eq!(opened.client, None);
                let mut read = [0; 14];
                opened.stream.read_exact(&mut read).await.unwrap();
                assert_eq!(&read, b"GET / HTTP/1.1");
            }
        }
        // A silent client is dropped after the timeout.
        let (_silent, socket, remote) = pair().await;
        assert!(either.open(socket, remote, Duration::from_millis(20)).await.is_none());
    }

    #[tokio::test]
    async fn who_begins_a_handshake_and_stops_gives_way() {
        let (ca, dir) = (Authority::new("the root"), tempfile::TempDir::new().unwrap());
        let alice = ca.issue(&Leaf::client("alice"));
        let mut secured = secured(&ca, &dir, false);
        secured.handshakes = Handshakes::new(4, 4 * TIMEOUT);
        let security = Security::Tls(secured.clone());
        let mut silent = Vec::new();
        for _ in 0..12 {
            let (dialled, socket, remote) = pair().await;
            let security = security.clone();
            let ended =
                tokio::spawn(
                    async move { security.open(socket, remote, 4 * TIMEOUT).await.is_some() },
                );
            silent.push((dialled, ended));
        }
        let opened = open(&security, client(&ca, &alice)).await;
        assert!(opened.is_some(), "one that means it is served");
        assert!(secured.handshakes.under_way() <= 4);
        // All but the newest handshakes were aborted, long before their timeout.
        for (_, ended) in silent.drain(..8) {
            let ended = tokio::time::timeout(TIMEOUT, ended).await;
            assert!(!ended.expect("it gave way").unwrap());
        }
        for (_, ended) in silent {
            ended.abort();
        }
    }

    #[tokio::test]
    async fn a_certificate_for_another_address_is_refused_where_that_counts() {
        let (ca, dir) = (Authority::new("the root"), tempfile::TempDir::new().unwrap());
        let here = ca.issue(&Leaf::client("here").with_names(&[], &["127.0.0.1"]));
        let elsewhere = ca.issue(&Leaf::client("elsewhere").with_names(&[], &["10.0.0.1"]));
        for (checks, served) in [(false, true), (true, false)] {
            let security = Security::Tls(secured(&ca, &dir, checks));
            assert!(open(&security, client(&ca, &here)).await.is_some());
            assert_eq!(open(&security, client(&ca, &elsewhere)).await.is_some(), served);
        }
    }
}
