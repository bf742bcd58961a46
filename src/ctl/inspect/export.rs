//! `export`

use std::ffi::OsString;

use clap::{Args, ValueEnum};
use quorate_flags::amount::counted;
use quorate_inspect::file::Format;
use quorate_inspect::times;

use super::source::revision_or_time;
use super::{Spelling, open};
use crate::failure::{Exit, Failure};
use crate::globals::Globals;
use crate::output::{print, tell};

#[derive(ValueEnum, Clone, Copy, Debug)]
pub enum FileFormat {
    Jsonl,
    #[value(alias = "yml")]
    Yaml,
    Json,
}

impl From<FileFormat> for Format {
    fn from(format: FileFormat) -> Self {
        match format {
            FileFormat::Jsonl => Format::Lines,
            FileFormat::Yaml => Format::Yaml,
            FileFormat::Json => Format::Json,
        }
    }
}

#[derive(Args, Debug)]
pub struct ExportArgs {
    words: Vec<OsString>,
    /// No effect: the argument is always a prefix
    #[arg(long, hide = true)]
    prefix: bool,
    /// File format: jsonl writes one line per key; yaml and json write a single map of keys to
    /// values, and omit leased keys
    #[arg(long, value_name = "string", default_value = "jsonl", ignore_case = true)]
    format: FileFormat,
    /// Revision to read; 0 for the newest
    #[arg(long, value_name = "int", default_value_t = 0)]
    rev: i64,
    /// Export the state at this time: "2026-12-24 18:00", 2026-12-24T17:00:00Z or "10m ago"
    #[arg(long, value_name = "string", value_parser = times::parse)]
    at: Option<i64>,
    #[command(flatten)]
    spelling: Spelling,
}

pub async fn run(args: ExportArgs, globals: &Globals) -> Result<(), Failure> {
    let [prefix] = &args.spelling.read_all(&args.words)?[..] else {
        return Err(Failure::arguments("export command needs one argument as prefix")
            .hint(r#""" names all keys, and > FILE saves the output"#));
    };
    let (_, inspector) = open(globals).await?;
    let revision = revision_or_time(&inspector, args.rev, args.at, "--at or --rev").await?;
    let done = inspector.export(prefix, revision, args.format.into(), print).await?;
    tell(format_args!("Exported {} of revision {}.", counted(done.keys, "key"), done.revision));
    if done.leased > 0 {
        tell(format_args!(
            "Left out {} with a lease, which only --format jsonl holds.",
            counted(done.leased, "key")
        ));
    }
    if done.restricted {
        let message =
            "the export is incomplete: your roles allow you to read only some of its keys";
        return Err(Failure::new(Exit::Incomplete, message).hint("name a prefix of your own"));
    }
    Ok(())
}
