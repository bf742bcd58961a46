//! `endpoint`: queries each server individually.

use std::time::Instant;

use clap::{Args, Subcommand};
use quorate_client::{ServerError, methods};
use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::alarm_request::AlarmAction;
use tokio::task::JoinSet;

use crate::cluster::alarm_name;
use crate::failure::{Exit, Failure};
use crate::globals::{Access, Globals, Server};
use crate::output::{Object, Page, Reply, Table, Unsupported, list, quoted, string, tell};
use crate::session::Wait;
use crate::values::{GoDuration, size};

#[derive(Args, Debug)]
pub struct EndpointArgs {
    #[command(subcommand)]
    command: EndpointCommand,
    /// Query all cluster members, not only --endpoints
    #[arg(long, global = true)]
    pub cluster: bool,
}

#[derive(Subcommand, Debug)]
enum EndpointCommand {
    /// Print a hash over all keys up to a revision
    #[command(override_usage = "hashkv [flags]")]
    Hashkv(HashArgs),
    /// Check the health of each endpoint
    #[command(override_usage = "health [flags]")]
    Health,
    /// Print each endpoint's version, database size and raft status
    ///
    /// The columns are: endpoint, id, version, storage version, size, size in use, percentage not
    /// in use, quota, is leader, is learner, raft term, raft index, raft applied index, errors,
    /// target version of a downgrade, whether a downgrade is enabled.
    #[command(override_usage = "status [flags]")]
    Status,
}

#[derive(Args, Debug)]
struct HashArgs {
    /// Revision to hash up to; 0 for the latest
    #[arg(long, value_name = "int", default_value_t = 0)]
    rev: i64,
}

/// Returns the servers to query: all members if `all` is set, otherwise those in `--endpoints`.
///
/// # Errors
/// If no server lists the members.
pub async fn servers(
    globals: &Globals,
    access: &Access,
    all: bool,
) -> Result<Vec<Server>, Failure> {
    let named = globals.endpoints()?;
    if !all {
        return Ok(named);
    }
    let session = access.session(&named, Wait::Answer(globals.command_timeout))?;
    let request = pb::MemberListRequest { linearizable: true };
    let members = session.call(methods::MEMBER_LIST, &request).await.map_err(|failure| {
        failure.reworded(|why| {
            format!("failed to fetch endpoints from etcd cluster member list: {why}")
        })
    })?;
    members
        .members
        .iter()
        .flat_map(|member| &member.client_ur_ls)
        .map(|url| Server::new(url))
        .collect()
}

pub async fn run(args: EndpointArgs, globals: &Globals) -> Result<(), Failure> {
    let printer = globals.printer()?;
    let access = globals.access()?;
    let servers = servers(globals, &access, args.cluster).await?;
    let wait = Wait::Answer(globals.command_timeout);
    match args.command {
        EndpointCommand::Health => {
            let health = health(&access, servers, wait).await;
            printer.show(&Answers(&health))?;
            match health.iter().all(|health| health.error.is_empty()) {
                true => Ok(()),
                false => Err(Failure::new(Exit::Error, "unhealthy cluster")),
            }
        }
        EndpointCommand::Status => {
            let mut answers = Vec::new();
            let mut failed = false;
            for server in servers {
                let session = access.status_session(&server, wait)?;
                match session.call(methods::STATUS, &pb::StatusRequest {}).await {
                    Ok(status) => answers.push(Status { endpoint: server.text, status }),
                    Err(failure) => failed = missed("status", &server, failure)?.is_some(),
                }
            }
            printer.show(&Answers(&answers))?;
            if failed { Err(Failure::silent(Exit::Error as u8)) } else { Ok(()) }
        }
        EndpointCommand::Hashkv(args) => {
            let mut answers = Vec::new();
            let mut failed = None;
            for server in servers {
                let session = access.session(std::slice::from_ref(&server), wait)?;
                let request = pb::HashKvRequest { revision: args.rev };
                match session.call(methods::HASH_KV, &request).await {
                    Ok(hash) => answers.push(Hash { endpoint: server.text, hash }),
                    Err(failure) => failed = missed("hash", &server, failure)?,
                }
            }
            printer.show(&Answers(&answers))?;
            failed.map_or(Ok(()), Err)
        }
    }
}

/// Reports on standard error that a request to `server` failed. Returns `Ok` if the other servers
/// should still be queried, and `Err` after a refused login.
pub fn missed(what: &str, server: &Server, failure: Failure) -> Result<Option<Failure>, Failure> {
    if failure.code == Exit::Connection as u8 {
        return Err(failure);
    }
    let endpoint = &server.text;
    tell(format_args!("Failed to get the {what} of endpoint {endpoint} ({failure})"));
    if let Some(hint) = &failure.hint {
        tell(hint);
    }
    Ok(Some(Failure { hint: None, ..failure }))
}

/// Checks all servers concurrently. The results are in the order of `servers`.
async fn health(access: &Access, servers: Vec<Server>, wait: Wait) -> Vec<Health> {
    let mut tasks = JoinSet::new();
    for (index, server) in servers.into_iter().enumerate() {
        let access = access.clone();
        tasks.spawn(async move { (index, check(&access, server, wait).await) });
    }
    let mut answers = tasks.join_all().await;
    answers.sort_by_key(|(index, _)| *index);
    answers.into_iter().map(|(_, health)| health).collect()
}

async fn check(access: &Access, server: Server, wait: Wait) -> Health {
    let started = Instant::now();
    let answer = committed(access, &server, wait).await;
    let took = GoDuration::from(started.elapsed()).to_string();
    let error = match answer {
        Ok(()) => String::new(),
        Err(failure) => {
            if let Some(hint) = &failure.hint {
                tell(hint);
            }
            failure.message
        }
    };
    Health { endpoint: server.text, is_healthy: error.is_empty(), took, error }
}

/// Checks that a linearizable read succeeds and that no alarm is raised.
async fn committed(access: &Access, server: &Server, wait: Wait) -> Result<(), Failure> {
    let session = access.status_session(server, wait)?;
    let read = pb::RangeRequest { key: "health".into(), ..Default::default() };
    match session.call(methods::RANGE, &read).await {
        // As in etcdctl, a permission error counts as healthy: the request went through consensus.
        Err(failure) if failure.is(ServerError::PermissionDenied) => {}
        answer => drop(answer?),
    }
    let request = pb::AlarmRequest { action: AlarmAction::Get.into(), ..Default::default() };
    let Ok(reply) = session.call(methods::ALARM, &request).await else {
        return Err(Failure::new(Exit::Error, "Unable to fetch the alarm list"));
    };
    match &reply.alarms[..] {
        [] => Ok(()),
        alarms => {
            let names: String = alarms.iter().map(|alarm| alarm_name(alarm.alarm) + " ").collect();
            Err(Failure::new(Exit::Error, format!("Active Alarm(s): {names}")))
        }
    }
}

/// One server's result, which can be printed in each output format.
trait Answer {
    const HEADING: &'static [&'static str];

    fn row(&self) -> Vec<String>;
    fn json(&self, page: &mut Page);
    fn fields(&self, page: &mut Page);

    fn simple(&self, page: &mut Page) {
        page.line(self.row().join(", "));
    }
}

struct Answers<'a, T>(&'a [T]);

impl<T: Answer> Reply for Answers<'_, T> {
    fn simple(&self, page: &mut Page) {
        self.0.iter().for_each(|answer| answer.simple(page));
    }

    fn json(&self, page: &mut Page) {
        match self.0 {
            [] => page.bytes.extend_from_slice(b"null"),
            answers => list(page, answers, |page, answer| answer.json(page)),
        }
    }

    fn fields(&self, page: &mut Page) -> Result<(), Unsupported> {
        for answer in self.0 {
            answer.fields(page);
            page.line("");
        }
        Ok(())
    }

    fn table(&self) -> Result<Table, Unsupported> {
        Ok(Table { heading: T::HEADING, rows: self.0.iter().map(Answer::row).collect() })
    }
}

struct Health {
    endpoint: String,
    is_healthy: bool,
    took: String,
    /// Empty for a healthy server.
    error: String,
}

impl Answer for Health {
    const HEADING: &'static [&'static str] = &["endpoint", "health", "took", "error"];

    fn row(&self) -> Vec<String> {
        let Health { endpoint, is_healthy, took, error } = self;
        vec![endpoint.clone(), is_healthy.to_string(), took.clone(), error.clone()]
    }

    fn simple(&self, page: &mut Page) {
        let Health { endpoint, took, error, .. } = self;
        if self.is_healthy {
            page.line(format_args!(
                "{endpoint} is healthy: successfully committed proposal: took = {took}"
            ));
        } else {
            tell(format_args!("{endpoint} is unhealthy: failed to commit proposal: {error}"));
        }
    }

    fn json(&self, page: &mut Page) {
        Object::write(page, |object| {
            object.field("endpoint", |page| string(page, &self.endpoint));
            object.always("health", self.is_healthy);
            object.field("took", |page| string(page, &self.took));
            object.text("error", &self.error);
        });
    }

    fn fields(&self, page: &mut Page) {
        page.field("Endpoint", quoted(self.endpoint.as_bytes()));
        page.field("Health", self.is_healthy);
        page.field("Took", &self.took);
        page.field("Error", &self.error);
    }
}

struct Status {
    endpoint: String,
    status: pb::StatusResponse,
}

impl Answer for Status {
    const HEADING: &'static [&'static str] = &[
        "endpoint",
        "ID",
        "version",
        "storage version",
        "db size",
        "in use",
        "percentage not in use",
        "quota",
        "is leader",
        "is learner",
        "raft term",
        "raft index",
        "raft applied index",
        "errors",
        "downgrade target version",
        "downgrade enabled",
    ];

    fn row(&self) -> Vec<String> {
        let status = &self.status;
        let id = status.header.map_or(0, |header| header.member_id);
        let downgrade = status.downgrade_info.clone().unwrap_or_default();
        // A negative size is shown as zero.
        let size = |bytes: i64| size(bytes.max(0).unsigned_abs());
        let in_use = (status.db_size_in_use.saturating_mul(100)).checked_div(status.db_size);
        vec![
            self.endpoint.clone(),
            format!("{id:x}"),
            status.version.clone(),
            status.storage_version.clone(),
            size(status.db_size),
            size(status.db_size_in_use),
            format!("{}%", 100 - in_use.unwrap_or(100)),
            size(status.db_size_quota),
            (status.leader == id).to_string(),
            status.is_learner.to_string(),
            status.raft_term.to_string(),
            status.raft_index.to_string(),
            status.raft_applied_index.to_string(),
            status.errors.join(", "),
            downgrade.target_version,
            downgrade.enabled.to_string(),
        ]
    }

    fn json(&self, page: &mut Page) {
        Object::write(page, |object| {
            object.field("Endpoint", |page| string(page, &self.endpoint));
            object.message("Status", Some(&self.status));
        });
    }

    fn fields(&self, page: &mut Page) {
        let status = &self.status;
        let downgrade = status.downgrade_info.clone().unwrap_or_default();
        page.header(status.header.as_ref());
        page.field("Version", quoted(status.version.as_bytes()));
        page.field("StorageVersion", quoted(status.storage_version.as_bytes()));
        page.field("DBSize", status.db_size);
        page.field("DBSizeInUse", status.db_size_in_use);
        page.field("DBSizeQuota", status.db_size_quota);
        page.field("Leader", status.leader);
        page.field("IsLearner", status.is_learner);
        page.field("RaftIndex", status.raft_index);
        page.field("RaftAppliedIndex", status.raft_applied_index);
        page.field("Errors", format_args!("[{}]", status.errors.join(" ")));
        page.field("Endpoint", quoted(self.endpoint.as_bytes()));
        page.field("DowngradeTargetVersion", quoted(downgrade.target_version.as_bytes()));
        page.field("DowngradeEnabled", downgrade.enabled);
    }
}

struct Hash {
    endpoint: String,
    hash: pb::HashKvResponse,
}

impl Answer for Hash {
    const HEADING: &'static [&'static str] = &["endpoint", "hash", "hash revision"];

    fn row(&self) -> Vec<String> {
        let Hash { endpoint, hash } = self;
        vec![endpoint.clone(), hash.hash.to_string(), hash.hash_revision.to_string()]
    }

    fn json(&self, page: &mut Page) {
        Object::write(page, |object| {
            object.field("Endpoint", |page| string(page, &self.endpoint));
            object.message("HashKV", Some(&self.hash));
        });
    }

    fn fields(&self, page: &mut Page) {
        page.header(self.hash.header.as_ref());
        page.field("Endpoint", quoted(self.endpoint.as_bytes()));
        page.field("Hash", self.hash.hash);
        page.field("HashRevision", self.hash.hash_revision);
    }
}
