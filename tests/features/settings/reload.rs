//! Tests SIGHUP on a member that runs from a file.

use nix::sys::signal::Signal;

use super::check::Home;
use crate::kit::process::{Daemon, runtime, wait_for};

const DONE: &str = "reloaded the configuration file";
const REFUSED: &str = "cannot reload the configuration file; nothing has changed";

/// Reloads `text`, and waits for one more line with `message`.
fn reload(home: &Home, member: &Daemon, text: &str, message: &str) {
    let count = || member.log().iter().filter(|line| line["msg"] == message).count();
    let before = count();
    home.write(text);
    member.signal(Signal::SIGHUP);
    wait_for(message, || if count() > before { Ok(()) } else { Err(member.log_text()) });
}

#[test]
fn the_level_and_the_limits_apply_at_once_and_the_rest_is_reported() {
    let home = Home::new();
    home.write("");
    let member = home.start();
    let takes = |key| runtime().block_on(async { member.client().put(key, "v").await.is_ok() });
    let gauges = || {
        let page = member.http("/metrics").body;
        Vec::from_iter(
            page.lines().filter(|it| it.starts_with("quorate_config_")).map(str::to_owned),
        )
    };
    let doctor = || home.run(&format!("ctl --endpoints={} doctor", home.0.client)).1;
    for name in ["a", "b"] {
        home.put(&format!("{name}.yml"), &format!("- {{name: r, prefix: /{name}/, block: true}}"));
    }

    // The misspelt key is a warning.
    reload(
        &home,
        &member,
        "limits-file: a.yml\nmax-wals: 9\nmax_txn_ops: 1\nscrub-interval: 24h",
        DONE,
    );
    assert!(!takes("/a/k") && takes("/b/k"));
    assert_eq!(
        member.logged("changed settings wait for a restart").unwrap()["keys"],
        serde_json::json!(["max-wals"])
    );
    let pending = "quorate_config_restart_pending{key=\"max-wals\"} 1";
    assert_eq!(gauges(), ["quorate_config_file_unusable 0", pending]);
    assert!(
        doctor().contains("m has changed settings that wait for a restart: max-wals"),
        "{}",
        doctor()
    );

    for wrong in [
        "limits-file: b.yml\nlog-level: fatal\nbackup_to: x",
        "limits-file: b.yml\nengine: lmdb",
        "data-dir: dta",
    ] {
        reload(&home, &member, wrong, REFUSED);
        assert!(!takes("/a/k") && takes("/b/k"));
        assert_eq!(gauges(), ["quorate_config_file_unusable 1", pending]);
    }
    assert!(doctor().contains("m cannot use its changed configuration file"), "{}", doctor());

    reload(&home, &member, "limits-file: b.yml", DONE);
    assert!(takes("/a/k") && !takes("/b/k"));
    assert_eq!(gauges(), ["quorate_config_file_unusable 0"]);
    home.put("b.yml", "[]");
    wait_for("the new file to be followed", || takes("/b/k").then_some(()).ok_or(String::new()));
    reload(&home, &member, "limits-file: a.yml", DONE);

    // At this level, only the warning shows.
    let done = || member.log().iter().filter(|line| line["msg"] == DONE).count();
    let before = done();
    reload(&home, &member, "log-level: warn\nmax-wals: 9", "changed settings wait for a restart");
    assert!(takes("/a/k"));
    reload(&home, &member, "", DONE);
    assert_eq!(done(), before + 1);
}
