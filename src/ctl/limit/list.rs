//! `limit list`

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use quorate_client::methods;
use quorate_config::limits;
use quorate_core::limits::{Measure, NAMES_MAX, NEARLY_FULL, share};
use quorate_flags::amount::binary_size;
use quorate_flags::duration::GoDuration;
use quorate_health::limits::{LimitRow, Miss, NameRow, Overview, RuleRow};
use quorate_proto::quoratepb as pb;

use super::{ANY_QUOTA, Members, message};
use crate::failure::{Exit, Failure};
use crate::globals::Globals;
use crate::output::{drawn, line, print};
use crate::program::wants_json;

/// The limit for each of the two phases of a trial, in which a member observes requests and then
/// counts keys.
const TRIAL_MAX: Duration = Duration::from_secs(60);

#[derive(Args, Debug)]
pub struct ListArgs {
    /// Evaluate the rules in this limits file, without enforcing them, instead of listing the
    /// active rules
    #[arg(long, value_name = "string")]
    file: Option<PathBuf>,
    /// How long to observe requests if --file has rate limits or blocking rules; at most 1m
    #[arg(long, value_name = "duration", default_value = "5s", value_parser = quorate_flags::value::duration)]
    observe: Duration,
}

fn trial(path: &Path, observe: Duration) -> Result<pb::TryLimitsRequest, Failure> {
    if observe > TRIAL_MAX {
        return Err(Failure::arguments("--observe can be at most 1m"));
    }
    let wrong =
        |why: String| Failure::new(Exit::Input, format!("limits file {}: {why}", path.display()));
    let bytes = limits::read(path).map_err(|error| wrong(error.to_string()))?;
    let rules = limits::parse(&bytes, ANY_QUOTA).map_err(|error| wrong(error.to_string()))?;
    let observes =
        rules.iter().any(|it| it.blocks || it.limits().any(|(measure, _)| measure.is_rate()));
    let observe_ms = if observes { observe.as_millis() as u64 } else { 0 };
    Ok(pb::TryLimitsRequest { rules: rules.iter().map(message).collect(), observe_ms })
}

pub async fn run(args: ListArgs, globals: &Globals) -> Result<(), Failure> {
    let is_json = wants_json(globals)?;
    let trial = args.file.as_deref().map(|path| trial(path, args.observe)).transpose()?;
    let longest = globals.command_timeout + 2 * TRIAL_MAX;
    let members = Members::new(globals, longest)?;
    let answers = match &trial {
        Some(trial) => members.ask(methods::TRY_LIMITS, trial, longest).await?,
        None => {
            members.ask(methods::LIST_LIMITS, &pb::ListLimitsRequest {}, members.patience).await?
        }
    };
    let overview = Overview::of(&answers);
    let answered = answers.iter().filter(|answer| answer.reply.is_ok()).count();
    if is_json {
        line(serde_json::json!(overview))?;
    } else {
        if answered > 0 {
            print(text(&overview.rules, answered, trial.is_some()).as_bytes())?;
        }
        overview.notes.iter().try_for_each(line)?;
    }
    let is_silent = |miss: &Miss| *miss != Miss::NoLimits;
    if answered == 0 || answers.iter().any(|answer| answer.reply.as_ref().is_err_and(is_silent)) {
        return Err(Failure::silent(Exit::Error as u8));
    }
    Ok(())
}

fn measure(limit: &LimitRow) -> Option<Measure> {
    Measure::ALL.into_iter().find(|measure| measure.key() == limit.limit)
}

fn amount(limit: &LimitRow, amount: f64) -> String {
    match measure(limit) {
        Some(measure) if measure.is_bytes() => binary_size(amount as u64),
        // 0 means that nothing is allowed, so a low rate must not be rounded to 0.
        _ if amount > 0.0 && amount < 0.01 => format!("{amount:.1e}"),
        _ if amount < 10.0 => ((amount * 1000.0).round() / 1000.0).to_string(),
        _ => amount.round().to_string(),
    }
}

/// Describes what a rule applies to, such as `prefix /registry/, each directory`.
fn target(rule: &RuleRow) -> String {
    let part = |key| Some(format!("{key} {}", shown(rule.settings.get(key)?)));
    let parts = Vec::from_iter(["prefix", "user", "address", "each"].into_iter().filter_map(part));
    if parts.is_empty() { "all requests".to_owned() } else { parts.join(", ") }
}

fn shown(value: &str) -> String {
    if value.is_empty() { "\"\"".to_owned() } else { value.escape_debug().to_string() }
}

fn source(rule: &RuleRow, members: usize) -> String {
    let mut text = match rule.remaining_ms {
        Some(ms) => format!("for {}", GoDuration::from(Duration::from_secs(ms.div_ceil(1000)))),
        None => "file".to_owned(),
    };
    if rule.settings.get("mode").is_some_and(|mode| mode.trim().eq_ignore_ascii_case("warn")) {
        text += ", warns";
    }
    if rule.members.len() < members {
        text += &format!(", only on {}", rule.members.join(" "));
    }
    text
}

/// Returns the table rows of a limit: one for the name with the highest usage, and one for each
/// other name that is close to the limit.
fn use_rows(rule: &RuleRow, limit: &LimitRow) -> Vec<[String; 3]> {
    let row = |(at, NameRow { name, used }): (usize, &NameRow)| {
        let share = share(*used, limit.max);
        let name = match name.as_str() {
            _ if !rule.settings.contains_key("each") => "",
            "" => "(none)",
            name => name,
        };
        let least = if limit.counting { "at least " } else { "" };
        let used = format!("{least}{} ({:.0}%)", amount(limit, *used), (100.0 * share).floor());
        (at == 0 || share >= NEARLY_FULL).then(|| [String::new(), name.to_owned(), used])
    };
    let mut rows = Vec::from_iter(limit.names.iter().enumerate().filter_map(row));
    if rows.is_empty() {
        let used = if limit.counting { "counting" } else { "0" };
        rows.push([String::new(), String::new(), used.to_owned()]);
    }
    rows[0][0] = format!("{} {}", limit.limit, amount(limit, limit.max));
    rows
}

/// Whether `rule` bounds the current values of a prefix whose history no rule bounds.
fn lacks_history_limit(rule: &RuleRow, all: &[RuleRow]) -> bool {
    let prefix_with = |rule: &RuleRow, measure: Measure| {
        rule.settings.get("prefix").filter(|_| rule.settings.contains_key(measure.key())).cloned()
    };
    let mut bounded = all.iter().filter_map(|other| prefix_with(other, Measure::History));
    prefix_with(rule, Measure::Bytes).is_some_and(|own| !bounded.any(|it| own.starts_with(&it)))
}

fn text(rules: &[RuleRow], members: usize, is_trial: bool) -> String {
    if rules.is_empty() {
        return if is_trial { "The file has no rules.\n" } else { "No limit is in force.\n" }
            .to_owned();
    }
    let (mut rows, mut below) = (Vec::new(), Vec::new());
    for rule in rules {
        let mut uses = Vec::from_iter(rule.limits.iter().flat_map(|limit| use_rows(rule, limit)));
        if uses.is_empty() {
            uses.push(["block".to_owned(), String::new(), String::new()]);
        }
        let counts =
            [(rule.refused, "refused"), (rule.delayed, "delayed"), (rule.warned, "warned")];
        let counts = counts.iter().filter(|(count, _)| *count > 0);
        let counts = Vec::from_iter(counts.map(|(count, what)| format!("{count} {what}")));
        let mut first =
            Some([rule.name.clone(), source(rule, members), target(rule), counts.join(", ")]);
        for [limit, name, used] in uses {
            let [rule, source, target, counts] = first.take().unwrap_or_default();
            rows.push(vec![rule, source, target, limit, name, used, counts]);
        }
        if rule.limits.iter().any(|limit| limit.names_full) {
            below
                .push(format!("{} counts {NAMES_MAX} names, and takes no further one.", rule.name));
        }
        if is_trial {
            below.extend(verdicts(rule));
        }
    }
    if is_trial && below.is_empty() {
        let is_counting = rules.iter().flat_map(|rule| &rule.limits).any(|limit| limit.counting);
        below.push(match is_counting {
            true => {
                "The members have not counted all keys, so the file may refuse writes.".to_owned()
            }
            false => "The file would refuse nothing now.".to_owned(),
        });
    }
    let open = Vec::from_iter(rules.iter().filter(|it| lacks_history_limit(it, rules)));
    if !open.is_empty() {
        let names = Vec::from_iter(open.iter().map(|rule| &*rule.name)).join(", ");
        below.push(format!(
            "Old revisions can still fill the store under {names}: max-history-bytes bounds them."
        ));
    }
    let table =
        drawn(&["rule", "source", "applies to", "limit", "fullest", "use", "requests"], &rows);
    below.iter().fold(table, |text, line| text + line + "\n")
}

/// Describes what a rule that is tried with `--file` would refuse.
fn verdicts(rule: &RuleRow) -> Vec<String> {
    let name = &rule.name;
    let mut lines = Vec::new();
    for limit in &rule.limits {
        let what = match measure(limit) {
            Some(Measure::Bytes | Measure::Keys) => "new keys",
            Some(Measure::History) => "puts",
            Some(Measure::Watches) => "new watches",
            _ => continue,
        };
        let full = limit.names.iter().filter(|it| it.used >= limit.max);
        let full = Vec::from_iter(full.map(|it| it.name.as_str()));
        if rule.settings.contains_key("each") && limit.max > 0.0 && !full.is_empty() {
            lines.push(format!("{name} would refuse {what} of {}.", full.join(", ")));
        } else if limit.max == 0.0 || !full.is_empty() {
            lines.push(format!("{name} would refuse {what} of {}.", target(rule)));
        }
    }
    if rule.warned > 0 {
        lines.push(format!(
            "{name} would have refused or delayed {} of the observed requests.",
            rule.warned
        ));
    }
    lines
}
