//! The parity test cases that have found a bug in Quorate. They run with the slow tests, and do not
//! need etcd.

use super::cells::{CELLS, Cell, PATRONI_4_0, PATRONI_4_1};
use super::fault::Fault;
use super::patroni::Mode;
use super::program::Program;
use super::run::{Setting, run};
use super::server::Server;
use crate::kit::rig::TIMEOUT;

/// With this election timeout, a busy machine causes no election and no request timeout.
const CALM_ELECTION_MS: u64 = 8000;

/// Runs the cells of these programs together, and asserts that each keeps the named things.
fn assert_kept(fault: Fault, expected: &[(Program, &[&str])]) {
    let cell_of = |program| CELLS.iter().find(|it| it.fault == fault && it.program == program);
    let (cells, kept): (Vec<Cell>, Vec<&[&str]>) = expected
        .iter()
        .map(|(program, kept)| (*cell_of(*program).expect("the table has the cell"), *kept))
        .filter(|(cell, _)| cell.prepare())
        .unzip();
    let Some(first) = cells.first() else { return };
    let usual = Setting::usual(&Server::named("Quorate"), first).expect("Quorate is built");
    let logs = super::folder().join("regressions").join(first.run_name());
    let mut setting = Setting { patience: TIMEOUT, logs, ..usual };
    // The other faults have to last longer than the election timeout.
    if matches!(fault, Fault::LinksReset | Fault::LargePuts) {
        setting.options.election_ms = CALM_ELECTION_MS;
    }
    let mut losses = Vec::new();
    for ((cell, kept), outcome) in cells.iter().zip(kept).zip(run(&setting, &cells)) {
        for what in kept {
            if let Err(why) = &outcome.verdicts[*what] {
                losses.push(format!("{} has lost {what}: {why}", cell.name()));
            }
        }
    }
    assert!(losses.is_empty(), "{}\nsee {}", losses.join("\n"), setting.logs.display());
}

#[test]
fn patroni_leaves_a_member_that_is_cut_off_and_a_patient_go_client_waits_for_it() {
    needs::require!(Slow);
    let patroni = Program::Patroni(PATRONI_4_0, Mode::Etcd3);
    assert_kept(
        Fault::FollowerCutOff,
        &[(patroni, &["role"]), (Program::GoPatient, &["every call", "watch"])],
    );
}

#[test]
fn patroni_over_v2_leaves_a_member_whose_disk_hangs() {
    needs::require!(Slow);
    assert_kept(Fault::DiskHang, &[(Program::Patroni(PATRONI_4_1, Mode::V2), &["role"])]);
}

#[test]
fn patroni_in_failsafe_mode_stays_primary_without_a_quorum() {
    needs::require!(Slow);
    assert_kept(Fault::QuorumLost, &[(Program::Patroni(PATRONI_4_0, Mode::Failsafe), &["role"])]);
}

#[test]
fn a_disk_pause_fails_no_call_of_node_or_python() {
    needs::require!(Slow);
    let all: &[&str] = &["every call", "lock", "watch"];
    assert_kept(
        Fault::DiskPause,
        &[(Program::Node, all), (Program::PythonEtcd3, all), (Program::Etcd3gw, all)],
    );
}

#[test]
fn a_disk_pause_ends_no_new_watch_of_a_go_client_with_a_login() {
    needs::require!(Slow);
    assert_kept(Fault::DiskPause, &[(Program::GoLogin, &["every call", "lock", "watch"])]);
}

#[test]
fn the_login_of_a_go_client_leaves_a_member_that_is_cut_off() {
    needs::require!(Slow);
    assert_kept(Fault::FollowerCutOff, &[(Program::GoLogin, &["later calls"])]);
}

#[test]
fn a_short_reset_of_all_links_deposes_no_leader() {
    needs::require!(Slow);
    assert_kept(Fault::LinksReset, &[(Program::Go, &["leader", "lock", "watch"])]);
}

#[test]
fn node_keeps_its_connection_under_large_puts() {
    needs::require!(Slow);
    assert_kept(Fault::LargePuts, &[(Program::Node, &["every call", "watch"])]);
}
