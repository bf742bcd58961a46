//! `limit`: lists, adds and removes the limits by prefix, user and address. etcdctl has no such
//! command.

mod add;
pub mod leases;
mod list;
mod reach;

use std::time::Duration;

use clap::Subcommand;
use quorate_client::{Method, methods};
use quorate_core::limits::Rule;
use quorate_health::Target;
use quorate_health::limits::{Answer, FromMember, Miss};
use quorate_proto::quoratepb as pb;
use serde_json::json;

use crate::failure::{Exit, Failure};
use crate::globals::Globals;
use crate::output::{line, tell};
use crate::program::wants_json;
use crate::survey::{self, MetricsUrls};

/// A placeholder quota, used only to validate percentages. Each member resolves them against its
/// own quota.
const ANY_QUOTA: Option<u64> = Some(1 << 40);
/// The timeout of a first attempt. It is short so that a hung member does not delay the others.
const QUICK: Duration = Duration::from_millis(300);

#[derive(Subcommand, Debug)]
pub enum LimitCommand {
    /// Add a temporary rule on every member
    ///
    /// The rule is in force at once, outlasts restarts, and ends after --for. It needs no quorum and no free space. The exit
    /// code is 1 if a member has not taken it. It first prints the clients that the rule applies to.
    ///
    ///   limit add --address 10.0.3.7 --block --for 1h
    ///   limit add --client app --writes-per-second 50 --for 2d
    ///   limit add --prefix /registry/reports.kyverno.io/ --max-keys 50000 --for 24h
    #[command(override_usage = "add [flags] --for <duration>", verbatim_doc_comment)]
    Add(Box<add::AddArgs>),
    /// Show every member's rules and their current usage
    ///
    /// With --file, shows what the rules in that file would reject now. The members count the
    /// stored keys and observe requests for a while, but do not enforce those rules.
    #[command(override_usage = "list [flags]")]
    List(list::ListArgs),
    /// Remove a temporary rule from every member
    #[command(override_usage = "remove [flags] <name>")]
    Remove { name: Vec<String> },
}

pub async fn run(command: LimitCommand, globals: &Globals) -> Result<(), Failure> {
    match command {
        LimitCommand::Add(args) => add::run(*args, globals).await,
        LimitCommand::List(args) => list::run(args, globals).await,
        LimitCommand::Remove { name } => remove(&name, globals).await,
    }
}

/// All members of the cluster.
struct Members {
    target: Target,
    patience: Duration,
}

impl Members {
    /// `longest` is the upper bound for the timeout of any call.
    fn new(globals: &Globals, longest: Duration) -> Result<Self, Failure> {
        let target = survey::target(globals, MetricsUrls { metrics_urls: Vec::new() }, longest)?;
        Ok(Members { target, patience: globals.command_timeout })
    }

    /// Sends `request` to every member, and waits up to `patience` for each response.
    async fn ask<Q: prost::Message, R: FromMember>(
        &self,
        method: Method<Q, R>,
        request: &Q,
        patience: Duration,
    ) -> Result<Vec<Answer<R>>, Failure> {
        let asked = self.target.ask_all(method, request, self.patience.min(patience), patience);
        asked.await.map_err(|error| {
            let failure =
                Failure::new(Exit::Error, format!("cannot list the members: {}", error.message));
            let hint = error.hint.filter(|_| !error.is_denied).unwrap_or_default();
            let login =
                "Limits need the role root. Without a quorum, only --cert and --key log in.";
            failure.hint(format!("{hint} {login}").trim_start())
        })
    }

    /// Returns the responses of the members that are quick, or else of those that answer at all.
    async fn ask_quickly<Q: prost::Message, R: FromMember>(
        &self,
        method: Method<Q, R>,
        request: &Q,
    ) -> Result<Vec<R>, Failure> {
        let replies = |all: Vec<Answer<R>>| Vec::from_iter(all.into_iter().flat_map(|it| it.reply));
        match self.ask(method, request, QUICK).await.map(replies) {
            Ok(quick) if !quick.is_empty() => Ok(quick),
            _ => self.ask(method, request, self.patience).await.map(replies),
        }
    }
}

fn message(rule: &Rule) -> pb::LimitRule {
    let setting = |(key, value): &(&str, String)| pb::limit_rule::Setting {
        key: (*key).to_owned(),
        value: value.clone(),
    };
    pb::LimitRule { settings: rule.settings().iter().map(setting).collect() }
}

/// Prints which members applied a change. Fails if any member did not apply it or did not persist
/// it.
fn report(
    name: &str,
    done: &str,
    answers: &[Answer<pb::ChangeLimitResponse>],
    is_json: bool,
) -> Result<(), Failure> {
    let changed =
        Vec::from_iter(answers.iter().filter(|it| it.reply.is_ok()).map(|it| &*it.member));
    let error = |Answer { member, reply }: &Answer<pb::ChangeLimitResponse>| match reply {
        Ok(reply) if reply.save_error.is_empty() => None,
        Ok(reply) => Some(format!("{member} may undo this when it restarts: {}", reply.save_error)),
        Err(miss) => Some(format!("{member} has not made the change: {miss}")),
    };
    let errors = Vec::from_iter(answers.iter().filter_map(error));
    if is_json {
        line(json!({ "name": name, "members": changed, "errors": errors }))?;
    } else if !changed.is_empty() {
        line(format_args!("limit {name} {done} {}", changed.join(", ")))?;
    }
    errors.iter().for_each(tell);
    if errors.is_empty() { Ok(()) } else { Err(Failure::silent(Exit::Error as u8)) }
}

async fn remove(names: &[String], globals: &Globals) -> Result<(), Failure> {
    let [name] = names else {
        return Err(Failure::arguments("limit remove needs the name of one rule"));
    };
    let (is_json, members) =
        (wants_json(globals)?, Members::new(globals, globals.command_timeout)?);
    let request = pb::RemoveLimitRequest { name: name.clone() };
    let mut answers = members.ask(methods::REMOVE_LIMIT, &request, members.patience).await?;
    for Answer { member, .. } in answers.iter().filter(|it| matches!(it.reply, Err(Miss::NoLimits)))
    {
        tell(format_args!(
            "{member} enforces no limits. If it had this rule before a downgrade, an upgrade brings it back."
        ));
    }
    answers.retain(|answer| match &answer.reply {
        Ok(reply) => reply.existed,
        Err(miss) => *miss != Miss::NoLimits,
    });
    if answers.is_empty() {
        let failure = Failure::new(Exit::Error, format!("no member has a temporary rule {name:?}"));
        return Err(failure.hint("`limit list` shows the names"));
    }
    report(name, "is removed from", &answers, is_json)
}
