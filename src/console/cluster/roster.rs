//! The members of the cluster, and how the visitor reaches each of them.

use futures_util::FutureExt;
use futures_util::future::{join_all, select_ok};
use quorate_client::{ClientError, Endpoint, methods};
use quorate_proto::etcdserverpb::{self as pb, ResponseHeader};
use tokio::time::timeout;

use crate::connections::Server;
use crate::error::{Code, Error};
use crate::host::Visitor;

/// The client URLs of a member that are tried.
const URLS_MAX: usize = 4;

pub struct Roster {
    pub cluster: u64,
    /// By name.
    pub members: Vec<Listed>,
}

pub struct Listed {
    pub member: pb::Member,
    /// At least one server that should be this member, or why there is none.
    servers: Result<Vec<Server>, Error>,
}

/// Ends a call that takes longer than an overview waits.
async fn in_time<R>(
    visitor: &Visitor,
    call: impl Future<Output = Result<R, ClientError>>,
) -> Result<R, Error> {
    match timeout(visitor.patience, call).await {
        Ok(done) => Ok(done?),
        Err(_) => {
            Err(Error::new(Code::Unavailable, format!("no answer within {:?}", visitor.patience))
                .hint("Check that the members run, and that they are not overloaded."))
        }
    }
}

impl Roster {
    /// Asks the visitor's own servers. They are preferred to advertised URLs, which a tunnel does not reach.
    pub async fn read(visitor: &Visitor) -> Result<Self, Error> {
        // Not linearizable, so it is answered without a quorum.
        let request = pb::MemberListRequest::default();
        let calls =
            visitor.servers.iter().map(|server| server.client.call(methods::MEMBER_LIST, &request));
        let answers = join_all(calls.map(|call| in_time(visitor, call))).await;
        let header = |list: &pb::MemberListResponse| list.header.unwrap_or_default();
        let lists = answers.iter().filter_map(|answer| answer.as_ref().ok());
        let Some(newest) = lists.max_by_key(|list| header(list).raft_term) else {
            // A refusal tells more than a member that is down.
            let errors = answers.into_iter().filter_map(Result::err);
            let error = errors.min_by_key(|error| error.code == Code::Unavailable);
            return Err(error.expect("a visitor has a server"));
        };
        let asked = || visitor.servers.iter().zip(&answers);
        let listed = |member: &pb::Member| {
            let is_it = |list| header(list).member_id == member.id;
            let servers = match asked().find(|(_, answer)| answer.as_ref().is_ok_and(is_it)) {
                Some((server, _)) => Ok(vec![server.clone()]),
                None => advertised(visitor, member).and_then(|servers| {
                    // A server that is down is not waited for twice.
                    let failure = |server: &Server| {
                        let same =
                            |own: &Server| own.client.endpoints().eq(server.client.endpoints());
                        let error = asked().find(|(own, _)| same(own))?.1.as_ref().err()?;
                        (error.code == Code::Unavailable && !member.is_learner)
                            .then(|| error.clone())
                    };
                    match &servers[..] {
                        [only] => failure(only).map_or(Ok(()), Err),
                        _ => Ok(()),
                    }?;
                    Ok(servers)
                }),
            };
            Listed { member: member.clone(), servers }
        };
        let mut members: Vec<_> = newest.members.iter().map(listed).collect();
        members.sort_by_cached_key(|listed| (listed.member.name.clone(), listed.member.id));
        Ok(Roster { cluster: header(newest).cluster_id, members })
    }
}

fn advertised(visitor: &Visitor, member: &pb::Member) -> Result<Vec<Server>, Error> {
    let unknown = |why: &str| Error::new(Code::Unsupported, why);
    if member.name.is_empty() {
        return Err(Error::new(Code::Unavailable, "it was added, but has never started"));
    }
    let peers = visitor.peers.as_ref().map_err(|why| unknown(why))?;
    // The file of a socket would be one of this machine.
    let is_fit = |url: &&String| {
        url.starts_with("https://") || url.starts_with("http://") && !peers.needs_tls
    };
    let endpoints = member.client_ur_ls.iter().filter(is_fit);
    let endpoints = endpoints.filter_map(|url| url.parse::<Endpoint>().ok()).take(URLS_MAX);
    let servers: Vec<_> =
        endpoints.map(|at| peers.connections.server(visitor.token.as_ref(), &at)).collect();
    match (servers.is_empty(), peers.needs_tls) {
        (false, _) => Ok(servers),
        (true, true) => {
            Err(unknown("it advertises no https URL, and credentials are not sent in clear"))
        }
        (true, false) => Err(unknown("it advertises no client URL on the network")),
    }
}

impl Listed {
    /// Makes a call at all the member's URLs, and takes the first answer that comes from this member.
    pub async fn ask<'a, R: Send, F>(
        &'a self,
        visitor: &Visitor,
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
            Box::pin(in_time(visitor, call(server)).map(checked))
        });
        let calls: Vec<_> = calls.collect();
        Ok(select_ok(calls).await?.0)
    }
}
