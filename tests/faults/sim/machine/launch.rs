//! Starts the actors and tasks of an opened member, as the daemon does.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use quorate_config::{Config, Gate, Url};
use quorate_core::raft::Node;
use quorate_core::repair::progress::Position;
use quorate_core::types::Index;
use quorate_server::actors::peer_messages::MAILBOX;
use quorate_server::assembly::{
    self, Checks, Dependencies, MemberStorage, PeerHandles, RecoveredMember, StartedMember,
};
use quorate_server::auth::token::Tokens;
use quorate_server::bootstrap::prior_run::InitialMember;
use quorate_server::peer::context::{self, Dial, PeerContext, RaftHandle};
use quorate_server::peer::hashkv::HashClient;
use quorate_server::peer::ledger::{self, LedgerKeeper};
use quorate_server::peer::questions;
use quorate_server::peer::snapshot::Snapshots;
use quorate_server::repair::donor::{self, Donor};
use quorate_server::runtime::exit::{Exit, Reason};
use quorate_server::runtime::spawn::Aside;
use quorate_server::runtime::spawn::{Mailbox, Threads};
use quorate_server::state::shared::{PublishedState, Shared};
use quorate_storage::install::Installer;
use quorate_storage::repair::Marks;
use quorate_telemetry::metrics::Metrics;
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::threads::Loops;
use super::{Event, Process, Start, StartError, WorldClock};
use crate::network::{Network, Port, Wire};

/// The index is saved after so few changes that a short life has starts with it and without it.
const INDEX_CHANGES: u64 = 20;
/// Few enough that slow watchers fall behind within a short life, and read history.
const WATCH_RESPONSES: usize = 32;

impl Start {
    pub(super) fn launch(
        &mut self,
        storage: MemberStorage,
        found: RecoveredMember,
        node: Node,
        founder: Option<InitialMember>,
    ) -> Process {
        let (exit, exits) = Exit::new();
        let shared = self.share(&found, &exit, founder.as_ref());
        let (config, dialer) = (&self.config, &self.dialer);
        let ledger_keeper =
            LedgerKeeper::open(config, storage.disk.clone(), shared.clone(), exit.clone(), &node);
        let mut loops = Loops::default();
        let transport = loops.start("transport");
        let wire = Mailbox::<Wire>::new(MAILBOX);
        let parts = Dependencies {
            shared: shared.clone(),
            exit: exit.clone(),
            peers: PeerHandles {
                send: wire.addr().recipient(),
                members: wire.addr().recipient(),
                thread: loops.thread("raft"),
            },
            dialer: dialer.clone(),
            tokens: self.tokens(),
            index_changes: INDEX_CHANGES,
            watch_responses: WATCH_RESPONSES,
            backup: self.backup.clone(),
        };
        let (has_resumed, hard_state) = (found.saved_index.is_some(), found.recovered.hard_state);
        let index = node.last_index();
        let log_end = Position { term: node.term_at(index).unwrap_or_default(), index };
        let installer = storage.installer.clone();
        let disk = storage.disk.clone();
        let StartedMember { access, actors, .. } =
            assembly::start(config, storage, found, node, parts, &mut loops);
        let checks = Checks {
            member: access.member.clone(),
            shared: shared.clone(),
            actors: actors.clone(),
            dialer: dialer.clone(),
            exit,
            log_end: index,
        };

        let net = self.net(&checks, installer.clone(), ledger_keeper.clone());
        let actor = Wire {
            network: self.network.clone(),
            net: net.clone(),
            shared: shared.clone(),
            raft: actors.raft.clone(),
            applier: actors.applier.clone(),
        };
        wire.start_in(&*loops.thread("peers"), move || actor);
        let donor = Donor {
            member: access.member.clone(),
            shared: shared.clone(),
            actors: actors.clone(),
            dialer: dialer.clone(),
            dir: std::env::temp_dir(),
            thread: Aside::default(),
        };
        let router = questions(access.clone())
            .merge(ledger::router(ledger_keeper.clone()))
            .merge(donor::router(donor));
        transport.tasks.spawn_local(self.network.listen(self.at, &self.url, router));

        let (tasks, is_ready) = (&transport.tasks, Rc::new(Cell::new(false)));
        tasks.spawn_local(ledger_keeper.clone().examine_peers(dialer.clone()));
        let (moved, exit) = (assembly::watch_paths(self.pinned.clone()), checks.exit.clone());
        tasks.spawn_local(async move { exit.fail("data directory", &moved.await) });
        if founder.is_some() {
            self.note_unknown_dialers(&shared, &net, &ledger_keeper);
        }
        if shared.published.load().members.members().count() <= 1 {
            tasks.spawn_local(note_dials(
                self.network.clone(),
                self.at,
                self.url.clone(),
                net.clone(),
            ));
        }
        let founding = assembly::check_founder(config, disk.clone(), founder, net.clone(), &checks);
        tasks.spawn_local(founding);
        let reporter = self.reports_progress.then(|| ledger_keeper.clone());
        tasks.spawn_local(serve(config.clone(), checks.clone(), reporter, is_ready.clone()));
        let main = loops.start("main");
        {
            // The rule keeper runs on the calling thread. There is no limits file, because a member
            // reads that from the real file system.
            let _on_main = main.tasks.enter();
            assembly::start_limits(config, None, disk, &checks, &mut loops);
        }
        main.tasks.spawn_local(end(exits, checks, self.marks.clone(), self.events.clone()));
        let (at, url, raft) = (self.at, self.url.clone(), actors.raft.clone());
        self.network.plug(Port {
            at,
            url,
            raft,
            installer,
            shared: shared.clone(),
            net,
            ledger_keeper,
        });
        Process {
            threads: loops.0,
            transport,
            access,
            shared,
            actors,
            is_ready,
            log_end,
            hard_state,
            looked_at: RefCell::new(None),
            seen: Cell::default(),
            has_resumed,
        }
    }

    fn share(
        &mut self,
        found: &RecoveredMember,
        exit: &Exit,
        founder: Option<&InitialMember>,
    ) -> Arc<Shared> {
        let published = PublishedState::of(&found.machine, found.engine.clone(), None);
        let (unix_ms, seed) = (self.calendar.unix_ms(), self.random.u64(..));
        let mut shared =
            Shared::started_at(found.cluster_id, found.member_id, published, unix_ms, seed);
        shared.exit = exit.clone();
        shared.hold = self.config.hold();
        if self.has_lineage {
            let revision = found.machine.store.now().revision();
            shared.founding_revision = founder.filter(|it| !it.is_alone()).map(|_| revision);
            shared.lineage = found.lineage;
        }
        shared.committed_at_start = Index(found.recovered.hard_state.commit);
        Arc::new(shared)
    }

    /// The simulator has no streams, but a single founder learns from their dials that its cluster
    /// has grown.
    fn note_unknown_dialers(
        &self,
        shared: &Shared,
        net: &PeerContext,
        ledger_keeper: &LedgerKeeper,
    ) {
        for peer in self.network.peers_of(&self.url) {
            let id = peer.shared.member_id;
            if self.network.connects(peer.at, self.at)
                && peer.shared.cluster_id == shared.cluster_id
                && shared.published.load().members.get(id).is_none()
                && ledger_keeper.check_restore(id, peer.shared.claim()).is_ok()
            {
                net.unknown_peer.get_or_init(|| id);
            }
        }
    }

    fn tokens(&self) -> Arc<Tokens> {
        let clock = WorldClock { started: Instant::now(), calendar: self.calendar.clone() };
        let ttl = Duration::from_secs(self.config.auth.token_ttl_s);
        let tokens = Tokens::new(&self.config.auth.token, ttl, Box::new(clock));
        Arc::new(tokens.expect("simple tokens need no key"))
    }

    /// What the member's peer port knows, which refuses the messages of removed members.
    fn net(
        &self,
        checks: &Checks,
        installer: Installer,
        ledger_keeper: Arc<LedgerKeeper>,
    ) -> Arc<PeerContext> {
        let Checks { shared, actors, .. } = checks;
        let links = context::Dependencies {
            cluster_id: shared.cluster_id,
            local: shared.member_id,
            process: Default::default(),
            own_urls: vec![self.url.clone()],
            dialer: self.dialer.clone(),
            announcement: if self.announces {
                assembly::announcement(&self.config)
            } else {
                Default::default()
            },
            raft: RaftHandle {
                link: actors.raft.clone().recipient(),
                step: actors.raft.clone().recipient(),
                step_snapshot: actors.raft.clone().recipient(),
                unreachable: actors.raft.clone().recipient(),
                snapshot_done: actors.raft.clone().recipient(),
            },
            liveness: shared.reachable.clone(),
            exit: shared.exit.clone(),
            metrics: Metrics::global(),
            ledger_keeper: Some(ledger_keeper),
            snapshots: Snapshots::of_member(
                shared,
                actors.applier.clone(),
                installer,
                Aside::default(),
            ),
            members: shared.published.load().members.clone(),
        };
        PeerContext::new(links, context::Options { read_timeout: Duration::from_secs(5) })
    }
}

/// The simulator has no streams, so this stands in for the dials that a lone member gets from the
/// members that list its URL.
async fn note_dials(network: Arc<Network>, at: usize, url: Url, net: Arc<PeerContext>) {
    while net.members.load().members().count() <= 1 {
        for peer in network.peers_of(&url) {
            if peer.at != at && network.connects(peer.at, at) {
                let dial = Dial { from: peer.shared.member_id, urls: vec![peer.url.clone()] };
                net.last_dial.send_replace(Some(dial));
            }
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// Publishes the member, and starts the tasks of a member that serves.
async fn serve(
    mut config: Config,
    checks: Checks,
    ledger_keeper: Option<Arc<LedgerKeeper>>,
    is_ready: Rc<Cell<bool>>,
) {
    config.gates.set(Gate::CompactHashCheck, true);
    let peers = HashClient { cluster_id: checks.shared.cluster_id, dialer: checks.dialer.clone() };
    if !assembly::publish(&checks.member, &peers, &config).await {
        return;
    }
    if let Some(ledger_keeper) = ledger_keeper {
        ledger_keeper.start(checks.dialer.clone()).await;
    }
    checks.shared.begin_disarming_alarms();
    assembly::start_checks(&config, &checks);
    is_ready.set(true);
}

/// Waits until the member cannot go on, and tells the world.
async fn end(
    mut exits: mpsc::UnboundedReceiver<Reason>,
    checks: Checks,
    marks: Marks,
    events: Rc<RefCell<Vec<Event>>>,
) {
    let reason = exits.recv().await.expect("the member has a sender");
    let record = || {
        let finding = checks.exit.finding().expect("a finding stays");
        // If the disk fails, the next process still inherits the finding.
        marks.record(&finding).ok();
        finding
    };
    let last = match reason {
        Reason::Removed => Event::Ended(StartError::Removed),
        Reason::Failed { part, error } if !checks.exit.is_damaged() => {
            Event::Ended(StartError::Failed(format!("{part} failed: {error}")))
        }
        Reason::NoRoomForSnapshot => Event::Restarts,
        _ => {
            events.borrow_mut().push(Event::Found(record()));
            checks.member.withdraw().await;
            Event::Withdrawn(record())
        }
    };
    events.borrow_mut().push(last);
}
