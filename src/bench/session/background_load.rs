//! The background load that runs alongside the clients: compactions, defragmentations and logins.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use quorate_client::{CallError, Channel, Connection, methods};
use quorate_proto::etcdserverpb as pb;
use tokio::task::spawn_local;

use super::Compact;
use crate::tally::Tally;

/// Compacts all but the newest revisions at each interval while a slice runs. Failures are counted
/// as errors.
pub(super) async fn keep_compacting(
    mut channel: Channel,
    compact: Compact,
    active: Rc<Cell<bool>>,
    tally: Rc<RefCell<Tally>>,
) {
    let mut compacted = 0;
    let mut ticks = tokio::time::interval(compact.interval);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    ticks.tick().await; // The first tick is immediate.
    loop {
        ticks.tick().await;
        if !active.get() {
            continue;
        }
        if let Err(error) = compact_once(&mut channel, compact.keep, false, &mut compacted).await {
            tally.borrow_mut().error(format!("compaction: {error}"), Instant::now());
            if error.connection_lost() && channel.reconnect().await.is_err() {
                return; // The clients also lose their connections, and end the run.
            }
        }
    }
}

async fn compact_once(
    channel: &mut Channel,
    keep: i64,
    physical: bool,
    compacted: &mut i64,
) -> Result<(), CallError> {
    let status = channel.call(methods::STATUS, &pb::StatusRequest {}).await?;
    let revision = status.header.map_or(0, |header| header.revision) - keep;
    if revision > *compacted {
        let request = pb::CompactionRequest { revision, physical };
        channel.call(methods::COMPACT, &request).await?;
        *compacted = revision;
    }
    Ok(())
}

/// The indexes of the maintenance operations among the kinds of [`Work::PutDuring`].
const COMPACTION: usize = 2;
const DEFRAGMENTATION: usize = 3;

/// The pause between two maintenance requests.
const OPERATOR_PAUSE: Duration = Duration::from_secs(1);

/// A task that repeats one maintenance request against a server.
#[derive(Clone)]
pub(super) enum MaintenanceTask {
    /// Compacts all but this many revisions. The compaction is physical, so it returns once the
    /// superseded revisions are deleted.
    Compacts(Arc<Connection>, i64),
    Defragments(Arc<Connection>),
}

impl MaintenanceTask {
    /// Repeats the request until `over` is set. A request in flight is completed.
    pub(super) async fn operate(self, over: Rc<Cell<bool>>, tally: Rc<RefCell<Tally>>) {
        let (MaintenanceTask::Compacts(connection, _) | MaintenanceTask::Defragments(connection)) =
            &self;
        let mut channel = connection.channel();
        let mut compacted = 0;
        while !over.get() {
            let start = Instant::now();
            let (kind, name, result) = match &self {
                MaintenanceTask::Compacts(_, keep) => {
                    let result = compact_once(&mut channel, *keep, true, &mut compacted).await;
                    (COMPACTION, "compaction", result)
                }
                MaintenanceTask::Defragments(_) => {
                    let request = pb::DefragmentRequest {};
                    let result = channel.call(methods::DEFRAGMENT, &request).await;
                    (DEFRAGMENTATION, "defragmentation", result.map(|_| ()))
                }
            };
            let now = Instant::now();
            match result {
                Ok(()) => tally.borrow_mut().record_beside(kind, start, now),
                Err(error) => {
                    tally.borrow_mut().error(format!("{name}: {error}"), now);
                    if error.connection_lost() && channel.reconnect().await.is_err() {
                        return; // The clients also lose their connections, and end the run.
                    }
                }
            }
            let resume = now + OPERATOR_PAUSE;
            while !over.get() && Instant::now() < resume {
                tokio::time::sleep(OPERATOR_PAUSE / 50).await;
            }
        }
    }
}

/// The maximum number of logins in flight. Further logins are not sent, and count as errors.
const LOGINS_MAX: usize = 4096;

/// The index of logins among the kinds of [`Work::Put`].
const LOGIN: usize = 1;

/// Sends `rate` logins per second while a slice runs, without waiting for responses. Each latency
/// counts from the time at which the login was due.
pub(super) async fn keep_logging_in(
    connections: Vec<Arc<Connection>>,
    frame: Bytes,
    rate: f64,
    active: Rc<Cell<bool>>,
    tally: Rc<RefCell<Tally>>,
) {
    let waiting = Rc::new(Cell::new(0));
    let mut ticks = tokio::time::interval(Duration::from_secs_f64(1.0 / rate));
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Burst);
    let mut connections = connections.iter().cycle();
    loop {
        let due = ticks.tick().await.into_std();
        if !active.get() {
            // Logins that fall due between slices are skipped.
            ticks.reset();
            continue;
        }
        if waiting.get() == LOGINS_MAX {
            let text = format!("login: {LOGINS_MAX} wait already");
            tally.borrow_mut().error(text, Instant::now());
            continue;
        }
        waiting.set(waiting.get() + 1);
        let mut channel = connections.next().expect("there is an endpoint").channel();
        let (frame, waiting) = (frame.clone(), waiting.clone());
        let (active, tally) = (active.clone(), tally.clone());
        spawn_local(async move {
            let answered = channel.unary(methods::AUTHENTICATE, frame).await;
            let now = Instant::now();
            waiting.set(waiting.get() - 1);
            // A login that outlives its slice must not be counted in another slice.
            if active.get() {
                match &answered {
                    Ok(_) => tally.borrow_mut().record(LOGIN, due, now),
                    Err(error) => tally.borrow_mut().error(format!("login: {error}"), now),
                }
            }
            if let Err(error) = answered
                && error.connection_lost()
            {
                // If the server is gone, the clients notice it too, and end the run.
                let _noticed_by_clients = channel.reconnect().await;
            }
        });
    }
}
