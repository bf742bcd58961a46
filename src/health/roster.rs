//! The members of the cluster, and how the user reaches each of them.

use std::time::{Duration, Instant};

use futures_util::FutureExt;
use futures_util::future::{join_all, select_ok};
use http::HeaderValue;
use quorate_client::{ClientError, Endpoint, methods};
use quorate_proto::etcdserverpb::{self as pb, ResponseHeader};
use tokio::time::timeout;

use crate::Id;
use crate::access::Access;
use crate::connections::Server;
use crate::error::{Code, Error};
use crate::{GivenEndpoint, Silence, View};

/// The maximum number of a member's client URLs that are tried.
const URLS_MAX: usize = 4;

pub struct Roster {
    pub cluster: u64,
    /// Sorted by name.
    pub members: Vec<Listed>,
    pub(super) endpoints: Vec<GivenEndpoint>,
}

pub struct Listed {
    pub member: pb::Member,
    /// The servers at which this member is expected (at least one), or why there are none.
    pub(super) servers: Result<Vec<Server>, Error>,
    /// The member's advertised URLs, if `servers` is a user-supplied endpoint, which may be a load
    /// balancer.
    pub(super) fallback: Vec<Server>,
    /// How long it took to list the members, if it is at one of the user's endpoints.
    pub(super) took: Duration,
}

/// Runs a call with the user's timeout.
pub(super) async fn in_time<R>(
    access: &Access,
    call: impl Future<Output = Result<R, ClientError>>,
) -> Result<R, Error> {
    match timeout(access.patience, call).await {
        Ok(done) => Ok(done?),
        Err(_) => {
            Err(Error::new(Code::Unavailable, format!("no answer within {:?}", access.patience))
                .hint("Check that the members run, and that they are not overloaded."))
        }
    }
}

pub(super) fn view_of(header: ResponseHeader, members: Option<&[pb::Member]>) -> View {
    let members = members.map(|all| all.iter().map(|it| (Id(it.id), it.is_learner)).collect());
    View { cluster: Id(header.cluster_id), members }
}

/// A server's identity and member list.
struct Answer {
    header: ResponseHeader,
    /// The member list, or the error with which a learner refused to return it.
    members: Result<Vec<pb::Member>, Error>,
    took: Duration,
}

impl Answer {
    fn own_name(&self) -> Option<String> {
        let own = self.members.as_ref().ok()?.iter().find(|it| it.id == self.header.member_id);
        own.map(|member| member.name.clone())
    }

    fn view(&self) -> View {
        view_of(self.header, self.members.as_deref().ok())
    }
}

async fn identify(access: &Access, server: &Server) -> Result<Answer, Error> {
    // The request is not linearizable, so it works without a quorum.
    let request = pb::MemberListRequest::default();
    let asked = Instant::now();
    match in_time(access, server.client.call(methods::MEMBER_LIST, &request)).await {
        // The gRPC proxies of etcd and Quorate list themselves, without IDs.
        Ok(list) if !list.members.is_empty() && list.members.iter().all(|it| it.id == 0) => {
            Err(Error::proxy(endpoint_of(server)))
        }
        Ok(list) => {
            let header = list.header.unwrap_or_default();
            Ok(Answer { header, members: Ok(list.members), took: asked.elapsed() })
        }
        Err(error) if error.is_from_learner() => {
            let call = server.client.call(methods::STATUS, &pb::StatusRequest {});
            let header = in_time(access, call).await?.header.unwrap_or_default();
            Ok(Answer { header, members: Err(error), took: asked.elapsed() })
        }
        Err(error) => Err(error),
    }
}

fn endpoint_of(server: &Server) -> &Endpoint {
    server.client.endpoints().next().expect("a server has an endpoint")
}

/// The user's own servers, each with its response.
struct Asked<'a> {
    access: &'a Access,
    answers: Vec<(&'a Server, Result<Answer, Error>)>,
}

impl Asked<'_> {
    /// Picks the member list that most endpoints report. A tie goes to the longest, because a
    /// member that bootstrapped a new cluster by mistake lists only itself.
    fn reference(&self) -> Result<(&Server, &Answer, &[pb::Member]), Error> {
        let answers = || self.answers.iter().filter_map(|(at, it)| Some((*at, it.as_ref().ok()?)));
        let lists = answers().filter_map(|(at, it)| Some((at, it, it.members.as_deref().ok()?)));
        let best = lists.max_by_key(|(_, answer, list)| {
            let votes = answers().filter(|(_, other)| other.view() == answer.view()).count();
            (votes, list.len(), answer.header.raft_term)
        });
        best.ok_or_else(|| {
            let errors = self.answers.iter().filter_map(|(_, answer)| match answer {
                Ok(answer) => answer.members.as_ref().err(),
                Err(error) => Some(error),
            });
            // A rejection is more informative than an unreachable member.
            let error =
                errors.min_by_key(|it| (it.code == Code::Unavailable, !it.is_from_learner()));
            error.expect("an access has a server").clone()
        })
    }

    fn listed(&self, member: &pb::Member, token: Option<&HeaderValue>) -> Listed {
        let is_it = |answer: &Answer| answer.header.member_id == member.id;
        let own = self.answers.iter().find(|(_, answer)| answer.as_ref().is_ok_and(is_it));
        let advertised = advertised(self.access, member, token);
        let (servers, fallback) = match (own, advertised) {
            (Some((own, _)), advertised) => {
                (Ok(vec![(*own).clone()]), advertised.unwrap_or_default())
            }
            (None, Ok(servers)) => match self.failure_at(&servers).filter(|_| !member.is_learner) {
                Some(error) => (Err(error), Vec::new()),
                None => (Ok(servers), Vec::new()),
            },
            (None, Err(error)) => (Err(error), Vec::new()),
        };
        let took = own.and_then(|(_, answer)| Some(answer.as_ref().ok()?.took)).unwrap_or_default();
        Listed { member: member.clone(), servers, fallback, took }
    }

    /// Returns the earlier error if the only server in `servers` was unreachable, to avoid waiting
    /// for it twice.
    fn failure_at(&self, servers: &[Server]) -> Option<Error> {
        let [only] = servers else { return None };
        let same = self.answers.iter().find(|(own, _)| endpoint_of(own) == endpoint_of(only));
        same?.1.as_ref().err().filter(|error| error.code == Code::Unavailable).cloned()
    }

    fn endpoints(&self, members: &[pb::Member]) -> Vec<GivenEndpoint> {
        let given = |(server, answer): &(&Server, Result<Answer, Error>)| {
            let origin = endpoint_of(server).origin();
            let is_here = |url: &String| {
                url.parse::<Endpoint>()
                    .is_ok_and(|at| at.origin().authority() == origin.authority())
            };
            let advertiser = members.iter().find(|member| member.client_ur_ls.iter().any(is_here));
            let name = answer.as_ref().ok().and_then(Answer::own_name);
            let (member, answer) = match answer {
                Ok(answer) => (Some(answer.header.member_id), Ok(answer.view())),
                Err(error) if error.is_from_learner() => {
                    (advertiser.map(|it| it.id), Err(Silence::Learner))
                }
                Err(error) => {
                    (advertiser.map(|it| it.id), Err(Silence::Failure(error.message.clone())))
                }
            };
            GivenEndpoint {
                address: endpoint_of(server).to_string(),
                member: member.map(Id),
                answer,
                name,
                sameness: None,
            }
        };
        self.answers.iter().map(given).collect()
    }
}

impl Roster {
    /// Reads the member list from the user's own servers. Later calls prefer these servers to
    /// the advertised URLs, which are unreachable through a tunnel.
    pub async fn read(access: &Access) -> Result<Self, Error> {
        let answers = join_all(access.servers.iter().map(|it| identify(access, it))).await;
        let asked = Asked { access, answers: access.servers.iter().zip(answers).collect() };
        let (voter, reference, list) = asked.reference()?;
        let mut learner_token = access.token.clone();
        if let (None, Ok(peers)) = (&learner_token, &access.peers)
            && list.iter().any(|member| member.is_learner && !member.name.is_empty())
        {
            learner_token = peers.connections.token_for_learners(endpoint_of(voter)).await;
        }
        let listed = |member: &pb::Member| {
            let token = if member.is_learner { &learner_token } else { &access.token };
            asked.listed(member, token.as_ref())
        };
        let mut members = Vec::from_iter(list.iter().map(listed));
        members.sort_by_cached_key(|listed| (listed.member.name.clone(), listed.member.id));
        Ok(Roster {
            cluster: reference.header.cluster_id,
            members,
            endpoints: asked.endpoints(list),
        })
    }
}

fn advertised(
    access: &Access,
    member: &pb::Member,
    token: Option<&HeaderValue>,
) -> Result<Vec<Server>, Error> {
    let unknown = |why: &str| Error::new(Code::Unsupported, why);
    if member.name.is_empty() {
        return Err(Error::new(Code::Unavailable, "it was added, but has never started"));
    }
    let peers = access.peers.as_ref().map_err(|why| unknown(why))?;
    // Unix sockets are skipped, because their path would refer to this machine.
    let is_fit = |url: &&String| {
        url.starts_with("https://") || url.starts_with("http://") && !peers.needs_tls
    };
    let endpoints = member.client_ur_ls.iter().filter(is_fit);
    let endpoints = endpoints.filter_map(|url| url.parse::<Endpoint>().ok()).take(URLS_MAX);
    let servers: Vec<_> = endpoints.map(|at| peers.connections.server(token, &at)).collect();
    match (servers.is_empty(), peers.needs_tls) {
        (false, _) => Ok(servers),
        (true, true) => {
            Err(unknown("it advertises no https URL, and credentials are not sent in clear"))
        }
        (true, false) => Err(unknown("it advertises no client URL on the network")),
    }
}

impl Listed {
    /// Makes a call at all of the member's URLs concurrently, and returns the first response that
    /// comes from this member.
    pub async fn ask<'a, R: Send, F>(
        &'a self,
        access: &Access,
        call: impl Fn(&'a Server) -> F,
        header: fn(&R) -> Option<ResponseHeader>,
    ) -> Result<(R, &'a Server), Error>
    where
        F: Future<Output = Result<R, ClientError>> + Send,
    {
        let servers = self.servers.as_ref().map_err(Error::clone)?;
        let calls = servers.iter().map(|server| {
            let checked = move |reply: Result<R, Error>| match reply? {
                reply if header(&reply).is_some_and(|it| it.member_id == self.member.id) => {
                    Ok((reply, server))
                }
                _ => Err(Error::new(Code::Unsupported, "another server answers at its address")),
            };
            Box::pin(in_time(access, call(server)).map(checked))
        });
        let calls: Vec<_> = calls.collect();
        Ok(select_ok(calls).await?.0)
    }
}
