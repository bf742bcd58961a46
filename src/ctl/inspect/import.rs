//! `import`

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Read};

use bytes::Bytes;
use clap::Args;
use quorate_flags::amount::counted;
use quorate_inspect::file::{ImportRequest, Imported};
use quorate_inspect::{Error, Plan, Selection};

use super::execute::{Execution, PlanArgs, schedule};
use super::export::FileFormat;
use super::import_checks::{Demands, Objections};
use super::plan_text::Verb;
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
    /// Delete keys under the prefix that are not in the file, except leased keys. Keys created
    /// since the export are conflicts
    #[arg(long)]
    prune: bool,
    /// Abort without writing if the import would delete more than this many keys. Without it,
    /// --prune refuses deletes that do not fit the file
    #[arg(long, value_name = "uint")]
    max_deletes: Option<u64>,
    /// Refuse a file that cannot show which keys have changed since the export, except that --prune
    /// takes a file without a header and refuses deletes outside the folder of its keys
    #[arg(long)]
    strict: bool,
    /// Write all changes in one transaction, or none
    #[arg(long)]
    atomic: bool,
    /// Neither write nor delete keys with this prefix, whether or not any exist; may be repeated
    #[arg(long, value_name = "string")]
    exclude_prefix: Vec<OsString>,
    /// Overwrite this key even if it has changed since the export; may be repeated
    #[arg(long, value_name = "string")]
    overwrite: Vec<OsString>,
    /// Overwrite keys even if they have changed since the export
    #[arg(long)]
    overwrite_all: bool,
    /// With --dry-run, exit with code 8 if the stored keys differ from the file
    #[arg(long)]
    exit_code: bool,
    /// Only create keys that do not currently exist, including those deleted since the export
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
            is_review: self.plan.dry_run,
        })
    }

    fn selection(&self) -> Result<Selection, Failure> {
        Ok(Selection {
            overwrite: self.spelling.read_all(&self.overwrite)?,
            // To ask for the missing keys is to ask for the deleted ones. No value is replaced.
            overwrite_all: self.overwrite_all || self.only_missing && !self.strict,
            ..self.plan.selection(&self.spelling)?
        })
    }

    /// Returns the keys of `plan` that `--exclude-prefix` covers.
    fn excluded(&self, plan: &Plan, found: &Imported) -> Result<Vec<Bytes>, Failure> {
        let prefixes = self.spelling.read_all(&self.exclude_prefix)?;
        // Such a prefix may come from an unset shell variable.
        let covers_all = |it: &&Bytes| found.shared.as_deref().unwrap_or_default().starts_with(it);
        if let Some(prefix) = prefixes.iter().find(covers_all) {
            return Err(Failure::arguments(format!(
                "--exclude-prefix \"{}\" covers all keys of the file",
                prefix.escape_ascii()
            ))
            .hint("nothing was written; check it for an unset variable"));
        }
        let changed = plan.changes.iter().chain(&plan.conflicts).map(|it| &it.key);
        let keys = changed.chain(plan.skipped.iter().map(|it| &it.key));
        Ok(keys.filter(|key| prefixes.iter().any(|it| key.starts_with(it))).cloned().collect())
    }

    /// Prints the objections that do not end this run, and returns the failure for the others.
    fn refusal(&self, mut objections: Objections) -> Option<Failure> {
        let Objections { refusals, unattended, warnings } = &mut objections;
        warnings.iter().for_each(|why| tell(format_args!("Warning: {why}.")));
        if self.plan.yes {
            refusals.append(unattended);
        } else if self.plan.dry_run {
            unattended
                .iter()
                .for_each(|why| tell(format_args!("Warning: --yes is refused, as {why}.")));
        }
        objections.failure(Verb::Import)
    }

    /// Implements `--exit-code`: fails if the store differs from the file, or if some keys could
    /// not be compared.
    fn compared(&self, plan: &Plan, found: &Imported) -> Result<(), Failure> {
        // A key with a mistyped prefix is in the file, and not in the store.
        let has_typo = self.prune && self.max_deletes.is_none() && found.first_stray.is_some();
        if !plan.changes.is_empty() || plan.summary.left_out() > 0 || has_typo {
            return Err(Failure::silent(Exit::Differs as u8));
        }
        match plan.restricted {
            true => {
                Err(Failure::new(Exit::Incomplete, "keys that you may not read were not compared"))
            }
            false => Ok(()),
        }
    }
}

/// Prints notes and warnings about the file that the plan does not show.
fn tell_of(found: &Imported, request: &ImportRequest) {
    if let Some((key, line)) = found.first_stray.as_ref().or(found.first_outside.as_ref()) {
        tell(format_args!(
            "The file also has {} outside --prefix, such as \"{}\" in line {line}.",
            counted(found.outside, "key"),
            key.escape_ascii()
        ));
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
    if let Some(subject) = &found.subject {
        warn_of_pruned(&subject.prefix);
    }
}

pub async fn run(args: ImportArgs, globals: &Globals) -> Result<(), Failure> {
    let (request, (input, name), mut selection) =
        (args.request()?, args.input()?, args.selection()?);
    let (format, inspector) = open(globals).await?;
    let (plan, found) =
        inspector.plan_import(input, request.clone()).await.map_err(|error| match error {
            Error::File(why) => {
                Failure::new(Exit::Input, format!("{name}: {why}")).hint("nothing was written")
            }
            error => error.into(),
        })?;
    tell_of(&found, &request);
    if args.strict && args.prune && !found.has_header {
        tell("The file has no header, so --strict checks what is deleted, and finds no conflicts.");
    }
    selection.exclude.extend(args.excluded(&plan, &found)?);
    let mut plan = inspector.select(plan, &selection).await?;
    let misfits = schedule(&inspector, &mut plan, args.atomic).await?;
    let execution = Execution {
        verb: if args.prune { Verb::Prune } else { Verb::Import },
        title: format!("Import of {}", counted(found.keys, "key")),
        args: &args.plan,
        format,
        hex: globals.hex,
        again_at: None,
        export: None,
    };
    let demands =
        Demands { max_deletes: args.max_deletes, strict: args.strict, atomic: args.atomic };
    if let Some(refusal) = args.refusal(Objections::find(&demands, &plan, &found, &misfits)) {
        execution.show_only(&plan)?;
        return Err(refusal);
    }
    execution.run(&inspector, &plan).await?;
    if args.exit_code { args.compared(&plan, &found) } else { Ok(()) }
}
