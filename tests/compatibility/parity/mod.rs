//! Runs real client programs through faults, against Quorate and against etcd. Whatever a program
//! keeps with etcd, such as a lock or a watch, it must also keep with Quorate. docs/parity.md
//! describes the suite and its variables.

mod application;
mod cells;
mod delays;
mod disk;
mod fault;
mod journal;
mod kubernetes;
mod limits;
mod markers;
mod observer;
mod outcome;
mod password;
mod patroni;
mod program;
mod regressions;
mod run;
mod server;
mod swap;
mod table;

use std::env;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;

use cells::{CELLS, Cell};
use outcome::Outcome;
use run::Setting;
use server::Server;

/// The folder of the installed programs, the results and the logs.
fn folder() -> PathBuf {
    concat!(env!("CARGO_MANIFEST_DIR"), "/target/parity").into()
}

/// The words of a variable that holds a list, if it is set.
fn listed(variable: &str) -> Option<Vec<String>> {
    let list = env::var(variable).ok()?;
    Some(list.split(',').filter(|word| !word.is_empty()).map(str::to_owned).collect())
}

/// The cells that `PARITY_FAULTS` and `PARITY_PROGRAMS` select.
fn selected() -> Vec<Cell> {
    let mut cells = CELLS.to_vec();
    let mut narrow = |variable: &str, name_of: fn(&Cell) -> String| {
        let Some(names) = listed(variable) else { return };
        for name in &names {
            let is_known = CELLS.iter().any(|cell| name_of(cell) == *name);
            assert!(is_known, "{variable} names {name}, which no cell has: see docs/parity.md");
        }
        cells.retain(|cell| names.contains(&name_of(cell)));
    };
    narrow("PARITY_FAULTS", |cell| cell.fault.name().to_owned());
    narrow("PARITY_PROGRAMS", |cell| cell.program.name());
    cells
}

/// Runs the cells on a server, and saves their outcomes in place of earlier ones.
fn measure(server: &Server, cells: &[Cell]) {
    for shared in cells.chunk_by(Cell::shares_run_with) {
        for cell in shared {
            Outcome::forget(server, cell);
        }
        let ready: Vec<Cell> = shared.iter().copied().filter(Cell::prepare).collect();
        let Some(first) = ready.first() else { continue };
        let Some(setting) = Setting::usual(server, first) else { continue };
        eprintln!("{}: {}", server.name(), first.run_name());
        // A run that cannot prove its fault panics. Its cells stay empty, and the others go on.
        let outcomes =
            catch_unwind(AssertUnwindSafe(|| run::run(&setting, &ready))).unwrap_or_default();
        for (cell, outcome) in ready.iter().zip(outcomes) {
            outcome.save(server, cell);
        }
    }
}

#[test]
#[ignore = "the long run of docs/parity.md"]
fn what_survives_on_etcd_survives_on_quorate() {
    let cells = selected();
    let servers = Server::selected();
    for server in &servers {
        measure(server, &cells);
    }
    let saved = Server::with_folders_in("results");
    println!("\n{}", table::markdown(&saved, &cells));

    let judged = if servers.is_empty() { &saved } else { &servers };
    let mut problems = Vec::new();
    for server in judged {
        for cell in &cells {
            let place = format!("{}, {}, {}", server.name(), cell.fault.name(), cell.name());
            let Some(outcome) = Outcome::load(server, cell) else {
                problems.push(format!("{place}: nothing was observed"));
                continue;
            };
            if *server == Server::Etcd {
                continue;
            }
            let control = Outcome::load(&Server::Etcd, cell);
            if control.as_ref().is_some_and(|control| outcome.failed() > control.failed()) {
                println!("{place}: more failed calls than on etcd: {:?}", outcome.errors);
            }
            let losses = outcome.unexcused_losses(cell, control.as_ref());
            problems.extend(losses.iter().map(|loss| format!("{place}: {loss}")));
        }
    }
    assert!(problems.is_empty(), "{}", problems.join("\n"));
}
