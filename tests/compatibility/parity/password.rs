//! Tests that programs come through a change of their password as well as on etcd, although their
//! watches stop until they have logged in again.

use std::fs;
use std::path::Path;

use futures_util::future::join_all;
use quorate_proto::authpb::permission::Type;

use super::application::{Application, Credentials};
use super::cells::{Cell, Knows, PATRONI_4_1};
use super::fault::Fault;
use super::observer::Observer;
use super::outcome::Outcome;
use super::patroni::Mode;
use super::program::Api;
use super::program::Program::{self, *};
use super::server::Server;
use crate::features::auth::cluster::session;
use crate::kit::deadlines::ATTEMPT;
use crate::kit::login::{CHEAP, password};
use crate::kit::rig::cluster::{Cluster, Options};
use crate::kit::rig::program::Program as Members;
use crate::kit::rig::{self, TIMEOUT, wait_for};

const USER: &str = "app";
/// Python's etcd3 cannot log in without TLS, older Patronis not at etcd 3.7, and kube-apiserver has
/// no password.
const PROGRAMS: [Program; 6] =
    [Patroni(PATRONI_4_1, Mode::Etcd3), Jetcd, Node, Etcd3gw, Rust, GoLogin];

fn cells(programs: &[Program]) -> Vec<Cell> {
    let cell = |program: &Program| {
        // etcd can refuse Go's watch at another member than that of its login.
        let knows = if matches!(program, Etcd3gw | GoLogin) { Knows::One } else { Knows::All };
        Cell { fault: Fault::LinksReset, program: *program, knows, demand: None }
    };
    programs.iter().map(cell).filter(Cell::prepare).collect()
}

/// What a program has kept when its password was set anew, and whether it has got an event after
/// the password has become one that it lacks.
struct Seen {
    outcome: Outcome,
    has_later_event: bool,
}

async fn run(server: &Server, cells: &[Cell], logs: &Path) -> Option<Vec<Seen>> {
    fs::remove_dir_all(logs).ok();
    fs::create_dir_all(logs).unwrap();
    let binary = Some(server.binary(Api::V3WithLogin)?);
    let options = Options { binary, is_direct: true, ..Options::default() }.with(&CHEAP);
    let cluster = Cluster::start(Members::Quorate, 3, options).await;
    let mut observer = Observer::new(&cluster);
    observer.require_login().await;
    let root = session(&cluster, 0, "root").await;
    root.add_user(USER, &password(USER)).await.unwrap();
    root.add_role("keys").await.unwrap();
    root.grant("keys", (Type::Readwrite, "\0", "\0")).await.unwrap();
    root.grant_role(USER, "keys").await.unwrap();
    let markers = observer.write_markers(0);
    let (credentials, mut applications) =
        (Credentials { user: Some(USER), deck: None }, Vec::new());
    for cell in cells {
        let application = Application::start_with(&credentials, *cell, &cluster, 0, logs).await;
        application.wait_working(&observer).await;
        applications.push(application);
    }

    // To a member, this is a new password, which the programs happen to have at once.
    observer.renew_password(USER).await;
    let judge = async |application: &Application| {
        if let Some(patroni) = application.patroni() {
            // The next renewal may be of a cycle that has begun before the change.
            patroni.keeps_role().await.ok();
        }
        let calls = application.makes_calls(TIMEOUT).await;
        // etcd3gw does not report the end of its watch, which is no failure.
        let patience = if application.cell.program == Etcd3gw { ATTEMPT } else { TIMEOUT };
        let mut verdicts = application.verdicts(&observer, &markers, patience).await;
        verdicts.insert("calls".to_owned(), calls);
        Outcome { verdicts, ..Outcome::default() }
    };
    let outcomes = join_all(applications.iter().map(judge)).await;

    let since = super::journal::now();
    root.change_password(USER, "another").await.unwrap();
    let first_later = *markers.until_now().await.last().unwrap();
    for application in applications.iter().filter(|it| it.patroni().is_none()) {
        wait_for("a refused call", || async {
            let calls = application.journal.read().calls;
            let is_refused = calls.values().any(|it| it.began > since && it.error.is_some());
            is_refused.then_some(()).ok_or(application.cell.name())
        })
        .await;
    }
    markers.until_now().await;
    for member in &cluster.members {
        fs::write(logs.join(format!("{}.log", member.name)), member.log_text()).unwrap();
    }
    let seen = |(application, outcome): (&Application, _)| {
        let has_later_event = application.journal.read().markers.last() >= Some(&first_later);
        Seen { outcome, has_later_event }
    };
    Some(applications.iter().zip(outcomes).map(seen).collect())
}

fn problems(cell: &Cell, own: &Seen, etcd: Option<&Seen>) -> Vec<String> {
    let mut problems = own.outcome.unexcused_losses(cell, etcd.map(|etcd| &etcd.outcome));
    // This library has no login, and watches on a connection of its own. Nothing tells its watch
    // from that of a thief.
    problems.retain(|loss| cell.program != Etcd3gw || !loss.starts_with("lost watch"));
    problems.extend(own.has_later_event.then(|| "an event without the password".to_owned()));
    problems.iter().map(|problem| format!("{}: {problem}", cell.name())).collect()
}

fn summary(Seen { outcome, has_later_event }: &Seen) -> String {
    let lost = outcome.verdicts.iter().filter(|(_, verdict)| verdict.is_err());
    let lost = Vec::from_iter(lost.map(|(what, _)| what.as_str())).join(", ");
    format!("{} | {has_later_event}", if lost.is_empty() { "nothing" } else { &lost })
}

#[test]
#[ignore = "a long run of docs/parity.md"]
fn programs_come_through_a_new_password_as_on_etcd() {
    let (cells, logs) = (cells(&PROGRAMS), super::folder().join("password"));
    let [own, etcd] = [Server::named("Quorate"), Server::Etcd].map(|server| {
        rig::run(run(&server, &cells, &logs.join(server.name()))).expect("both servers are built")
    });
    println!("| program | lost on Quorate | later events | lost on etcd | later events |");
    let mut found = Vec::new();
    for ((cell, own), etcd) in cells.iter().zip(&own).zip(&etcd) {
        println!("| {} | {} | {} |", cell.program.title(), summary(own), summary(etcd));
        found.extend(problems(cell, own, Some(etcd)));
    }
    assert!(found.is_empty(), "{}\nsee {}", found.join("\n"), logs.display());
}

/// Go opens its watch again, and Node's has to go on where it is.
#[test]
fn go_and_node_keep_their_watches_at_a_new_password() {
    needs::require!(Slow);
    let (cells, logs) = (cells(&[GoLogin, Node]), super::folder().join("regressions/password"));
    if cells.is_empty() {
        return;
    }
    let seen = rig::run(run(&Server::named("Quorate"), &cells, &logs)).expect("Quorate is built");
    let found = cells.iter().zip(&seen).flat_map(|(cell, own)| problems(cell, own, None));
    let found = Vec::from_iter(found);
    assert!(found.is_empty(), "{}\nsee {}", found.join("\n"), logs.display());
}
