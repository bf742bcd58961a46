//! `member` and `cluster-health`.

use std::time::Duration;

use http::Method;
use quorate_client::v2::{Error, Request};
use quorate_flags::shell;
use serde::Serialize;
use serde_json::Value;
use tokio::time::sleep;

use super::exit::{BAD_ARGS, CommandExit, SERVER_ERROR, UNHEALTHY};
use super::flags::ParsedArgs;
use super::session::{Member, Session};
use crate::output::{line, listed, quoted_for_shell, tell};

const HEALTH_PAUSE: Duration = Duration::from_secs(10);

#[derive(Serialize)]
struct Urls<'a> {
    #[serde(rename = "peerURLs")]
    peer_urls: Vec<&'a str>,
}

/// Returns a failure that prints `text` without the `Error:` prefix.
fn refused(text: impl std::fmt::Display) -> CommandExit {
    CommandExit::with(BAD_ARGS, text)
}

pub async fn list(session: &Session) -> Result<(), CommandExit> {
    let members = session.manage(session.list()).await?;
    let request = Request::new(Method::GET, "/v2/members/leader");
    let leader: Member = session.manage(session.client.call(&request)).await.map_err(|ended| {
        refused(format_args!("Failed to get leader:  {}", ended.message.trim_end()))
    })?;
    for Member { id, name, peer_urls, client_urls } in &members {
        let peers = listed(&peer_urls.join(","));
        match &*listed(name) {
            "" => line(format_args!("{id}[unstarted]: peerURLs={peers}"))?,
            name => line(format_args!(
                "{id}: name={name} peerURLs={peers} clientURLs={} isLeader={}",
                listed(&client_urls.join(",")),
                *id == leader.id
            ))?,
        }
    }
    Ok(())
}

pub async fn add(session: &Session, name: &str, url: &str) -> Result<(), CommandExit> {
    let request = Request::new(Method::POST, "/v2/members").json(&Urls { peer_urls: vec![url] });
    // Afterwards, the cluster may lack its quorum until the new member runs with these settings.
    let mut members = session.manage(session.list()).await?;
    let added: Member = session.manage(session.client.call(&request)).await?;
    line(format_args!("Added member named {} with ID {} to cluster", shell::word(name), added.id))?;
    members.push(Member { name: name.to_owned(), ..added });
    members.sort_by_key(|member| u64::from_str_radix(&member.id, 16).ok());
    let entries = members
        .iter()
        .flat_map(|member| member.peer_urls.iter().map(|url| format!("{}={url}", member.name)));
    let cluster = entries.collect::<Vec<_>>().join(",");
    let [name, cluster] = [name, &cluster].map(|text| quoted_for_shell(text.as_bytes()));
    line(format_args!(
        "\nETCD_NAME={name}\nETCD_INITIAL_CLUSTER={cluster}\nETCD_INITIAL_CLUSTER_STATE=\"existing\""
    ))?;
    Ok(())
}

pub async fn remove(session: &Session, id: &str) -> Result<(), CommandExit> {
    let members = session.manage(session.list()).await.map_err(|ended| {
        refused(format_args!(
            "Error while verifying ID against known members: {}",
            ended.message.trim_end()
        ))
    })?;
    for named in members.iter().filter(|member| member.name == id) {
        tell(format_args!(
            "Found a member named {id}; if this is correct, please use its ID, eg:\n\tetcdctl member remove {}",
            shell::word(&named.id)
        ));
    }
    if !members.iter().any(|member| member.id == id) {
        return Err(refused(format_args!(
            "Couldn't find a member in the cluster with an ID of {id}."
        )));
    }
    let request = Request::new(Method::DELETE, &format!("/v2/members/{id}"));
    let removing = async {
        let reply = session.client.send(&request).await?;
        // 410 Gone means that the member has already been removed.
        if reply.status.as_u16() == 410 { Ok(()) } else { reply.accepted().map(|_| ()) }
    };
    session.manage(removing).await.map_err(|ended| {
        refused(format_args!(
            "Received an error trying to remove member {id}: {}",
            ended.message.trim_end()
        ))
    })?;
    line(format_args!("Removed member {id} from cluster"))?;
    Ok(())
}

pub async fn update(session: &Session, id: &str, urls: &str) -> Result<(), CommandExit> {
    let body = Urls { peer_urls: quorate_flags::value::list(urls).collect() };
    let request = Request::new(Method::PUT, &format!("/v2/members/{id}")).json(&body);
    let updating = async { session.client.send(&request).await?.accepted() };
    session.manage(updating).await?;
    line(format_args!("Updated member with ID {id} in cluster"))?;
    Ok(())
}

/// Checks the health of each member. With `--forever`, repeats the check every 10 s.
pub async fn health(session: &Session, args: &ParsedArgs) -> Result<(), CommandExit> {
    let members = match session.list().await {
        Ok(members) => members,
        Err(error) => {
            line("cluster may be unhealthy: failed to list members")?;
            return Err(CommandExit::call(SERVER_ERROR, &error));
        }
    };
    loop {
        let mut healthy = 0;
        for member in &members {
            healthy += usize::from(is_healthy(session, member).await?);
        }
        line(match healthy {
            healthy if healthy == members.len() => "cluster is healthy",
            0 => "cluster is unavailable",
            _ => "cluster is degraded",
        })?;
        if !args.is("forever") {
            return match healthy == members.len() {
                true => Ok(()),
                false => Err(CommandExit { code: UNHEALTHY, message: String::new() }),
            };
        }
        line("\nnext check after 10 second...\n")?;
        sleep(HEALTH_PAUSE).await;
    }
}

/// Prints the member's health, as reported by the first of its client URLs that responds.
async fn is_healthy(session: &Session, member: &Member) -> Result<bool, CommandExit> {
    let Member { id, client_urls, .. } = member;
    if client_urls.is_empty() {
        line(format_args!("member {id} is unreachable: no available published client urls"))?;
        return Ok(false);
    }
    for url in client_urls {
        match ask(session, url).await {
            Ok(true) => {
                line(format_args!("member {id} is healthy: got healthy result from {url}"))?;
                return Ok(true);
            }
            Ok(false) => {
                line(format_args!("member {id} is unhealthy: got unhealthy result from {url}"))?;
                return Ok(false);
            }
            Err(error) => {
                line(format_args!("failed to check the health of member {id} on {url}: {error}"))?
            }
        }
    }
    line(format_args!(
        "member {id} is unreachable: [{}] are all unreachable",
        client_urls.join(" ")
    ))?;
    Ok(false)
}

async fn ask(session: &Session, url: &str) -> Result<bool, String> {
    let endpoint =
        super::session::endpoint(url).map_err(|ended| ended.message.trim_end().to_owned())?;
    let client = session.client.with_endpoints(vec![endpoint]);
    let reply = match client.send(&Request::new(Method::GET, "/health")).await {
        Ok(reply) => reply,
        // An unhealthy member responds with 503.
        Err(Error::Unavailable(failures)) if failures.iter().all(|it| !it.is_of_connection()) => {
            return Ok(false);
        }
        Err(error) => return Err(error.to_string().trim_end().to_owned()),
    };
    let health: Value = serde_json::from_slice(&reply.body).map_err(|error| error.to_string())?;
    // Old servers return a boolean instead of a string.
    Ok(health["health"] == "true" || health["health"] == true)
}
