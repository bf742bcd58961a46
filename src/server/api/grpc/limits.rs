//! `quoratepb.Limits`: lists, dry-runs, adds and removes the limit rules of this member.

use std::sync::Arc;
use std::time::Duration;

use quorate_core::auth::access::RequiredPermission;
use quorate_core::limits::{DURATION_MAX, RULES_MAX, Rule};
use quorate_proto::quoratepb as pb;
use quorate_telemetry::metrics::Method;
use tokio::time::{Instant, sleep};
use tonic::{Request, Response, Status};

use super::call::{RequestContext, unary};
use crate::access::Access;
use crate::actors::limits::{AddRule, BeginTrial, Change, RemoveRule};
use crate::member::Member;
use crate::state::limiter::{ActiveRule, LimitUse, Origin, Outcome};
use crate::status;

const OBSERVE_MAX: Duration = Duration::from_secs(60);
/// How long a dry run waits for its key scans after it has finished observing requests. After this
/// timeout, it returns the partial counts as lower bounds.
const COUNT_TIMEOUT: Duration = Duration::from_secs(60);
const COUNT_POLL: Duration = Duration::from_millis(50);

#[derive(Clone)]
pub struct Limits(pub Arc<Access>);

pub(super) fn parse(member: &Member, rule: &pb::LimitRule) -> Result<Rule, Status> {
    let settings = Vec::from_iter(rule.settings.iter().map(|it| (&it.key, &it.value)));
    Rule::parse(&settings, member.limits().quota.live)
        .map_err(|error| Status::invalid_argument(format!("invalid rule: {error}")))
}

fn use_of(used: LimitUse) -> pb::LimitUse {
    let name = |(name, used): (Vec<u8>, f64)| pb::limit_use::Name { name: name.into(), used };
    pb::LimitUse {
        limit: used.measure.key().to_owned(),
        max: used.max,
        names: used.fullest.into_iter().map(name).collect(),
        counting: used.is_counting,
        names_full: used.has_all_names,
    }
}

fn report<'r>(
    member: &Member,
    rules: impl Iterator<Item = &'r Arc<ActiveRule>>,
) -> pb::LimitsResponse {
    let (limiter, now) = (member.limiter(), member.moment().0 / 1_000_000);
    let policy = limiter.policy();
    let setting = |(key, value): &(&str, String)| pb::limit_rule::Setting {
        key: (*key).to_owned(),
        value: value.clone(),
    };
    let status = |active: &Arc<ActiveRule>| pb::LimitStatus {
        rule: Some(pb::LimitRule {
            settings: active.rule.settings().iter().map(setting).collect(),
        }),
        remaining_ms: match active.origin {
            Origin::Temporary { expires } => (expires - now).max(1) as u64,
            Origin::File | Origin::Trial => 0,
        },
        uses: limiter.uses(&policy, active, member.uptime()).into_iter().map(use_of).collect(),
        refused: active.count_of(Outcome::Refused),
        delayed: active.count_of(Outcome::Delayed),
        warned: active.count_of(Outcome::Warned),
    };
    pb::LimitsResponse {
        header: member.current_header(),
        rules: rules.map(status).collect(),
        digest: policy.digest(),
        file_error: policy.file_error.clone().unwrap_or_default(),
    }
}

async fn list(member: &Member) -> Result<pb::LimitsResponse, Status> {
    let policy = Arc::clone(&member.limiter().policy());
    if policy.judges_storage() {
        member.await_ledger(&policy).await;
    }
    Ok(report(member, member.limiter().policy().in_force()))
}

async fn try_out(
    member: &Member,
    request: pb::TryLimitsRequest,
) -> Result<pb::LimitsResponse, Status> {
    let observe = Duration::from_millis(request.observe_ms);
    if request.rules.len() > RULES_MAX || observe > OBSERVE_MAX {
        let text = format!("a trial takes at most {RULES_MAX} rules and {OBSERVE_MAX:?}");
        return Err(Status::invalid_argument(text));
    }
    let rules = request.rules.iter().map(|rule| parse(member, rule)).collect::<Result<_, _>>()?;
    let trial =
        member.rule_keeper()?.send(BeginTrial(rules)).await.map_err(|_| status::stopped())?;
    let trial = trial.ok_or_else(|| {
        Status::failed_precondition("another file is being tried on this member; try again later")
    })?;
    let observed = async {
        sleep(observe).await;
        let deadline = Instant::now() + COUNT_TIMEOUT;
        loop {
            let found = report(member, trial.rules.iter());
            let is_counting = found.rules.iter().flat_map(|it| &it.uses).any(|it| it.counting);
            if !is_counting || Instant::now() >= deadline {
                return found;
            }
            sleep(COUNT_POLL).await;
        }
    };
    tokio::select! {
        biased;
        () = member.stopped() => Err(status::stopped()),
        found = observed => Ok(found),
    }
}

async fn add(
    member: &Member,
    request: pb::AddLimitRequest,
) -> Result<pb::ChangeLimitResponse, Status> {
    let rule = parse(member, &request.rule.unwrap_or_default())?;
    let duration = Duration::from_millis(request.duration_ms);
    if duration.is_zero() || duration > DURATION_MAX {
        return Err(Status::invalid_argument("a temporary rule lasts from 1 ms to 30 days"));
    }
    changed(member, member.rule_keeper()?.send(AddRule { rule, duration }).await.ok())
}

fn changed(
    member: &Member,
    answer: Option<Result<Change, String>>,
) -> Result<pb::ChangeLimitResponse, Status> {
    let change = answer.ok_or_else(status::stopped)?.map_err(Status::failed_precondition)?;
    Ok(pb::ChangeLimitResponse {
        header: member.current_header(),
        existed: change.existed,
        save_error: change.save_error.unwrap_or_default(),
    })
}

#[async_trait::async_trait]
impl pb::limits_server::Limits for Limits {
    async fn list_limits(
        &self,
        request: Request<pb::ListLimitsRequest>,
    ) -> Result<Response<pb::LimitsResponse>, Status> {
        unary(&self.0, Method::ListLimits, |_| true, request, |_, _| list(&self.0.member)).await
    }

    async fn try_limits(
        &self,
        request: Request<pb::TryLimitsRequest>,
    ) -> Result<Response<pb::LimitsResponse>, Status> {
        let credentials = RequestContext::of(&request).credentials().to_owned();
        let run = |request, _| async move {
            let proof = self.0.proof(credentials.borrowed());
            let found = try_out(&self.0.member, request).await?;
            self.0.check_proof(&proof, &RequiredPermission::Root).map(|()| found)
        };
        unary(&self.0, Method::TryLimits, |_| true, request, run).await
    }

    async fn add_limit(
        &self,
        request: Request<pb::AddLimitRequest>,
    ) -> Result<Response<pb::ChangeLimitResponse>, Status> {
        let run = |request, _| add(&self.0.member, request);
        unary(&self.0, Method::AddLimit, |_| true, request, run).await
    }

    async fn remove_limit(
        &self,
        request: Request<pb::RemoveLimitRequest>,
    ) -> Result<Response<pb::ChangeLimitResponse>, Status> {
        let member = &self.0.member;
        let run = |request: pb::RemoveLimitRequest, _| async move {
            changed(member, member.rule_keeper()?.send(RemoveRule(request.name)).await.ok())
        };
        unary(&self.0, Method::RemoveLimit, |_| true, request, run).await
    }
}
