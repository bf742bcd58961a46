//! A thread of a session, with its share of the connections, clients and watchers.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use futures_util::future::try_join_all;
use quorate_client::{CallError, Channel, ConnectError, Connection, Dialer, Endpoint, methods};
use quorate_proto::etcdserverpb as pb;
use tokio::sync::mpsc as commands;
use tokio::task::{JoinHandle, spawn_local};

use super::background_load::{MaintenanceTask, keep_compacting, keep_logging_in};
use super::{Command, LoadProfile, MaintenancePlan, Phase, ReadyReport, Report, RunReport};
use crate::BenchError;
use crate::rate_limit::{Slice, TicketSource};
use crate::tally::{Tally, latencies};
use crate::watch::{Delivery, WatchStream};
use crate::workload::{Client, Load, OpResult, Work, WorkError, scratch};

/// Everything that a thread needs to set up its connections.
pub(super) struct Context {
    pub(super) thread: usize,
    pub(super) threads: usize,
    pub(super) endpoints: Vec<Endpoint>,
    pub(super) dialer: Dialer,
    pub(super) load: Arc<Load>,
    pub(super) shape: LoadProfile,
    pub(super) reports: mpsc::Sender<Report>,
    pub(super) delivery: Arc<Delivery>,
    pub(super) completed: Arc<AtomicU64>,
}

/// A thread's clients and their shared state.
struct ClientGroup {
    clients: Vec<Client>,
    tally: Rc<RefCell<Tally>>,
    /// The background tasks that compact and log in while a slice runs.
    beside: Vec<JoinHandle<()>>,
    /// The maintenance tasks for `Phase::Disturbed`. Only the first thread has any.
    operators: Vec<MaintenanceTask>,
    active: Rc<Cell<bool>>,
}

impl Context {
    pub(super) fn main(self, commands: commands::Receiver<Command>) {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build_local(tokio::runtime::LocalOptions::default());
        match runtime {
            Ok(runtime) => runtime.block_on(self.serve(commands)),
            Err(error) => self.report(Report::Ready(Err(BenchError::Runtime(error)))),
        }
    }

    /// Sends a report to the session. The report is dropped if the session has already failed.
    fn report(&self, report: Report) {
        let _nobody_waits = self.reports.send(report);
    }

    async fn serve(self, mut commands: commands::Receiver<Command>) {
        let (mut client_group, ready) = match self.set_up().await {
            Ok(set_up) => set_up,
            Err(error) => return self.report(Report::Ready(Err(error))),
        };
        self.report(Report::Ready(Ok(ready)));
        while let Some(command) = commands.recv().await {
            match command {
                Command::Run(slice, phase) => {
                    client_group.active.set(phase != Phase::Populate);
                    let ran = self.run(&mut client_group, slice, phase).await;
                    client_group.active.set(false);
                    self.report(Report::Ran(ran));
                }
                Command::Collect => {
                    let empty = Tally::new(self.load.work.kinds().len());
                    self.report(Report::Collected(client_group.tally.replace(empty)));
                }
                Command::Close => {
                    for task in client_group.beside.drain(..) {
                        task.abort();
                    }
                    let clients = client_group.clients.drain(..);
                    // Revoking many leases takes a while, so each one counts as progress for the
                    // stall detection.
                    let closed = clients.map(|client| client.close(&self.completed));
                    let closed = try_join_all(closed).await;
                    self.report(Report::Closed(match closed {
                        Ok(_) => Ok(()),
                        Err(error) => Err(BenchError::Call { what: "revoke a lease", error }),
                    }));
                    return;
                }
            }
        }
    }

    async fn set_up(&self) -> Result<(ClientGroup, ReadyReport), BenchError> {
        let mine = (self.thread..self.shape.conns).step_by(self.threads);
        let connections = try_join_all(mine.map(|conn| {
            let endpoint = self.endpoints[conn % self.endpoints.len()].clone();
            Connection::open(&self.dialer, endpoint)
        }))
        .await?;
        // The round trip also ensures that each connection has received the server's HTTP/2
        // settings.
        let limit = self.shape.client.dial_timeout;
        let statuses = connections.iter().map(|connection| status(connection.channel(), limit));
        let statuses = try_join_all(statuses).await?;
        // Clients and streams are numbered across all threads, and use connection `number % conns`.
        let connection_of = |number: u64| {
            let conn = (number % self.shape.conns as u64) as usize;
            (conn % self.threads == self.thread).then(|| &connections[conn / self.threads])
        };

        let scratch = scratch();
        let mut clients: Vec<Client> = (0..self.shape.clients as u64)
            .filter_map(|number| {
                let channel = connection_of(number)?.channel();
                Some(Client::new(self.load.clone(), number, channel, scratch.clone()))
            })
            .collect();
        try_join_all(clients.iter_mut().map(Client::prepare))
            .await
            .map_err(|error| BenchError::Call { what: "grant a lease", error })?;

        let tally = Rc::new(RefCell::new(Tally::new(self.load.work.kinds().len())));
        let mut created = latencies();
        if let Work::Watched(watching) = self.load.work {
            let streams = (0..watching.streams).filter_map(|stream| {
                let mut channel = connection_of(stream)?.channel();
                Some(async move {
                    let mut created = latencies();
                    let mut opened = WatchStream::open(&mut channel, watching.prev_kv).await?;
                    for watcher in (stream..watching.watchers).step_by(watching.streams as usize) {
                        let key = self.load.keys.key(watcher % watching.keys);
                        opened.watch(key, &mut created).await?;
                    }
                    Ok::<_, CallError>((opened, created))
                })
            });
            let opened = try_join_all(streams)
                .await
                .map_err(|error| BenchError::Call { what: "create a watcher", error })?;
            for (stream, times) in opened {
                created.add(&times).expect("the same bounds");
                let (load, tally) = (self.load.clone(), tally.clone());
                let (delivery, reports) = (self.delivery.clone(), self.reports.clone());
                spawn_local(async move {
                    let reached = || drop(reports.send(Report::Delivered));
                    let error = stream.follow(load, &tally, &delivery, reached).await;
                    let broken = BenchError::Call { what: "follow a watch stream", error };
                    drop(reports.send(Report::Broken(broken)));
                });
            }
        }

        let active = Rc::new(Cell::new(false));
        let mut beside = Vec::new();
        if let Some(compact) = self.shape.compact.filter(|_| self.thread == 0) {
            let channel = connections[0].channel();
            let compacting = keep_compacting(channel, compact, active.clone(), tally.clone());
            beside.push(spawn_local(compacting));
        }
        let user = &self.shape.client.credentials;
        if let (Some(rate), Some(user), 0) = (self.shape.logins, user, self.thread) {
            // Logins use separate connections, so that puts wait only for the server, not for a
            // shared flow-control window.
            let endpoints = self.endpoints.iter().cloned();
            let opened = endpoints.map(|endpoint| Connection::open(&self.dialer, endpoint));
            let connections = try_join_all(opened).await?;
            let frame = user.frame();
            let logging_in =
                keep_logging_in(connections, frame, rate, active.clone(), tally.clone());
            beside.push(spawn_local(logging_in));
        }
        let mut operators = Vec::new();
        if self.thread == 0 {
            let during = self.shape.during;
            let endpoints = self.endpoints.iter().cloned();
            let connections = endpoints
                .filter(|_| during != MaintenancePlan::default())
                .map(|endpoint| Connection::open(&self.dialer, endpoint));
            // Maintenance uses separate connections, so that it and the puts do not block each
            // other.
            let connections = try_join_all(connections).await?;
            if let (Some(keep), Some(connection)) = (during.compaction, connections.first()) {
                operators.push(MaintenanceTask::Compacts(connection.clone(), keep));
            }
            let all = connections.iter().filter(|_| during.defragment);
            operators
                .extend(all.map(|connection| MaintenanceTask::Defragments(connection.clone())));
        }
        let version = statuses.into_iter().next().filter(|_| self.thread == 0);
        Ok((
            ClientGroup { clients, tally, beside, operators, active },
            ReadyReport { version: version.map(|status| status.version), created },
        ))
    }

    async fn run(&self, client_group: &mut ClientGroup, slice: Slice, phase: Phase) -> RunReport {
        let stop: Arc<AtomicBool> = slice.stop.clone();
        let supply = Rc::new(TicketSource::new(slice, self.thread, self.threads));
        let clients: Vec<_> = client_group
            .clients
            .drain(..)
            .map(|client| {
                let turn = ClientRun {
                    supply: supply.clone(),
                    tally: client_group.tally.clone(),
                    completed: self.completed.clone(),
                    stop: stop.clone(),
                    phase,
                };
                spawn_local(turn.run(client))
            })
            .collect();
        let over = Rc::new(Cell::new(false));
        let operators = client_group.operators.iter().filter(|_| phase == Phase::Disturbed);
        let operating: Vec<_> = operators
            .map(|operator| {
                spawn_local(operator.clone().operate(over.clone(), client_group.tally.clone()))
            })
            .collect();
        let fed = supply.feed(clients.len()).await;
        let mut ran =
            RunReport { failure: fed.err().map(BenchError::Runtime), ..RunReport::default() };
        for client in clients {
            let (client, part) =
                client.await.expect("a client's task is neither aborted nor panics");
            client_group.clients.push(client);
            ran.failure = ran.failure.or(part.failure);
            ran.events += part.events;
            ran.possible_events += part.possible_events;
        }
        // No maintenance request may extend into the next slice, which has to be undisturbed.
        over.set(true);
        for operator in operating {
            operator.await.expect("an operator's task is neither aborted nor panics");
        }
        client_group.tally.borrow_mut().unsent += supply.unsent();
        ran
    }
}

/// One client's run through a slice.
struct ClientRun {
    supply: Rc<TicketSource>,
    tally: Rc<RefCell<Tally>>,
    completed: Arc<AtomicU64>,
    stop: Arc<AtomicBool>,
    phase: Phase,
}

impl ClientRun {
    async fn run(self, mut client: Client) -> (Client, RunReport) {
        let mut ran = RunReport::default();
        while let Some(ticket) = self.supply.take().await {
            let result = match self.phase {
                Phase::Measure => client.step(&ticket).await.map(Some),
                // Disturbed operations are recorded under the next kind after the undisturbed ones.
                Phase::Disturbed => client
                    .step(&ticket)
                    .await
                    .map(|done| Some(OpResult { kind: done.kind + 1, ..done })),
                Phase::Populate => client.populate(ticket.number).await.map(|()| None),
            };
            let now = Instant::now();
            self.completed.fetch_add(1, Ordering::Relaxed);
            match result {
                Ok(Some(done)) => {
                    ran.events += done.events;
                    self.tally.borrow_mut().record(done.kind, ticket.start, now);
                }
                Ok(None) => {}
                Err(error) => {
                    ran.possible_events += client.possible_events();
                    self.tally.borrow_mut().error(error.to_string(), now);
                    if let WorkError::Call(error) = error
                        && error.connection_lost()
                        && let Err(error) = client.recover().await
                    {
                        self.stop.store(true, Ordering::Relaxed);
                        ran.failure = Some(BenchError::Call { what: "go on", error });
                        break;
                    }
                }
            }
        }
        (client, ran)
    }
}

async fn status(mut channel: Channel, limit: Duration) -> Result<pb::StatusResponse, BenchError> {
    let endpoint = channel.endpoint().to_string();
    match tokio::time::timeout(limit, channel.call(methods::STATUS, &pb::StatusRequest {})).await {
        Ok(Ok(status)) => Ok(status),
        Ok(Err(error)) => Err(BenchError::NotEtcd { endpoint, error }),
        Err(_) => {
            let reason = format!("no answer within {} ms", limit.as_millis());
            Err(ConnectError { endpoint, reason, login: None }.into())
        }
    }
}
