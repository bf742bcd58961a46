//! The client port. Serves gRPC over HTTP/2 and plain HTTP/1.1, with or without TLS. A connection's
//! first bytes determine its protocol.
//!
//! `bind.rs` binds sockets, `connection.rs` runs hyper on a connection, `dispatch.rs` is the entry
//! point of every request, `services.rs` finds the service of a gRPC request. `quorum_wait.rs`
//! restricts the port while the member is not ready.
//!
//! Connections are accepted on a single thread and assigned round-robin to the transport threads.
//! Each transport thread is a single-threaded runtime that keeps its connections until they close,
//! so a request never changes threads before it is handed to an actor. (`SO_REUSEPORT` would assign
//! connections by hash, which is uneven for few connections, and would let a second server start on
//! the same port without an error.)
//!
//! By default there is one transport thread fewer than there are CPUs, which leaves a CPU to the
//! actors. On two CPUs, a second thread would halve the batch size of each event loop iteration,
//! and would have to be woken for each batch of responses.

mod bind;
mod connection;
mod dispatch;
mod quorum_wait;
mod services;

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use actix::ArbiterHandle;
use axum::Router;
use tokio::sync::{Notify, watch};

pub use self::bind::{BindError, BoundSocket, bind};
pub(super) use self::connection::LocalExecutor;
use self::quorum_wait::QuorumWait;
pub use self::services::Services;
use quorate_core::admission::MemoryPlan;
use quorate_telemetry::metrics::Metrics;

use crate::admission::memory_budget::{self, Account, Budget};
use crate::member::Member;
use crate::runtime::spawn::task;
use crate::scheduler::Scheduler;
use crate::socket::{AcceptedConnection, ConnectionScoped, DetachedSocket, PeekedSocket, Security};

/// How a listener treats its connections.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    pub max_concurrent_streams: u32,
    /// The minimum interval between the pings of a gRPC client. Zero means gRPC's own default.
    pub keepalive_min_time: Duration,
    /// The idle time before the server pings a client. Zero disables pings.
    pub keepalive_interval: Duration,
    /// The timeout for the reply to such a ping. Zero disables pings.
    pub keepalive_timeout: Duration,
    /// The maximum size of a client's message, in bytes.
    pub receive_max: usize,
    pub reuse_port: bool,
    pub reuse_address: bool,
    /// A connection is closed if sent data stays unacknowledged for this long. `None` means TCP's
    /// own limit.
    pub write_timeout: Option<Duration>,
    /// The timeout for the first bytes of a connection. `None` means the long default for clients.
    pub first_bytes_timeout: Option<Duration>,
    /// The timeout for the headers of each HTTP/1.1 request, including the idle time before them.
    /// `None` means the long default for clients.
    pub head_timeout: Option<Duration>,
    /// A connection is closed gracefully at this age, with a jitter of 10%. `None` means never.
    pub connection_age: Option<Duration>,
    /// The grace period for open calls once `connection_age` is reached. `None` means unlimited.
    pub connection_age_grace: Option<Duration>,
}

impl Options {
    fn handshake_timeout(&self) -> Duration {
        self.first_bytes_timeout.unwrap_or(HANDSHAKE_TIMEOUT)
    }
}

/// The default timeout for a client's first bytes, which identify its protocol. gRPC's server has
/// the same timeout for connection setup.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(120);
/// TCP keep-alive on accepted connections.
const TCP_KEEPALIVE: Duration = Duration::from_secs(30);
/// The limit on unsent bytes in a gRPC client's socket (`TCP_NOTSENT_LOWAT`). The limit is low
/// because a small response has to queue behind the unsent bytes.
const UNSENT_MAX: u32 = 128 << 10;

/// The services of a listener.
#[derive(Clone)]
pub struct ListenerServices {
    /// `None` on a listener for HTTP alone.
    pub grpc: Option<Arc<Services>>,
    /// `None` on a listener for gRPC alone.
    pub http: Option<Router>,
}

/// The transport threads, and how many connections they may have.
#[derive(Clone)]
pub struct Workers {
    threads: Arc<[ArbiterHandle]>,
    next: Arc<AtomicUsize>,
    connections: Arc<Connections>,
    connections_max: usize,
    budget: Arc<Budget>,
    bulk: Option<Bulk>,
    quorum_wait: Option<QuorumWait>,
}

/// A thread for the connections that begin with one of some requests.
#[derive(Clone)]
struct Bulk {
    thread: ArbiterHandle,
    /// The method and path of each request.
    requests: &'static [&'static str],
}

impl Bulk {
    /// Whether `opened` belongs on the thread. Returns `None` if it fails or stays silent.
    async fn takes(&self, opened: &mut AcceptedConnection, silence: Duration) -> Option<bool> {
        let longest = self.requests.iter().map(|request| request.len()).max().unwrap_or(0);
        let first = tokio::time::timeout(silence, opened.stream.peek(longest)).await.ok()?.ok()?;
        Some(self.requests.iter().any(|request| first.starts_with(request.as_bytes())))
    }
}

impl Workers {
    /// Creates workers that assign connections round-robin to `threads`.
    pub fn new(threads: Vec<ArbiterHandle>, connections_max: usize) -> Self {
        Workers {
            threads: threads.into(),
            next: Arc::default(),
            connections: Arc::default(),
            connections_max,
            budget: Budget::new(
                MemoryPlan::default().connections,
                calls_max(connections_max),
                Metrics::global(),
            ),
            bulk: None,
            quorum_wait: None,
        }
    }

    /// Serves a connection on `thread` if its first bytes are one of `requests`.
    pub fn with_bulk_thread(
        self,
        thread: ArbiterHandle,
        requests: &'static [&'static str],
    ) -> Self {
        Workers { bulk: Some(Bulk { thread, requests }), ..self }
    }

    /// Serves only the status of `member`, for as long as it waits for a quorum.
    pub fn during_quorum_wait(self, member: Arc<Member>) -> Self {
        Workers { quorum_wait: Some(QuorumWait(member)), ..self }
    }

    /// Makes the connections share the memory budget of a member's `scheduler`.
    pub fn within(self, scheduler: &Scheduler) -> Self {
        let pools = vec![
            scheduler.replies.clone(),
            scheduler.watch.clone(),
            scheduler.oversize_replies.clone(),
            scheduler.oversize_scans.clone(),
            scheduler.oversize_responses.clone(),
        ];
        let (bytes, calls) = (scheduler.plan().connections, calls_max(self.connections_max));
        let overdraft = scheduler.plan().overdraft();
        let budget = Budget::with_pools(bytes, calls, pools, overdraft, Metrics::global());
        Workers { budget, ..self }
    }

    /// Returns the same workers for a listener that accepts `headroom` more connections when the
    /// other listeners are at their limit.
    pub fn with_headroom(self, headroom: usize) -> Self {
        Workers { connections_max: self.connections_max.saturating_add(headroom), ..self }
    }

    /// Returns the number of open connections.
    pub fn connections(&self) -> usize {
        self.connections.count.load(Ordering::Acquire)
    }

    /// Serves `socket` on the next thread.
    fn serve(
        &self,
        socket: DetachedSocket,
        served: ListenerServices,
        security: Security,
        options: Options,
        stop: watch::Receiver<bool>,
    ) {
        let held = Arc::new(ConnectionSlot::new(&self.connections));
        // The account always has room for one request of the maximum size, even as JSON.
        let account = self.budget.open(socket.addresses(), options.receive_max.saturating_mul(2));
        let thread = self.next.fetch_add(1, Ordering::Relaxed) % self.threads.len();
        let (bulk, silence) = (self.bulk.clone(), options.handshake_timeout());
        let wait = self.quorum_wait.clone().filter(QuorumWait::lasts);
        self.threads[thread].spawn(async move {
            // A local task may hold values that are not `Send`.
            task(async move {
                let (socket, remote) = match socket.attach() {
                    Ok(attached) => attached,
                    Err(error) => return tracing::debug!(%error, "lost a connection at once"),
                };
                // The handshake runs here, so that it blocks no other connection. Its future is
                // boxed, because it needs more memory than an idle connection, and that memory is
                // then freed afterwards.
                let opening = Box::pin(async {
                    let mut socket = PeekedSocket::from(socket);
                    if let Some(wait) = &wait {
                        wait.admit(&mut socket).await?;
                    }
                    let mut opened = security.open(socket, remote, silence).await?;
                    let Some(bulk) = bulk else { return Some((opened, None)) };
                    let thread = bulk.takes(&mut opened, silence).await?.then_some(bulk.thread);
                    Some((opened, thread))
                });
                let Some((mut opened, thread)) =
                    unless_ended(opening, &account, stop.clone()).await
                else {
                    return;
                };
                let kept = ConnectionScoped(held.clone());
                let Some(thread) = thread else {
                    return connection::serve(opened, served, account, kept, wait, options, stop)
                        .await;
                };
                thread.spawn_fn(move || match opened.stream.move_here() {
                    Ok(()) => {
                        task(connection::serve(opened, served, account, kept, wait, options, stop));
                    }
                    Err(error) => tracing::debug!(%error, "lost a connection at once"),
                });
            });
        });
    }
}

fn calls_max(connections_max: usize) -> usize {
    memory_budget::CALLS_MAX
        .max(connections_max.saturating_mul(memory_budget::CALLS_PER_CONNECTION))
}

#[derive(Default)]
struct Connections {
    count: AtomicUsize,
    closed: Notify,
}

/// Counts a connection for as long as it lives.
struct ConnectionSlot(Arc<Connections>);

impl ConnectionSlot {
    fn new(connections: &Arc<Connections>) -> Self {
        connections.count.fetch_add(1, Ordering::AcqRel);
        ConnectionSlot(connections.clone())
    }
}

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        self.0.count.fetch_sub(1, Ordering::AcqRel);
        self.0.closed.notify_waiters();
    }
}

/// Returns the result of `work`, or `None` if `stop` is set or the connection has to make room for
/// another first.
async fn unless_ended<T>(
    work: impl Future<Output = Option<T>>,
    account: &Account,
    mut stop: watch::Receiver<bool>,
) -> Option<T> {
    tokio::select! {
        done = work => done,
        _ = stop.wait_for(|stop| *stop) => None,
        _ = account.ended() => None,
    }
}

/// Accepts connections until `stop` is set. The open connections then shut down gracefully.
pub async fn accept(
    bound: BoundSocket,
    served: ListenerServices,
    security: Security,
    workers: Workers,
    options: Options,
    mut stop: watch::Receiver<bool>,
) -> io::Result<()> {
    enum Listener {
        Tcp(tokio::net::TcpListener),
        Unix(tokio::net::UnixListener, PathBuf),
    }
    let listener = match bound {
        BoundSocket::Tcp(listener) => Listener::Tcp(tokio::net::TcpListener::from_std(listener)?),
        BoundSocket::Unix(listener, path) => {
            Listener::Unix(tokio::net::UnixListener::from_std(listener)?, path)
        }
    };
    let mut stopping = stop.clone();
    loop {
        // Clients above the limit wait in the listen backlog, while idle connections are closed to
        // make room for them.
        while workers.connections() >= workers.connections_max && !*stop.borrow() {
            // Continue as soon as a connection closes, because a peer may be queued behind
            // thousands of idle connections.
            let closed = workers.connections.closed.notified();
            workers.budget.make_room();
            tokio::time::timeout(Duration::from_millis(10), closed).await.ok();
        }
        let accepted = async {
            match &listener {
                Listener::Tcp(listener) => {
                    let (stream, remote) = listener.accept().await?;
                    // Convert an IPv4-mapped address, so that an IPv4 client is identified by its
                    // IPv4 address.
                    let remote = SocketAddr::new(remote.ip().to_canonical(), remote.port());
                    if let Err(error) = tune(&stream, options.write_timeout, served.grpc.is_some())
                    {
                        // The client has already disconnected, which the connection's task will
                        // detect.
                        tracing::debug!(%error, "cannot set the options of a connection");
                    }
                    Ok::<_, io::Error>(DetachedSocket::Tcp(stream.into_std()?, remote))
                }
                Listener::Unix(listener, _) => {
                    let (stream, _) = listener.accept().await?;
                    Ok(DetachedSocket::Unix(stream.into_std()?))
                }
            }
        };
        let accepted = tokio::select! {
            accepted = accepted => accepted,
            _ = stopping.wait_for(|stop| *stop) => break,
        };
        match accepted {
            Ok(socket) => {
                let (served, security) = (served.clone(), security.clone());
                workers.serve(socket, served, security, options, stop.clone());
            }
            Err(error) if is_transient(&error) => {
                tracing::warn!(%error, "failed to accept a connection");
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
            Err(error) => return Err(error),
        }
    }
    if let Listener::Unix(socket, path) = listener {
        drop(socket);
        // An error is ignored, because the next start also removes a stale socket.
        bind::remove_stale(&path).ok();
    }
    stop.mark_unchanged();
    Ok(())
}

fn tune(
    stream: &tokio::net::TcpStream,
    write_timeout: Option<Duration>,
    serves_grpc: bool,
) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let keepalive =
        socket2::TcpKeepalive::new().with_time(TCP_KEEPALIVE).with_interval(TCP_KEEPALIVE);
    let socket = socket2::SockRef::from(stream);
    if write_timeout.is_some() {
        socket.set_tcp_user_timeout(write_timeout)?;
    }
    socket.set_tcp_keepalive(&keepalive)?;
    if serves_grpc {
        socket.set_tcp_notsent_lowat(UNSENT_MAX)?;
    }
    Ok(())
}

/// Whether the listener still works after `error`. It does if the client disconnected, the client's
/// network failed (accept(2) reports such errors of the new connection), or file descriptors are
/// temporarily exhausted.
fn is_transient(error: &io::Error) -> bool {
    use nix::errno::Errno;
    matches!(
        error.raw_os_error().map(Errno::from_raw),
        Some(
            Errno::ECONNABORTED
                | Errno::ECONNRESET
                | Errno::EINTR
                | Errno::EMFILE
                | Errno::ENFILE
                | Errno::ENOBUFS
                | Errno::ENOMEM
                | Errno::EINVAL
                | Errno::ENOTCONN
                | Errno::EPERM
                | Errno::EPROTO
                | Errno::ENOPROTOOPT
                | Errno::EOPNOTSUPP
                | Errno::ENETDOWN
                | Errno::ENETUNREACH
                | Errno::ENONET
                | Errno::EHOSTDOWN
                | Errno::EHOSTUNREACH
                | Errno::ETIMEDOUT
        )
    )
}
