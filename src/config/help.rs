//! The text of `--help`, made from the table of flags.

use std::fmt::Write;

use super::Config;
use super::flags::{FLAGS, Group};

/// Printed on stderr after an invalid flag, and before the full help.
pub const USAGE: &str = "\
Usage:
  quorate [serve] [flags]         serve a member of a cluster
  quorate --config-file <path>    serve a member with all settings from a file
  quorate config check|show FILE  test a configuration file, or print the settings in force
  quorate init --members ... DIR  write the files and certificates of a secure cluster
  quorate cert                    issue and renew certificates from that folder
  quorate local-cluster [flags]   run a cluster on this machine, to try it out
  quorate rehearse                try the move from etcd on a copy of its data
  quorate gateway start           forward TCP connections to members
  quorate grpc-proxy start        serve clients in front of members, with shared watches
  quorate engines                 list the storage engines and their options
  quorate bench                   measure servers and storage engines
  quorate ctl                     read, write and manage a cluster, as etcdctl does
  quorate console                 serve a web console on loopback, for any cluster
  quorate utl                     check, restore, convert and inspect data directories and backups
  quorate --version               print versions
  quorate --help                  print all flags
";

/// All flags with their defaults, by group.
pub fn help() -> String {
    let mut config = Config::default();
    let mut text = String::new();
    for &group in Group::ALL {
        let _ = writeln!(text, "{group}:\n"); // Writing to a string cannot fail.
        for flag in FLAGS.iter().filter(|flag| flag.group == group) {
            let slot = (flag.slot)(&mut config);
            let default = flag.default_text();
            let _ = match slot.value_name() {
                "" => writeln!(text, "  --{} '{default}'", flag.name),
                value => writeln!(text, "  --{} '{default}' {value}", flag.name),
            };
            for line in wrap(flag.help, 92) {
                let _ = writeln!(text, "    {line}");
            }
        }
        text.push('\n');
    }
    text.push_str(
        "A flag begins with - or --. A boolean flag takes a value only behind =. Durations are written\n\
         as 1h30m or 100ms. An environment variable can set a flag too: its name is ETCD_ and the\n\
         flag's name in capitals, with _ for -. Variables of the last group begin with QUORATE_.\n\
         Beside a configuration file, only the flags and variables of the last group count: a flag\n\
         outranks a variable, which outranks the file.\n",
    );
    text
}

/// Wraps `text` at word boundaries into lines of at most `width` characters.
fn wrap(text: &str, width: usize) -> Vec<String> {
    let mut lines = vec![String::new()];
    for word in text.split(' ') {
        let line = lines.last_mut().expect("there is always a line");
        if line.is_empty() {
            line.push_str(word);
        } else if line.len() + 1 + word.len() <= width {
            line.push(' ');
            line.push_str(word);
        } else {
            lines.push(word.to_owned());
        }
    }
    lines
}
