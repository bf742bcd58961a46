//! Tests `revert`: what it writes, what it leaves unchanged, and what it reports.

use std::io::{Read, Write};
use std::process::Stdio;

use quorate_inspect::{Error, Inspector, Keys, Outcome, PlanOptions, RevertRequest};
use serde_json::Value;

use super::{User, both, numbered, start};
use crate::kit::Process;
use crate::kit::deadlines::ATTEMPT;
use crate::kit::deck::Deck;
use crate::kit::rig;
use crate::kit::rig::cluster::Options;
use crate::kit::rig::program::Program;

/// A revert that waits for its answer.
struct Asking(Process);

impl Asking {
    fn start(user: &User, line: &str) -> Asking {
        let mut command = user.command(&format!("{line} -w json"));
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let (mut asking, mut told) = (Asking(Process::start(&mut command)), Vec::new());
        while !told.ends_with(b"[y/N] ") {
            let mut byte = [0];
            let read = asking.0.stderr.as_mut().unwrap().read_exact(&mut byte);
            assert!(read.is_ok(), "{}", String::from_utf8_lossy(&told));
            told.extend(byte);
        }
        asking
    }

    /// The outcome of a revert that is incomplete.
    fn confirm(mut self) -> Outcome {
        self.0.stdin.take().unwrap().write_all(b"y\n").unwrap();
        let output = self.0.output();
        assert_eq!(output.status.code(), Some(7), "{output:?}");
        let warns = String::from_utf8_lossy(&output.stderr).contains("also overwrites the keys");
        let mut report: Value = serde_json::from_slice(&output.stdout).unwrap();
        let outcome: Outcome = serde_json::from_value(report["outcome"].take()).unwrap();
        assert_eq!(warns, !outcome.conflicts.is_empty());
        outcome
    }
}

#[test]
fn ten_thousand_deleted_keys_are_back_by_one_command_with_tls_and_users() {
    needs::require!(Slow);
    rig::run(async {
        let deck = Deck::new();
        for cluster in both(deck.options().with(&["--bcrypt-cost=4"])).await {
            let root = User::with_certificate(&cluster, &deck, "root");
            let mut pairs = numbered("/app/", 10_000, 100);
            pairs.push(("/other".into(), "stays".into()));
            let before = root.put_all(&pairs, 128).await;
            for line in [
                "user add root:r",
                "user add alice:a",
                "role add app",
                "role grant-permission app readwrite /app/ --prefix",
                "user grant-role alice app",
                "auth enable",
            ] {
                root.ok(line);
            }
            assert_eq!(root.ok("del /app/ --prefix --user alice:a"), "10000\n");
            let history = root.ok("history /app/ --prefix --limit 1 --user alice:a");
            let row = history.lines().last().unwrap().trim_start();
            assert!(row.starts_with(&format!("{} ", before + 1)), "{history}");
            assert!(row.ends_with("  delete  /app/0*  (10000 keys)"), "{history}");

            let revert = format!("revert /app/ --prefix --rev {before} --user alice:a");
            for answer in ["", "\n", "n\n"] {
                assert!(root.run(&revert, answer, 1).1.contains("nothing was changed"));
            }
            assert_eq!(root.pairs().await.len(), 1);
            let (out, _) = root.run(&revert, "Yes\r\n", 0);
            assert!(out.contains("+ /app/00000  (100 B)") && out.lines().count() < 50, "{out}");
            assert!(out.contains("Reverted 10000 of 10000 keys"), "{out}");
            assert!(root.pairs().await == pairs);
            root.fails(&revert, 0, "Nothing differs");
        }
    });
}

#[test]
fn leased_newer_and_meanwhile_changed_keys_are_left_alone() {
    rig::run(async {
        for cluster in both(Options::default()).await {
            let user = User::of(&cluster);
            let lease = user.ok("lease grant 600").split(' ').nth(1).unwrap().to_owned();
            user.ok(&format!("put had-lease old --lease {lease}"));
            let keys = ["deleted", "has-lease", "raced-create", "raced-update", "updated"];
            let before = user.put_all(&keys.map(|key| (key.into(), "old".into())), 128).await;
            user.ok(&format!("put has-lease new --lease {lease}"));
            for key in ["deleted", "had-lease", "raced-create"] {
                user.ok(&format!("del {key}"));
            }
            user.put_all(
                &["newer", "raced-update", "updated"].map(|key| (key.into(), "new".into())),
                128,
            )
            .await;

            let (revert, untouched) =
                (format!("revert  --prefix --rev {before}"), user.dump().await);
            let plan = user.ok(&format!("{revert} --dry-run --yes"));
            assert!(
                plan.contains(
                    "2 to create, 3 to update, 0 to delete.\nLeft out: 1 leased, 1 newer"
                ),
                "{plan}"
            );
            assert_eq!(user.dump().await, untouched);

            let asking = Asking::start(&user, &revert);
            user.put(b"raced-create", b"theirs").await;
            user.put(b"raced-update", b"theirs").await;
            let outcome = asking.confirm();
            assert_eq!((outcome.applied, outcome.created, outcome.updated), (3, 1, 2));
            assert_eq!(outcome.conflicts, ["raced-create", "raced-update"]);
            let partly = "deleted=old has-lease=old newer=new raced-create=theirs raced-update=theirs updated=old";
            assert_eq!(user.dump().await, partly);

            user.fails(&format!("{revert} --delete-newer -y"), 7, "leaves out 1 key");
            assert_eq!(
                user.dump().await,
                "deleted=old has-lease=old raced-create=old raced-update=old updated=old"
            );
        }
    });
}

#[test]
fn batches_shrink_to_the_limits_of_the_server() {
    rig::run(async {
        for cluster in
            both(Options::default().with(&["--max-txn-ops=5", "--max-request-bytes=30000"])).await
        {
            let user = User::of(&cluster);
            // A put of this value fits, but not with its guard.
            let (long_key, long_value) = ("a".repeat(1000), vec![0; 28_500]);
            user.put(long_key.as_bytes(), &long_value).await;
            let pairs = [numbered("large", 40, 20_000), numbered("small", 40, 1)].concat();
            let before = user.put_all(&pairs, 1).await;
            user.ok("del  --prefix");
            let outcome =
                Asking::start(&user, &format!("revert  --prefix --rev {before}")).confirm();
            assert_eq!((outcome.applied, outcome.remaining), (80, vec![long_key.into()]));
            assert!(outcome.error.unwrap().contains("--max-request-bytes"));
            assert!(user.pairs().await == pairs);
        }
    });
}

#[test]
fn pages_and_batches_shrink_to_the_limits_of_the_command() {
    rig::run(async {
        for cluster in both(Options::default()).await {
            let (user, pairs) = (User::of(&cluster), numbered("k", 40, 1000));
            user.put(b"large", &[0; 6000]).await;
            let before = user.put_all(&pairs, 128).await;
            user.ok("del  --prefix");
            let diff = format!("diff --prefix --rev {before} --max-recv-bytes 5000");
            assert_eq!(user.json(&format!("{diff} k"))["deleted"], 40);
            user.fails(&format!("{diff} large"), 1, "--max-recv-bytes allows 5000");
            user.fails("ls --max-recv-bytes 1", 1, "--max-recv-bytes allows 1");

            let revert = format!("revert  --prefix --rev {before} --max-request-bytes 5000");
            let outcome = Asking::start(&user, &revert).confirm();
            assert!(outcome.applied == 40 && outcome.batches >= 10, "{outcome:?}");
            assert_eq!(outcome.remaining, ["large"]);
            assert!(outcome.error.unwrap().contains("--max-request-bytes allows 5000"));
            assert!(user.pairs().await == pairs);
        }
    });
}

#[test]
fn a_revert_that_ends_early_tells_exactly_what_is_written() {
    needs::require!(Slow);
    rig::run(async {
        let mut cluster = start(Program::Quorate, Options::default()).await;
        let (user, pairs) = (User::of(&cluster), numbered("k", 500, 1));
        let revision = user.put_all(&pairs, 128).await;
        user.ok("del k --prefix");
        let keys =
            |from: usize, to: usize| Vec::from_iter(pairs[from..to].iter().map(|it| it.0.clone()));
        let inspector = Inspector::new(user.client.clone());
        let request =
            RevertRequest { keys: Keys::Prefix("k".into()), revision, ..Default::default() };
        let options = PlanOptions { max_bytes: 1000, ..Default::default() };
        let small = inspector.plan(&RevertRequest { options, ..request.clone() }, None).await;
        assert!(matches!(small, Err(Error::TooLarge { .. })));

        let plan = inspector.plan(&request, None).await.unwrap();
        let outcome = inspector.apply(&plan, |so_far| so_far.batches == 0).await;
        assert_eq!((outcome.applied, outcome.remaining), (128, keys(128, 500)));
        assert_eq!(user.pairs().await, pairs[..128]);

        // The plan outlives its revision.
        let plan = inspector.plan(&request, None).await.unwrap();
        user.ok(&format!("compaction {} --physical", outcome.revision));
        let call_timeout = Some(ATTEMPT);
        let dialer = quorate_client::Dialer::new(quorate_client::Options {
            call_timeout,
            ..Default::default()
        });
        let hasty = quorate_client::Client::new(
            dialer.unwrap(),
            user.client.endpoints().cloned().collect(),
        );
        let hasty = Inspector::new(hasty);
        while hasty.revisions().await.is_err() {}
        cluster.pause(0);
        let outcome = hasty.apply(&plan, |_| true).await;
        assert_eq!(
            (outcome.applied, outcome.uncertain, outcome.remaining),
            (0, keys(128, 256), keys(256, 500))
        );
        cluster.resume(0);
        let outcome = inspector.apply(&plan, |_| true).await;
        assert!(outcome.conflicts.is_empty() || outcome.conflicts == keys(128, 256), "{outcome:?}");
        assert_eq!(user.pairs().await, pairs);
    });
}

#[test]
fn a_backup_brings_compacted_keys_back_also_into_another_cluster() {
    rig::run(async {
        let [store, scratch] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let url = format!("file://{}", store.path().display());
        let options = Options::default().with(&[&format!("--backup-to={url}")]);
        let cluster = start(Program::Quorate, options).await;
        let (user, pairs) = (User::of(&cluster), numbered("/app/", 300, 10));
        let from = format!("--from {url} --temp-dir {}", scratch.path().display());
        user.put(b"/other", b"").await;
        let before = user.put_all(&pairs, 128).await;
        let diff = format!("diff k {from} --rev {before}");
        crate::kit::rig::wait_for("the revision to be shipped", async || {
            // Each look is a process.
            tokio::time::sleep(std::time::Duration::from_millis(100)).await;
            let output = user.command(&diff).output().unwrap();
            if output.status.success() { Ok(()) } else { Err(format!("{output:?}")) }
        })
        .await;
        user.ok("del / --prefix");
        user.ok(&format!("compaction {}", before + 1));
        user.fails(&format!("revert /app/ --prefix --rev {before}"), 1, "only a backup");

        let source = format!("/app/ --prefix {from} --rev {before}");
        assert_eq!(user.json(&format!("diff {source}"))["deleted"], 300);
        user.ok(&format!("revert {source} --yes"));
        assert_eq!(user.pairs().await, pairs);
        user.fails(&format!("revert k {from}"), 128, "either --at or --rev");

        for other in both(Options::default()).await {
            let other = User::of(&other);
            other.put(b"/app/00007", b"theirs").await;
            assert!(other.ok(&format!("revert {source} --yes")).contains("299 created, 1 updated"));
            assert_eq!(other.pairs().await, pairs);
        }
        assert_eq!(scratch.path().read_dir().unwrap().count(), 0);
    });
}
