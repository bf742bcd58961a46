//! Collects the limits by prefix, user and address from all members, for `quorate ctl limit` and
//! the web UI.
//!
//! Each member has its own rules, so all members are queried. No call needs a quorum.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use quorate_client::{Method, methods};
use quorate_proto::etcdserverpb::ResponseHeader;
use quorate_proto::quoratepb as pb;
use serde::Serialize;

use crate::Id;
use crate::access::Access;
use crate::error::{Code, Error};
use crate::roster::Roster;

/// One member's response.
pub struct Answer<R> {
    pub member: String,
    pub reply: Result<R, Miss>,
}

/// Why a call about limits failed on a member.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Miss {
    /// The member runs etcd, or a release without limits.
    NoLimits,
    Denied(String),
    Failed(String),
}

impl std::fmt::Display for Miss {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Miss::NoLimits => f.write_str("it is etcd or an older Quorate, and enforces no limits"),
            Miss::Denied(why) => write!(f, "{why}; limits need the role root"),
            Miss::Failed(why) => f.write_str(why),
        }
    }
}

impl From<Error> for Miss {
    fn from(error: Error) -> Self {
        match error.code {
            Code::Unsupported if error.is(quorate_client::ServerError::UnknownService) => {
                Miss::NoLimits
            }
            Code::Denied | Code::Login => Miss::Denied(error.message),
            _ => Miss::Failed(error.message),
        }
    }
}

/// A response whose header identifies the member that sent it.
pub trait FromMember: prost::Message + Default {
    fn header(&self) -> Option<ResponseHeader>;
}

macro_rules! from_member {
    ($($response:ty),*) => {
        $(impl FromMember for $response {
            fn header(&self) -> Option<ResponseHeader> {
                self.header
            }
        })*
    };
}

from_member!(pb::LimitsResponse, pb::ChangeLimitResponse, pb::TopResponse, pb::ListClientsResponse);

/// Lists the members within the timeout of `access`, and then sends `request` to each with the
/// timeout `patience`.
pub(crate) async fn list_and_ask<Q: prost::Message, R: FromMember>(
    mut access: Access,
    method: Method<Q, R>,
    request: &Q,
    patience: Duration,
) -> Result<Vec<Answer<R>>, Error> {
    let roster = Roster::read(&access).await?;
    access.patience = patience;
    Ok(ask_all(&access, &roster, method, request).await)
}

/// Sends `request` to all members concurrently.
async fn ask_all<Q: prost::Message, R: FromMember>(
    access: &Access,
    roster: &Roster,
    method: Method<Q, R>,
    request: &Q,
) -> Vec<Answer<R>> {
    let calls = roster.members.iter().map(|listed| async move {
        let reply = listed.ask(access, |server| server.client.call(method, request), R::header);
        let member = match listed.member.name.as_str() {
            "" => format!("member {}", Id(listed.member.id)),
            name => name.to_owned(),
        };
        Answer { member, reply: reply.await.map(|(reply, _)| reply).map_err(Miss::from) }
    });
    join_all(calls).await
}

/// The rules of all members together.
#[derive(Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Overview {
    pub rules: Vec<RuleRow>,
    /// A sentence for each member that differs, has no limits, or has not answered.
    pub notes: Vec<String>,
}

#[derive(Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct RuleRow {
    pub name: String,
    /// The rule's settings as they were typed, except for its name.
    pub settings: BTreeMap<String, String>,
    /// The time until the rule expires. `None` for a rule from the limits file.
    pub remaining_ms: Option<u64>,
    /// The members that have this rule.
    pub members: Vec<String>,
    pub limits: Vec<LimitRow>,
    /// This counter and the next two are summed over all members.
    pub refused: u64,
    pub delayed: u64,
    pub warned: u64,
}

#[derive(Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct LimitRow {
    pub limit: String,
    pub max: f64,
    /// The names with their highest usage on any member, fullest first.
    pub names: Vec<NameRow>,
    /// Whether some member has not finished counting its keys.
    pub counting: bool,
    /// Whether some member has reached the maximum number of names that it tracks.
    pub names_full: bool,
}

#[derive(Serialize)]
pub struct NameRow {
    /// The name, with unprintable characters escaped.
    pub name: String,
    pub used: f64,
}

impl LimitRow {
    fn add(&mut self, used: &pb::LimitUse) {
        self.counting |= used.counting;
        self.names_full |= used.names_full;
        for pb::limit_use::Name { name, used } in &used.names {
            let name = String::from_utf8_lossy(name).escape_debug().to_string();
            match self.names.iter_mut().find(|row| row.name == name) {
                Some(row) => row.used = row.used.max(*used),
                None => self.names.push(NameRow { name, used: *used }),
            }
        }
        self.names.sort_by(|a, b| b.used.total_cmp(&a.used));
    }
}

impl Overview {
    pub fn of(answers: &[Answer<pb::LimitsResponse>]) -> Self {
        let mut overview = Overview::default();
        let mut by_digest = BTreeMap::<u32, Vec<&str>>::new();
        for Answer { member, reply } in answers {
            match reply {
                Ok(reply) => {
                    by_digest.entry(reply.digest).or_default().push(member);
                    reply.rules.iter().for_each(|status| overview.add(member, status));
                    if !reply.file_error.is_empty() {
                        let error = &reply.file_error;
                        overview.notes.push(format!("{member} keeps its earlier rules: {error}"));
                    }
                }
                Err(miss @ Miss::NoLimits) => overview.notes.push(format!("{member}: {miss}")),
                Err(miss) => overview.notes.push(format!("{member} has not answered: {miss}")),
            }
        }
        overview.notes.extend(difference(&by_digest));
        overview
    }

    fn add(&mut self, member: &str, status: &pb::LimitStatus) {
        let settings = status.rule.iter().flat_map(|rule| &rule.settings);
        let mut settings: BTreeMap<_, _> =
            settings.map(|it| (it.key.clone(), it.value.clone())).collect();
        let name = settings.remove("name").unwrap_or_default();
        let remaining_ms = Some(status.remaining_ms).filter(|ms| *ms > 0);
        let is_same = |row: &RuleRow| {
            row.name == name
                && row.settings == settings
                && row.remaining_ms.is_some() == remaining_ms.is_some()
                && row.limits.iter().map(|it| it.max).eq(status.uses.iter().map(|it| it.max))
        };
        let at = self.rules.iter().position(is_same).unwrap_or_else(|| {
            let empty = |it: &pb::LimitUse| LimitRow {
                limit: it.limit.clone(),
                max: it.max,
                ..Default::default()
            };
            let limits = status.uses.iter().map(empty).collect();
            self.rules.push(RuleRow { name, settings, limits, ..Default::default() });
            self.rules.len() - 1
        });
        let row = &mut self.rules[at];
        row.members.push(member.to_owned());
        row.remaining_ms = row.remaining_ms.max(remaining_ms);
        row.refused += status.refused;
        row.delayed += status.delayed;
        row.warned += status.warned;
        row.limits.iter_mut().zip(&status.uses).for_each(|(limit, used)| limit.add(used));
    }
}

/// Returns a sentence that groups the members by their rules, or `None` if all have the same rules.
pub(super) fn difference<N: AsRef<str>>(by_digest: &BTreeMap<u32, Vec<N>>) -> Option<String> {
    let names = |members: &Vec<N>| Vec::from_iter(members.iter().map(N::as_ref)).join(", ");
    let with_rules = by_digest.iter().filter(|(digest, _)| **digest != 0);
    let mut groups = Vec::from_iter(with_rules.map(|(_, members)| names(members)));
    groups.sort();
    let mut parts = Vec::from_iter(by_digest.get(&0).map(|it| format!("none on {}", names(it))));
    for (at, members) in groups.iter().enumerate() {
        parts.push(format!("{} on {members}", if at == 0 { "some rules" } else { "other rules" }));
    }
    (by_digest.len() > 1)
        .then(|| format!("The members enforce different limits: {}", parts.join("; ")))
}

/// Collects the rules of all members.
pub async fn overview(access: &Access) -> Result<Overview, Error> {
    let roster = Roster::read(access).await?;
    let answers = ask_all(access, &roster, methods::LIST_LIMITS, &pb::ListLimitsRequest {}).await;
    let misses = answers.iter().map(|answer| answer.reply.as_ref().err());
    let Some(misses) = misses.collect::<Option<Vec<_>>>() else {
        return Ok(Overview::of(&answers));
    };
    match misses.iter().min_by_key(|miss| matches!(miss, Miss::Failed(_))) {
        Some(Miss::NoLimits) => Err(Error::new(Code::Unsupported, "only Quorate has limits")),
        Some(Miss::Denied(why)) => Err(Error::of_server(Code::Denied, why)),
        _ => Ok(Overview::of(&answers)),
    }
}
