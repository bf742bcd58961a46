//! The client port: gRPC over HTTP/2 and plain HTTP/1.1, told apart by a connection's first bytes, in clear or over TLS.
//!
//! `bind.rs` binds sockets, `connection.rs` runs hyper on a connection, `dispatch.rs` is the entry point of every request,
//! `services.rs` finds the service of a gRPC request.
//!
//! Connections are accepted on a single thread and dealt out to the transport threads in turn. Each transport thread
//! is a single-threaded runtime that serves its connections to the end, so a request never changes threads before it
//! is handed to an actor. (SO_REUSEPORT would spread connections by a hash: few connections unevenly, and a second
//! server on the same port would start without an error.)
//!
//! By default there is one transport thread less than there are CPUs, which leaves a CPU to the
//! actors. On two CPUs, a second thread would halve the batch of each loop turn, and would have to
//! be woken for each batch of answers.

mod bind;
mod connection;
mod dispatch;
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
pub use self::services::Services;
use quorate_core::admission::MemoryPlan;
use quorate_telemetry::metrics::Metrics;

use crate::admission::memory_budget::{self, Account, Budget};
use crate::runtime::spawn::task;
use crate::scheduler::Scheduler;
use crate::socket::{ConnectionScoped, DetachedSocket, Security};

/// How a listener treats its connections.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    pub max_concurrent_streams: u32,
    /// The least time between two pings of a gRPC client; zero for gRPC's own default.
    pub keepalive_min_time: Duration,
    /// Idle time before the server pings a client; zero for never.
    pub keepalive_interval: Duration,
    /// Time for the answer to such a ping; zero to send none.
    pub keepalive_timeout: Duration,
    /// The greatest message that a client may send, in bytes.
    pub receive_max: usize,
    pub reuse_port: bool,
    pub reuse_address: bool,
    /// A connection ends if the client has acknowledged no data for this long. `None` for TCP's own limit.
    pub write_timeout: Option<Duration>,
    /// Time for the first bytes of a connection. `None` for the long time that clients have.
    pub first_bytes_timeout: Option<Duration>,
    /// Time for the head of each HTTP/1.1 request, with the silence before it. `None` for the long time that clients have.
    pub head_timeout: Option<Duration>,
    /// A connection is asked to end at this age, give or take a tenth. `None`: never.
    pub connection_age: Option<Duration>,
    /// Time that its open calls have after that. `None` for no limit.
    pub connection_age_grace: Option<Duration>,
}

impl Options {
    fn handshake_timeout(&self) -> Duration {
        self.first_bytes_timeout.unwrap_or(HANDSHAKE_TIMEOUT)
    }
}

/// Time that a client has for its first bytes, which tell its protocol. gRPC's server allows as much to set a connection
/// up.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(120);
/// TCP keep-alive on accepted connections.
const TCP_KEEPALIVE: Duration = Duration::from_secs(30);
/// Bytes that the socket of a gRPC client takes beyond those in flight. A small reply cannot overtake them.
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
}

impl Workers {
    /// Deals connections out to `threads`.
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
        }
    }

    /// Holds the connections to the memory budget of a member.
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

    /// The same workers for a listener that still accepts `headroom` connections when the others are at their limit.
    pub fn with_headroom(self, headroom: usize) -> Self {
        Workers { connections_max: self.connections_max.saturating_add(headroom), ..self }
    }

    /// Connections being served.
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
        // A single request is never refused, also as JSON.
        let account = self.budget.open(socket.addresses(), options.receive_max.saturating_mul(2));
        let thread = self.next.fetch_add(1, Ordering::Relaxed) % self.threads.len();
        self.threads[thread].spawn(async move {
            // A local task may hold values that cannot change threads.
            task(async move {
                match socket.attach() {
                    Ok((socket, remote)) => {
                        // The handshake runs here, so that no other connection waits for it. It is boxed, because it
                        // needs more memory than an idle connection and gives this memory back.
                        let opened =
                            Box::pin(security.open(socket, remote, options.handshake_timeout()));
                        if let Some(opened) = unless_ended(opened, &account, stop.clone()).await {
                            let kept = ConnectionScoped(held.clone());
                            connection::serve(opened, served, account, kept, options, stop).await;
                        }
                    }
                    Err(error) => tracing::debug!(%error, "lost a connection at once"),
                }
                drop(held);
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

/// The result of `work`. `None` if `stop` turns true or the connection has to make room before that.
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

/// Accepts connections until `stop` turns true. Then the open connections are asked to end.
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
        // Clients above the limit wait in the backlog. Idle connections are asked to end for them.
        while workers.connections() >= workers.connections_max && !*stop.borrow() {
            // No longer than it takes: a peer may wait behind thousands of silent connections.
            let closed = workers.connections.closed.notified();
            workers.budget.make_room();
            tokio::time::timeout(Duration::from_millis(10), closed).await.ok();
        }
        let accepted = async {
            match &listener {
                Listener::Tcp(listener) => {
                    let (stream, remote) = listener.accept().await?;
                    // A client that came over IPv4 is known by its IPv4 address.
                    let remote = SocketAddr::new(remote.ip().to_canonical(), remote.port());
                    if let Err(error) = tune(&stream, options.write_timeout, served.grpc.is_some())
                    {
                        // The client has left already. Serving the connection notices that.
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
        // The removal may fail, because the next start removes a stale socket too.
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

/// Whether the listener still works after `error`: the client left, its network failed (accept(2) reports such errors of
/// the new connection), or descriptors are short at the moment.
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
