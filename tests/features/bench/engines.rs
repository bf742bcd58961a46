//! Tests `quorate bench engines` at sizes too small for meaningful timings.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::{Command, Output, Stdio};
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use serde_json::Value;

use crate::kit::Process;
use crate::kit::deadlines::{TIMEOUT, ctl_timeouts};
use crate::kit::peers;
use crate::kit::process::{Setup, binary, runtime};

fn bench(args: &str, dir: &Path) -> Command {
    let mut command = Command::new(binary());
    command.arg("bench").args(args.split_whitespace()).arg("--dir").arg(dir);
    command.stdin(Stdio::null());
    command
}

fn run(args: &str, dir: &Path) -> Output {
    bench(args, dir).output().expect("the program runs")
}

fn report(path: &Path) -> Value {
    serde_json::from_slice(&fs::read(path).unwrap()).unwrap()
}

fn is_empty(dir: &Path) -> bool {
    fs::read_dir(dir).unwrap().next().is_none()
}

/// The names of the runs, each with the metrics that it lacks. All others have a value for each of
/// two rounds.
fn lacking(report: &Value) -> Vec<String> {
    let all =
        "writes write-p99 write-cpu reads read-p99 list compaction restart anonymous resident disk";
    let describe = |run: &Value| {
        let lacks = |metric: &&str| match run["figures"][metric].as_array() {
            Some(values) => {
                let are_positive = values.iter().all(|it| it.as_f64() > Some(0.0));
                assert!(values.len() == 2 && are_positive, "{metric}: {run}");
                false
            }
            None => true,
        };
        let name = run["name"].as_str().into_iter();
        Vec::from_iter(name.chain(all.split(' ').filter(lacks))).join(" ")
    };
    report["runs"].as_array().unwrap().iter().map(describe).collect()
}

/// Checks that every element is closed in order, as XML requires, and that the page loads nothing.
fn check_page(page: &str) {
    let mut open: Vec<&str> = Vec::new();
    let mut rest = page.strip_prefix("<!DOCTYPE html>").expect("a page");
    while let Some(at) = rest.find('<') {
        let text = &rest[..at];
        let style = open.last() == Some(&"style");
        assert!(style || !text.contains('>'), "{text}");
        for part in text.split('&').skip(1) {
            let name = part.split(';').next().unwrap();
            assert!(style || ["amp", "lt", "gt", "quot"].contains(&name), "&{part}");
        }
        let end = at + rest[at..].find('>').expect("a tag ends");
        let tag = &rest[at + 1..end];
        rest = &rest[end + 1..];
        let quotes = tag.matches('"').count();
        assert_eq!(quotes % 2, 0, "{tag}");
        if let Some(name) = tag.strip_prefix('/') {
            assert_eq!(open.pop(), Some(name), "closed in the wrong order");
            continue;
        }
        let name = tag.split([' ', '/']).next().unwrap();
        assert!(
            !["script", "link", "img", "iframe", "object", "image", "use"].contains(&name),
            "{tag}"
        );
        for attribute in ["src=", "href=", "data=", "action=", "onload="] {
            assert!(!tag.contains(&format!(" {attribute}")), "{tag}");
        }
        if !tag.ends_with('/') {
            open.push(name);
        }
    }
    assert!(open.is_empty() && rest.trim().is_empty(), "{open:?} {rest}");
    assert!(!page.contains("url(") && !page.contains("@import") && !page.contains("NaN"));
    // The names of two namespaces are the only addresses.
    let addresses: BTreeSet<&str> =
        page.split("http").skip(1).map(|rest| rest.split('"').next().unwrap()).collect();
    assert_eq!(addresses, ["://www.w3.org/1999/xhtml", "://www.w3.org/2000/svg"].into());
    assert_eq!(page.matches("<svg ").count() % 11, 0);
}

#[test]
fn every_engine_and_etcd_get_through_and_the_reports_hold_together() {
    needs::require!(Slow);
    let Some(etcd) = peers::followed() else { return };
    let [dir, out] = [(); 2].map(|()| tempfile::tempdir_in(needs::disk()).unwrap());
    let (json, html) = (out.path().join("a.json"), out.path().join("a.html"));
    let mut command = bench("engines --quick", dir.path());
    command.arg("--etcd").arg(etcd.join("etcd")).arg("--json").arg(&json).arg("--html").arg(&html);
    let ran = command.output().unwrap();
    let [told, errors] = [&ran.stdout, &ran.stderr].map(|it| String::from_utf8_lossy(it));
    assert!(ran.status.success(), "{errors}\n{told}");
    assert!(is_empty(dir.path()), "files were left");
    // Without a terminal there is no bar.
    assert!(errors.starts_with("needs up to ") && errors.lines().count() == 1, "{errors:?}");

    let report = report(&json);
    assert_eq!(
        lacking(&report),
        ["redb", "redb+zstd", "lmdb", "fjall", "bbolt", "memory disk", "etcd"]
    );
    assert_eq!(told.lines().last(), report["verdict"].as_str());
    assert!(told.lines().rev().skip(1).all(|line| line.chars().count() <= 100), "{told}");
    let disk = |at: usize| report["runs"][at]["figures"]["disk"][0].as_f64().unwrap();
    assert!(disk(1) < disk(0), "the compression has no effect: {told}");
    check_page(&fs::read_to_string(&html).unwrap());

    let mut again = Command::new(binary());
    let again = again.args(["bench", "report"]).args([&json, &json]).output().unwrap();
    assert_eq!(String::from_utf8_lossy(&again.stdout), format!("{told}\n\n{told}"));
}

#[test]
fn a_snapshot_is_loaded_and_replayed_and_a_running_server_keeps_its_keys() {
    let setup = Setup::new(&[]);
    let member = setup.start();
    let keys = || runtime().block_on(async { member.client().get("/a/7").await }).unwrap();
    runtime().block_on(async {
        let client = member.client();
        for n in 0..30 {
            client.put(&format!("/a/{}", n % 10), format!("secret{n}")).await.unwrap();
        }
        client.delete("/a/0").await.unwrap();
    });
    let (dir, snapshot) = (tempfile::tempdir().unwrap(), setup.temp.path().join("s.db"));
    let ctl = |args: &[&str]| {
        let mut command = Command::new(binary());
        command.args(["ctl", &format!("--endpoints={}", setup.client)]).args(ctl_timeouts());
        String::from_utf8(command.args(args).output().unwrap().stdout).unwrap()
    };
    ctl(&["snapshot", "save", snapshot.to_str().unwrap()]);
    let (file, before) = (fs::read(&snapshot).unwrap(), keys());
    let measured = |more: &str| {
        let ran = run(&format!("engines --quick --json - {more}"), dir.path());
        assert!(ran.status.success() && is_empty(dir.path()), "{ran:?}");
        let text = String::from_utf8(ran.stdout).unwrap();
        assert!(!text.contains("/a/") && !text.contains(&setup.client.to_string()), "{text}");
        serde_json::from_str::<Value>(&text).expect("nothing but the report")
    };

    let report = measured(&format!("--engine redb,redb --from {}", snapshot.display()));
    assert_eq!(lacking(&report), ["redb", "redb-2"]);
    assert_eq!([&report["workload"]["keys"], &report["workload"]["bytes"]], [9, 9 * (4 + 8)]);
    assert!(fs::read(&snapshot).unwrap() == file);

    let versus = format!("--versus mine={}", setup.client);
    let report = measured(&format!("--engine none --keys 50 {versus}"));
    assert_eq!(lacking(&report), ["mine write-cpu compaction restart anonymous resident disk"]);
    let endless = run(&format!("engines --engine none --keys 50 --rounds 99 {versus}"), dir.path());
    assert!(String::from_utf8_lossy(&endless.stdout).contains("its quota does not"), "{endless:?}");
    assert_eq!(keys(), before);
    assert_eq!(ctl(&["get", "--prefix", "", "--keys-only"]).split_whitespace().count(), 9);
    assert_eq!(ctl(&["get", "/a/0", "--rev=2", "--print-value-only"]), "secret0\n");
}

/// A running benchmark; killed if a test fails.
struct Running(Process);

impl Running {
    fn start(args: &str, dir: &Path) -> Running {
        Running(Process::start(bench(args, dir).stdout(Stdio::piped()).stderr(Stdio::piped())))
    }

    /// The processes that it has started and that run.
    fn children(&self) -> Vec<i32> {
        let id = self.0.id();
        let mut children = Vec::new();
        for thread in fs::read_dir(format!("/proc/{id}/task")).into_iter().flatten().flatten() {
            let text = fs::read_to_string(thread.path().join("children")).unwrap_or_default();
            children.extend(text.split_whitespace().map(|id| id.parse::<i32>().unwrap()));
        }
        children
    }

    /// The first child process that has begun to write files.
    fn child_at_work(&mut self, dir: &Path) -> i32 {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            assert!(self.0.ended().is_none(), "it has ended");
            assert!(Instant::now() < deadline, "nothing begins");
            if let [child, ..] = self.children()[..]
                && files(dir) > 0
            {
                return child;
            }
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    fn end(mut self) -> Output {
        self.0.ended_within(TIMEOUT).expect("it ends");
        self.0.output()
    }
}

fn files(dir: &Path) -> usize {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries.map(|entry| if entry.path().is_dir() { files(&entry.path()) } else { 1 }).sum()
}

fn signal(id: i32, signal: Signal) {
    nix::sys::signal::kill(nix::unistd::Pid::from_raw(id), signal).unwrap();
}

#[test]
fn a_member_that_crashes_does_not_end_the_others() {
    needs::require!(Slow);
    let dir = tempfile::tempdir_in(needs::disk()).unwrap();
    let mut running = Running::start("engines --quick --engine lmdb,redb --keys 5000", dir.path());
    signal(running.child_at_work(dir.path()), Signal::SIGKILL);
    let ended = running.end();
    let [told, errors] = [&ended.stdout, &ended.stderr].map(|it| String::from_utf8_lossy(it));
    assert_eq!(ended.status.code(), Some(1), "{errors}");
    assert!(errors.ends_with("error: 1 of the servers failed\n"), "{errors}");
    assert!(told.contains("lmdb has failed: its process has ended, signal: 9"), "{told}");
    assert!(
        told.contains("No recommendation: lmdb has failed") && told.matches('±').count() == 11,
        "{told}"
    );
    assert!(is_empty(dir.path()), "files were left");
}

#[test]
fn an_interruption_leaves_no_file_and_no_member() {
    for stop in [Signal::SIGINT, Signal::SIGTERM, Signal::SIGHUP] {
        let dir = tempfile::tempdir().unwrap();
        let args = "engines --engine redb --keys 100 --duration 100ms --rounds 20";
        let mut running = Running::start(args, dir.path());
        let child = running.child_at_work(dir.path());
        let folder = fs::read_dir(dir.path()).unwrap().next().unwrap().unwrap();
        assert_eq!(folder.metadata().unwrap().mode() & 0o77, 0);
        signal(running.0.id().cast_signed(), stop);
        let ended = running.end();
        let errors = String::from_utf8_lossy(&ended.stderr);
        assert_eq!(ended.status.code(), Some(130), "{stop}: {errors}");
        assert!(ended.stdout.is_empty() && is_empty(dir.path()), "{stop}: files were left");
        assert!(!Path::new(&format!("/proc/{child}")).exists(), "{stop}: a member is left");
    }
}

#[test]
fn what_cannot_be_measured_is_refused_before_anything_is_written() {
    let dir = tempfile::tempdir().unwrap();
    for (args, code, error) in [
        ("--engine nothing", 2, "--engine nothing: unknown engine; built in are redb"),
        ("--engine bbolt+zstd", 2, "unknown option \"compression\" of engine bbolt"),
        ("--engine none", 2, "needs --etcd or --versus"),
        ("--duration 0s", 2, "--duration: must not be zero"),
        ("--option redb.x=1", 2, "unknown option \"x\" of engine redb"),
        ("--option redb", 2, "want ENGINE.OPTION=VALUE"),
        ("--html /absent/a.html", 2, "name a file in an existing folder"),
        ("--etcd ./absent", 2, "no such program"),
        ("--versus ftp://a:1", 2, "want host:port"),
        ("--from s.db --versus a:1", 2, "cannot be used with"),
        ("--quick --engine redb --from /dev/null", 1, "Give a file that `snapshot save` has"),
        ("--keys 100000000 --value-size 1048576", 1, "give another --dir"),
    ] {
        let ran = run(&format!("engines {args}"), dir.path());
        let errors = String::from_utf8_lossy(&ran.stderr);
        assert_eq!(ran.status.code(), Some(code), "{args}: {errors}");
        assert!(errors.contains(error), "{args}: {errors}");
        assert!(ran.stdout.is_empty() && is_empty(dir.path()), "{args}");
    }
    let absent = run("engines --engine memory", &dir.path().join("absent"));
    let errors = String::from_utf8_lossy(&absent.stderr);
    assert!(absent.status.code() == Some(1) && errors.contains("cannot use --dir"), "{errors}");
}
