//! Compares `quorate ctl` with the etcdctl of the etcd release that Quorate tracks. The same
//! commands on the same data must print the same bytes and return the same exit code.
//!
//! Each tool talks to its own member. Both members have the same ID, so only addresses, times and
//! lease IDs differ.

mod arguments;
mod commands;
mod running;
mod sockets;
mod terminal;
mod text;

use std::ffi::OsStr;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Command, Output};

use quorate_proto::etcdserverpb as pb;

use crate::kit::ctl;
use crate::kit::deadlines::ctl_timeouts;
use crate::kit::peers;
use crate::kit::ports::free_port;
use crate::kit::process::binary;
use crate::kit::server::{Kind, Member};

/// Every format, and the formats that `--hex` changes.
const FORMATS: [&[&str]; 8] = [
    &["-w", "simple"],
    &["-w", "simple", "--hex"],
    &["-w", "json"],
    &["-w", "json", "--hex"],
    &["-w", "fields"],
    &["-w", "fields", "--hex"],
    &["-w", "protobuf"],
    &["-w", "table"],
];
const SIMPLE: [&[&str]; 1] = [&[]];

/// A tool, and the member that it works on.
struct Side {
    member: Member,
    program: PathBuf,
}

impl Side {
    fn command(&self, args: &[impl AsRef<OsStr>]) -> Command {
        let mut command = Command::new(&self.program);
        for (name, _) in std::env::vars_os() {
            if name.to_string_lossy().starts_with("ETCDCTL_") {
                command.env_remove(name);
            }
        }
        // The name of a link to the binary.
        command.arg0("etcdctl").current_dir(self.member.scratch());
        command.arg("--endpoints").arg(self.member.endpoint()).args(ctl_timeouts()).args(args);
        command
    }

    fn run(&self, args: &[impl AsRef<OsStr>], input: &str) -> Output {
        ctl::run(self.command(args), input)
    }
}

/// Ours and etcdctl, each with a new member.
async fn sides() -> [Side; 2] {
    let theirs = peers::etcdctl();
    let ours = binary().into();
    // Nobody listens there: a single member calls no other. The id of a member follows from this
    // address.
    let peer = format!("http://127.0.0.1:{}", free_port());
    let cluster = format!("default={peer}");
    let flags = ["--initial-advertise-peer-urls", &peer, "--initial-cluster", &cluster];
    let (first, second) = tokio::join!(
        Member::with_flags(Kind::Memory, &flags),
        Member::with_flags(Kind::Memory, &flags)
    );
    [(first, ours), (second, theirs)].map(|(member, program)| Side { member, program })
}

/// Gives both members a lease with the same id.
async fn grant(sides: &[Side; 2], id: i64, ttl: i64) {
    for side in sides {
        let request = pb::LeaseGrantRequest { ttl, id };
        side.member.api().lease.lease_grant(request).await.unwrap();
    }
}

/// What a tool printed and how it ended, as text that can be compared.
fn told(side: &Side, output: &Output) -> (String, Option<i32>) {
    // A text is shown as it is, and other bytes are escaped.
    let text = match std::str::from_utf8(&output.stdout) {
        Ok(text) => text.to_owned(),
        Err(_) => output.stdout.escape_ascii().to_string(),
    };
    (ctl::normal(&side.member, &text), output.status.code())
}

/// The message behind `Error: `, which scripts match.
fn error(output: &Output) -> Option<String> {
    let errors = String::from_utf8_lossy(&output.stderr);
    errors.lines().find_map(|line| line.strip_prefix("Error: ")).map(str::to_owned)
}

/// Runs each command with each of `formats` on both sides. What `look` finds has to be equal. `{n}`
/// in an argument is the place of the format, so that a command can make a thing for each format.
fn same<T: PartialEq + std::fmt::Debug + Send>(
    sides: &[Side; 2],
    formats: &[&[&str]],
    commands: &[(&[&str], &str)],
    look: impl Fn(&Side, &Output) -> T + Sync,
) {
    let mut faults = Vec::new();
    for (args, input) in commands {
        for (place, format) in formats.iter().enumerate() {
            let args = [*format, *args].concat();
            let args = args.iter().map(|arg| arg.replace("{n}", &place.to_string()));
            let args: Vec<String> = args.collect();
            let [ours, theirs] = ctl::both(sides, |side| look(side, &side.run(&args, input)));
            if ours != theirs {
                faults.push(format!("etcdctl {args:?}\n  ours:   {ours:?}\n  theirs: {theirs:?}"));
            }
        }
    }
    assert!(faults.is_empty(), "{} differences:\n{}", faults.len(), faults.join("\n"));
}

/// Output, exit code and error have to be equal.
fn compare(sides: &[Side; 2], formats: &[&[&str]], commands: &[(&[&str], &str)]) {
    same(sides, formats, commands, |side, output| (told(side, output), error(output)));
}

/// Output and exit code have to be equal but for numbers, which differ by nature.
fn compare_shapes(sides: &[Side; 2], formats: &[&[&str]], commands: &[(&[&str], &str)]) {
    same(sides, formats, commands, |side, output| {
        let (text, code) = told(side, output);
        (without_numbers(&text), code)
    });
}

/// A text without its numbers, and without the spaces and lines that follow from their lengths.
fn without_numbers(text: &str) -> String {
    let mut plain = String::new();
    for letter in text.chars() {
        match letter {
            ' ' | '─' => {}
            '0'..='9' | '.' if plain.ends_with('#') => {}
            '0'..='9' => plain.push('#'),
            letter => plain.push(letter),
        }
    }
    // A time has the unit that its length asks for.
    plain.replace("#ms", "#s").replace("#µs", "#s")
}
