//! `member`

use std::ffi::{OsStr, OsString};

use clap::{Args, Subcommand};
use quorate_client::methods;
use quorate_config::Url;
use quorate_proto::etcdserverpb as pb;

use crate::failure::{Exit, Failure};
use crate::globals::Globals;
use crate::kv::get::is_serializable;
use crate::maintenance::replace::{self, ReplaceArgs};
use crate::maintenance::roll::{self, RollArgs};
use crate::output::{
    self, Object, Page, Reply, Table, Unsupported, list, listed, quoted, quoted_for_shell,
};
use crate::values::unsigned;

#[derive(Subcommand, Debug)]
pub enum MemberCommand {
    /// Add a member, and print the settings to start it with
    #[command(override_usage = "add [flags] <name>")]
    Add(AddArgs),
    /// List the members
    ///
    /// The columns are: id, status, name, peer URLs, client URLs, is learner.
    #[command(override_usage = "list [flags]")]
    List(ListArgs),
    /// Promote a learner to a voting member
    #[command(override_usage = "promote [flags] <member id>")]
    Promote { id: Vec<OsString> },
    /// Remove a member
    // etcdctl accepts the abbreviations `r` and `re`, which the next two commands would make
    // ambiguous.
    #[command(override_usage = "remove [flags] <member id>", aliases = ["r", "re"])]
    Remove { id: Vec<OsString> },
    /// Replace a member by a new one, step by step
    ///
    /// Adds the new member as a learner, prints its settings, waits for it to catch up, and
    /// promotes it. Then removes the old member. If interrupted, run the same command again to
    /// resume.
    #[command(override_usage = "replace [flags] <old name or id> <new name> --peer-urls <urls>")]
    Replace(ReplaceArgs),
    /// Perform a rolling restart by running a restart command for each member in turn
    ///
    /// Restarts the learners first, then the followers, then the leader. All members must be
    /// healthy before and after each restart. The command runs with QUORATE_MEMBER,
    /// QUORATE_MEMBER_ID and QUORATE_MEMBER_HOST in its environment.
    #[command(override_usage = "roll [flags] -- <command> [arguments]")]
    Roll(RollArgs),
    /// Change the peer URLs of a member
    #[command(override_usage = "update [flags] <member id>")]
    Update(UpdateArgs),
}

#[derive(Args, Debug)]
pub struct AddArgs {
    name: Vec<OsString>,
    /// Comma-separated peer URLs of the new member
    #[arg(long, value_name = "string", default_value = "")]
    peer_urls: String,
    /// Add the member as a non-voting learner
    #[arg(long)]
    learner: bool,
}

#[derive(Args, Debug)]
pub struct ListArgs {
    /// Read consistency: l (linearizable) or s (serializable, may be stale)
    #[arg(long, value_name = "string", default_value = "l")]
    consistency: String,
}

#[derive(Args, Debug)]
pub struct UpdateArgs {
    id: Vec<OsString>,
    /// Comma-separated new peer URLs of the member
    #[arg(long, value_name = "string", default_value = "")]
    peer_urls: String,
}

fn member_id(args: &[OsString]) -> Result<u64, Failure> {
    let [id] = args else { return Err(Failure::arguments("member ID is not provided")) };
    unsigned(id, 16).map_err(|error| {
        Failure::arguments(format!("bad member ID arg ({error}), expecting ID in Hex"))
    })
}

pub fn urls(text: &str) -> Result<Vec<String>, Failure> {
    match text {
        "" => Err(Failure::arguments("member peer urls not provided")
            .hint("--peer-urls has the URLs at which the other members reach it")),
        urls => {
            // An etcd stores any text on an update, and its members then fail to start. The message
            // and the exit code are those of a server's refusal.
            Url::parse_list(urls).map_err(|why| {
                Failure::new(Exit::Error, "etcdserver: given member URLs are invalid")
                    .hint(format!("--peer-urls: {why}"))
            })?;
            Ok(quorate_flags::value::list(urls).map(str::to_owned).collect())
        }
    }
}

fn name(args: &[OsString]) -> Result<&OsStr, Failure> {
    match args {
        [] => Err(Failure::arguments("member name not provided")),
        [name] => Ok(name),
        args => {
            let urls = args.iter().map(|arg| arg.to_string_lossy());
            let urls = urls.filter(|arg| arg.to_lowercase().starts_with("http"));
            let guesses: String =
                urls.map(|url| format!(", did you mean --peer-urls={url}")).collect();
            Err(Failure::arguments(format!("too many arguments{guesses}")))
        }
    }
}

pub async fn run(command: MemberCommand, globals: &Globals) -> Result<(), Failure> {
    match command {
        MemberCommand::Add(args) => add(&args, globals).await,
        MemberCommand::List(args) => {
            let linearizable = !is_serializable(&args.consistency)?;
            let (session, printer) = globals.open()?;
            let request = pb::MemberListRequest { linearizable };
            printer.show(&session.call(methods::MEMBER_LIST, &request).await?)
        }
        MemberCommand::Promote { id } => {
            let id = member_id(&id)?;
            let (session, printer) = globals.open()?;
            let reply =
                session.call(methods::MEMBER_PROMOTE, &pb::MemberPromoteRequest { id }).await?;
            printer.show(&MemberChangeReply { id, how: "promoted in", message: &reply })
        }
        MemberCommand::Remove { id } => {
            let id = member_id(&id)?;
            let (session, printer) = globals.open()?;
            let reply =
                session.call(methods::MEMBER_REMOVE, &pb::MemberRemoveRequest { id }).await?;
            printer.show(&MemberChangeReply { id, how: "removed from", message: &reply })
        }
        MemberCommand::Replace(args) => replace::run(args, globals).await,
        MemberCommand::Roll(args) => roll::run(args, globals).await,
        MemberCommand::Update(args) => {
            let id = member_id(&args.id)?;
            let peer_ur_ls = urls(&args.peer_urls)?;
            let (session, printer) = globals.open()?;
            let request = pb::MemberUpdateRequest { id, peer_ur_ls };
            let reply = session.call(methods::MEMBER_UPDATE, &request).await?;
            printer.show(&MemberChangeReply { id, how: "updated in", message: &reply })
        }
    }
}

async fn add(args: &AddArgs, globals: &Globals) -> Result<(), Failure> {
    let name = name(&args.name)?;
    let peer_ur_ls = urls(&args.peer_urls)?;
    let (session, printer) = globals.open()?;
    let request = pb::MemberAddRequest { peer_ur_ls, is_learner: args.learner };
    let reply = session.call(methods::MEMBER_ADD, &request).await?;
    let added = reply.member.clone().unwrap_or_default();
    let how = if added.is_learner { "added as learner to" } else { "added to" };
    printer.show(&MemberChangeReply { id: added.id, how, message: &reply })?;
    if !printer.is_simple() {
        return Ok(());
    }
    let name = std::os::unix::ffi::OsStrExt::as_bytes(name);
    let members = reply.members.iter().map(|member| {
        (if member.id == added.id { name } else { member.name.as_bytes() }, &member.peer_ur_ls[..])
    });
    output::line(format_args!("\n{}", join_settings(name, &args.peer_urls, members)))
}

/// Returns the environment variables that a new member has to start with. `members` yields the name
/// and peer URLs of every member, including the new one.
pub fn join_settings<'a>(
    name: &[u8],
    peer_urls: &str,
    members: impl Iterator<Item = (&'a [u8], &'a [String])>,
) -> String {
    let mut cluster = Vec::new();
    for (name, urls) in members {
        cluster.extend(urls.iter().map(|url| [name, b"=", url.as_bytes()].concat()));
    }
    format!(
        "ETCD_NAME={}\nETCD_INITIAL_CLUSTER={}\nETCD_INITIAL_ADVERTISE_PEER_URLS={}\n\
         ETCD_INITIAL_CLUSTER_STATE=\"existing\"",
        quoted_for_shell(name),
        quoted_for_shell(&cluster.join(&b',')),
        quoted_for_shell(peer_urls.as_bytes())
    )
}

/// A response that includes the member list.
trait Membership {
    fn header(&self) -> Option<&pb::ResponseHeader>;
    fn members(&self) -> &[pb::Member];
    /// Returns the member that the request was about, if the response includes it.
    fn member(&self) -> Option<&pb::Member> {
        None
    }
    fn encoded(&self) -> Vec<u8>;
}

macro_rules! memberships {
    ($($message:ident $({ $member:ident })?)*) => {
        $(impl Membership for pb::$message {
            fn header(&self) -> Option<&pb::ResponseHeader> {
                self.header.as_ref()
            }

            fn members(&self) -> &[pb::Member] {
                &self.members
            }

            $(fn member(&self) -> Option<&pb::Member> {
                self.$member.as_ref()
            })?

            fn encoded(&self) -> Vec<u8> {
                prost::Message::encode_to_vec(self)
            }
        })*
    };
}

memberships! {
    MemberAddResponse { member }
    MemberListResponse MemberPromoteResponse MemberRemoveResponse MemberUpdateResponse
}

/// Writes a response as JSON. With `--hex`, IDs become hex strings and `members` is written even if
/// it is empty.
fn json(page: &mut Page, message: &(impl Membership + ?Sized)) {
    let hex = page.hex;
    Object::write(page, |object| {
        if !hex {
            object.message("header", message.header());
            object.message("member", message.member());
            return object.messages("members", message.members());
        }
        if let Some(header) = message.header() {
            object.field("header", |page| {
                Object::write(page, |object| {
                    object.text("cluster_id", &format!("{:x}", header.cluster_id));
                    object.text("member_id", &format!("{:x}", header.member_id));
                    object.number("revision", header.revision);
                    object.number("raft_term", header.raft_term);
                });
            });
        }
        if let Some(member) = message.member() {
            object.field("member", |page| hex_member(page, member));
        }
        object.field("members", |page| list(page, message.members(), hex_member));
    });
}

fn hex_member(page: &mut Page, member: &pb::Member) {
    Object::write(page, |object| {
        object.text("ID", &format!("{:x}", member.id));
        object.text("name", &member.name);
        object.texts("peerURLs", &member.peer_ur_ls);
        object.texts("clientURLs", &member.client_ur_ls);
        object.flag("isLearner", member.is_learner);
    });
}

/// The response to a membership change.
struct MemberChangeReply<'a> {
    id: u64,
    how: &'static str,
    message: &'a dyn Membership,
}

impl Reply for MemberChangeReply<'_> {
    fn simple(&self, page: &mut Page) {
        let cluster = self.message.header().map_or(0, |header| header.cluster_id);
        page.line(format_args!("Member {:16x} {} cluster {cluster:16x}", self.id, self.how));
    }

    fn json(&self, page: &mut Page) {
        json(page, self.message);
    }

    fn protobuf(&self) -> Result<Vec<u8>, Unsupported> {
        Ok(self.message.encoded())
    }
}

impl Reply for pb::MemberListResponse {
    fn simple(&self, page: &mut Page) {
        table(self).lines().for_each(|line| page.line(line));
    }

    fn json(&self, page: &mut Page) {
        json(page, self);
    }

    fn fields(&self, page: &mut Page) -> Result<(), Unsupported> {
        page.header(self.header.as_ref());
        for member in &self.members {
            page.id("ID", member.id);
            page.field("Name", quoted(member.name.as_bytes()));
            for (name, urls) in
                [("PeerURL", &member.peer_ur_ls), ("ClientURL", &member.client_ur_ls)]
            {
                urls.iter().for_each(|url| page.field(name, quoted(url.as_bytes())));
            }
            page.field("IsLearner", member.is_learner);
            page.line("");
        }
        Ok(())
    }

    fn table(&self) -> Result<Table, Unsupported> {
        Ok(table(self))
    }

    fn protobuf(&self) -> Result<Vec<u8>, Unsupported> {
        Ok(self.encoded())
    }
}

fn table(reply: &pb::MemberListResponse) -> Table {
    let row = |member: &pb::Member| {
        vec![
            format!("{:x}", member.id),
            // A member has no name until it has started.
            if member.name.is_empty() { "unstarted" } else { "started" }.to_owned(),
            listed(&member.name),
            listed(&member.peer_ur_ls.join(",")),
            listed(&member.client_ur_ls.join(",")),
            member.is_learner.to_string(),
        ]
    };
    let heading = &["ID", "Status", "Name", "Peer Addrs", "Client Addrs", "Is Learner"];
    Table { heading, rows: reply.members.iter().map(row).collect() }
}
