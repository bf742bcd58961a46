//! One scripted run for each safety rule about data directories that are empty or hidden by a
//! mount.

use std::path::Path;

use quorate_core::repair::DamageKind;
use quorate_sim::damage::inject;
use quorate_sim::damage::script::{A, B, C};
use quorate_sim::machine::Machine;
use quorate_sim::operator::{Layout, Operator};
use quorate_storage::disk::Disk;
use tokio::time::sleep;

use super::{A_WHILE, operate, operate_three};

fn in_container(machine: &mut Machine) {
    machine.mounts.in_container = true;
}

async fn boot_without_volume(operator: &Operator, at: usize) {
    operator.await_ledgers(at).await;
    operator.stop([at]);
    operator.hide_directory(at).await;
    operator.start([at]);
}

#[test]
fn a_member_stops_when_a_mount_hides_its_directory() {
    operate(Layout::Founded(3), in_container, async |operator: &Operator| {
        for at in [A, B, C] {
            boot_without_volume(operator, at).await;
            operator.await_serving([at]).await;
            operator.await_ledgers(at).await;
            operator.hide_directory(at).await;
            operator.finish().await;
        }
        operator.stop([A, B, C]);
        operator.finish().await;
    });
}

#[test]
fn nothing_is_written_to_a_directory_that_appears_under_a_member() {
    operate_three(async |operator: &Operator| {
        operator.elect(A).await;
        let image = operator.machine(B).copy(&mut operator.world.fork(), false).unwrap();
        let appearing = image.disk.clone();
        operator.machine(B).mounts.hidden = image;
        // Enough for a new segment and a snapshot.
        tokio::join!(operator.hide_directory(B), operator.put(A, 30));
        assert_eq!(appearing.changes(), 0, "it has written to the other directory");
    });
}

#[test]
fn an_empty_member_waits_for_its_volume() {
    operate_three(async |operator: &Operator| {
        boot_without_volume(operator, B).await;
        sleep(A_WHILE).await;
        assert!(!operator.serves(B), "it was repaired without its volume");
        operator.return_directory(B).await;
        operator.finish().await;
    });
}

#[test]
fn a_flag_lets_a_member_live_without_its_volume() {
    operate_three(async |operator: &Operator| {
        boot_without_volume(operator, B).await;
        sleep(A_WHILE).await;
        operator.stop([B]);
        operator.machine(B).config.auto_repair_unmounted = true;
        operator.finish().await;
    });
}

#[test]
fn a_setting_turns_off_the_repair_of_empty_directories_only() {
    operate(Layout::Founded(3), in_container, async |operator: &Operator| {
        operator.machine(B).config.auto_repair_empty = false;
        boot_without_volume(operator, B).await;
        operator.await_refusal(B, "--auto-repair-empty is false").await;
        operator.return_directory(B).await;
        operator.put(A, 30).await;
        operator.finish().await;
        inject::lose_engine(&operator.world, B);
        operator.finish().await;
    });
}

#[test]
fn a_ledger_ahead_of_the_wal_is_a_finding() {
    operate_three(async |operator: &Operator| {
        let image = operator.take_image(B);
        operator.put(B, 5).await;
        sleep(A_WHILE).await;
        let file = || operator.directory(B).ledger_file();
        let ledger = file().read().unwrap();
        operator.put_back(B, &image);
        file().write(&ledger, true).unwrap();
        inject::note(&operator.world, B, DamageKind::Wal, "fault: directory rolled back", ());
        operator.world.isolate(B);
        operator.start([B]);
        sleep(A_WHILE).await;
        assert_eq!(file().read(), Some(ledger));
        operator.finish().await;
    });
}

#[test]
fn the_ledger_of_another_log_is_kept() {
    operate_three(async |operator: &Operator| {
        let snapshot = operator.save(A).await;
        let ledger = operator.directory(B).ledger_file().read().unwrap();
        operator.go_back_to(&snapshot);
        operator.restore([A, B, C], &snapshot);
        operator.directory(B).ledger_file().write(&ledger, true).unwrap();
        operator.finish().await;
        let kept = format!("/data/member/witnessed.{}-{}", ledger.own.term, ledger.own.index);
        assert!(operator.machine(B).disk.exists(Path::new(&kept)).unwrap(), "it was erased");
    });
}

#[test]
fn a_wiped_first_member_heeds_the_peers_that_dial_it() {
    operate(
        Layout::Grown { spares: 0 },
        |_| {},
        async |operator: &Operator| {
            inject::wipe(&operator.world, A);
            operator.finish().await;
        },
    );
}

#[test]
fn a_wiped_first_member_that_has_started_alone_still_heeds_them() {
    operate(
        Layout::Grown { spares: 0 },
        |_| {},
        async |operator: &Operator| {
            operator.await_ledgers(A).await;
            operator.stop([A, B, C]);
            inject::wipe(&operator.world, A);
            operator.start([A]);
            operator.until("A has founded a cluster", || operator.serves(A)).await;
            operator.start([B, C]);
            operator.until("A is repaired", || operator.machine(A).damage.repairs > 0).await;
            operator.finish().await;
        },
    );
}

/// Stops B with the mark of an empty directory.
async fn mark_b_as_empty(operator: &Operator) {
    boot_without_volume(operator, B).await;
    operator.until("B is marked", || operator.directory(B).marks().read().unwrap().is_some()).await;
    operator.stop([B]);
    operator.machine(B).config.auto_repair_empty = false;
}

#[test]
fn the_mark_of_a_predecessor_is_lifted() {
    operate_three(async |operator: &Operator| {
        mark_b_as_empty(operator).await;
        operator.remove(B).await;
        operator.add(B).await;
        operator.finish().await;
    });
}

#[test]
fn the_mark_of_an_empty_directory_is_lifted_when_its_files_are_back() {
    operate_three(async |operator: &Operator| {
        mark_b_as_empty(operator).await;
        let mark = operator.directory(B).marks().read().unwrap().unwrap();
        operator.return_directory(B).await;
        operator.directory(B).marks().record(&mark).unwrap();
        operator.finish().await;
    });
}
