//! Tests that the log is human-readable on a terminal, and in etcd's format everywhere else.

use std::fs::File;
use std::io::{BufRead, BufReader};
use std::os::fd::{FromRawFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::ptr::{null, null_mut};

use serde_json::Value;

use crate::kit::Process;
use crate::kit::process::Setup;
use crate::kit::process::binary;

/// Both ends of a new terminal: the end that shows, and the end that a program writes to.
fn terminal() -> (File, OwnedFd) {
    let (mut shows, mut takes) = (-1, -1);
    // SAFETY: the descriptors are written to places that live through the call, and all else may be
    // null.
    let opened =
        unsafe { libc::openpty(&raw mut shows, &raw mut takes, null_mut(), null(), null()) };
    assert_eq!(opened, 0, "{}", std::io::Error::last_os_error());
    // SAFETY: both descriptors are new, and nothing else owns them.
    unsafe { (File::from_raw_fd(shows), OwnedFd::from_raw_fd(takes)) }
}

/// What a member shows at its terminal until it serves, and the address of its clients.
fn shown(args: &[&str], change: impl FnOnce(&mut Command)) -> (Vec<String>, String) {
    let setup = Setup::new(args);
    let mut command = setup.command();
    change(&mut command);
    (shown_until(command, "ready to serve client requests"), setup.client.to_string())
}

/// What a program shows at its terminal, up to a line with `words`.
fn shown_until(mut command: Command, words: &str) -> Vec<String> {
    let (shows, takes) = terminal();
    command.env("TERM", "xterm").stderr(takes);
    let _program = Process::start(&mut command);
    // The last end for writing has to close with the program, so that a program that ends is
    // noticed.
    drop(command);
    let mut lines = Vec::new();
    for line in BufReader::new(shows).lines() {
        let line = line.unwrap_or_else(|error| panic!("{error}: {lines:#?}"));
        let is_last = line.contains(words);
        lines.push(line.trim_end().to_string());
        if is_last {
            break;
        }
    }
    lines
}

#[test]
fn a_terminal_shows_lines_for_people() {
    let (lines, client) = shown(&[], |command| {
        command.env("NO_COLOR", "1");
    });
    let version = env!("CARGO_PKG_VERSION");
    let greeting = format!("Point clients to http://{client} (Quorate {version}, data in ");
    assert!(lines[0].starts_with(&greeting), "{}", lines[0]);
    assert_eq!(lines[1].trim_end(), format!("The console is at http://{client}/console/"));
    let last = lines.last().unwrap();
    assert!(last.contains(" INFO  ready to serve client requests took="), "{last}");
    assert!(!lines.iter().any(|line| line.starts_with('{') || line.contains('\x1b')), "{lines:#?}");

    let (lines, _) = shown(&[], |_| ());
    let last = lines.last().unwrap();
    assert!(last.contains("\x1b[32m INFO  \x1b[0mready to serve client requests"), "{last:?}");
}

#[test]
fn a_terminal_shows_what_is_asked_for_or_etcds_lines_to_callers_of_etcd() {
    let as_etcd = shown(&[], |command| {
        command.arg0("/usr/bin/etcd");
    });
    for (lines, _) in [as_etcd, shown(&["--log-format=json"], |_| ())] {
        for line in lines {
            let line: Value = serde_json::from_str(&line).unwrap_or_else(|e| panic!("{e}: {line}"));
            assert!(line["level"].is_string() && line["caller"].is_string(), "{line}");
        }
    }
    let (lines, _) = shown(&["--log-format=console"], |_| ());
    assert!(lines.iter().all(|line| line.split('\t').count() >= 4), "{lines:#?}");
}

#[test]
fn proxies_greet_people_too() {
    for program in ["gateway", "grpc-proxy"] {
        let mut command = Command::new(binary());
        command.args([program, "start", "--listen-addr=127.0.0.1:0"]).env("NO_COLOR", "1");
        // The default endpoint may be a member that is not this test's.
        command.arg(format!("--endpoints={}", crate::kit::ports::free_address()));
        let lines = shown_until(command, "Running: ");
        let greeting = format!("Point clients to 127.0.0.1:0 (Quorate {program} ");
        assert!(lines[0].starts_with(&greeting), "{lines:#?}");
        assert!(lines[1].contains(" INFO  Running:"), "{lines:#?}");
    }
}
