//! Tests that names and keys stay text, at a terminal and in lines for a shell.

use std::process::Command;

use crate::kit::ctl;
use crate::kit::deadlines::ctl_timeouts;
use crate::kit::ports::free_address;
use crate::kit::process::{Daemon, Setup, binary, http};

/// It sets the window's title, clears the screen in two ways, and begins a line.
const STEERING: &str = "a\x1b]0;title\x07\x1b[2J\u{9b}2J\rb\nforged";

/// Starts a member that serves v2 too.
fn named(name: &str) -> (Setup, Daemon) {
    let setup = Setup { name: name.to_owned(), ..Setup::new(&["--enable-v2"]) };
    let daemon = setup.start();
    (setup, daemon)
}

/// Runs a shell's command line at a terminal, and returns what that gets. `$Q` is the program.
fn at_terminal(setup: &Setup, line: &str) -> String {
    let mut command = Command::new("script");
    command.args(["--quiet", "--command", line, "/dev/null"]).current_dir(setup.temp.path());
    command.env_clear().env("Q", binary()).env("NO_COLOR", "1").env("TEXT", STEERING);
    command.env("ETCDCTL_ENDPOINTS", setup.client_url());
    String::from_utf8(ctl::run(command, "").stdout).unwrap().replace("\r\n", "\n")
}

#[test]
fn names_and_keys_do_not_steer_a_terminal() {
    needs::require!(Program("script"));
    let (setup, daemon) = named(STEERING);
    let key = "a%1B%5D0%3Btitle%07%1B%5B2J%C2%9B2J%0Db%0Aforged";
    assert_eq!(http(setup.client, "PUT", &format!("/v2/keys/{key}?value={key}"), &[]).status, 201);
    let check = |line: &str, is_list: bool| {
        let shown = at_terminal(&setup, line);
        assert!(shown.contains("title"), "{line}: {shown:?}");
        assert!(!shown.contains(|it: char| it.is_control() && it != '\n'), "{line}: {shown:?}");
        assert!(!is_list || !shown.contains("\nforged"), "{line}: {shown:?}");
    };
    let v3 = format!("$Q ctl {}", ctl_timeouts().join(" "));
    let v2 = "ETCDCTL_API=2 $Q ctl --timeout=2m --total-timeout=2m";
    at_terminal(&setup, &format!(r#"{v3} put "$TEXT" "$TEXT""#));
    for list in ["member list", "member list -w table", "member list -w json", "ls"] {
        check(&format!("{v3} {list}"), true);
    }
    for list in ["member list", "ls", "-o json ls"] {
        check(&format!("{v2} {list}"), true);
    }
    check(&format!("{v3} get --prefix a"), false);
    check(&format!("{v3} get --prefix a -w protobuf"), false);
    check(&format!(r#"{v2} -o extended get "$TEXT""#), false);
    // An error quotes the server's cause.
    check(&format!(r#"{v2} mk "$TEXT" v"#), false);
    daemon.stop();
    check("$Q utl accept-rollback data", true);
    check("$Q utl accept-rollback data --from nobody", false);
}

#[test]
fn a_shell_expands_nothing_in_the_settings_of_a_new_member() {
    let name = r#"a$(touch x)`touch y`$HOME!!\"'"#;
    for api in ["3", "2"] {
        let (setup, _daemon) = named(name);
        let (new, url) = (format!("{name}2"), format!("http://{}", free_address()));
        let mut add = Command::new(binary());
        add.env_clear().env("ETCDCTL_API", api).env("ETCDCTL_ENDPOINTS", setup.client_url());
        match api {
            "3" => add.arg("ctl").args(ctl_timeouts()).args(["member", "add", &new, "--peer-urls"]),
            _ => add.args(["ctl", "--timeout=2m", "--total-timeout=2m", "member", "add", &new]),
        };
        add.arg(&url);
        let added = ctl::run(add, "");
        assert!(added.status.success(), "{added:?}");
        let mut script = String::from_utf8(added.stdout).unwrap();
        script += r#"printf '%s\n' "$ETCD_NAME" "$ETCD_INITIAL_CLUSTER""#;
        let mut shell = Command::new("sh");
        shell.current_dir(setup.temp.path());
        let read = String::from_utf8(ctl::run(shell, &script).stdout).unwrap();
        let (read_name, cluster) = read.trim_end().split_once('\n').unwrap();
        assert_eq!(read_name, new, "{script}");
        let mut cluster = Vec::from_iter(cluster.split(','));
        cluster.sort_unstable();
        assert_eq!(cluster, [format!("{new}={url}"), format!("{name}={}", setup.peer_url())]);
        assert!(["x", "y"].iter().all(|file| !setup.temp.path().join(file).exists()), "{script}");
    }
}
