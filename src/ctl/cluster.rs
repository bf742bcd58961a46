//! `alarm`, `defrag`, `downgrade` and `move-leader`

use std::ffi::OsString;
use std::time::Instant;

use clap::{Args, Subcommand};
use quorate_client::methods;
use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::AlarmType;
use quorate_proto::etcdserverpb::alarm_request::AlarmAction;
use quorate_proto::etcdserverpb::downgrade_request::DowngradeAction;

use crate::endpoint::servers;
use crate::failure::{Exit, Failure};
use crate::globals::Globals;
use crate::output::{self, Object, Page, Reply, Unsupported, as_message, tell};
use crate::session::{Session, Wait};
use crate::values::{GoDuration, unsigned};

#[derive(Subcommand, Debug)]
pub enum AlarmCommand {
    /// Disarm all alarms
    #[command(override_usage = "disarm [flags]")]
    Disarm { args: Vec<OsString> },
    /// List the alarms
    #[command(override_usage = "list [flags]")]
    List { args: Vec<OsString> },
}

pub fn alarm_name(alarm: i32) -> String {
    AlarmType::try_from(alarm).map_or("UNKNOWN", |alarm| alarm.as_str_name()).to_owned()
}

async fn list_alarms(session: &Session) -> Result<pb::AlarmResponse, Failure> {
    let request = pb::AlarmRequest { action: AlarmAction::Get.into(), ..Default::default() };
    session.call(methods::ALARM, &request).await
}

pub async fn alarm(command: AlarmCommand, globals: &Globals) -> Result<(), Failure> {
    let (name, args) = match &command {
        AlarmCommand::Disarm { args } => ("disarm", args),
        AlarmCommand::List { args } => ("list", args),
    };
    if !args.is_empty() {
        return Err(Failure::arguments(format!("alarm {name} command accepts no arguments")));
    }
    let (session, printer) = globals.open()?;
    let mut alarms = list_alarms(&session).await?;
    if let AlarmCommand::Disarm { .. } = command {
        // The output lists the alarms that the servers report as deactivated.
        let raised = std::mem::take(&mut alarms).alarms;
        for pb::AlarmMember { member_id, alarm } in raised {
            let action = AlarmAction::Deactivate.into();
            let request = pb::AlarmRequest { action, member_id, alarm };
            alarms.alarms.extend(session.call(methods::ALARM, &request).await?.alarms);
        }
    }
    printer.show(&alarms)
}

impl Reply for pb::AlarmResponse {
    fn simple(&self, page: &mut Page) {
        for pb::AlarmMember { member_id, alarm } in &self.alarms {
            page.line(format_args!("memberID:{member_id} alarm:{}", alarm_name(*alarm)));
        }
    }

    fn fields(&self, page: &mut Page) -> Result<(), Unsupported> {
        page.header(self.header.as_ref());
        for alarm in &self.alarms {
            page.id("MemberID", alarm.member_id);
            page.field("AlarmType", alarm_name(alarm.alarm));
            page.line("");
        }
        Ok(())
    }

    as_message!();
}

#[derive(Args, Debug)]
pub struct DefragArgs {
    /// Defragment all cluster members, not only --endpoints
    #[arg(long)]
    pub cluster: bool,
}

pub async fn defrag(args: DefragArgs, globals: &Globals) -> Result<(), Failure> {
    globals.printer()?;
    let access = globals.access()?;
    let mut failed = false;
    for server in servers(globals, &access, args.cluster).await? {
        let endpoint = &server.text;
        let wait = Wait::Answer(globals.command_timeout);
        let session = access.session(std::slice::from_ref(&server), wait)?;
        let started = Instant::now();
        let done = session.call(methods::DEFRAGMENT, &pb::DefragmentRequest {}).await;
        let took = GoDuration::from(started.elapsed());
        match done {
            Ok(_) => output::line(format_args!(
                "Finished defragmenting etcd member[{endpoint}]. took {took}"
            ))?,
            Err(failure) if failure.code == Exit::Connection as u8 => return Err(failure),
            Err(failure) => {
                failed = true;
                tell(format_args!(
                    "Failed to defragment etcd member[{endpoint}]. took {took}. ({failure})"
                ));
                if let Some(hint) = failure.hint {
                    tell(hint);
                }
            }
        }
    }
    if failed { Err(Failure::silent(Exit::Error as u8)) } else { Ok(()) }
}

#[derive(Args, Debug)]
pub struct MoveLeaderArgs {
    member: Vec<OsString>,
}

pub async fn move_leader(args: MoveLeaderArgs, globals: &Globals) -> Result<(), Failure> {
    let [target] = &args.member[..] else {
        return Err(Failure::arguments("move-leader command needs 1 argument"));
    };
    let target_id = unsigned(target, 16).map_err(Failure::arguments)?;
    let printer = globals.printer()?;
    let access = globals.access()?;
    let servers = globals.endpoints()?;
    for server in &servers {
        let wait = Wait::Answer(globals.command_timeout);
        let session = access.session(std::slice::from_ref(server), wait)?;
        let status = session.call(methods::STATUS, &pb::StatusRequest {}).await?;
        if status.header.is_some_and(|header| header.member_id == status.leader) {
            let request = pb::MoveLeaderRequest { target_id };
            let reply = session.call(methods::MOVE_LEADER, &request).await?;
            return printer.show(&MoveLeaderReply { from: status.leader, to: target_id, reply });
        }
    }
    let endpoints: Vec<&str> = servers.iter().map(|server| &*server.text).collect();
    let message = format!("no leader endpoint given at [{}]", endpoints.join(" "));
    Err(Failure::arguments(message).hint("--endpoints has to have the leader"))
}

/// The result of `move-leader`. The response has nothing to print in the `fields` format.
struct MoveLeaderReply {
    from: u64,
    to: u64,
    reply: pb::MoveLeaderResponse,
}

impl Reply for MoveLeaderReply {
    fn simple(&self, page: &mut Page) {
        page.line(format_args!("Leadership transferred from {:x} to {:x}", self.from, self.to));
    }

    fn json(&self, page: &mut Page) {
        Object::of(page, &self.reply);
    }

    fn protobuf(&self) -> Result<Vec<u8>, Unsupported> {
        Ok(prost::Message::encode_to_vec(&self.reply))
    }
}

#[derive(Subcommand, Debug)]
pub enum DowngradeCommand {
    /// Cancel the downgrade
    #[command(override_usage = "cancel [flags]")]
    Cancel,
    /// Start a downgrade, which allows members running the older release to join
    #[command(override_usage = "enable [flags] <version>")]
    Enable { version: Vec<OsString> },
    /// Check that the cluster can be downgraded
    #[command(override_usage = "validate [flags] <version>")]
    Validate { version: Vec<OsString> },
}

pub async fn downgrade(command: DowngradeCommand, globals: &Globals) -> Result<(), Failure> {
    let (action, name, version) = match &command {
        DowngradeCommand::Cancel => (DowngradeAction::Cancel, "cancel", None),
        DowngradeCommand::Enable { version } => (DowngradeAction::Enable, "enable", Some(version)),
        DowngradeCommand::Validate { version } => {
            (DowngradeAction::Validate, "validate", Some(version))
        }
    };
    let version = match version.map(|version| &version[..]) {
        None => String::new(),
        Some([version]) if !version.is_empty() => version.to_string_lossy().into_owned(),
        Some([] | [_]) => {
            return Err(Failure::arguments("TARGET_VERSION not provided")
                .hint("name the release to go back to, such as 3.6"));
        }
        Some(_) => return Err(Failure::arguments("too many arguments")),
    };
    let (session, printer) = globals.open()?;
    let request = pb::DowngradeRequest { action: action.into(), version };
    printer.show(&DowngradeReply { name, reply: session.call(methods::DOWNGRADE, &request).await? })
}

struct DowngradeReply {
    name: &'static str,
    reply: pb::DowngradeResponse,
}

impl Reply for DowngradeReply {
    fn simple(&self, page: &mut Page) {
        let DowngradeReply { name, reply } = self;
        page.line(format_args!("Downgrade {name} success, cluster version {}", reply.version));
    }

    fn json(&self, page: &mut Page) {
        Object::of(page, &self.reply);
    }

    fn protobuf(&self) -> Result<Vec<u8>, Unsupported> {
        Ok(prost::Message::encode_to_vec(&self.reply))
    }
}
