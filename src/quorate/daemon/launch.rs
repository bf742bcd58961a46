//! Starts the threads and actors of an opened member, and connects them to its peers and ports.

use std::sync::Arc;

use actix::prelude::*;
use quorate_config::{Config, Gate, Url};
use quorate_core::mvcc::save_schedule::CHANGES_MIN;
use quorate_core::types::{Index, MemberId};
use quorate_core::watch::HubOptions;
use quorate_server::access::Access;
use quorate_server::actors::backup::Destination;
use quorate_server::actors::lease::audit::AuditExpiries;
use quorate_server::actors::limits::LimitsFile;
use quorate_server::actors::peer_messages;
use quorate_server::api::grpc;
use quorate_server::api::grpc::maintenance::Maintenance;
use quorate_server::api::listener::{Services, Workers};
use quorate_server::assembly::{self, Dependencies, PeerHandles, StartedMember};
use quorate_server::auth::token::Tokens;
use quorate_server::member::Actors;
use quorate_server::peer::client::Dialer;
use quorate_server::peer::context::{self, PeerContext, RaftHandle};
use quorate_server::peer::ledger::LedgerKeeper;
use quorate_server::peer::network::Network;
use quorate_server::peer::raft_routes::PeerHandler;
use quorate_server::peer::snapshot::{self, Snapshots};
use quorate_server::peer::v2_api_support::Agreement;
use quorate_server::repair::donor::{self, Donor};
use quorate_server::runtime::exit::Exit;
use quorate_server::runtime::spawn::{Arbiters, Aside, Mailbox, task};
use quorate_server::state::shared::Shared;
use quorate_storage::disk::PinnedDisk;
use quorate_telemetry::metrics::Metrics;

use super::error::StartError;
use super::listeners::Listeners;
use super::open::OpenedMember;
use super::ports::{self, PortServices};
use super::serve::Daemon;
use super::start::Process;

/// The limit on the default number of transport threads. More do not help, because a single thread
/// applies entries.
const CHOSEN_THREADS_MAX: usize = 8;

/// Starts the actors. The ports do not accept connections yet.
pub(super) fn launch(
    process: Process,
    opened: OpenedMember,
    tokens: Arc<Tokens>,
    backup: Option<Destination>,
    limits: Option<LimitsFile>,
) -> Result<Daemon, StartError> {
    let OpenedMember { member_storage, mut found, node, shared, exits, peers, initial_member } =
        opened;
    let (config, dialer, exit) = (&process.config, process.dialer.clone(), shared.exit.clone());
    process.restart.member_runs(exit.clone());
    let log_end = Index(found.recovered.last_index);
    let remotes = std::mem::take(&mut found.remotes);
    let installer = member_storage.installer.clone();
    let mut arbiters = Arbiters::default();
    let raft_thread = arbiters.start("raft");
    let transfer_thread = arbiters.start("transfer");
    let network = Mailbox::<Network>::new(peer_messages::MAILBOX);
    let ledger_keeper = LedgerKeeper::open(
        config,
        member_storage.disk.clone(),
        shared.clone(),
        exit.clone(),
        &node,
    );
    task(ledger_keeper.clone().examine_peers(dialer.clone()));
    task(stop_if_moved(process.disk.clone(), exit.clone()));
    let parts = Dependencies {
        shared: shared.clone(),
        exit: exit.clone(),
        peers: PeerHandles {
            send: network.addr().recipient(),
            members: network.addr().recipient(),
            thread: Box::new(raft_thread.clone()),
        },
        dialer: dialer.clone(),
        tokens,
        index_changes: CHANGES_MIN,
        watch_responses: HubOptions::default().stream_capacity,
        backup,
    };
    let StartedMember { access, actors, wal, backup } =
        assembly::start(config, member_storage, found, node, parts, &mut arbiters);
    if let Some(log) = &process.audit {
        access.audit_to(log.clone());
        actors.leases.do_send(AuditExpiries(log.clone()));
    }
    let checks = assembly::Checks {
        member: access.member.clone(),
        shared: shared.clone(),
        actors: actors.clone(),
        dialer: dialer.clone(),
        exit: exit.clone(),
        log_end,
    };
    assembly::start_limits(config, limits, process.disk.clone(), &checks, &mut arbiters);
    let agreement = Agreement::new(access.member.clone(), dialer.clone());
    let aside = Aside(Some(transfer_thread.clone()));
    let snapshots = Snapshots::of_member(&shared, actors.applier.clone(), installer, aside.clone());
    let deps = peer_deps(config, &shared, &actors, exit, dialer, snapshots, ledger_keeper.clone());
    let peer_handler = connect_peers(config, deps, network, remotes, &raft_thread);
    let net = peer_handler.net.clone();
    task(assembly::check_founder(
        config,
        process.disk.clone(),
        initial_member,
        net.clone(),
        &checks,
    ));

    let offer = PortServices {
        config,
        access: &access,
        services: services(config, &access, ports::options(config).receive_max),
        peer_handler,
        donor: donor::router(Donor {
            member: access.member.clone(),
            shared: shared.clone(),
            actors: actors.clone(),
            dialer: process.dialer.clone(),
            dir: config.member.snap_dir(),
            thread: aside,
        }),
        agreement: config.listen.v2.then(|| Arc::new(agreement)),
    };
    let services = process.sockets.iter().map(|socket| Some(offer.on(socket))).collect();
    let listeners =
        |workers| Listeners::new(Arbiter::current(), workers, process.listener_failures.clone());
    let workers = Workers::new(transport_threads(config, &mut arbiters), ports::connections_max()?);
    let client_ports = listeners(workers.within(access.member.scheduler()));
    // The peer port runs on the same thread as raft and the peer actors, so that peer messages
    // never cross threads.
    let workers = Workers::new(vec![raft_thread], ports::peer_connections_max()?);
    let peer_ports = listeners(workers.with_bulk_thread(transfer_thread, snapshot::REQUESTS));
    let member = access.member.clone();
    Ok(Daemon {
        process,
        member,
        shared,
        actors,
        peers,
        checks,
        ledger_keeper,
        wal,
        backup,
        exits,
        lacks_room_for_snapshot: false,
        services,
        client_ports,
        peer_ports,
        net,
        arbiters,
    })
}

async fn stop_if_moved(disk: Arc<PinnedDisk>, exit: Exit) {
    exit.fail("data directory", &assembly::watch_paths(disk).await);
}

/// Collects the dependencies of the peer network.
fn peer_deps(
    config: &Config,
    shared: &Arc<Shared>,
    actors: &Actors,
    exit: Exit,
    dialer: Dialer,
    snapshots: Snapshots,
    ledger_keeper: Arc<LedgerKeeper>,
) -> context::Dependencies {
    context::Dependencies {
        cluster_id: shared.cluster_id,
        local: shared.member_id,
        process: *super::report::PROCESS_ID,
        own_urls: config.cluster.advertise_peer_urls.clone(),
        dialer,
        announcement: assembly::announcement(config),
        raft: RaftHandle {
            link: actors.raft.clone().recipient(),
            step: actors.raft.clone().recipient(),
            step_snapshot: actors.raft.clone().recipient(),
            unreachable: actors.raft.clone().recipient(),
            snapshot_done: actors.raft.clone().recipient(),
        },
        liveness: shared.reachable.clone(),
        exit,
        metrics: Metrics::global(),
        members: shared.published.load().members.clone(),
        ledger_keeper: Some(ledger_keeper),
        snapshots,
    }
}

/// Starts the peer network actor on its mailbox. Returns the handler for incoming peer requests.
fn connect_peers(
    config: &Config,
    deps: context::Dependencies,
    mailbox: Mailbox<Network>,
    remotes: Vec<(MemberId, Vec<Url>)>,
    thread: &ArbiterHandle,
) -> Arc<PeerHandler> {
    let net = PeerContext::new(deps, context::Options { read_timeout: config.raft.read_timeout });
    let peer_handler = Arc::new(PeerHandler { net: net.clone(), network: mailbox.addr() });
    mailbox.start_in(thread, move || Network::new(net, remotes));
    peer_handler
}

fn services(config: &Config, access: &Arc<Access>, receive_max: usize) -> Arc<Services> {
    let maintenance = Maintenance::new(access.clone(), config.member.snap_dir());
    let stops_on_defrag = config.gates.enabled(Gate::StopGRPCServiceOnDefrag);
    Arc::new(Services::new(grpc::TonicRoutes::new(
        access,
        maintenance,
        stops_on_defrag,
        receive_max,
    )))
}

fn transport_threads(config: &Config, arbiters: &mut Arbiters) -> Vec<ArbiterHandle> {
    let cpus = std::thread::available_parallelism().map_or(1, usize::from);
    let threads = match config.listen.transport_threads {
        // One CPU is left for the actors. They would otherwise preempt a transport thread, and wake
        // it for every batch of writes.
        0 => (cpus - 1).clamp(1, CHOSEN_THREADS_MAX),
        set => set as usize,
    };
    (0..threads).map(|_| arbiters.start("transport")).collect()
}
