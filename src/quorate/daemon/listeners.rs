//! A group of listeners that start and stop together. Their sockets stay bound, so that another
//! group can take over.

use std::io;
use std::time::Duration;

use actix::ArbiterHandle;
use quorate_server::api::listener::{self, ListenerServices, Workers};
use quorate_server::runtime::spawn::task;
use tokio::sync::{mpsc, watch};

use super::ports::{METRICS_HEADROOM, Port, Socket};

/// How long a newly accepted connection gets to send its first request. Closing it sooner would
/// fail a health probe.
const FIRST_REQUEST: Duration = Duration::from_millis(50);
/// How long open connections get to finish their responses. It is short, because new connections
/// may be waiting in the backlog.
const LAST_RESPONSES: Duration = Duration::from_millis(400);

/// Receives the errors that end a listener.
pub(super) type Failures = mpsc::UnboundedSender<io::Error>;

pub(super) struct Listeners {
    /// The thread that accepts connections.
    thread: ArbiterHandle,
    pub(super) workers: Workers,
    failures: Failures,
    /// Stops accepting, but leaves the connections open. Only the accepting tasks subscribe to it.
    retired: watch::Sender<bool>,
    /// Stops accepting, and closes the connections.
    stopped: watch::Sender<bool>,
}

impl Listeners {
    pub(super) fn new(thread: ArbiterHandle, workers: Workers, failures: Failures) -> Self {
        Listeners {
            thread,
            workers,
            failures,
            retired: watch::Sender::new(false),
            stopped: watch::Sender::new(false),
        }
    }

    /// Starts accepting on `socket`.
    pub(super) fn accept(&self, socket: &Socket, served: ListenerServices) {
        let (bound, security, options) =
            (socket.bound.try_clone(), socket.security.clone(), socket.options);
        let headroom = if socket.port == Port::Metrics { METRICS_HEADROOM } else { 0 };
        let (workers, failures) =
            (self.workers.clone().with_headroom(headroom), self.failures.clone());
        let (mut retired, stopped) = (self.retired.subscribe(), self.stopped.subscribe());
        self.thread.spawn_fn(move || {
            task(async move {
                let accepting = async move {
                    listener::accept(bound?, served, security, workers, options, stopped).await
                };
                tokio::select! {
                    biased;
                    ended = accepting => if let Err(error) = ended {
                        failures.send(error).ok();
                    },
                    _ = retired.wait_for(|retired| *retired) => {}
                }
            });
        });
    }

    /// Stops accepting, and signals the connections to close.
    pub(super) fn stop(&self) {
        self.stopped.send_replace(true);
    }

    /// Waits until the accepting tasks have ended. After [`Self::stop`], each has then removed its
    /// unix socket, unless another handle keeps that open.
    pub(super) async fn ended(&self) {
        self.retired.closed().await;
    }

    /// Leaves new connections to the next group of listeners, and closes the open ones gracefully.
    pub(super) async fn retire(&self) {
        self.retired.send_replace(true);
        tokio::time::sleep(FIRST_REQUEST).await;
        self.stop();
        tokio::time::timeout(LAST_RESPONSES, self.stopped.closed()).await.ok();
    }
}
