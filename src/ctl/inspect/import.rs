//! `import`

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Read};

use clap::Args;
use quorate_inspect::Error;
use quorate_inspect::file::ImportRequest;

use super::execute::{Execution, PlanArgs};
use super::plan_text::Verb;
use super::text::counted;
use super::{Spelling, open};
use crate::failure::{Exit, Failure};
use crate::globals::Globals;
use crate::output::tell;

#[derive(Args, Debug)]
pub struct ImportArgs {
    words: Vec<OsString>,
    /// Take only the file's keys with this prefix
    #[arg(long, value_name = "string")]
    prefix: Option<OsString>,
    /// Write the keys with this prefix in place of --prefix, or of the prefix that was exported
    #[arg(long, value_name = "string")]
    dest_prefix: Option<OsString>,
    /// Only create the keys that are missing now
    #[arg(long)]
    only_missing: bool,
    /// Also write the keys that had a lease; they get none, and never expire
    #[arg(long)]
    drop_leases: bool,
    /// Accept output of etcdctl in which all values are empty, which looks like that of --keys-only
    #[arg(long)]
    empty_values: bool,
    #[command(flatten)]
    spelling: Spelling,
    #[command(flatten)]
    plan: PlanArgs,
}

impl ImportArgs {
    /// Returns the file and its name.
    fn input(&self) -> Result<(Box<dyn Read + Send>, String), Failure> {
        let [path] = &self.words[..] else {
            return Err(Failure::arguments("import command needs one argument as file")
                .hint("- is standard input"));
        };
        if path != "-" {
            let name = path.display().to_string();
            let unreadable = |why| Failure::new(Exit::Input, format!("cannot read {name}: {why}"));
            return Ok((Box::new(File::open(path).map_err(unreadable)?), name));
        }
        if self.plan.asks() {
            return Err(Failure::arguments(
                "standard input cannot hold both the file and the answer",
            )
            .hint("add --dry-run or --yes"));
        }
        Ok((Box::new(io::stdin()), "standard input".into()))
    }
}

pub async fn run(args: ImportArgs, globals: &Globals) -> Result<(), Failure> {
    let ImportArgs { only_missing, drop_leases, empty_values, .. } = args;
    let read = |flag: &Option<OsString>| flag.as_ref().map(|it| args.spelling.read(it)).transpose();
    let (prefix, dest_prefix) = (read(&args.prefix)?, read(&args.dest_prefix)?);
    let request = ImportRequest { prefix, dest_prefix, only_missing, drop_leases, empty_values };
    let ((input, name), selection) = (args.input()?, args.plan.selection(&args.spelling)?);
    let (format, inspector) = open(globals).await?;
    let (plan, found) =
        inspector.plan_import(input, request).await.map_err(|error| match error {
            Error::File(why) => {
                Failure::new(Exit::Input, format!("{name}: {why}")).hint("nothing was written")
            }
            error => error.into(),
        })?;
    if found.outside > 0 {
        tell(format_args!("The file also has {} outside --prefix.", counted(found.outside, "key")));
    }
    if found.is_limited {
        tell("Warning: the file lacks the keys beyond the --limit with which it was written.");
    }
    if found.is_restricted {
        tell("Warning: the file lacks the keys that the user who exported it could not read.");
    }
    if found.looks_encoded {
        tell("Warning: all keys and values look like base64, but are taken as text.");
        tell("To decode them, name the fields key_base64 and value_base64.");
    }
    let execution = Execution {
        verb: Verb::Import,
        title: format!("Import of {}", counted(found.keys, "key")),
        args: &args.plan,
        format,
        hex: globals.hex,
        strict: true,
        again_at: None,
        export: None,
    };
    execution.run(&inspector, &inspector.select(plan, &selection).await?).await
}
