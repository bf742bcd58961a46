//! `ok-to-stop`

use std::time::Duration;

use clap::Args;
use quorate_health::verdict::Goal;
use serde_json::json;
use tokio::time::Instant;

use super::observer::{Observer, ObserverArgs, Unmet};
use super::{find, say};
use crate::failure::{Exit, Failure};
use crate::globals::Globals;
use crate::output::{line, tell};
use crate::program::wants_json;
use crate::values::{GoDuration, duration};

#[derive(Args, Debug)]
pub struct OkToStopArgs {
    members: Vec<String>,
    /// How long to keep checking until the members are safe to stop
    #[arg(long, value_name = "duration", value_parser = duration, default_value = "0s")]
    wait: Duration,
    #[command(flatten)]
    observer: ObserverArgs,
}

pub async fn run(args: OkToStopArgs, globals: &Globals) -> Result<(), Failure> {
    let is_json = wants_json(globals)?;
    let words = Vec::from_iter(args.members.iter().flat_map(|word| word.split(',')));
    if words.is_empty() {
        return Err(Failure::arguments("ok-to-stop command needs the name or the ID of a member"));
    }
    let (mut observer, began) = (Observer::new(args.observer, globals)?, Instant::now());
    let cluster = observer.survey(args.wait).await?;
    let named = words.iter().map(|word| find(&cluster, word)).collect::<Result<Vec<_>, _>>()?;
    let goal = Goal::QuorumWithout(named.iter().map(|member| member.id).collect());
    let stable_for = GoDuration::from(observer.stable_for);
    if console::user_attended_stderr() {
        tell(format_args!("Watching the members for {stable_for}."));
    }
    let limit = args.wait.saturating_sub(began.elapsed());
    let (reasons, warnings) = match observer.wait(&goal, limit, |_| Ok(())).await {
        Ok(cluster) if observer.is_strict() => (Observer::doubts(&cluster), Vec::new()),
        Ok(cluster) => (Vec::new(), Observer::doubts(&cluster)),
        Err(Unmet(reasons)) => (reasons, Vec::new()),
    };
    let names = Vec::from_iter(named.iter().map(|member| member.called()));
    let is_ok = reasons.is_empty();
    if is_json {
        line(json!({ "ok": is_ok, "members": names, "reasons": reasons, "warnings": warnings }))?;
    } else if is_ok {
        warnings.iter().for_each(|warning| tell(format_args!("warning: {warning}")));
        let names = names.join(", ");
        say(format!(
            "Yes, {names} may stop: a quorum of other voters was sound for {stable_for}."
        ))?;
    } else {
        say(format!("No, do not stop {}:", names.join(", ")))?;
        reasons.iter().try_for_each(|reason| say(format!("- {reason}")))?;
        tell(format_args!("For advice: {}", globals.command_line(&["doctor".to_owned()])));
    }
    if is_ok { Ok(()) } else { Err(Failure::silent(Exit::Error as u8)) }
}
