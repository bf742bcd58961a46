//! Compares `quorate ctl` with etcdctl for commands that run until they are stopped, such as
//! watches and locks.

use std::time::{Duration, Instant};

use super::terminal::side;
use super::{Side, error, sides, told};
use crate::kit::ctl::Running;
use crate::kit::deadlines::ctl_timeouts;
use crate::kit::server::{Kind, TIMEOUT};

fn put(side: &Side, key: &str, value: &str) {
    let output = side.run(&["put", key, value], "");
    assert!(output.status.success(), "{output:?}");
}

/// Waits until the keys that begin with `prefix` are as `is_right` wants them, line by line.
async fn until(side: &Side, prefix: &str, is_right: impl Fn(&[&str]) -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let (text, _) = told(side, &side.run(&["get", "--prefix", prefix], ""));
        if is_right(&text.lines().collect::<Vec<_>>()) {
            return;
        }
        assert!(Instant::now() < deadline, "the keys below {prefix:?} are still {text:?}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

#[tokio::test]
async fn watches() {
    needs::require!(Slow);
    let sides = sides().await;
    let [ours, theirs] = sides.each_ref().map(|side| {
        put(side, "a", "1");
        put(side, "a", "2");
        assert!(side.run(&["del", "a"], "").status.success());
        let mut seen = Vec::new();
        let mut watch = |args: &[&str], lines: usize| {
            let is_etcd = Some(side.member.kind) == Kind::etcd();
            let mut running = Running::watch_past(|| side.command(args), lines, is_etcd);
            seen.push(running.lines(lines));
        };
        watch(&["watch", "a", "--rev", "2", "--prev-kv"], 13);
        watch(&["watch", "--prefix", "", "--rev=3", "-w", "fields", "--hex"], 18);
        watch(&["watch", "a", "b", "--rev=2", "-w", "json"], 1);
        let script =
            "echo $ETCD_WATCH_REVISION $ETCD_WATCH_EVENT_TYPE $ETCD_WATCH_KEY $ETCD_WATCH_VALUE";
        watch(&["watch", "a", "--rev=2", "--", "sh", "-c", script], 12);
        seen
    });
    assert_eq!(ours, theirs);
}

#[tokio::test]
async fn a_watch_that_ends_says_why() {
    needs::require!(Slow);
    let sides = sides().await;
    for side in &sides {
        for value in ["1", "2", "3"] {
            put(side, "a", value);
        }
        assert!(side.run(&["compaction", "3"], "").status.success());
    }
    let commands: [&[&str]; 9] = [
        &["watch", "a", "--rev=2"],
        &["watch", "a", "--rev=2", "-w", "json"],
        &["watch", "b", "a"],
        &["watch", "b", "a", "-w", "json"],
        &["watch"],
        &["watch", "a", "--"],
        &["watch", "a", "b", "--prefix"],
        &["watch", "a", "--rev=4", "--", "false"],
        &["watch", "-i"],
    ];
    for args in commands {
        let [ours, theirs] = sides.each_ref().map(|side| {
            let output = side.run(args, "watch a b --prefix\nnonsense\n\n");
            (told(side, &output), error(&output))
        });
        assert_eq!(ours, theirs, "{args:?}");
    }
    for input in ["watch a --\n", "watch --rev=1\n", "watch a --no-flag\n", "watch -- true\n"] {
        let [ours, theirs] =
            sides.each_ref().map(|side| told(side, &side.run(&["watch", "-i"], input)));
        assert_eq!(ours, theirs, "{input:?}");
    }
}

/// Whoever waits gets the lock when its holder ends. Nothing is left behind.
#[tokio::test]
async fn locks_are_handed_on() {
    let sides = sides().await;
    for side in &sides {
        let mut first = Running::start(side.command(&["lock", "l"]));
        let key = first.line();
        assert!(key.starts_with("l/"), "{key}");
        assert_eq!(first.line(), "");
        let script = "echo $ETCD_LOCK_KEY; exit 7";
        let mut second = Running::start(side.command(&["lock", "l", "--", "sh", "-c", script]));
        // It is in the queue when its key is there.
        until(side, "l/", |lines| lines.len() == 4).await;
        first.terminate();
        assert_eq!(first.end().2, Some(0));
        let next = second.line();
        assert!(next.starts_with("l/") && next != key, "{next}");
        let (_, errors, code) = second.end();
        assert!(errors.contains("Error: exit status 7"), "{errors}");
        assert_eq!(code, Some(7));
        until(side, "l/", |lines| lines.is_empty()).await;
    }
    let leases = sides[0].run(&["lease", "list"], "");
    assert_eq!(leases.stdout, b"found 0 leases\n");
}

/// Whoever waits with a lease that has ended does not get the lock.
#[tokio::test]
async fn a_lock_needs_its_lease() {
    needs::require!(Slow);
    let sides = sides().await;
    let mut ends = Vec::new();
    for side in &sides {
        let mut first = Running::start(side.command(&["lock", "l"]));
        let held = first.line();
        let second = Running::start(side.command(&["lock", "l"]));
        until(side, "l/", |lines| lines.len() == 4).await;
        let (keys, _) = told(side, &side.run(&["get", "--prefix", "l/"], ""));
        let waiting = keys.lines().find(|line| !line.is_empty() && *line != held).unwrap();
        let lease = waiting.strip_prefix("l/").unwrap();
        assert!(side.run(&["lease", "revoke", lease], "").status.success());
        first.terminate();
        let (lines, errors, code) = second.end();
        let error = errors.lines().find(|line| line.starts_with("Error: ")).map(str::to_owned);
        ends.push((lines, error, code));
    }
    assert_eq!(ends[0], ends[1]);
}

/// The inner shell ignores SIGTERM, and holds the output open for as long as it lives.
#[tokio::test]
async fn work_ends_with_its_lock() {
    let ours = &side().await;
    let script = r#"sh -c 'trap "" TERM; echo $ETCD_LOCK_KEY; sleep 1000'; echo done"#;
    for loss in ["del", "revoke"] {
        let mut holder = Running::start(ours.command(&["lock", "l", "--", "sh", "-c", script]));
        let key = holder.line();
        let words =
            if loss == "del" { vec!["del", &key] } else { vec!["lease", "revoke", &key[2..]] };
        assert!(ours.run(&words, "").status.success());
        let (lines, errors, code) = holder.end();
        assert_eq!((lines, code), (vec![], Some(75)), "{errors}");
    }
    let script = r#"trap 'exit 3' TERM; (trap "" TERM; echo ready; sleep 1000) & wait"#;
    let mut holder =
        Running::start(ours.command(&["lock", "--kill-on-loss", "l", "--", "sh", "-c", script]));
    holder.line();
    holder.terminate();
    assert_eq!(holder.end().2, Some(3));
    until(ours, "l/", |lines| lines.is_empty()).await;
}

/// The command holds the output open for as long as it lives.
#[tokio::test]
async fn work_ends_when_ctl_is_killed() {
    let script = "echo ready; kill -KILL $PPID; exec sleep 1000";
    let ours = side().await;
    let holder = Running::start(ours.command(&["lock", "l", "--", "sh", "-c", script]));
    let (lines, _, code) = holder.end();
    assert_eq!((lines, code), (vec!["ready".to_owned()], None));
}

#[tokio::test]
async fn a_command_that_goes_on_without_its_lock_is_warned_of() {
    let ours = &side().await;
    let errors = tempfile::NamedTempFile::new().unwrap();
    let script = r#"echo ready; until grep -q 'the lock is lost' "$0"; do sleep 0.1; done"#;
    let lock = ours.command(&["lock", "--kill-on-loss=false", "l", "--", "sh", "-c", script]);
    let mut shell = std::process::Command::new("bash");
    shell.args(["-c", r#"exec -a etcdctl "$@" "$0" 2> "$0""#]).arg(errors.path());
    shell.arg(lock.get_program()).args(lock.get_args());
    shell.envs(lock.get_envs().filter_map(|(name, value)| Some((name, value?))));
    let mut holder = Running::start(shell);
    holder.line();
    assert!(ours.run(&["del", "--prefix", "l/"], "").status.success());
    assert_eq!(holder.end().2, Some(75));
}

#[tokio::test]
async fn a_holder_without_a_command_fails_when_its_key_is_gone() {
    let ours = &side().await;
    for args in [&["lock", "l"][..], &["elect", "e", "me"]] {
        let mut holder = Running::start(ours.command(args));
        assert!(ours.run(&["del", &holder.line()], "").status.success());
        assert_eq!(holder.end().2, Some(1), "{args:?}");
    }
}

/// The command ends at once, so the news of the loss may come too late.
#[tokio::test]
async fn a_command_that_ends_just_after_the_loss_has_failed() {
    let ours = &side().await;
    let del = ours.command(&["del", "--prefix", "l/"]);
    let mut lock = ours.command(&["lock", "l", "--"]);
    lock.arg(del.get_program()).arg("ctl").args(del.get_args());
    assert_eq!(Running::start(lock).end().2, Some(75));
}

#[tokio::test]
async fn what_a_command_has_started_outlives_it() {
    let ours = &side().await;
    let script = "mkfifo go; (timeout 120 cat go; echo alive) 2> /dev/null &";
    let mut holder = Running::start(ours.command(&["lock", "l", "--", "sh", "-c", script]));
    let go = ours.member.scratch().join("go");
    launcher::wait_for("the command", || go.exists().then_some(()).ok_or_else(String::new));
    // The lock is released last.
    until(ours, "l/", |lines| lines.is_empty()).await;
    std::thread::spawn(|| std::fs::write(go, ""));
    assert_eq!(holder.line(), "alive");
    assert_eq!(holder.end().2, Some(0));
}

/// This is the signal by which a terminal stops a reader in the background.
#[tokio::test]
async fn a_command_that_needs_the_terminal_does_not_hang() {
    let ours = &side().await;
    let script = "exec env --default-signal=TTIN sh -c 'kill -TTIN $$'";
    let (_, errors, code) =
        Running::start(ours.command(&["lock", "l", "--", "sh", "-c", script])).end();
    assert!(code == Some(1) && errors.contains("--kill-on-loss=false"), "{code:?} {errors}");
}

#[tokio::test]
async fn elections_are_observed() {
    let sides = sides().await;
    // Each tool observes the leaders of the other, which have to use the same keys.
    for (elector, observer) in [(&sides[0], &sides[1]), (&sides[1], &sides[0])] {
        let at = ["--endpoints", &elector.member.endpoint()].map(str::to_owned);
        let listen = |args: &[&str]| {
            let mut command = std::process::Command::new(&observer.program);
            std::os::unix::process::CommandExt::arg0(&mut command, "etcdctl").args(&at);
            command.args(ctl_timeouts()).args(args);
            Running::start(command)
        };
        let mut early = listen(&["elect", "-l", "e"]);
        let mut leader = Running::start(elector.command(&["elect", "e", "first"]));
        let elected = leader.lines(2);
        assert_eq!(elected[1], "first");
        assert_eq!(early.lines(2), elected);
        let mut second = Running::start(elector.command(&["elect", "e", "second"]));
        leader.terminate();
        assert_eq!(leader.end().2, Some(0));
        let elected = second.lines(2);
        assert_eq!(elected[1], "second");
        assert_eq!(early.lines(2), elected);
        early.terminate();
        assert_eq!(early.end().2, Some(0));
    }
}

/// The copy is made by ours. Its source gets more changes while it runs.
#[tokio::test]
async fn a_mirror_follows_its_source() {
    let [source, destination] = sides().await;
    put(&source, "p/1", "one");
    put(&source, "p/2", "two");
    put(&source, "other", "x");
    let endpoint = destination.member.endpoint();
    let args = ["make-mirror", "--prefix", "p/", "--dest-prefix", "q/", &endpoint];
    let mirror = Running::start(source.command(&args));
    until(&destination, "", |lines| lines == ["q/1", "one", "q/2", "two"]).await;
    let txn = "\ndel p/1\nput p/3 three\n\n\n";
    assert!(source.run(&["txn"], txn).status.success());
    until(&destination, "", |lines| lines == ["q/2", "two", "q/3", "three"]).await;
    drop(mirror);

    assert!(source.run(&["del", "p/2"], "").status.success());
    put(&destination, "q/", "stale");
    put(&destination, "r", "outside");
    let granted = told(&destination, &destination.run(&["lease", "grant", "600"], "")).0;
    let lease = granted.split(' ').nth(1).unwrap();
    assert!(destination.run(&["put", "q/4", "leased", "--lease", lease], "").status.success());
    let own = source.member.endpoint();
    for (prefixes, to, words) in
        [(["none/", "q/"], &endpoint, "would empty"), (["p/", "p"], &own, "same cluster")]
    {
        let args =
            ["make-mirror", "--prune", "--prefix", prefixes[0], "--dest-prefix", prefixes[1], to];
        let (_, errors, code) = Running::start(source.command(&args)).end();
        assert!(code == Some(1) && errors.contains(words), "{errors}");
    }
    let _mirror = Running::start(source.command(&[&args[..], &["--prune"]].concat()));
    until(&destination, "", |lines| lines == ["q/3", "three", "q/4", "leased", "r", "outside"])
        .await;
}
