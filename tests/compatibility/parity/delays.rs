//! Finds the delay between the members at which each program loses its lease, lock or role.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use super::application::Application;
use super::cells::{Cell, Knows, PATRONI_3_0, PATRONI_4_0, PATRONI_4_1};
use super::fault::Fault;
use super::journal::now;
use super::observer::Observer;
use super::patroni::Mode;
use super::program::Api;
use super::program::Program::{self, *};
use super::server::Server;
use super::table::line;
use crate::kit::rig;
use crate::kit::rig::cluster::{Cluster, Options};
use crate::kit::rig::net::Rule;
use crate::kit::rig::program::Program as Members;

const PROGRAMS: [Program; 10] = [
    Patroni(PATRONI_3_0, Mode::Etcd3),
    Patroni(PATRONI_4_0, Mode::Etcd3),
    Patroni(PATRONI_4_1, Mode::Etcd3),
    Patroni(PATRONI_4_1, Mode::Failsafe),
    Jetcd,
    Node,
    PythonEtcd3,
    Etcd3gw,
    Rust,
    Go,
];
/// The steps: the round trip between any two members, in seconds.
const ROUND_TRIPS: [u64; 10] = [1, 2, 3, 4, 5, 6, 7, 8, 10, 12];
/// Up to this round trip, Quorate has to keep whatever etcd keeps.
const DEMANDED_ROUND_TRIP: u64 = 2;
/// A step lasts for this time and one round trip. Then a lease of 30 s that is not renewed any more
/// has expired, and its revoke is committed.
const HOLD: Duration = Duration::from_secs(35);
/// The delay of a link grows by this much in each heartbeat interval, which causes no election.
const GROWTH: Duration = Duration::from_millis(25);

/// The member that the programs are given.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Place {
    Leader,
    Follower,
}

const PLACES: [Place; 2] = [Place::Leader, Place::Follower];

impl Place {
    fn name(self) -> &'static str {
        match self {
            Place::Leader => "leader",
            Place::Follower => "follower",
        }
    }

    /// The folder of a run's logs and result.
    fn folder(self, server: &Server) -> PathBuf {
        super::folder().join("delays").join(server.name()).join(self.name())
    }
}

/// The step in which something was lost, and how.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Loss {
    round_trip: u64,
    reason: String,
}

/// The result of a run.
#[derive(Default, Serialize, Deserialize)]
struct Losses {
    /// The first loss of each program that has run, by its title.
    programs: BTreeMap<String, Option<Loss>>,
    /// The round trip of the last step that counts.
    reached: u64,
}

impl Losses {
    fn load(server: &Server, place: Place) -> Option<Losses> {
        serde_json::from_slice(&fs::read(place.folder(server).join("losses.json")).ok()?).ok()
    }

    fn figure(&self, program: Program) -> Option<String> {
        Some(match self.programs.get(&program.title())? {
            None => format!("over {} s", self.reached),
            Some(loss) => format!("{} s", loss.round_trip),
        })
    }
}

/// Raises the delay of all links step by step, and notes the losses after each step.
///
/// The run ends if the leader is deposed, as by a stall of the machine. No election succeeds behind
/// such links, so later losses would say nothing about keep-alives.
async fn slow_down(cluster: &Cluster, applications: &[Application], logs: &Path) -> Losses {
    let leader = cluster.client(cluster.leader().await);
    let leadership = async || leader.status().await.map(|it| (it.leader, it.raft_term)).unwrap();
    let first = leadership().await;
    let mut losses = Losses::default();
    let mut steps = String::new();
    let mut delay = Duration::ZERO;
    for round_trip in ROUND_TRIPS {
        let whole = Duration::from_secs(round_trip);
        steps += &format!("{} the round trip grows to {whole:?}\n", now());
        fs::write(logs.join("steps.log"), &steps).unwrap();
        while 2 * delay < whole {
            delay += GROWTH;
            cluster.net.set_all(3, Rule { delay, ..Rule::default() });
            sleep(Duration::from_millis(cluster.options.heartbeat_ms)).await;
        }
        sleep(HOLD + whole).await;
        if leadership().await != first {
            println!("{}: the leader was deposed at {whole:?}", logs.display());
            break;
        }
        losses.reached = round_trip;
        for application in applications {
            let loss = losses.programs.entry(application.cell.program.title()).or_default();
            if loss.is_none() {
                let reason = application.lost_lease(&leader).await;
                *loss = reason.map(|reason| Loss { round_trip, reason });
            }
        }
    }
    losses
}

/// Runs the programs on a new cluster, and saves their losses in place of earlier ones.
fn measure(server: &Server, place: Place, cells: &[Cell]) {
    let logs = place.folder(server);
    fs::remove_dir_all(&logs).ok();
    fs::create_dir_all(&logs).unwrap();
    let Some(binary) = server.binary(Api::V3) else { return };
    let options = Options { binary: Some(binary), ..Options::stock() };
    rig::run(async {
        let cluster = Cluster::start(Members::Quorate, 3, options).await;
        let observer = Observer::new(&cluster);
        let (leader, _) = observer.leader_among(&[0, 1, 2]).await;
        let member = if place == Place::Leader { leader } else { (leader + 1) % 3 };
        let _markers = observer.write_markers(leader);
        let mut applications = Vec::new();
        // All starts at once could starve the members.
        for cell in cells {
            let application = Application::start(*cell, &cluster, member, &logs).await;
            application.wait_working(&observer).await;
            applications.push(application);
        }
        observer.let_lead(leader).await;
        let losses = slow_down(&cluster, &applications, &logs).await;
        fs::write(logs.join("losses.json"), serde_json::to_string_pretty(&losses).unwrap())
            .unwrap();
        for member in &cluster.members {
            fs::write(logs.join(format!("{}.log", member.name)), member.log_text()).unwrap();
        }
    });
}

/// The saved results of these servers, with a column for each place and server.
fn markdown(servers: &[Server]) -> String {
    let mut head = vec!["program".to_owned()];
    let mut columns = Vec::new();
    for place in PLACES {
        for server in servers {
            head.push(format!("{}, {}", place.name(), server.name()));
            columns.push(Losses::load(server, place).unwrap_or_default());
        }
    }
    let mut table = line(&head) + &line(&vec!["---".to_owned(); head.len()]);
    for program in PROGRAMS {
        let figure = |losses: &Losses| losses.figure(program).unwrap_or("not observed".to_owned());
        let mut row = vec![program.title()];
        row.extend(columns.iter().map(figure));
        table += &line(&row);
    }
    table
}

/// What keeps a column of Quorate from passing.
fn problems(server: &Server, place: Place) -> Vec<String> {
    let column = format!("{}, {}", place.name(), server.name());
    let own = Losses::load(server, place).unwrap_or_default();
    if own.reached < DEMANDED_ROUND_TRIP {
        return vec![format!("{column}: too little was observed")];
    }
    let control = Losses::load(&Server::Etcd, place).unwrap_or_default();
    let problem = |(title, loss): (String, Option<Loss>)| {
        let Loss { round_trip, reason } = loss?;
        let on_etcd = control.programs.get(&title).and_then(Option::as_ref);
        let is_excused = on_etcd.is_some_and(|loss| loss.round_trip <= round_trip);
        (round_trip <= DEMANDED_ROUND_TRIP && !is_excused)
            .then(|| format!("{column}, {title}, at {round_trip} s: {reason}"))
    };
    own.programs.into_iter().filter_map(problem).collect()
}

#[test]
#[ignore = "a long run of docs/parity.md"]
fn programs_keep_their_leases_behind_slow_links() {
    let cell =
        |program| Cell { fault: Fault::LinksReset, program, knows: Knows::One, demand: None };
    let cells = Vec::from_iter(PROGRAMS.map(cell).into_iter().filter(Cell::prepare));
    if cells.is_empty() {
        return;
    }
    let servers = Server::selected();
    let mut places = PLACES.to_vec();
    if let Some(names) = super::listed("PARITY_PLACES") {
        places.retain(|place| names.iter().any(|name| name == place.name()));
        assert_eq!(places.len(), names.len(), "PARITY_PLACES takes `leader` and `follower`");
    }
    for server in &servers {
        places.iter().for_each(|place| measure(server, *place, &cells));
    }
    let saved = Server::with_folders_in("delays");
    println!("\n{}", markdown(&saved));

    let judged = if servers.is_empty() { &saved } else { &servers };
    let judged = judged.iter().filter(|server| **server != Server::Etcd);
    let problems =
        judged.flat_map(|server| places.iter().flat_map(|place| problems(server, *place)));
    let problems = Vec::from_iter(problems);
    assert!(problems.is_empty(), "{}", problems.join("\n"));
}
