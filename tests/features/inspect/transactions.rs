//! Tests the transactions of an import: their sizes, their order, and `--atomic`.

use std::io::Cursor;

use bytes::Bytes;
use quorate_inspect::file::ImportRequest;
use quorate_inspect::{Inspector, Plan};
use serde_json::Value;

use super::pipeline::assert_refused;
use super::{User, both, numbered};
use crate::kit::rig;
use crate::kit::rig::cluster::Options;

fn yaml(pairs: &[(Bytes, Bytes)]) -> String {
    let line = |(key, value): &(Bytes, Bytes)| {
        format!("{}: {}\n", key.escape_ascii(), value.escape_ascii())
    };
    String::from_iter(pairs.iter().map(line)) + "...\n"
}

async fn planned(inspector: &Inspector, file: &str, is_atomic: bool) -> Plan {
    let request = ImportRequest { prefix: Some("/".into()), prune: true, ..Default::default() };
    let input = Box::new(Cursor::new(file.to_owned()));
    let mut plan = inspector.plan_import(input, request).await.unwrap().0;
    let fit = inspector.schedule(&mut plan, is_atomic).await.unwrap();
    assert!(fit.misfits.is_empty() && fit.unknown.is_none(), "{fit:?}");
    plan
}

#[test]
fn an_oversized_value_is_refused_before_any_write() {
    needs::require!(Slow);
    rig::run(async {
        for cluster in both(Options::default()).await {
            let user = User::of(&cluster);
            user.put(b"/shop/old", b"1").await;
            let file = |bytes| format!("/shop/new: {}\n...\n", "v".repeat(bytes));
            let flags = "--prune --prefix /shop/ --max-deletes 1 --keys-only";
            let words = "the server's --max-request-bytes of 1572864";
            assert_refused(&user, flags, &file(1_700_000), words).await;
            let own = format!("{flags} --max-request-bytes 5000");
            assert_refused(&user, &own, &file(6000), "this command's --max-request-bytes").await;

            let index = || user.json("endpoint status")[0]["Status"]["raftIndex"].as_u64().unwrap();
            let before = index();
            user.run(&format!("import - {flags} --dry-run --atomic"), &file(1_572_500), 0);
            assert_eq!(index(), before, "a dry run adds nothing to the raft log");
            user.run(&format!("import - {flags} -y"), &file(1_572_500), 0);
        }
    });
}

#[test]
fn a_plan_knows_its_transactions_and_deletes_last_if_the_rest_was_written() {
    rig::run(async {
        let options = Options::default().with(&["--max-txn-ops=6", "--max-request-bytes=30000"]);
        for cluster in both(options).await {
            let user = User::of(&cluster);
            let inspector = Inspector::new(user.client.clone());
            user.put_all(&[numbered("/a", 6, 1), numbered("/b", 6, 1)].concat(), 6).await;
            let file = yaml(&[numbered("/b", 6, 2), numbered("/c", 6, 1)].concat());
            let review = user.run("import - --prune --prefix / --dry-run", &file, 0).0;
            assert!(review.contains("It takes 3 transactions"), "{review}");

            let plan = planned(&inspector, &file, false).await;
            user.put(b"/b00003", b"theirs").await;
            let mut steps = Vec::new();
            let outcome = inspector.apply(&plan, |so_far| {
                steps.push((so_far.created, so_far.updated));
                true
            });
            let outcome = outcome.await;
            assert_eq!(steps[1], (6, 0));
            assert_eq!((outcome.updated, outcome.deleted, outcome.remaining.len()), (5, 0, 6));
            assert_eq!(outcome.conflicts, ["/b00003"]);

            // A key that changes before its delete holds back no other delete.
            let plan = planned(&inspector, &file, false).await;
            user.put(b"/a00000", b"theirs").await;
            assert_eq!(inspector.apply(&plan, |_| true).await.deleted, 5);

            let large = yaml(&numbered("/d", 7, 12_000));
            let report = user.run("import - -y -w json", &large, 0).0;
            let report: Value = serde_json::from_str(&report).unwrap();
            assert!(report["plan"]["transactions"] == 4 && report["outcome"]["batches"] == 4);
            let again = user.run("import - -y -w json", &large, 0).0;
            assert!(again.contains(r#""transactions":0"#), "{again}");
            let words = "the server's --max-request-bytes of 30000";
            assert_refused(&user, "--atomic", &yaml(&numbered("/e", 3, 12_000)), words).await;
            let words = "--max-txn-ops of 6 allows 9";
            assert_refused(&user, "--atomic", &yaml(&numbered("/e", 10, 1)), words).await;
            user.run("import - -y --atomic", &yaml(&numbered("/e", 9, 1)), 0);
        }
    });
}

#[test]
fn an_atomic_import_is_one_revision_or_none() {
    needs::require!(Slow);
    rig::run(async {
        for cluster in both(Options::default()).await {
            let user = User::of(&cluster);
            let inspector = Inspector::new(user.client.clone());
            // The transaction has one, two and three levels.
            for count in [2, 100, 1400] {
                user.ok("del / --prefix");
                user.put_all(&[numbered("/a", count, 1), numbered("/b", count, 1)].concat(), 128)
                    .await;
                let wanted = [numbered("/b", count, 6), numbered("/c", count, 1)].concat();
                let file = yaml(&wanted);
                for race in ["put /a00000 x", "del /b00000", "put /b00001 x", "put /c00001 x"] {
                    let plan = planned(&inspector, &file, true).await;
                    user.ok(race);
                    let before = user.state(0).await;
                    let outcome = inspector.apply(&plan, |_| true).await;
                    assert_eq!(outcome.conflicts, [race.split(' ').nth(1).unwrap()]);
                    assert_eq!((outcome.applied, outcome.remaining.len()), (0, 3 * count - 1));
                    assert!(user.state(0).await == before, "{count}: {race}");
                }
                let plan = planned(&inspector, &file, true).await;
                let outcome = inspector.apply(&plan, |_| true).await;
                assert_eq!((outcome.applied, outcome.revision), (3 * count as u64, plan.base + 1));
                assert!(user.pairs().await == wanted);
            }
        }
    });
}
