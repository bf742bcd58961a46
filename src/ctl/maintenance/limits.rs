//! Gives a new member the temporary limits of the others. Limits are not in the raft log, so it
//! would not get them by itself.

use std::time::Duration;

use quorate_client::methods;
use quorate_health::Member;
use quorate_health::limits::{Answer, Miss, Overview};
use quorate_proto::quoratepb as pb;

use super::observer::Observer;
use super::{refusal, say};
use crate::failure::Failure;

/// The shortest time for which a member takes a rule.
const DURATION_MIN: Duration = Duration::from_secs(1);

async fn list(observer: &Observer) -> Result<Vec<Answer<pb::LimitsResponse>>, Failure> {
    let (request, patience) = (pb::ListLimitsRequest {}, observer.patience);
    let answers = observer.target.ask_all(methods::LIST_LIMITS, &request, patience, patience).await;
    answers.map_err(|error| refusal(format!("cannot list the limits: {}", error.message)))
}

/// Returns the temporary rules that the member `new` lacks, and all others have. One that only some
/// have may be what a `limit remove` has missed.
fn lacking<'a>(answers: &'a [Answer<pb::LimitsResponse>], new: &str) -> Vec<&'a pb::LimitStatus> {
    let rules = |is_new: bool| {
        let chosen = answers.iter().filter(move |answer| (answer.member == new) == is_new);
        chosen.filter_map(|answer| Some(&answer.reply.as_ref().ok()?.rules))
    };
    let has = |rules: &Vec<pb::LimitStatus>, wanted: &pb::LimitStatus| {
        rules.iter().any(|it| it.rule == wanted.rule)
    };
    let temporary = rules(false).next().into_iter().flatten().filter(|it| it.remaining_ms > 0);
    temporary
        .filter(|it| rules(false).all(|rules| has(rules, it)))
        .filter(|it| !rules(true).all(|rules| has(rules, it)))
        .collect()
}

/// Passes the rules on to `new`, and warns if the members' limits differ even then.
pub async fn pass_on(observer: &mut Observer, new: &Member) -> Result<(), Failure> {
    let (name, mut answers) = (new.called(), list(observer).await?);
    let (lacking, mut warnings) = (lacking(&answers, &name), Vec::new());
    for status in &lacking {
        let Some(endpoint) = new.endpoint.clone() else { break };
        let duration_ms = status.remaining_ms.max(DURATION_MIN.as_millis() as u64);
        let request = pb::AddLimitRequest { rule: status.rule.clone(), duration_ms };
        let added = observer.target.client_of(&[endpoint]).call(methods::ADD_LIMIT, &request).await;
        let mut settings = status.rule.iter().flat_map(|rule| &rule.settings);
        let rule = settings.find(|it| it.key == "name").map_or("", |it| it.value.as_str());
        match added.map_or_else(|failed| failed.error.message(), |reply| reply.save_error) {
            error if error.is_empty() => say(format!("Passed the limit {rule} on to {name}."))?,
            error => warnings.push(format!("{name} may lack the limit {rule}: {error}")),
        }
    }
    if !lacking.is_empty() {
        answers = list(observer).await?;
    }
    let may_have_rules = |answer: &Answer<pb::LimitsResponse>| match &answer.reply {
        Ok(reply) => !reply.rules.is_empty(),
        Err(miss) => *miss != Miss::NoLimits,
    };
    if answers.iter().any(may_have_rules) {
        warnings.extend(Overview::of(&answers).notes);
    }
    warnings.into_iter().try_for_each(|warning| observer.warn(warning))
}
