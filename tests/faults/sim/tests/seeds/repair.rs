//! For each safety rule in src/server/repair/mod.rs, a scripted run that fails without that rule.
//! tests/faults/mutants removes the rules to prove this.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use engine_api::Table;
use quorate_core::cluster::storage_version::STORAGE_VERSION;
use quorate_core::meta::CONSISTENT_INDEX;
use quorate_core::repair::DamageKind;
use quorate_core::repair::progress::Position;
use quorate_core::types::{Index, Term};
use quorate_proto::etcdserverpb as pb;
use quorate_sim::client::Client;
use quorate_sim::damage::inject::{self, Backup, disk};
use quorate_sim::damage::limits;
use quorate_sim::damage::script::Ledgers::{self, With, Without};
use quorate_sim::damage::script::{self, A, B, C, Script};
use quorate_sim::engine::RowFault;
use quorate_sim::machine::{DATA_DIR, WAL_DIR};
use quorate_sim::report::Counts;
use quorate_sim::world::World;
use quorate_storage::initial_log::FOUNDING_TERM;
use quorate_storage::ledger_file::LedgerFile;
use tokio::time::sleep;

use super::{A_WHILE, log_if_asked, number};

fn live(
    seed: u64,
    ledgers: Ledgers,
    steps: impl AsyncFnOnce(&mut Script) + Send + 'static,
) -> Counts {
    log_if_asked();
    script::run(seed, ledgers, steps).unwrap_or_else(|violation| panic!("{violation}")).counts
}

/// Runs `steps` with a few seeds. `expected` has to happen with each.
fn check(
    ledgers: Ledgers,
    expected: &str,
    steps: impl AsyncFnOnce(&mut Script) + Copy + Send + 'static,
) {
    let from = number("SIM_FROM", 0);
    for seed in from..from + number("SIM_SCRIPTED", 2) {
        let counts = live(seed, ledgers, steps);
        assert!(counts.0.contains_key(expected), "seed {seed} lacks {expected:?}:\n{counts}");
    }
}

/// Has puts acknowledged that C lacks, and stops A and B.
async fn put_without_c(script: &mut Script, count: usize) {
    script.world.isolate(C);
    script.put(B, count).await;
    script.world.crash(A, false);
    script.world.crash(B, false);
}

/// Lets B and C form a quorum if they will. C still believes that A leads.
async fn go_on_without_a(script: &mut Script) {
    script.world.network.heal();
    script.world.start(B);
    sleep(A_WHILE).await;
    if script.serves(B) {
        script.client.put_at(C).await;
    }
}

fn damage_row(world: &World, at: usize, table: Table, key: Bytes, fault: RowFault) {
    inject::note(world, at, DamageKind::Engine, "fault: row damaged", (table, &key));
    limits::checked_rows(world, at).expect("it has an engine").damage(table, key, fault);
}

/// Stops a member, with damage that its start finds.
fn damage_engine(world: &World, at: usize) {
    world.crash(at, false);
    damage_row(world, at, Table::Meta, CONSISTENT_INDEX.into(), RowFault::Unreadable);
}

/// The row of a revision, counted from the newest. Its value ends with that of the put.
fn revision(world: &World, at: usize, back: usize) -> (Bytes, Bytes) {
    let rows = limits::checked_rows(world, at).expect("it has an engine").of(Table::Key);
    rows.into_iter().nth_back(back).expect("there were enough puts")
}

fn flip_newest_value(world: &World, at: usize) {
    let (key, value) = revision(world, at, 0);
    let mut value = value.to_vec();
    *value.last_mut().expect("a put has a value") ^= 0x40;
    damage_row(world, at, Table::Key, key, RowFault::Value(value.into()));
}

/// The last segment of a WAL, and the end of its records.
fn wal_end(world: &World, at: usize) -> (PathBuf, usize) {
    let mark = limits::synced(&disk(world, at)).expect("it has a WAL");
    (Path::new(WAL_DIR).join(mark.segment.to_string()), mark.offset as usize)
}

/// Stops a member, with damage that its start finds.
fn damage_wal(world: &World, at: usize) {
    world.crash(at, false);
    let (path, end) = wal_end(world, at);
    disk(world, at).fail_reads(&path, Some(end as u64 - 1));
    inject::note(world, at, DamageKind::Wal, "fault: WAL unreadable", path);
}

/// Repairs B. Its first choice for a donor is A.
async fn repair_b(script: &Script) {
    damage_engine(&script.world, B);
    script.world.start(B);
    script.until("B is repaired", || script.serves(B)).await;
}

#[test]
fn a_flipped_value_reaches_no_client() {
    check(With, "engine repaired", async |script: &mut Script| {
        flip_newest_value(&script.world, B);
        let all = pb::RangeRequest { key: "k".into(), range_end: "l".into(), ..Default::default() };
        script.client.read(B, all).await;
    });
}

#[test]
fn a_flipped_value_of_the_donor_does_not_spread() {
    check(With, "damage found while running", async |script: &mut Script| {
        flip_newest_value(&script.world, A);
        repair_b(script).await;
    });
}

#[test]
fn a_missing_row_of_the_donor_does_not_spread() {
    for back in [0, 2] {
        check(With, "damage found while running", async move |script: &mut Script| {
            let (key, _) = revision(&script.world, A, back);
            damage_row(&script.world, A, Table::Key, key, RowFault::Missing);
            repair_b(script).await;
        });
    }
}

#[test]
fn a_missing_applied_index_applies_nothing_twice() {
    check(With, "engine repaired", async |script: &mut Script| {
        damage_row(&script.world, B, Table::Meta, CONSISTENT_INDEX.into(), RowFault::Missing);
        script.world.crash(B, false);
    });
}

#[test]
fn a_removed_row_does_not_come_back() {
    check(With, "engine repaired", async |script: &mut Script| {
        damage_row(
            &script.world,
            B,
            Table::MembersRemoved,
            "1".into(),
            RowFault::Value("removed".into()),
        );
        script.world.crash(B, false);
    });
}

#[test]
fn a_scrub_finds_what_nobody_reads() {
    check(With, "engine repaired", async |script: &mut Script| {
        // Only a start and a scrub read this row.
        let rows = limits::checked_rows(&script.world, B).expect("it has an engine");
        let (key, _) = rows.of(Table::Members).pop().expect("the checksums have a row there");
        damage_row(&script.world, B, Table::Members, key, RowFault::Missing);
    });
}

#[test]
fn a_storage_version_from_before_the_checksums_is_stale() {
    check(With, "engine repaired", async |script: &mut Script| {
        sleep(A_WHILE).await;
        let engine = script.world.process(B).expect("it runs").access.member.now().engine.clone();
        let plain = engine.view().unwrap().get(Table::Meta, STORAGE_VERSION).unwrap();
        let fault = plain.map_or(RowFault::Missing, RowFault::Value);
        damage_row(&script.world, B, Table::Meta, STORAGE_VERSION.into(), fault);
    });
}

#[test]
fn a_copy_that_changes_in_transit_is_refused() {
    check(With, "fault: bit flipped in transit", async |script: &mut Script| {
        let (_, value) = revision(&script.world, A, 0);
        // From the name of the key on.
        script.world.network.garble(value.slice(2..));
        repair_b(script).await;
    });
}

#[test]
fn a_zeroed_end_of_the_wal_is_no_torn_write() {
    check(With, "WAL repaired", async |script: &mut Script| {
        let (path, end) = wal_end(&script.world, B);
        // An engine that is ahead of the WAL would show the loss too.
        script.world.stop(B, Some("committer"), A_WHILE);
        put_without_c(script, 5).await;
        disk(&script.world, B).damage(&path, |bytes| bytes[end..].fill(0));
        inject::note(&script.world, B, DamageKind::Wal, "fault: WAL block zeroed", end);
        go_on_without_a(script).await;
    });
}

#[test]
fn a_lost_wal_is_not_replaced_from_a_lagging_peer() {
    check(Without, "WAL repaired", async |script: &mut Script| {
        put_without_c(script, 5).await;
        damage_wal(&script.world, B);
        go_on_without_a(script).await;
    });
}

#[test]
fn an_engine_repair_keeps_the_entries_behind_its_copy() {
    check(With, "engine repaired", async |script: &mut Script| {
        put_without_c(script, 5).await;
        damage_engine(&script.world, B);
        go_on_without_a(script).await;
        script.until("B serves without A", || script.serves(B)).await;
    });
}

#[test]
fn an_engine_repair_takes_no_copy_from_before_its_wal() {
    check(With, "engine repaired", async |script: &mut Script| {
        script.world.isolate(C);
        // Enough for a snapshot.
        script.put(B, 70).await;
        sleep(Duration::from_millis(300)).await;
        put_without_c(script, 1).await;
        damage_engine(&script.world, B);
        go_on_without_a(script).await;
    });
}

#[test]
fn an_engine_repair_keeps_a_term_that_the_donor_lacks() {
    check(With, "engine repaired", async |script: &mut Script| {
        script.world.isolate(C);
        script.elect(B).await;
        put_without_c(script, 1).await;
        damage_engine(&script.world, B);
        go_on_without_a(script).await;
    });
}

#[test]
fn no_repair_frees_a_vote() {
    for damage in [damage_engine, damage_wal] {
        check(With, "damage found", async move |script: &mut Script| {
            script.elect(B).await;
            script.elect(A).await;
            script.put(B, 1).await;
            damage(&script.world, B);
        });
    }
}

#[test]
fn a_wiped_member_does_not_vote() {
    check(Without, "WAL repaired", async |script: &mut Script| {
        put_without_c(script, 5).await;
        inject::wipe(&script.world, B);
        go_on_without_a(script).await;
    });
}

#[test]
fn a_wiped_member_that_starts_alone_does_not_vote() {
    check(Without, "WAL repaired", async |script: &mut Script| {
        put_without_c(script, 5).await;
        inject::wipe(&script.world, B);
        script.world.start(B);
        sleep(A_WHILE).await;
        go_on_without_a(script).await;
    });
}

/// Takes B back to before its entry in C's ledger, and before puts that C lacks.
async fn roll_back_b(script: &mut Script) {
    let backup = Backup::take(&script.world, B).expect("it is sound");
    script.put(B, 1).await;
    sleep(A_WHILE).await;
    put_without_c(script, 5).await;
    inject::roll_back(&script.world, B, backup);
}

#[test]
fn a_rolled_back_member_does_not_vote() {
    check(With, "WAL repaired", async |script: &mut Script| {
        roll_back_b(script).await;
        go_on_without_a(script).await;
    });
}

#[test]
fn an_engine_repair_hides_no_rollback() {
    check(With, "WAL repaired", async |script: &mut Script| {
        roll_back_b(script).await;
        damage_engine(&script.world, B);
        go_on_without_a(script).await;
    });
}

#[test]
fn a_heartbeat_commits_no_overwritten_entries() {
    for knows_the_term in [false, true] {
        check(Without, "WAL repaired", async move |script: &mut Script| {
            let world = script.world.clone();
            script.elect(B).await;
            script.put(B, 1).await;
            world.isolate(B);
            for name in 1..20 {
                let mut client = Client::new(&world, name);
                tokio::task::spawn_local(async move { client.put_at(B).await });
            }
            sleep(A_WHILE).await;
            script.put(A, 3).await;
            if knows_the_term {
                world.network.lose_appends(Some(B));
                world.network.heal();
                sleep(Duration::from_millis(500)).await;
            }
            let backup = Backup::take(&world, B).expect("it is sound");
            world.network.lose_appends(None);
            world.network.heal();
            script.put(B, 1).await;
            sleep(Duration::from_millis(200)).await;
            inject::roll_back(&world, B, backup);
        });
    }
}

#[test]
fn a_majority_with_unreadable_wals_stays_out_and_loses_nothing() {
    check(With, "repair refused", async |script: &mut Script| {
        let world = script.world.clone();
        put_without_c(script, 5).await;
        world.network.heal();
        for at in [A, B] {
            damage_wal(&world, at);
            world.start(at);
        }
        script.until("a member gives up", || world.is_down(A) || world.is_down(B)).await;
        world.crash(A, false);
        disk(&world, A).fail_reads(&wal_end(&world, A).0, None);
    });
}

/// No step may be skipped: the new WAL lacks its snapshot for only one of them.
#[test]
fn power_may_be_lost_at_every_step_of_a_repair() {
    for damage in [damage_wal, damage_engine] {
        let is_in_repair = |change: &u64| {
            let change = *change;
            let counts =
                live(number("SIM_FROM", 0) + change, With, async move |script: &mut Script| {
                    let world = &script.world;
                    damage(world, B);
                    world.machines.borrow()[B].damage.power_lost_at.set(Some(change));
                    world.start(B);
                    script
                        .until("the start ends", || world.machines.borrow()[B].starting.is_none())
                        .await;
                });
            counts.0.contains_key("fault: power lost in a repair")
        };
        let tried = (0..).take_while(is_in_repair).count();
        assert!(tried > 40, "only {tried} steps");
    }
}

/// Such a founder and a wiped one would be a majority of empty founders.
#[test]
fn no_member_is_wiped_beside_a_founder_that_has_synced_only_its_initial_log() {
    live(0, With, async |script| {
        let world = script.world.clone();
        script.until("the ledgers know of A", || limits::may_wipe(&world, A)).await;
        world.crash(B, false);
        assert!(limits::may_wipe(&world, A));
        let file = LedgerFile::new(Arc::new(disk(&world, B)), Path::new(DATA_DIR));
        let mut ledger = file.read().expect("B has a ledger");
        ledger.own = Position { term: Term(FOUNDING_TERM), index: Index(3) };
        file.write(&ledger, true).unwrap();
        assert!(!limits::may_wipe(&world, A));
    });
}
