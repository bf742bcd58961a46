//! Tests `undo`, and the rules for leases and Kubernetes objects that all plans share.

use bytes::Bytes;
use quorate_inspect::{Change, Inspector, PlanOptions, UndoRequest};

use super::{User, both, numbered, start};
use crate::kit::rig;
use crate::kit::rig::cluster::Options;
use crate::kit::rig::program::Program;

#[test]
fn a_plan_has_the_keys_of_its_revisions_and_tells_which_have_changed_since() {
    needs::require!(Slow);
    rig::run(async {
        for cluster in both(Options::default()).await {
            let (user, mut random) = (User::of(&cluster), fastrand::Rng::with_seed(1));
            let all = numbered("k", 300, 0);
            for step in 0..30 {
                let mut pairs = random.choose_multiple(all.clone(), [100, 3, 40][step % 3]);
                pairs.iter_mut().for_each(|pair| pair.1 = vec![random.u8(..3)].into());
                user.put_all(&pairs, 128).await;
                if step % 3 == 0 {
                    user.ok(&format!("del k00{} --prefix", random.u8(..3)));
                }
            }
            let inspector = Inspector::new(user.client.clone());
            let newest = inspector.revisions().await.unwrap().newest;
            let mut states = Vec::new();
            for revision in 1..=newest {
                states.push(user.state(revision).await);
            }
            let at = |revision: i64, key: &Bytes| {
                states[revision as usize - 1].iter().find(|it| it.key == key)
            };
            let value = |revision, key| at(revision, key).map(|it| it.value.clone());
            for first in (2..=newest).rev().step_by(2) {
                let last = newest.min(first + random.i64(0..3));
                let mut wanted = [Vec::new(), Vec::new()];
                for (key, _) in &all {
                    let old = value(first - 1, key);
                    if old != value(last, key) && old != value(newest, key) {
                        let has_changed = (last..=newest).any(|it| at(it, key) != at(last, key));
                        wanted[usize::from(has_changed)].push((key.clone(), old));
                    }
                }
                let request = UndoRequest { first, last, ..Default::default() };
                let plan = inspector.plan_undo(&request).await.unwrap();
                let write = |it: Change| (it.key, it.after.map(|after| after.value));
                let planned = [plan.changes, plan.conflicts]
                    .map(|it| Vec::from_iter(it.into_iter().map(write)));
                assert_eq!(planned, wanted, "{request:?}");
            }
        }
    });
}

#[test]
fn later_writes_stay_unless_they_are_chosen() {
    rig::run(async {
        for cluster in both(Options::default()).await {
            let user = User::of(&cluster);
            for (keys, value) in [(["/a", "b", "z"], "old"), (["/a", "n", "z"], "bad")] {
                user.put_all(&keys.map(|key| (key.into(), value.into())), 128).await;
            }
            user.put(b"b", b"good").await;
            user.put(b"z", b"good").await;
            user.fails("undo 3 -y --exclude a", 128, "the plan has no key \"a\"");
            user.fails("undo 3 b", 128, "revision 3 changed none of these keys");
            user.fails("undo 3..6", 1, "the newest revision is 5");
            assert_eq!(user.json("undo 3 / --prefix --dry-run")["complete"], true);
            let (out, errors) = user.run("undo 3 --keys-only", "y\n", 7);
            assert!(out.starts_with("- n\n~ /a\n") && out.contains("\n! ~ z\n"), "{out}");
            assert!(out.contains("Reverted 2 of 3") && errors.contains("leaves out 1 key"));
            user.ok("undo 3 -y --overwrite-all --exclude z");
            assert_eq!(user.dump().await, "/a=old b=good z=good");
            user.fails("undo 3 -y --overwrite z", 0, "discards later changes of 1 key");
            user.ok("undo 3 -y --overwrite z --exclude /a");
            assert_eq!(user.dump().await, "/a=old b=good z=old");
            user.fails("undo 3", 0, "Nothing is left to undo");
            user.ok("compaction 3");
            user.fails("undo 3", 1, "revision 2 is compacted");
        }
    });
}

#[test]
fn an_atomic_undo_takes_one_revision_or_none() {
    rig::run(async {
        for cluster in both(Options::default()).await {
            let user = User::of(&cluster);
            let last = user.put_all(&numbered("k", 300, 8), 100).await;
            let key = user.pairs().await.remove(0).0;
            let changed = user.put(&key, b"later").await;
            let undo = format!("undo 2..{last} --atomic -y");
            user.fails(&undo, 3, "--atomic writes all or nothing, and the plan leaves out 1 key");
            assert_eq!(user.pairs().await.len(), 300);

            let outcome = &user.json(&format!("{undo} --overwrite-all"))["outcome"];
            assert_eq!((&outcome["deleted"], &outcome["batches"]), (&300.into(), &1.into()));
            assert_eq!(user.put(b"next", b"").await, changed + 2);
        }
    });
}

#[test]
fn a_key_gets_its_lease_back_only_on_request_and_while_it_lives() {
    needs::require!(Slow);
    rig::run(async {
        for cluster in both(Options::default()).await {
            let user = User::of(&cluster);
            let leases = ["a", "b", "c"].map(|key| user.put_leased(key));
            user.put(b"d", b"plain").await;
            user.put_leased("d");
            user.fails("undo 6 -y", 0, "will not expire");
            assert_eq!(user.state(0).await[3].lease, 0);
            user.fails("undo 2 -y", 7, "leaves out 1 key");
            user.fails("undo 2 --with-leases --dry-run", 0, "take a lock from its holder");
            user.ok("del a z");
            user.fails("revert a --rev 7", 7, "the revert is incomplete");
            user.fails("revert a --rev 7 --strict", 7, "leaves out 1 key");
            user.fails("undo 8 --with-leases --dry-run", 0, "can revive a lock");

            user.ok(&format!("lease revoke {}", leases[0]));
            let inspector = Inspector::new(user.client.clone());
            let options = PlanOptions { with_leases: true, ..Default::default() };
            let request = UndoRequest { first: 8, last: 8, options, ..Default::default() };
            let plan = inspector.plan_undo(&request).await.unwrap();
            assert_eq!((plan.summary.create, plan.summary.lease_ended), (3, 1));
            user.ok(&format!("lease revoke {}", leases[1]));
            let outcome = inspector.apply(&plan, |_| true).await;
            assert_eq!((outcome.remaining, outcome.uncertain), (vec!["b".into()], vec![]));
            assert_eq!(user.dump().await, "c=leased d=plain");
            assert_eq!(format!("{:016x}", user.state(0).await[0].lease), leases[2]);
        }
    });
}

#[test]
fn the_question_shows_an_overwrite_first_and_around_its_difference() {
    rig::run(async {
        let cluster = start(Program::Quorate, Options::default()).await;
        let user = User::of(&cluster);
        let config = |limit| format!("{} max_connections: {limit}", "x".repeat(2000));
        user.put_all(&numbered("k", 30, 0), 128).await;
        user.put(b"kz", config(100).as_bytes()).await;
        user.ok("del k --prefix");
        user.put(b"kz", config(500).as_bytes()).await;
        let question = user.run("revert k --prefix --rev 3", "n\n", 1).0;
        assert!(question.starts_with("~ kz  (1.97 KiB -> 1.97 KiB)"), "{question}");
        for text in [question, user.ok("history kz")] {
            assert!(
                text.contains("connections: 100") && text.contains("connections: 500"),
                "{text}"
            );
        }
        user.ok("revert k --prefix --rev 3 --only-missing --strict -y");
        assert_eq!(user.pairs().await[30].1, config(500));

        let before = user.put(b"nz", "old\n".repeat(20).as_bytes()).await;
        user.put(b"nz", "bad\n".repeat(20).as_bytes()).await;
        user.put_all(&numbered("n", 25, 0), 128).await;
        let question = user.run(&format!("undo {}..{}", before + 1, before + 2), "n\n", 1).0;
        assert!(["~ nz", "-bad", "+old"].iter().all(|it| question.contains(it)), "{question}");
    });
}

#[test]
fn each_changed_field_of_a_json_value_is_shown() {
    rig::run(async {
        let cluster = start(Program::Quorate, Options::default()).await;
        let user = User::of(&cluster);
        let change = async |key: &str, versions: [String; 2]| {
            user.put(key.as_bytes(), versions[0].as_bytes()).await;
            let revision = user.put(key.as_bytes(), versions[1].as_bytes()).await;
            user.run(&format!("undo {revision}"), "n\n", 1).0
        };
        let config = |ttl, mode| {
            format!(r#"{{"ttl":{ttl},"pad":"{}","synchronous_mode":{mode}}}"#, "x".repeat(2000))
        };
        let question = change("config", [config(30, true), config(60, false)]).await;
        let history = user.ok("history config");
        assert!(question.contains("~ttl: 60 -> 30") && history.contains("~ttl: 30 -> 60"));
        assert!(question.contains("~synchronous_mode: false -> true"), "{question}");
        assert!(history.contains("~synchronous_mode: true -> false"), "{history}");

        // Fields would hide these changes, so the text is compared.
        let question = change("layout", [r#"{"a":1}"#.into(), r#"{"a": 1}"#.into()]).await;
        assert!(question.contains(r#"+{"a":1}"#), "{question}");
        let long = |last| format!(r#"{{"a":{last},"id":1234567890123456789012{last}}}"#);
        let question = change("long", [long(1), long(2)]).await;
        assert!(question.contains(&format!("+{}", long(1))), "{question}");
    });
}

#[test]
fn kubernetes_objects_get_warnings_and_secrets_are_masked() {
    needs::require!(Slow);
    rig::run(async {
        let cluster = start(Program::Quorate, Options::default()).await;
        let user = User::of(&cluster);
        let [plain, marked] = ["null", "\"t\""].map(|mark| {
            let metadata = format!(r#"{{"uid":"u","deletionTimestamp":{mark}}}"#);
            format!(r#"{{"apiVersion":"v1","kind":"Secret","data":"hush","metadata":{metadata}}}"#)
        });
        user.put(b"s", plain.as_bytes()).await;
        for line in ["history s", "diff s --rev 1", "undo 2 --dry-run"] {
            assert!(!user.ok(line).contains("hush"), "{line}");
            assert!(!user.ok(&format!("{line} --hex")).contains(r"\x68\x75"), "{line}");
            assert!(user.ok(&format!("{line} --show-secrets")).contains("hush"), "{line}");
        }
        assert!(user.ok("export s").contains("hush"));
        for (flag, is_empty) in [("", false), (" --keys-only", true)] {
            let report = user.json(&format!("revert s --rev 1 --delete-newer --dry-run{flag}"));
            assert_eq!(report["plan"]["changes"][0]["before"]["value"] == "", is_empty);
        }
        user.fails("undo 2", 1, "Warning: this deletes 1 Kubernetes object");

        user.put_all(&vec![("s".into(), marked.into()); 2], 1).await;
        user.ok("del s");
        user.fails("undo 5 -y", 7, "--unmarked takes revision 2");
        assert!(user.ok("undo 5 --unmarked --overwrite s --dry-run").contains("1 to update"));
        user.ok("del s");
        user.fails("undo 7 --dry-run", 0, "--unmarked takes revision 2");
        user.ok("undo 5 -y --unmarked --overwrite s");
        assert_eq!(user.pairs().await[0].1, plain);
        user.ok("compaction 3");
        user.fails("revert s --rev 4 --unmarked --strict -y", 7, "from an earlier backup");
        let sealed = user.put(b"e", b"k8s:enc:aescbc:v1:key:").await;
        user.ok("del e");
        user.fails(&format!("undo {} -y", sealed + 1), 7, "encrypted objects were not checked");
    });
}

#[test]
fn a_release_that_reports_progress_early_gets_a_whole_undo() {
    needs::require!(Etcd34);
    rig::run(async {
        let cluster = start(Program::Etcd, Options::default()).await;
        let (user, pairs) = (User::of(&cluster), numbered("k", 300, 0));
        let before = user.put_all(&pairs, 128).await;
        user.ok("del k001 --prefix");
        let last = user.put(b"new", b"").await;
        user.ok(&format!("undo {}..{last} -y", before + 1));
        assert_eq!(user.pairs().await, pairs);
    });
}
