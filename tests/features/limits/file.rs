//! Tests the limits file at startup, on reload, and in a trial run.

use super::{Ctl, Rules, assert_refused, example, metric, wait_metric};
use crate::kit::browser::Browser;
use crate::kit::login::Session;
use crate::kit::process::Setup;
use crate::kit::rig::wait_for;
use crate::kit::server::{Kind, Member};

const ONE_KEY: &str = "- name: few\n  prefix: /a/\n  max-keys: 1\n";

#[test]
fn a_bad_or_missing_file_stops_a_start() {
    let rules = Rules::new(&ONE_KEY.replace('1', "1,5"));
    let log = Setup::new(&[&rules.flag()]).refused();
    assert!(log.contains(r#"limits.yml: line 3, rule "few": max-keys cannot be"#), "{log}");
    let log = Setup::new(&[&format!("{}.missing", rules.flag())]).refused();
    assert!(log.contains("limits.yml.missing: No such file"), "{log}");
}

#[tokio::test]
async fn a_changed_file_is_read_again_and_a_bad_one_changes_nothing() {
    needs::require!(Slow);
    let rules = Rules::new(ONE_KEY);
    let member = rules.member(&[]).await;
    let (port, anyone) = (member.client_port, Session::nobody(member.api()));
    let ctl = Ctl::at(port);
    anyone.put("/a/1", "").await.unwrap();
    // A write waits only briefly for a current count, and is then judged by the last one.
    wait_metric(port, "quorate_limit_used_ratio", "few", |used| used == 1.0).await;
    assert_refused(anyone.put("/a/2", "").await, "few");
    wait_metric(port, "quorate_limit_last_refusal_timestamp_seconds", "few", |at| at > 0.0).await;
    assert_eq!(metric(port, "quorate_limit_requests_total", "refused").await, 1.0);
    let shown = Browser::on_member(port).ok("limits", serde_json::json!({})).await;
    assert_eq!(shown["rules"][0]["limits"][0]["names"][0]["used"], 1.0, "{shown}");
    ctl.fails("limit remove few", "is a rule of the limits file").await;
    ctl.fails("limit add --name few --each user --max-watches 1 --for 1h", "choose another name")
        .await;

    rules.write(&ONE_KEY.replace("max-keys", "max-key"));
    wait_metric(port, "quorate_limit_file_unusable", "", |is_set| is_set == 1.0).await;
    assert_refused(anyone.put("/a/2", "").await, "few");
    assert!(ctl.ok("limit list").await.contains(r#"line 3, rule "few": "max-key" is no setting"#));
    let (_, report, _) = ctl.run("doctor").await;
    for problem in ["cannot use its changed limits file", "few is at 100 %", "few has refused"] {
        assert!(report.contains(problem), "{report}");
    }

    let digest = metric(port, "quorate_limit_rules_digest", "").await;
    rules.write(&format!("{ONE_KEY}  mode: warn\n"));
    wait_metric(port, "quorate_limit_rules_digest", "", |now| now != digest).await;
    anyone.put("/a/2", "").await.unwrap();
    assert_eq!(ctl.rule("few").await["warned"], 1);
    assert_eq!(metric(port, "quorate_limit_file_unusable", "").await, 0.0);

    rules.write("");
    wait_metric(port, "quorate_limit_rules", "", |rules| rules == 0.0).await;
    wait_metric(port, "quorate_limit_used_ratio", "", |used| used == 0.0).await;
}

#[tokio::test]
async fn a_trial_shows_what_a_file_would_refuse_and_refuses_nothing() {
    let member = Member::start(Kind::Redb).await;
    let (ctl, anyone) = (Ctl::at(member.client_port), Session::nobody(member.api()));
    for key in ["/t/big/1", "/t/big/2", "/t/small/1"] {
        anyone.put(key, "").await.unwrap();
    }
    let rules = Rules::new(
        "- {name: teams, prefix: /t/, each: directory, max-keys: 2}\n\
         - {name: frozen, prefix: /f/, writes-per-second: 0}",
    );
    let line = format!("limit list --observe=1s --file={}", rules.path().display());
    let writes = async {
        loop {
            anyone.put("/f/k", "").await.unwrap();
        }
    };
    // On a busy machine, a trial may pass without a write.
    let trial = wait_for("a trial that sees a write", || async {
        let text = ctl.ok(&line).await;
        if text.contains("frozen would have refused or delayed") { Ok(text) } else { Err(text) }
    });
    let text = tokio::select! { text = trial => text, () = writes => unreachable!() };
    assert!(text.contains("teams would refuse new keys of /t/big/.\n"), "{text}");
    assert_eq!(ctl.ok("limit list").await, "No limit is in force.\n");

    for name in ["kubernetes.yml", "shared-configuration.yml"] {
        let text =
            ctl.ok(&format!("limit list --observe=0 --file={}", example(name).display())).await;
        assert!(text.ends_with("The file would refuse nothing now.\n"), "{text}");
    }
    rules.write("- name: a\n  max-keys: x");
    ctl.fails(&line, "line 2, rule \"a\"").await;
}
