//! `import`

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Read};

use clap::Args;
use quorate_inspect::file::{ImportRequest, Imported};
use quorate_inspect::{Error, Plan, Selection};

use super::execute::{Execution, PlanArgs};
use super::export::FileFormat;
use super::plan_text::Verb;
use super::text::counted;
use super::{Spelling, open};
use crate::failure::{Exit, Failure};
use crate::globals::Globals;
use crate::output::tell;
use crate::values::{warn_of_pruned, warn_of_separators};

#[derive(Args, Debug)]
pub struct ImportArgs {
    words: Vec<OsString>,
    /// File format: jsonl, yaml or json (default: detected from the content)
    #[arg(long, value_name = "string", ignore_case = true)]
    format: Option<FileFormat>,
    /// Import only the keys with this prefix
    #[arg(long, value_name = "string")]
    prefix: Option<OsString>,
    /// Replace each key's source prefix with this one. The source prefix is --prefix, or else the
    /// export's prefix
    #[arg(long, value_name = "string")]
    dest_prefix: Option<OsString>,
    /// Delete keys under the prefix that are not in the file, except leased keys. Implies --strict
    #[arg(long)]
    prune: bool,
    /// Abort without writing if the import would delete more than this many keys
    #[arg(long, value_name = "uint")]
    max_deletes: Option<u64>,
    /// Treat keys changed in this cluster since the export as conflicts, and do not overwrite them
    #[arg(long)]
    strict: bool,
    /// Overwrite this key even if it has changed since the export; may be repeated
    #[arg(long, value_name = "string")]
    overwrite: Vec<OsString>,
    /// Overwrite keys even if they have changed since the export
    #[arg(long)]
    overwrite_all: bool,
    /// With --dry-run, exit with code 8 if the stored keys differ from the file
    #[arg(long)]
    exit_code: bool,
    /// Only create keys that do not currently exist
    #[arg(long)]
    only_missing: bool,
    /// Also import keys that had a lease. They are written without a lease, and never expire
    #[arg(long)]
    drop_leases: bool,
    /// Accept etcdctl output in which all values are empty. By default it is refused, because it
    /// looks like --keys-only output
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

    fn request(&self) -> Result<ImportRequest, Failure> {
        if self.exit_code && !self.plan.dry_run {
            return Err(Failure::arguments("--exit-code needs --dry-run"));
        }
        let ImportArgs { only_missing, drop_leases, empty_values, prune, .. } = *self;
        let read =
            |flag: &Option<OsString>| flag.as_ref().map(|it| self.spelling.read(it)).transpose();
        let (prefix, dest_prefix) = (read(&self.prefix)?, read(&self.dest_prefix)?);
        let format = self.format.map(Into::into);
        Ok(ImportRequest {
            format,
            prefix,
            dest_prefix,
            only_missing,
            drop_leases,
            empty_values,
            prune,
        })
    }

    fn selection(&self) -> Result<Selection, Failure> {
        Ok(Selection {
            overwrite: self.spelling.read_all(&self.overwrite)?,
            overwrite_all: self.overwrite_all || !(self.strict || self.prune),
            ..self.plan.selection(&self.spelling)?
        })
    }

    /// Refuses a plan whose deletions look unintended. For example, `--prune` would delete all keys
    /// that are missing from a truncated file.
    fn check_deletes(&self, plan: &Plan, found: &Imported) -> Result<(), Failure> {
        let refused = |why: String| Failure::new(Exit::Input, why);
        let is_unattended = self.prune && !self.plan.asks() && !self.plan.dry_run;
        match self.max_deletes {
            Some(max) if plan.summary.delete > max => {
                let keys = counted(plan.summary.delete, "key");
                Err(refused(format!("the plan deletes {keys}, and --max-deletes is {max}"))
                    .hint("nothing was written; check that the file is whole"))
            }
            // An empty prefix may come from an unset shell variable.
            None if is_unattended && found.pruned.as_ref().is_some_and(|it| it.is_empty()) => {
                Err(refused("the prefix is empty, so --prune covers all keys of the store".into())
                    .hint("nothing was written; if that is meant, add --max-deletes N"))
            }
            // A key with a mistyped prefix would be skipped, and the intended key would be pruned.
            None if is_unattended
                && plan.summary.delete > 0
                && let Some((key, line)) = &found.first_outside =>
            {
                Err(refused(format!(
                    "line {line} has a key outside --prefix, \"{}\"",
                    key.escape_ascii()
                ))
                .hint("nothing was written; correct it, or add --max-deletes N"))
            }
            None if is_unattended && !found.has_end => {
                let hint = "nothing was written; add --max-deletes N, or end the file with the line ... \
                            in YAML, or {\"end\":true} in JSON Lines";
                Err(refused("the file has no end marker, so it may be cut off".into()).hint(hint))
            }
            _ => Ok(()),
        }
    }
}

/// Prints notes and warnings about the file that the plan does not show.
fn tell_of(found: &Imported, request: &ImportRequest) {
    if found.outside > 0 {
        tell(format_args!("The file also has {} outside --prefix.", counted(found.outside, "key")));
    }
    if found.leased > 0 {
        tell(format_args!("--prune leaves {} with a lease alone.", counted(found.leased, "key")));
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
    if found.flagged > 0 {
        tell(format_args!(
            "Warning: Consul's flags of {} are dropped.",
            counted(found.flagged, "key")
        ));
    }
    if let Some(revision) = found.lost_revision {
        tell(format_args!(
            "Warning: the cluster no longer has revision {revision} of the export, so the keys to \
             write may have been changed or deleted since."
        ));
    }
    if let Some((old, new)) = found.replaced.as_ref().zip(request.dest_prefix.as_ref()) {
        warn_of_separators(old, new);
    }
    if let Some(prefix) = &found.pruned {
        warn_of_pruned(prefix);
    }
}

/// Implements `--exit-code`: fails if the store differs from the file, or if some keys could not be
/// compared.
fn compared(plan: &Plan) -> Result<(), Failure> {
    if !plan.changes.is_empty() || plan.summary.left_out() > 0 {
        return Err(Failure::silent(Exit::Differs as u8));
    }
    match plan.restricted {
        true => Err(Failure::new(Exit::Incomplete, "keys that you may not read were not compared")),
        false => Ok(()),
    }
}

pub async fn run(args: ImportArgs, globals: &Globals) -> Result<(), Failure> {
    let (request, (input, name), selection) = (args.request()?, args.input()?, args.selection()?);
    let (format, inspector) = open(globals).await?;
    let (plan, found) =
        inspector.plan_import(input, request.clone()).await.map_err(|error| match error {
            Error::File(why) => {
                Failure::new(Exit::Input, format!("{name}: {why}")).hint("nothing was written")
            }
            error => error.into(),
        })?;
    tell_of(&found, &request);
    let plan = inspector.select(plan, &selection).await?;
    let execution = Execution {
        verb: if args.prune { Verb::Prune } else { Verb::Import },
        title: format!("Import of {}", counted(found.keys, "key")),
        args: &args.plan,
        format,
        hex: globals.hex,
        strict: true,
        again_at: None,
        export: None,
    };
    if let Err(refusal) = args.check_deletes(&plan, &found) {
        execution.show_only(&plan)?;
        return Err(refusal);
    }
    execution.run(&inspector, &plan).await?;
    if args.exit_code { compared(&plan) } else { Ok(()) }
}
