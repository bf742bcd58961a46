//! Tests the output of the inspection commands.

use std::time::{SystemTime, UNIX_EPOCH};

use quorate_inspect::{Inspector, times};

use super::{User, both, numbered, start};
use crate::kit::rig::cluster::Options;
use crate::kit::rig::program::Program;
use crate::kit::rig::{self, wait_for};
use crate::kit::scenario::page;

/// Removes the column of times, which only Quorate has.
fn timeless(history: &str) -> String {
    let Some((from, to)) = history.find("TIME").zip(history.find("CHANGE")) else {
        return history.into();
    };
    history.lines().map(|line| format!("{}{}\n", &line[..from], &line[to..])).collect()
}

async fn check_texts(user: &User) {
    user.put(b"/app/config", b"a: 1\nb: 2").await;
    user.put(b"/app/pods/web", b"k8s\0\n\x09\n\x02v1\x12\x03Pod").await;
    user.put(b"/app/\x1b[2J\n\xff", b"\x1b[31m").await;
    user.put(b"/app/config", b"a: 1\nb: 3").await;
    user.ok("del /app/ --prefix");
    user.put(b"/app/config", b"new").await;

    assert_eq!(user.ok("ls /app --rev 5"), "/app/\\x1b[2J\\x0a\\xff\n/app/config\n/app/pods/\n");
    assert_eq!(user.ok("ls --rev 5 --search POD --in both --ignore-case"), "/app/pods/web\n");
    assert_eq!(user.ok(r"ls --rev 5 --escaped --search \xff"), "/app/\\x1b[2J\\x0a\\xff\n");
    let long = r"
         SIZE    REVISION  VERSION             LEASE  KEY
          5 B           4        1                 -  /app/\x1b[2J\x0a\xff
          9 B           5        2                 -  /app/config
        1 key           -        -                 -  /app/pods/
";
    assert_eq!(user.ok("ls -l /app/ --rev 5"), long[1..]);
    let page = user.json("ls -r --rev 5 --limit 2");
    assert_eq!((page["entries"].as_array().unwrap().len(), &page["more"]), (2, &true.into()));
    assert_eq!(user.json("ls none")["entries"], serde_json::json!([]));

    let du = "
    SIZE   SHARE       KEYS  PREFIX
    64 B  100.0%          3  /app/
    28 B   43.8%          1    /app/pods/
    36 B   56.2%          2    (other keys)

    SIZE   SHARE       KEYS  KIND
    28 B   43.8%          1  Pod
    36 B   56.2%          2  (not Kubernetes objects)

    SIZE   SHARE       KEYS  KEY
    28 B   43.8%          1  /app/pods/web
";
    assert_eq!(user.ok("du /app --rev 5 --kinds --largest --limit 1"), du[1..]);

    let of_key = r"
  REVISION  CHANGE  VALUE
         7  put     new  (version 1, 3 B)
         6  delete
         5  put     a: 1\x0ab: 3  (version 2, 9 B)
         2  put     a: 1\x0ab: 2  (version 1, 9 B)
";
    assert_eq!(timeless(&user.ok("history /app/config")), of_key[1..]);
    let of_prefix = r"
  REVISION  CHANGE  KEY
         6  delete  /app/*  (3 keys)
         5  put     /app/config  (9 B)
         4  put     /app/\x1b[2J\x0a\xff  (5 B)
";
    let (out, errors) = user.run("history / --prefix --rev 6 --limit 3", "", 0);
    assert_eq!((&*timeless(&out), errors.contains("--rev 3")), (&of_prefix[1..], true));

    let diff = r"
+ /app/\x1b[2J\x0a\xff  (5 B)
    +\x1b[31m
~ /app/config  (9 B -> 9 B)
     a: 1
    -b: 2
    +b: 3
+ /app/pods/web  (15 B, Pod)
";
    assert_eq!(user.ok("diff / --prefix --rev 2 --to-rev 5"), diff[1..]);
    assert_eq!(
        user.ok(r"diff --escaped /app/\x1b[2J\x0a\xff --rev 5 --keys-only"),
        "- /app/\\x1b[2J\\x0a\\xff\n"
    );
    user.fails("diff /app --rev 2", 0, "--prefix names all keys");
}

#[test]
fn quorate_and_etcd_give_the_same_harmless_text() {
    needs::require!(Slow);
    rig::run(async {
        for cluster in both(Options::default()).await {
            let user = User::of(&cluster);
            check_texts(&user).await;
            user.ok("compaction 4 --physical");
            for command in ["ls", "du", "history k", "diff k", "revert k"] {
                user.fails(&format!("{command} --rev 3"), 1, "the oldest revision is 4");
                user.fails(&format!("{command} --rev 8"), 1, "the newest revision is 7");
            }
            // Revision 4 still shows the version of revision 2.
            let (out, errors) = user.run("history /app/config", "", 0);
            assert_eq!((out.lines().count(), errors.contains("before revision 4")), (5, true));
            user.ok("compaction 7");
            assert_eq!(user.ok("history /app/config").lines().count(), 2);
            assert_eq!(user.ok("history /app/pods/web"), "");
        }
    });
}

#[test]
fn a_release_that_reports_progress_early_gives_the_whole_history() {
    needs::require!(Etcd34);
    rig::run(async {
        let cluster = start(Program::Etcd, Options::default()).await;
        check_texts(&User::of(&cluster)).await;
    });
}

#[test]
fn wrong_arguments_are_named() {
    rig::run(async {
        let cluster = start(Program::Quorate, Options::default()).await;
        let user = User::of(&cluster);
        let long = format!("ls --search {}", "x".repeat(5000));
        for (line, code, words) in [
            ("ls a b", 128, "at most one argument"),
            ("ls --in values", 128, "need --search"),
            ("ls --rev=-1", 128, "negative"),
            (&long, 128, "may have 4096"),
            (r"ls --escaped a\n", 128, "backslash"),
            ("du --depth 17", 128, "may be 16"),
            ("du --limit 1001", 128, "from 1 to 1000"),
            ("history", 128, "needs one argument"),
            ("revert k", 128, "--rev"),
            ("revert k --rev 0", 128, "--rev"),
            ("revert k --at 2020-01-01T00:00:00Z", 128, "no revision is known"),
            ("history k --rev 1 --at 2020-01-01T00:00:00Z", 128, "either --at or --rev"),
            ("revert k --rev 1 --only-missing --delete-newer", 128, "choose one"),
            ("undo k", 128, "needs a revision"),
            ("undo 0", 128, "first revision"),
            ("undo 3..2", 128, "older revision first"),
            ("export", 128, "needs one argument"),
            ("import -", 128, "--yes"),
            ("import no-such-file", 3, "cannot read no-such-file"),
            ("revert k --rev 1 --private-key file", 128, "need --from"),
            ("revert k --rev 1 -w protobuf", 4, "not supported"),
        ] {
            user.fails(line, code, words);
        }
    });
}

#[test]
fn sizes_and_searches_run_in_the_member_and_are_charged_to_their_prefix() {
    rig::run(async {
        let cluster = start(Program::Quorate, Options::default()).await;
        let user = User::of(&cluster);
        // A transaction counts for its first key.
        user.put_all(&[numbered("/a/", 1, 0), numbered("/b/", 10, 100_000)].concat(), 128).await;
        let ranges = r#"grpc_server_started_total{grpc_method="Range""#;
        let count = async || {
            let page = page(&cluster, 0, "/metrics").await.1;
            page.lines().find(|line| line.starts_with(ranges)).unwrap().to_owned()
        };
        let before = count().await;
        assert_eq!(user.json("du /b/")["total"]["keys"], 10);
        assert_eq!(user.ok("ls /b/ --search 7- --in values"), "/b/00007\n");
        assert_eq!(count().await, before);
        let top = user.json("top --limit 0");
        let row = top[0]["prefixes"].as_array().unwrap().iter().find(|row| row["name"] == "/b/");
        assert_eq!(row.unwrap()["bytes"].as_u64().unwrap() / 1_000_000, 2, "{top}");
    });
}

#[test]
fn a_time_stands_for_a_revision_where_the_server_knows_it() {
    rig::run(async {
        let now = || SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis() as i64;
        for cluster in both(Options::default()).await {
            let user = User::of(&cluster);
            user.put(b"k", b"good").await;
            if cluster.program == Program::Etcd {
                user.fails("history k", 0, "records no times");
                user.fails(
                    &format!("diff k --at {}", times::rfc3339(now())),
                    128,
                    "records no times",
                );
                continue;
            }
            let inspector = Inspector::new(user.client.clone());
            // A member that has just started or stalled does not know a time.
            let (good, written) = wait_for("a write with a time", || async {
                let revision = user.put(b"k", b"good").await;
                let time = inspector.times_of(&[revision]).await.unwrap()[0];
                let written = time.map_err(|why| why.to_string())?;
                let has_passed =
                    || async { (now() > written + 1100).then_some(()).ok_or("not yet".into()) };
                wait_for("the next second", has_passed).await;
                user.put(b"k", b"bad").await;
                let found =
                    inspector.revision_at(written + 1100).await.map_err(|why| why.to_string())?;
                assert!(revision <= found.latest, "{found:?} for {revision}");
                if found.revision < revision {
                    return Err(format!("the sample after {revision} came late: {found:?}"));
                }
                Ok((revision, written))
            })
            .await;
            let at = times::rfc3339(written + 1100);
            assert_eq!(user.json("history k")["revisions"][1]["time"], times::rfc3339(written));
            for line in [
                "history k --at",
                "diff k --at",
                "diff k --rev 1 --to-at",
                "export k --at",
                "revert k -y --at",
            ] {
                user.fails(&format!("{line} {at}"), 0, &format!("is revision {good}."));
            }
            assert_eq!(user.dump().await, "k=good");
        }
    });
}

#[test]
fn a_bare_du_looks_behind_the_leading_slash() {
    rig::run(async {
        let cluster = start(Program::Quorate, Options::default()).await;
        let user = User::of(&cluster);
        user.put_all(&["/a/x/1", "/b/1", "c/x/1"].map(|key| (key.into(), "".into())), 128).await;
        let du = user.ok("du");
        let names = Vec::from_iter(du.lines().skip(2).filter_map(|line| line.rsplit(' ').next()));
        assert_eq!(names, ["/", "/a/", "/b/", "c/"]);
    });
}
