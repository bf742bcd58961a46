//! The simulated network between members. It delays, drops, duplicates and reorders messages, and
//! tracks partitions.
//!
//! Raft messages are passed as values, while HTTP requests go through pipes to the real handlers.
//! [`RaftAudit`] sees every message as it is sent.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use actix::prelude::*;
use axum::Router;
use bytes::Bytes;
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use parking_lot::Mutex;
use quorate_config::Url;
use quorate_core::bbolt::{ExportTarget, write_tables, write_tables_head_last};
use quorate_core::raft::{MSG_APP, MSG_PROP, MSG_SNAP, is_stamped_proposal};
use quorate_core::repair::lineage::Claim;
use quorate_core::repair::progress::Report;
use quorate_core::types::MemberId;
use quorate_proto::raftpb;
use quorate_server::actors::applier::{Applier, Flush};
use quorate_server::actors::peer_messages::{Members, Send};
use quorate_server::actors::raft::{Link, RaftActor, SnapshotDone, Step, Unreachable};
use quorate_server::peer::client::{Connection, Network as Pipes};
use quorate_server::peer::context::PeerContext;
use quorate_server::peer::ledger::LedgerKeeper;
use quorate_server::peer::pipeline::PostError;
use quorate_server::peer::raft_routes::refuse_message;
use quorate_server::state::shared::Shared;
use quorate_storage::export::write_snapshot;
use quorate_storage::install::Installer;
use quorate_storage::outgoing::Form;
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::time::Instant;

use crate::audit::RaftAudit;
use crate::links::{ELECTION_TIMEOUT, Lag};
use crate::pipe::{Inbound, Pipe};
use crate::report::Counts;

/// How the network treats messages. Shares are of 1000.
#[derive(Clone, Copy, Debug)]
pub struct Weather {
    pub lost: u32,
    pub doubled: u32,
    /// Sent on another way, by which they may overtake or come late.
    pub strayed: u32,
    pub delay: Duration,
    /// The most that a strayed message takes longer.
    pub detour: Duration,
}

/// A detour that outlasts elections, repairs and the timeouts of calls.
const LONG_DETOUR: Duration = Duration::from_secs(10);

impl Weather {
    pub const FAIR: Weather = Weather {
        lost: 0,
        doubled: 0,
        strayed: 0,
        delay: Duration::from_millis(1),
        detour: Duration::from_millis(20),
    };

    pub fn bad(random: &mut fastrand::Rng) -> Weather {
        let delay = Duration::from_millis(random.u64(1..80));
        Weather {
            lost: random.u32(0..300),
            doubled: random.u32(0..100),
            strayed: random.u32(0..200),
            delay,
            detour: if random.u32(0..4) == 0 { LONG_DETOUR } else { delay * 20 },
        }
    }
}

/// What is on its way.
struct Flight {
    at: Instant,
    /// Orders what arrives at the same time.
    number: u64,
    /// The member that has sent it, for itself or for another member.
    sender: u64,
    /// Whether it comes as a request of its own, which the receiver can refuse, and not over a
    /// stream.
    posted: bool,
    message: raftpb::Message,
    /// The database that a snapshot comes with.
    database: Option<(Form, Vec<u8>)>,
    /// What the sender's progress ledger says of the receiver.
    report: Option<Report>,
    claim: Claim,
}

impl PartialEq for Flight {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for Flight {}

impl PartialOrd for Flight {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Flight {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        (self.at, self.number).cmp(&(other.at, other.number))
    }
}

/// A running member, as the network reaches it.
pub struct Port {
    /// The place of its machine.
    pub at: usize,
    pub url: Url,
    pub raft: Addr<RaftActor>,
    pub installer: Installer,
    pub shared: Arc<Shared>,
    pub net: Arc<PeerContext>,
    pub ledger_keeper: Arc<LedgerKeeper>,
}

struct State {
    random: fastrand::Rng,
    weather: Weather,
    flights: BinaryHeap<Reverse<Flight>>,
    flown: u64,
    /// When the last message on the usual way from one to another arrives: there they keep their
    /// order.
    last: BTreeMap<(u64, u64), Instant>,
    /// Which machine does not reach which, by their places. A wiped member does not know its ID.
    /// Each cut has the number of the last flight that still arrives.
    cut: BTreeMap<(usize, usize), u64>,
    /// For some machines, those that they are kept apart from. [`Network::heal`] does not end that.
    apart: BTreeMap<usize, Vec<usize>>,
    /// The slow links, by the places of their sender and their receiver.
    lags: BTreeMap<(usize, usize), Lag>,
    /// The place of each member that has ever run.
    places: BTreeMap<u64, usize>,
    /// The place of each host, and where it takes connections.
    listeners: BTreeMap<String, (usize, mpsc::UnboundedSender<Inbound>)>,
    /// The machine that gets no appends.
    without_appends: Option<usize>,
    /// What forwarded proposals take longer than other messages.
    proposal_delay: Duration,
    /// The next connection that carries these bytes changes them.
    garbled: Option<Bytes>,
    /// What some members have sent, which stays under way until it is released.
    held: BTreeMap<u64, Vec<Flight>>,
    ports: BTreeMap<u64, Arc<Port>>,
    audit: RaftAudit,
    /// The machines of former members, whose terms and entries are those of another log.
    unaudited: BTreeSet<usize>,
    counts: Counts,
}

impl State {
    /// Whether the flight with this number gets from one machine to another.
    fn carries(&self, from: usize, to: usize, number: u64) -> bool {
        let avoids = |a, b| self.apart.get(&a).is_some_and(|others| others.contains(&b));
        self.cut.get(&(from, to)).is_none_or(|last| number <= *last)
            && !avoids(from, to)
            && !avoids(to, from)
    }

    /// The port of member `to`, if the flight with this number gets there from member `from`.
    fn route(&self, from: u64, to: u64, number: u64) -> Option<&Arc<Port>> {
        self.ports.get(&to).filter(|port| self.carries(self.places[&from], port.at, number))
    }

    fn lag(&self, from: usize, to: usize) -> Duration {
        self.lags.get(&(from, to)).map_or(Duration::ZERO, Lag::now)
    }

    fn connects(&self, a: usize, b: usize) -> bool {
        self.carries(a, b, self.flown + 1) && self.carries(b, a, self.flown + 1)
    }
}

/// The network; all machines share it.
pub struct Network {
    state: Mutex<State>,
    changed: Notify,
}

impl Network {
    pub fn new(seed: u64) -> Arc<Network> {
        let state = State {
            random: fastrand::Rng::with_seed(seed),
            weather: Weather::FAIR,
            flights: BinaryHeap::new(),
            flown: 0,
            last: BTreeMap::new(),
            cut: BTreeMap::new(),
            apart: BTreeMap::new(),
            lags: BTreeMap::new(),
            places: BTreeMap::new(),
            listeners: BTreeMap::new(),
            without_appends: None,
            proposal_delay: Duration::ZERO,
            garbled: None,
            held: BTreeMap::new(),
            ports: BTreeMap::new(),
            audit: RaftAudit::default(),
            unaudited: BTreeSet::new(),
            counts: Counts::default(),
        };
        Arc::new(Network { state: Mutex::new(state), changed: Notify::new() })
    }

    pub fn set_weather(&self, weather: Weather) {
        self.state.lock().weather = weather;
    }

    /// `from` does not reach `to` any more.
    pub fn cut(&self, from: usize, to: usize) {
        self.state.lock().cut.insert((from, to), 0);
        self.refresh();
    }

    /// The same, but the messages that are under way still arrive.
    pub fn cut_behind(&self, from: usize, to: usize) {
        let mut state = self.state.lock();
        let last = state.flown;
        state.cut.entry((from, to)).or_insert(last);
        drop(state);
        self.refresh();
    }

    /// Cuts a machine off from these others, until [`Network::reunite`].
    pub fn keep_apart(&self, at: usize, others: Vec<usize>) {
        self.state.lock().apart.insert(at, others);
        self.refresh();
    }

    pub fn reunite(&self, at: usize) {
        let was_apart = self.state.lock().apart.remove(&at).is_some();
        if was_apart {
            self.refresh();
        }
    }

    /// All that `from` sends to `to` from now on takes longer, and keeps its order.
    pub fn slow_down(&self, from: usize, to: usize, lag: Lag) {
        self.state.lock().lags.insert((from, to), lag);
    }

    /// No link is slow any more. What is under way takes its time.
    pub fn speed_up(&self) {
        self.state.lock().lags.clear();
    }

    /// By how much a link is slow at present.
    pub(crate) fn lag(&self, from: usize, to: usize) -> Duration {
        self.state.lock().lag(from, to)
    }

    /// Whether two machines reach each other.
    pub fn connects(&self, a: usize, b: usize) -> bool {
        self.state.lock().connects(a, b)
    }

    /// Tells the member on machine `at` that its connections to `peer` have closed, be it true or
    /// not.
    pub fn report_link_down(&self, at: usize, peer: MemberId) {
        for port in self.state.lock().ports.values().filter(|port| port.at == at) {
            port.raft.do_send(Link::Down(peer));
        }
    }

    /// The same for all members.
    pub fn close_links(&self, peer: MemberId) {
        for port in self.state.lock().ports.values() {
            port.raft.do_send(Link::Down(peer));
        }
    }

    /// Proposals that are sent from now on arrive this much later.
    pub fn delay_proposals(&self, delay: Duration) {
        self.state.lock().proposal_delay = delay;
    }

    /// All appends to this machine are lost.
    pub fn lose_appends(&self, to: Option<usize>) {
        self.state.lock().without_appends = to;
    }

    /// The next connection that carries `bytes` flips a bit in them.
    pub fn garble(&self, bytes: Bytes) {
        self.state.lock().garbled = Some(bytes);
    }

    /// What arrives in the place of `sent`, if that differs.
    pub(crate) fn garbled(&self, sent: &[u8]) -> Option<Vec<u8>> {
        let mut state = self.state.lock();
        let wanted = state.garbled.as_deref()?;
        let at = sent.windows(wanted.len()).position(|bytes| bytes == wanted)?;
        state.garbled = None;
        state.counts.add("fault: bit flipped in transit", 1);
        let mut changed = sent.to_vec();
        changed[at] ^= 1;
        Some(changed)
    }

    /// Loses the messages that are under way to a machine, as the end of its connections does.
    pub fn reset(&self, at: usize) {
        let State { flights, places, .. } = &mut *self.state.lock();
        flights.retain(|Reverse(flight)| places[&flight.message.to] != at);
    }

    /// See [`RaftAudit::started`].
    pub fn audit_start(&self, member: MemberId, state: &raftpb::HardState, has_new_wal: bool) {
        self.state.lock().audit.started(member.0, state, has_new_wal);
    }

    /// Begins the audit of a new log, without the machines `former`.
    pub fn restart_audit(&self, former: impl IntoIterator<Item = usize>) {
        let mut state = self.state.lock();
        let old = std::mem::take(&mut state.audit);
        (state.audit.trace, state.audit.violation) = (old.trace, old.violation);
        state.unaudited.extend(former);
    }

    /// Includes a machine in the audit again.
    pub fn audit(&self, at: usize) {
        self.state.lock().unaudited.remove(&at);
    }

    /// The running members that have a peer at `url`.
    pub fn peers_of(&self, url: &Url) -> Vec<Arc<Port>> {
        let lists = |port: &&Arc<Port>| {
            port.shared
                .published
                .load()
                .members
                .members()
                .any(|member| member.peer_urls == [url.as_str()])
        };
        self.state.lock().ports.values().filter(lists).cloned().collect()
    }

    /// Everyone reaches everyone.
    pub fn heal(&self) {
        self.state.lock().cut.clear();
        self.refresh();
    }

    /// What `from` sends stays under way from now on.
    pub fn hold(&self, from: MemberId) {
        self.state.lock().held.entry(from.0).or_default();
    }

    /// What `from` has sent since [`Network::hold`] arrives now.
    pub fn release(&self, from: MemberId) {
        let mut state = self.state.lock();
        let held = state.held.remove(&from.0).unwrap_or_default();
        state.counts.add("message held back", held.len() as u64);
        let at = Instant::now();
        state.flights.extend(held.into_iter().map(|flight| Reverse(Flight { at, ..flight })));
        drop(state);
        self.changed.notify_one();
    }

    /// What went wrong, if anything did, among the messages sent so far.
    pub fn violation(&self) -> Option<String> {
        self.state.lock().audit.violation.take()
    }

    /// What happened to messages, and a hash of all of them.
    pub fn summary(&self) -> (Counts, u64) {
        let state = self.state.lock();
        let mut counts = state.counts.clone();
        counts.add("write proposed again", state.audit.requests.retries);
        (counts, state.audit.trace)
    }

    /// Connects a member that has started.
    pub fn plug(&self, port: Port) {
        let (id, mut state) = (port.shared.member_id.0, self.state.lock());
        state.places.insert(id, port.at);
        state.ports.insert(id, Arc::new(port));
        drop(state);
        self.refresh();
    }

    /// Serves the peer port of a machine, on the thread that polls the answer.
    pub fn listen(&self, at: usize, url: &Url, router: Router) -> impl Future<Output = ()> + use<> {
        let (listener, mut accepted) = mpsc::unbounded_channel();
        self.state.lock().listeners.insert(url.host().to_owned(), (at, listener));
        async move {
            while let Some(connection) = accepted.recv().await {
                let service = TowerToHyperService::new(router.clone());
                let server = hyper::server::conn::http1::Builder::new();
                tokio::task::spawn_local(
                    server.serve_connection(TokioIo::new(connection), service),
                );
            }
        }
    }

    /// Disconnects a member that has stopped.
    pub fn unplug(&self, id: MemberId) {
        // Outside of the lock: dropping a member may run anything.
        let port = self.state.lock().ports.remove(&id.0);
        drop(port);
        self.refresh();
    }

    /// Ends a run. The dialer of each port holds the network, so neither would be freed otherwise.
    pub fn unplug_all(&self) {
        // Dropped outside of the lock, as in `unplug`.
        let ports = std::mem::take(&mut self.state.lock().ports);
        drop(ports);
    }

    /// Tells every member whom it can reach.
    fn refresh(&self) {
        let state = self.state.lock();
        for (id, port) in &state.ports {
            for (other, peer) in state.ports.iter().filter(|(other, _)| *other != id) {
                if !state.connects(port.at, peer.at) {
                    port.shared.reachable.down(MemberId(*other));
                } else {
                    port.shared.reachable.up(MemberId(*other));
                    port.raft.do_send(Link::Up(MemberId(*other), peer.net.announcement));
                }
            }
            let all: Vec<u64> = state.ports.keys().copied().collect();
            for known in port.shared.published.load().members.members() {
                if !all.contains(&known.id) {
                    port.shared.reachable.down(MemberId(known.id));
                }
            }
        }
    }

    /// Sends a message; one that is lost at once is answered by false. `sender` may pass it on for
    /// another member.
    fn send(
        &self,
        sender: &Shared,
        message: raftpb::Message,
        database: Option<(Form, Vec<u8>)>,
    ) -> bool {
        let claim = sender.claim();
        let (sender, report) = (sender.member_id, sender.report_of(MemberId(message.to)));
        let mut state = self.state.lock();
        let state = &mut *state;
        if !state.unaudited.contains(&state.places[&sender.0]) {
            state.audit.sent(&message);
        }
        state.counts.add("message sent", 1);
        state.counts.add("snapshot sent", u64::from(message.r#type == MSG_SNAP));
        if is_stamped_proposal(&message)
            && let Some(port) = state.ports.get(&message.to)
            && (!port.net.announcement.stamped_proposals || message.from != sender.0)
        {
            state.audit.violation = Some(format!("a stamped proposal goes astray: {message:?}"));
        }
        let way = (sender.0, message.to);
        let is_lost =
            |port: &Arc<Port>| message.r#type == MSG_APP && state.without_appends == Some(port.at);
        if state.route(sender.0, message.to, state.flown + 1).is_none_or(is_lost) {
            state.counts.add("message to nobody", 1);
            return false;
        }
        let roll = |random: &mut fastrand::Rng, share: u32| random.u32(0..1000) < share;
        if roll(&mut state.random, state.weather.lost) {
            state.counts.add("message lost", 1);
            // Half of the time its sender learns of it; of a snapshot always, which is a call.
            return message.r#type != MSG_SNAP && state.random.bool();
        }
        // A proposal handed to the leader may arrive once at most: connections do not repeat, and
        // raft would append it twice.
        let doubled = if message.r#type == MSG_PROP { 0 } else { state.weather.doubled };
        let copies = 1 + u32::from(roll(&mut state.random, doubled));
        state.counts.add("message doubled", u64::from(copies - 1));
        let lag = state.lag(state.places[&sender.0], state.places[&message.to]);
        state.counts.add("message slower than an election", u64::from(lag > ELECTION_TIMEOUT));
        for _ in 0..copies {
            let delay = state.weather.delay.as_micros() as u64;
            let mut at = Instant::now() + lag + Duration::from_micros(state.random.u64(0..=delay));
            let strayed = roll(&mut state.random, state.weather.strayed);
            if strayed {
                state.counts.add("message strayed", 1);
                let detour = state.weather.detour.as_micros() as u64;
                at += Duration::from_micros(state.random.u64(0..=detour));
            } else {
                let last = state.last.entry(way).or_insert(at);
                at = at.max(*last);
                *last = at;
            }
            if message.r#type == MSG_PROP {
                at += state.proposal_delay;
            }
            state.flown += 1;
            let flight = Flight {
                at,
                number: state.flown,
                sender: sender.0,
                posted: strayed || message.from != sender.0 || message.r#type == MSG_SNAP,
                message: message.clone(),
                database: database.clone(),
                report,
                claim,
            };
            match state.held.get_mut(&sender.0) {
                Some(held) => held.push(flight),
                None => state.flights.push(Reverse(flight)),
            }
        }
        self.changed.notify_one();
        true
    }

    /// Delivers messages for as long as it is polled.
    pub async fn run(self: Arc<Self>) {
        loop {
            let due = {
                let mut state = self.state.lock();
                match state.flights.peek() {
                    Some(Reverse(next)) if next.at <= Instant::now() => {
                        let Reverse(flight) = state.flights.pop().expect("it was seen");
                        let route = |number| state.route(flight.sender, flight.message.to, number);
                        let to = route(flight.number).cloned();
                        let is_cut = to.is_some() && route(state.flown + 1).is_none();
                        state.counts.add("message arrived after a cut", u64::from(is_cut));
                        let is_late = is_stamped_proposal(&flight.message)
                            && to
                                .as_ref()
                                .is_some_and(|to| to.shared.term().0 > flight.message.term);
                        state.counts.add("proposal arrived in a later term", u64::from(is_late));
                        Ok((state.ports.get(&flight.sender).cloned(), to, flight))
                    }
                    next => Err(next.map(|Reverse(flight)| flight.at)),
                }
            };
            match due {
                Ok((from, to, flight)) => {
                    let delivered = deliver(flight, from.as_deref(), to.as_deref());
                    let mut state = self.state.lock();
                    match delivered {
                        Delivered::Refused => state.counts.add("message refused", 1),
                        Delivered::Wrongly(what) => {
                            state.audit.violation.get_or_insert(what);
                        }
                        Delivered::Otherwise => {}
                    }
                }
                Err(None) => self.changed.notified().await,
                Err(Some(at)) => {
                    tokio::select! {
                        biased;
                        () = self.changed.notified() => {}
                        () = tokio::time::sleep_until(at) => {}
                    }
                }
            }
        }
    }

    /// Connections of the machine `from` to the peer ports of others. They take time, so that
    /// faults strike between them.
    pub fn pipes(self: &Arc<Self>, from: usize) -> Pipes {
        let network = self.clone();
        Arc::new(move |url: &Url| {
            let (network, host) = (network.clone(), url.host().to_owned());
            Box::pin(async move {
                let delay = network.state.lock().weather.delay;
                tokio::time::sleep(delay).await;
                let found = network.state.lock().listeners.get(&host).cloned();
                let found = found.filter(|(to, _)| network.connects(from, *to));
                let (to, listener) = found.ok_or(io::ErrorKind::ConnectionRefused)?;
                let (here, there) = tokio::io::duplex(64 << 10);
                let there = Inbound::new(there, network.clone(), from, to);
                listener.send(there).map_err(|_| io::ErrorKind::ConnectionRefused)?;
                Ok(Box::new(Pipe(Inbound::new(here, network, to, from))) as Box<dyn Connection>)
            })
        })
    }
}

/// What became of a message that has arrived.
enum Delivered {
    /// Its receiver refused it, because it began at a removed member.
    Refused,
    /// Its sender was told of a removal that never happened.
    Wrongly(String),
    /// It was taken or lost.
    Otherwise,
}

/// Lets the receiver look at a posted message, and gives the sender the answer.
fn admit(sender: u64, message: &raftpb::Message, to: &Port, from: Option<&Port>) -> Delivered {
    let name = MemberId(sender).to_string();
    let Some(answer) = refuse_message(&to.net, &name, message.from, message.to) else {
        return Delivered::Otherwise;
    };
    // A member that reads this answer stops for good.
    let forbidden = answer.status().as_u16() == 403;
    if forbidden && !to.net.is_removed(MemberId(sender)) {
        return Delivered::Wrongly(format!(
            "member {:x} tells member {sender:x} of a removal, which was member {:x}'s",
            message.to, message.from
        ));
    }
    if let Some(from) = from {
        if forbidden {
            let told = PostError::Removed { url: to.url.to_string(), text: String::new() };
            from.net.removed(MemberId(message.to), &told);
        }
        from.raft.do_send(Unreachable(MemberId(message.to)));
    }
    Delivered::Refused
}

fn deliver(flight: Flight, from: Option<&Port>, target: Option<&Port>) -> Delivered {
    let Flight { sender, posted, message, database, report, claim, .. } = flight;
    let to = message.to;
    // A member of another restore is not told of a removal.
    let target = target.filter(|port| {
        claim.lineage.restore.is_none()
            || port.ledger_keeper.check_restore(MemberId(sender), claim).is_ok()
    });
    let admitted = match target {
        Some(port) if posted => admit(sender, &message, port, from),
        _ => Delivered::Otherwise,
    };
    let target = target.filter(|_| matches!(admitted, Delivered::Otherwise));
    let target = target
        .filter(|port| port.ledger_keeper.check_sender(MemberId(sender), claim, report).is_ok());
    let mut ok = target.is_some();
    if let Some(port) = target {
        if let Some(((form, database), snapshot)) = database.zip(message.snapshot.as_ref()) {
            // A full or broken disk refuses it, as the handler would.
            ok = port
                .installer
                .receive(snapshot, form)
                .is_ok_and(|mut file| file.write(&database).is_ok() && file.finish().is_ok());
        }
        if ok {
            port.raft.do_send(Step(vec![message.clone()]));
        }
    }
    if message.r#type == MSG_SNAP
        && let Some(sender) = from
    {
        sender.raft.do_send(SnapshotDone { to: MemberId(to), ok });
    }
    admitted
}

/// Where a member's messages leave it.
pub struct Wire {
    pub network: Arc<Network>,
    pub net: Arc<PeerContext>,
    pub shared: Arc<Shared>,
    pub raft: Addr<RaftActor>,
    pub applier: Addr<Applier>,
}

impl Actor for Wire {
    type Context = Context<Self>;
}

impl Wire {
    /// A database as of now goes with the message, which is about what is in it.
    fn send_snapshot(&self, mut message: raftpb::Message, ctx: &mut Context<Self>) {
        let (reply, flushed) = oneshot::channel();
        self.applier.do_send(Flush(reply));
        let shared = self.shared.clone();
        let made = async move {
            flushed.await.ok()?;
            let mut database = Vec::new();
            let now = shared.published.load();
            let v2_at = |index| shared.v2_at(index);
            // A third of the snapshots come as from etcd.
            let form = if now.applied.0.is_multiple_of(3) { Form::File } else { Form::HeadLast };
            let written = write_snapshot(&*now.engine, &now.members, &v2_at, |view| match form {
                Form::HeadLast => write_tables_head_last(view, ExportTarget::Member, &mut database),
                _ => write_tables(view, ExportTarget::Member, &mut database).map(drop),
            });
            let (snapshot, _) =
                written.map_err(|error| shared.exit.report_if_damage(&error)).ok()?;
            Some((snapshot, (form, database)))
        };
        ctx.spawn(made.into_actor(self).map(move |made, this, _| {
            let to = MemberId(message.to);
            let sent = made.is_some_and(|(snapshot, database)| {
                message.snapshot = Some(snapshot);
                this.network.send(&this.shared, message, Some(database))
            });
            if !sent {
                this.raft.do_send(SnapshotDone { to, ok: false });
            }
        }));
    }
}

impl Handler<Send> for Wire {
    type Result = ();

    fn handle(&mut self, Send(messages): Send, ctx: &mut Self::Context) {
        for message in messages {
            if message.r#type == MSG_SNAP {
                self.send_snapshot(message, ctx);
                continue;
            }
            let to = MemberId(message.to);
            if !self.network.send(&self.shared, message, None) {
                self.raft.do_send(Unreachable(to));
            }
        }
    }
}

impl Handler<Members> for Wire {
    type Result = ();

    /// Everyone is reachable by the number that messages carry.
    fn handle(&mut self, Members(members): Members, _: &mut Self::Context) {
        self.net.members.store(members);
        self.network.refresh();
    }
}
