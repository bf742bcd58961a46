//! Finds each reason to refuse an import or an atomic undo, before its first write.

use bytes::Bytes;
use quorate_flags::amount::counted;
use quorate_inspect::file::{Imported, Overreach, Subject};
use quorate_inspect::{ByteLimit, Misfit, Plan};

use super::plan_text::Verb;
use crate::failure::{Exit, Failure};

/// The number of oversized keys that are named.
const NAMED_KEYS_MAX: usize = 20;

/// What the flags of an import demand.
pub struct Demands {
    pub max_deletes: Option<u64>,
    pub strict: bool,
    pub atomic: bool,
}

/// Each entry says what is wrong and what to do.
#[derive(Default)]
pub struct Objections {
    pub refusals: Vec<String>,
    /// The refusals that apply only with `--yes`, when nobody reads the plan.
    pub unattended: Vec<String>,
    pub warnings: Vec<String>,
}

fn quoted(key: &[u8]) -> String {
    format!("\"{}\"", key.escape_ascii())
}

fn overreach(subject: &Subject, way: Overreach, keys: &[&Bytes]) -> String {
    let (count, first) = (counted(keys.len() as u64, "key"), quoted(keys[0]));
    let (prefix, folder) = (quoted(&subject.prefix), quoted(&subject.folder));
    match way {
        Overreach::Beside => format!(
            "the prefix {prefix} does not end in {}, so --prune deletes {count} beside it, such \
             as {first}: complete the prefix",
            char::from(subject.separator)
        ),
        Overreach::WholeStore => format!(
            "the file is about one folder, but the prefix {prefix} is the whole store, so --prune \
             deletes {count} such as {first}: check the prefix for an unset variable"
        ),
        Overreach::BeyondHeader => format!(
            "the file's header names {}, and --prune deletes {count} beyond that, such as \
             {first}: check --dest-prefix for an unset variable",
            quoted(subject.header.as_deref().unwrap_or_default())
        ),
        Overreach::OutsideFolder => format!(
            "all keys of the file begin with {folder}, and --prune deletes {count} outside it, such \
             as {first}: check the prefix {prefix} for an unset variable"
        ),
        Overreach::KeepsNone => format!(
            "the file has none of the keys that exist in {prefix}, so --prune deletes {count} \
             such as {first}: check that it is the right file"
        ),
    }
}

fn too_large(what: &str, bytes: usize, limit: ByteLimit, cure: &str) -> String {
    let (whose, limit) = match limit {
        ByteLimit::Server(limit) => ("the server's", limit),
        ByteLimit::Client(limit) => ("this command's", limit),
    };
    format!(
        "{what} takes a request of {bytes} bytes, too much for {whose} --max-request-bytes of \
         {limit}: raise that, or {cure}"
    )
}

impl Objections {
    pub fn find(demands: &Demands, plan: &Plan, found: &Imported, misfits: &[Misfit]) -> Self {
        let mut all = Objections::default();
        if let Some(subject) = &found.subject {
            all.check_reach(demands, plan, subject);
            all.check_prune(demands, plan, found, subject);
        }
        if demands.strict {
            all.check_strict(found);
        }
        all.check_sizes(plan, misfits);
        if demands.atomic {
            all.check_whole(plan);
        }
        all
    }

    /// Finds what keeps a plan from being written in one transaction.
    pub fn to_atomic(plan: &Plan, misfits: &[Misfit]) -> Self {
        let mut all = Objections::default();
        all.check_sizes(plan, misfits);
        all.check_whole(plan);
        all
    }

    /// Returns the failure for the refusals, if there are any.
    pub fn failure(&self, verb: Verb) -> Option<Failure> {
        let message = match &self.refusals[..] {
            [] => return None,
            [why] => why.clone(),
            all => {
                format!("the {} is refused for these reasons:\n- {}", verb.name(), all.join("\n- "))
            }
        };
        Some(Failure::new(Exit::Input, message).hint("nothing was written"))
    }

    /// Checks that the deletes stay within what the file is about.
    fn check_reach(&mut self, demands: &Demands, plan: &Plan, subject: &Subject) {
        let deletes = plan.changes.iter().filter(|it| it.after.is_none()).map(|it| &it.key);
        for (way, keys) in subject.overreaches(deletes) {
            let why = overreach(subject, way, &keys);
            let leaves_folder = subject.header.is_none() && way != Overreach::KeepsNone;
            if leaves_folder && demands.strict {
                self.refusals.push(format!("{why}, or give --max-deletes N in place of --strict"));
            } else if way != Overreach::OutsideFolder && demands.max_deletes.is_none() {
                self.refusals.push(format!("{why}, or add --max-deletes N"));
            } else if leaves_folder {
                self.warnings.push(why);
            }
        }
    }

    /// Checks for signs that the file lacks keys by mistake, which `--prune` would delete.
    fn check_prune(&mut self, demands: &Demands, plan: &Plan, found: &Imported, subject: &Subject) {
        let deletes = plan.summary.delete;
        if let Some(max) = demands.max_deletes {
            if deletes > max {
                self.refusals.push(format!(
                    "the plan deletes {}, and --max-deletes is {max}: check that the file is whole",
                    counted(deletes, "key")
                ));
            }
            return;
        }
        // An empty prefix may come from an unset shell variable.
        if subject.prefix.is_empty() {
            let why = "the prefix is empty, so --prune covers all keys of the store: if that is \
                       meant, add --max-deletes N";
            self.unattended.push(why.into());
        }
        // A key with a mistyped prefix would be skipped, and the intended key would be pruned.
        let outside = |(key, line): &(Bytes, u64)| {
            format!(
                "line {line} has a key outside --prefix, {}: correct it, or add --max-deletes N",
                quoted(key)
            )
        };
        if demands.strict && found.first_stray.is_some() {
            self.refusals.extend(found.first_stray.as_ref().map(outside));
        } else if deletes > 0 {
            self.unattended.extend(found.first_outside.as_ref().map(outside));
        }
        if !found.has_end {
            let why = "the file has no end marker, so it may be cut off: end it with the line ... \
                       in YAML or {\"end\":true} in JSON Lines, or add --max-deletes N";
            self.unattended.push(why.into());
        }
    }

    /// Checks that `--strict` has something to check.
    fn check_strict(&mut self, found: &Imported) {
        let why = match (found.has_header, found.finds_conflicts) {
            (_, true) => return,
            // Here it checks the folder of the deletes.
            (false, _) if found.subject.is_some() => return,
            (false, _) => "the file has no header",
            (true, _) => {
                "the file's header names no revision of this cluster, or --dest-prefix renames \
                 its keys"
            }
        };
        self.refusals.push(format!(
            "--strict cannot find the keys that have changed since the export, because {why}: \
             edit a new export of these keys, or drop --strict"
        ));
    }

    fn check_sizes(&mut self, plan: &Plan, misfits: &[Misfit]) {
        let (changes, mut keys) = (counted(plan.changes.len() as u64, "change"), 0);
        for misfit in misfits {
            keys += usize::from(matches!(misfit, Misfit::Key { .. }));
            self.refusals.push(match *misfit {
                Misfit::Key { .. } if keys > NAMED_KEYS_MAX => continue,
                Misfit::Key { ref key, bytes, limit } => too_large(
                    &format!("the key {}", quoted(key)),
                    bytes,
                    limit,
                    "shorten its value, or name it in --exclude",
                ),
                Misfit::Bytes { bytes, limit } => {
                    too_large(&format!("--atomic with {changes}"), bytes, limit, "drop --atomic")
                }
                Misfit::Changes { ops_max, changes_max } => format!(
                    "--atomic has {changes}, and the server's --max-txn-ops of {ops_max} allows \
                     {changes_max}: raise that, or drop --atomic"
                ),
            });
        }
        if keys > NAMED_KEYS_MAX {
            self.refusals.push(format!("{keys} keys in all are too large"));
        }
    }

    /// Checks that the plan leaves out nothing, as `--atomic` demands.
    fn check_whole(&mut self, plan: &Plan) {
        if plan.summary.left_out() > 0 {
            self.refusals.push(format!(
                "--atomic writes all or nothing, and the plan leaves out {}: settle each as the \
                 plan says, or name it in --exclude",
                counted(plan.summary.left_out(), "key")
            ));
        }
        if plan.restricted {
            let why = "--atomic writes all or nothing, and you may not read all keys that it \
                       covers: name a prefix of your own";
            self.refusals.push(why.into());
        }
    }
}
