//! Performs one parity run: starts a cluster and some client programs, injects a fault, and
//! collects the outcomes.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::{Instant, sleep, sleep_until};

use super::application::Application;
use super::cells::{Cell, Demand};
use super::fault::Target;
use super::journal::now;
use super::observer::Observer;
use super::outcome::Outcome;
use super::patroni::{LOOP_WAIT, Patroni};
use super::program::{Api, Program};
use super::server::Server;
use crate::kit::login::CHEAP;
use crate::kit::rig;
use crate::kit::rig::cluster::{Cluster, Options};
use crate::kit::rig::net::Node;
use crate::kit::rig::program::Program as Members;

/// Calls are counted for this long after all members serve again.
const AFTERMATH: Duration = Duration::from_secs(3);
/// The time into a fault at which Patroni renews its lock. Its retries then end within the fault.
const PATRONI_RENEWS: Duration = Duration::from_secs(2);

pub struct Setting {
    pub options: Options,
    /// The time that an open call or a silent watch gets after the fault.
    pub patience: Duration,
    pub logs: PathBuf,
}

impl Setting {
    /// Default timings for the run that has this cell. `None` if the server is missing.
    pub fn usual(server: &Server, cell: &Cell) -> Option<Setting> {
        let api = cell.program.api();
        let args: &[&str] = match api {
            Api::V3 => &[],
            Api::V3WithLogin => &CHEAP,
            Api::V2 => &["--enable-v2"],
        };
        let options = Options {
            binary: Some(server.binary(api)?),
            is_direct: cell.fault.is_changed_by_proxies(),
            ..Options::stock().with(args)
        };
        let logs = server.results().join("logs").join(cell.run_name());
        Some(Setting { options, patience: Duration::from_secs(20), logs })
    }
}

/// Starts the programs, and returns at the moment for the fault.
async fn start(
    cells: &[Cell],
    cluster: &Cluster,
    observer: &Observer,
    member: Node,
    setting: &Setting,
) -> Vec<Application> {
    let start_all = async |cells: Vec<Cell>| {
        let start = async |cell| {
            let application = Application::start(cell, cluster, member, &setting.logs).await;
            application.wait_working(observer).await;
            application
        };
        join_all(cells.into_iter().map(start)).await
    };
    // The libraries come last, so that their leases have about the same age in every run.
    let is_slow =
        |cell: &Cell| matches!(cell.program, Program::KubeApiserver | Program::Patroni(..));
    let (slow, libraries) = cells.iter().copied().partition(is_slow);
    let mut applications = start_all(slow).await;
    let patronis = applications.iter().filter_map(Application::patroni);
    let has_patroni = !join_all(patronis.map(Patroni::restart_loop)).await.is_empty();
    let mut moment = Instant::now() + LOOP_WAIT - PATRONI_RENEWS;
    applications.extend(start_all(libraries).await);
    if has_patroni {
        while moment < Instant::now() {
            moment += LOOP_WAIT;
        }
        sleep_until(moment).await;
    }
    applications.sort_by_key(|it| cells.iter().position(|cell| cell.name() == it.cell.name()));
    applications
}

/// Runs cells that share a fault and an API, and returns their outcomes in the same order.
///
/// # Panics
/// If a program does not work before the fault, the fault does not happen, or the cluster does
/// not recover.
pub fn run(setting: &Setting, cells: &[Cell]) -> Vec<Outcome> {
    let Cell { fault, program, .. } = cells[0];
    let logs = &setting.logs;
    fs::remove_dir_all(logs).ok();
    fs::create_dir_all(logs).unwrap();
    rig::run(async {
        let mut cluster = Cluster::start(Members::Quorate, 3, setting.options.clone()).await;
        let mut observer = Observer::new(&cluster);
        if program.api() == Api::V3WithLogin {
            observer.require_login().await;
        }
        let nodes = [0, 1, 2];
        let (leader, _) = observer.leader_among(&nodes).await;
        let member = if fault.strikes_leader() { leader } else { (leader + 1) % 3 };
        let markers = observer.write_markers((leader + 2) % 3);
        let applications = start(cells, &cluster, &observer, member, setting).await;
        let term = observer.let_lead(leader).await;
        applications
            .iter()
            .filter_map(Application::patroni)
            .for_each(Patroni::assert_on_struck_member);

        let began = now();
        let target = Target {
            cluster: &mut cluster,
            observer: &observer,
            applications: &applications,
            member,
            logs,
        };
        let noticed = fault.cause(target).await;
        let healed = now();
        cluster.heal();
        join_all(nodes.map(|node| observer.wait_serving(node))).await;
        sleep(AFTERMATH).await;
        let window = began..now();
        let (_, last_term) = observer.leader_among(&nodes).await;

        let outcome = async |application: &Application| {
            let mut verdicts = application.verdicts(&observer, &markers, setting.patience).await;
            let entries = application.wait_answers(&window, setting.patience).await;
            let counted = Outcome::of_calls(&entries, &window);
            if let Some(demand) = application.cell.demand {
                let verdict = match demand {
                    Demand::EveryCall => counted.has_no_failure(),
                    Demand::LaterCalls => {
                        let later = noticed.expect("a follower was cut off")..window.end;
                        Outcome::of_calls(&entries, &later).has_no_failure()
                    }
                    Demand::Leader if last_term == term => Ok(()),
                    Demand::Leader => Err(format!("term {term} became term {last_term}")),
                };
                verdicts.insert(demand.name().to_owned(), verdict);
            }
            Outcome { verdicts, ..counted }
        };
        let outcomes = join_all(applications.iter().map(outcome)).await;

        let struck = cluster.client_url(member);
        let times = format!("began at {began} and ended at {healed}");
        fs::write(logs.join("fault.log"), format!("On m{member}, {struck}, it {times}.\n"))
            .unwrap();
        for member in &cluster.members {
            fs::write(logs.join(format!("{}.log", member.name)), member.log_text()).unwrap();
        }
        outcomes
    })
}
