//! Listeners that start and end together. Their sockets stay bound, so other listeners can take over.

use std::io;
use std::time::Duration;

use actix::ArbiterHandle;
use quorate_server::api::listener::{self, ListenerServices, Workers};
use quorate_server::runtime::spawn::task;
use tokio::sync::{mpsc, watch};

use super::ports::{METRICS_HEADROOM, Port, Socket};

/// Time for the first request of a connection that was just accepted. An earlier close would fail a probe.
const FIRST_REQUEST: Duration = Duration::from_millis(50);
/// Time for the last responses. It is short, because new connections may be waiting in the backlog.
const LAST_RESPONSES: Duration = Duration::from_millis(400);

/// Receives the errors that end a listener.
pub(super) type Failures = mpsc::UnboundedSender<io::Error>;

pub(super) struct Listeners {
    /// The thread that accepts.
    thread: ArbiterHandle,
    pub(super) workers: Workers,
    failures: Failures,
    /// Ends the accepting alone.
    retired: watch::Sender<bool>,
    /// Ends the accepting and the connections.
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
                    Err(error) = accepting => drop(failures.send(error)),
                    _ = retired.wait_for(|retired| *retired) => {}
                }
            });
        });
    }

    /// Stops accepting, and asks the connections to end.
    pub(super) fn stop(&self) {
        self.stopped.send_replace(true);
    }

    /// Leaves new connections to the next listeners, and ends the open ones gracefully.
    pub(super) async fn retire(&self) {
        self.retired.send_replace(true);
        tokio::time::sleep(FIRST_REQUEST).await;
        self.stop();
        tokio::time::timeout(LAST_RESPONSES, self.stopped.closed()).await.ok();
    }
}
