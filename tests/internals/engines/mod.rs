//! Tests how storage engines are listed, documented, selected and converted.
//!
//! The tests iterate over the list of built-in engines, so a new engine is covered automatically.

use crate::kit::process;

mod checksums;
mod compression;
mod convert;
mod docs;
mod etcd;
mod list;
mod sizes;

use std::path::Path;
use std::process::{Command, Output, Stdio};

use engine_built_in::{ALL, BuiltIn};

/// The engines with files, whose data can be converted.
fn persistent() -> Vec<&'static BuiltIn> {
    ALL.iter().copied().filter(|engine| engine.home(Path::new("")).is_some()).collect()
}

/// The binary, without the environment of this process.
fn quorate(args: &[&str]) -> Command {
    let mut command = Command::new(process::binary());
    command.env_clear().args(args);
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8(bytes.to_vec()).unwrap()
}

/// The output of a command that succeeded.
fn written(output: &Output) -> String {
    assert!(output.status.success(), "{}: {}", output.status, text(&output.stderr));
    text(&output.stdout)
}
