//! `ok-to-stop`, `member roll` and `member replace`. They use only etcd's RPCs and metrics, and
//! share one health check: [`quorate_health::verdict::Window`].
//!
//! They also share one lock: [`quorate_health::lock`].

mod limits;
mod lock;
mod observer;
pub mod ok_to_stop;
pub mod replace;
pub mod roll;

use quorate_client::{Endpoint, ServerError, methods};
use quorate_health::verdict::{Claim, Proof, Verdict};
use quorate_health::{Cluster, Id, Member};
use quorate_proto::etcdserverpb as pb;

use self::observer::Observer;
use crate::failure::{Exit, Failure};
use crate::program::print_lines;

/// The variable in which a roll tells its command whose turn it is.
const MEMBER_ID: &str = "QUORATE_MEMBER_ID";

fn refusal(message: impl Into<String>) -> Failure {
    Failure::new(Exit::Error, message)
}

/// Prints a progress line. Control characters are removed, because the line may contain member
/// names.
fn say(text: String) -> Result<(), Failure> {
    print_lines(&[text])
}

/// Finds the member whose name or ID is `word`.
///
/// # Errors
/// If several members have that name.
fn lookup<'a>(
    members: impl Iterator<Item = &'a Member>,
    word: &str,
) -> Result<Option<&'a Member>, Failure> {
    let word = word.trim();
    let (named, others): (Vec<_>, Vec<_>) =
        members.partition(|member| !word.is_empty() && member.name == word);
    match named[..] {
        [] => Ok(others.into_iter().find(|member| Some(member.id) == Id::parse(word))),
        [member] => Ok(Some(member)),
        _ => Err(Failure::arguments(format!("several members are named {word:?}"))
            .hint("name the member by its ID, which `member list` shows")),
    }
}

fn unknown_member(cluster: &Cluster, word: &str) -> Failure {
    let known = cluster.members.iter().map(|member| format!("{:?} ({})", member.name, member.id));
    let mut hint = format!("its members are {}", Vec::from_iter(known).join(", "));
    let is_split =
        |proof: &Proof| (proof.claim, proof.verdict) == (Claim::Identity, Verdict::Refuted);
    if cluster.health.proofs.iter().any(is_split) {
        hint += ". The endpoints are not one cluster: see `doctor`";
    }
    Failure::arguments(format!("the cluster has no member {word:?}")).hint(hint)
}

fn find<'a>(cluster: &'a Cluster, word: &str) -> Result<&'a Member, Failure> {
    lookup(cluster.members.iter(), word)?.ok_or_else(|| unknown_member(cluster, word))
}

/// Returns the endpoints at which voters responded to the survey, excluding the member `without`.
fn voter_endpoints(cluster: &Cluster, without: Option<Id>) -> Result<Vec<Endpoint>, Failure> {
    let voters = cluster.voters().filter(|voter| Some(voter.id) != without);
    let endpoints = Vec::from_iter(voters.filter_map(|voter| voter.endpoint.clone()));
    if endpoints.is_empty() { Err(refusal("no voter answers")) } else { Ok(endpoints) }
}

/// Fails early if the user lacks the root role, rather than after some members have been changed.
async fn check_root(observer: &Observer, cluster: &Cluster) -> Result<(), Failure> {
    let client = observer.target.client_of(&voter_endpoints(cluster, None)?);
    // Only root may list users. Other errors are ignored here, because the surveys report them.
    match client.call(methods::USER_LIST, &pb::AuthUserListRequest {}).await {
        Err(failed) if failed.error.is(ServerError::PermissionDenied) => {
            Err(refusal("this command needs a user with the role root")
                .hint("give --user or --cert of such a user"))
        }
        _ => Ok(()),
    }
}

/// Transfers the leadership from `leader` to `successor`. Both have responded to the last survey.
async fn move_leader(
    observer: &mut Observer,
    leader: &Member,
    successor: &Member,
) -> Result<(), Failure> {
    say(format!("Moving the leadership from {} to {}.", leader.called(), successor.called()))?;
    let endpoint = leader.endpoint.clone().ok_or_else(|| refusal("the leader does not answer"))?;
    let request = pb::MoveLeaderRequest { target_id: successor.id.0 };
    observer.start_over();
    observer.target.client_of(&[endpoint]).call(methods::MOVE_LEADER, &request).await?;
    Ok(())
}

/// Whether `member` prevents the cluster version from being raised.
fn keeps_version(cluster: &Cluster, member: &Member) -> bool {
    let runs_it =
        |version| member.api_version().is_some_and(|it| it.starts_with(&format!("{version}.")));
    member.holds_version() || !member.runs_quorate() && cluster.version().is_some_and(runs_it)
}

/// Returns the cluster version if Quorate members could raise it.
fn older_version(cluster: &Cluster) -> Option<&str> {
    cluster.version().filter(|version| !crate::ETCD_VERSION.starts_with(&format!("{version}.")))
}
