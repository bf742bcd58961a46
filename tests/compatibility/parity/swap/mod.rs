//! Tests that programs with a login keep running, and start again, when the members of etcd 3.4 or
//! 3.5 are swapped for Quorate. The control is the same etcd with the same restarts.

mod deployment;
mod login;

use std::path::{Path, PathBuf};

use super::cells::{Cell, Knows, PATRONI_4_0};
use super::fault::Fault;
use super::outcome::Outcome;
use super::patroni::Mode;
use super::program::{Api, Program};
use super::server::Server;
use crate::features::migration::etcd;
use crate::kit::rig;
use deployment::{Deployment, OPEN_LIST, START, WITH_OLD_TOKEN, Warning};
use login::Login;

const HOLD: &str = "--hold-cluster-version=true";
const RELEASES: [&str; 2] = ["3.4", "3.5.18"];

fn cell(program: Program) -> Cell {
    let knows = if program == Program::Etcd3gw { Knows::One } else { Knows::All };
    Cell { fault: Fault::RollingRestart, program, knows, demand: None }
}

fn quorate() -> PathBuf {
    Server::named("Quorate").binary(Api::V3).expect("Quorate is built")
}

/// What was lost. A loss with an old token is left out if the thing was lost before.
fn lost(outcome: &Outcome) -> String {
    let is_lost = |what: &str| outcome.verdicts[what].is_err();
    let is_new = |what: &str| !what.strip_suffix(WITH_OLD_TOKEN).is_some_and(is_lost);
    let names = outcome.verdicts.keys().map(String::as_str);
    let lost = Vec::from_iter(names.filter(|what| is_lost(what) && is_new(what)));
    if lost.is_empty() { "nothing".to_owned() } else { format!("**{}**", lost.join(", ")) }
}

/// What makes a cell fail. Nothing excuses a loss of Patroni, or a program that does not start.
fn problems(cell: &Cell, own: &Outcome, mut control: Outcome, warning: &Warning) -> Vec<String> {
    control.verdicts.retain(|what, _| what != START);
    // Node's library opens a watch again with the token that it has. Chance decides whether another
    // call has already replaced one that a restarted member has forgotten, on etcd too. Chance
    // also decides whether it hangs before it asks any member.
    if let (Program::Node, Some(Err(loss))) = (cell.program, own.verdicts.get("watch"))
        && ["invalid auth token", "has sent no new request"].iter().any(|end| loss.ends_with(end))
    {
        control.verdicts.insert("watch".to_owned(), Err(loss.clone()));
    }
    let Program::Patroni(release, _) = cell.program else {
        return own.unexcused_losses(cell, Some(&control));
    };
    let mut problems = own.unexcused_losses(cell, None);
    let Warning { refused, report } = warning;
    let is_named = report.contains(OPEN_LIST) && report.contains(&format!("Patroni/{release}"));
    if refused.iter().any(|it| it.program == cell.program) && !is_named {
        problems.push("doctor has not named it".to_owned());
    }
    problems
}

/// Runs the swap and its control at the same time, prints their rows, and returns the problems.
fn compare(release: &str, etcd: &Path, login: Login, cells: &[Cell]) -> Vec<String> {
    let logs = super::folder().join("swap").join(release).join(login.name());
    let run = |column: &str, quorate: Option<&Path>| {
        rig::run(async {
            let logs = logs.join(column);
            let mut deployment = Deployment::start((etcd, &[]), 3, login, cells, logs).await;
            // Under the hold of 3.4 that is only the default, a member refuses a new password.
            let sets_password = release == "3.4" && login == Login::SimpleTokens;
            let flags: &[&str] = if sets_password { &[HOLD] } else { &[] };
            let warning = deployment.swap(quorate, flags).await;
            (warning, deployment.outcomes().await)
        })
    };
    let ((warning, own), (_, control)) = std::thread::scope(|scope| {
        let control = scope.spawn(|| run("etcd", None));
        (run("Quorate", Some(&quorate())), control.join().expect("the control ends"))
    });
    let mut rows = "| from | login | program | lost on Quorate | lost on etcd |\n".to_owned();
    let mut found = Vec::new();
    for ((cell, own), control) in cells.iter().zip(&own).zip(control) {
        let place = format!("{release} | {} | {}", login.name(), cell.program.title());
        rows += &format!("| {place} | {} | {} |\n", lost(own), lost(&control));
        let problems = problems(cell, own, control, &warning);
        found.extend(problems.iter().map(|problem| format!("{place}: {problem}")));
    }
    let refused = Vec::from_iter(warning.refused.iter().map(|cell| cell.program.title()));
    println!("\n{rows}Refused a list of members: {refused:?}. Logs: {}", logs.display());
    found
}

fn assert_parity(login: Login) {
    let names = super::listed("PARITY_PROGRAMS");
    let is_selected = |it: &Program| names.as_ref().is_none_or(|names| names.contains(&it.name()));
    let cells = login.programs().into_iter().filter(is_selected).map(cell).filter(Cell::prepare);
    let cells = Vec::from_iter(cells);
    if cells.is_empty() {
        return;
    }
    let run = |release| Some(compare(release, &etcd(release)?, login, &cells));
    let releases = super::listed("PARITY_FROM").unwrap_or(RELEASES.map(str::to_owned).into());
    let problems = Vec::from_iter(releases.iter().map(String::as_str).filter_map(run).flatten());
    assert!(problems.is_empty(), "{}", problems.join("\n"));
}

#[test]
#[ignore = "a long run of docs/parity.md"]
fn with_simple_tokens() {
    assert_parity(Login::SimpleTokens);
}

#[test]
#[ignore = "a long run of docs/parity.md"]
fn with_signed_tokens() {
    assert_parity(Login::SignedTokens);
}

#[test]
#[ignore = "a long run of docs/parity.md"]
fn with_an_unused_password() {
    assert_parity(Login::Unused);
}

#[test]
#[ignore = "a long run of docs/parity.md"]
fn with_a_certificate() {
    assert_parity(Login::Certificate);
}

/// The regression case begins where a swap ends, so it needs no etcd, and only one member.
#[test]
fn an_older_patroni_stays_primary_at_a_new_role_and_starts_again() {
    needs::require!(Slow);
    let cell = Cell { knows: Knows::One, ..cell(Program::Patroni(PATRONI_4_0, Mode::Etcd3)) };
    if !cell.prepare() {
        return;
    }
    let logs = super::folder().join("regressions/swap");
    let outcomes = rig::run(async {
        let server = (&*quorate(), &[OPEN_LIST][..]);
        let deployment =
            Deployment::start(server, 1, Login::SignedTokens, &[cell], logs.clone()).await;
        deployment.outcomes().await
    });
    let losses = outcomes[0].unexcused_losses(&cell, None);
    assert!(losses.is_empty(), "{}\nsee {}", losses.join("\n"), logs.display());
}
