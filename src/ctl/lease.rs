//! `lease`

use std::ffi::{OsStr, OsString};
use std::time::Duration;

use clap::{Args, Subcommand};
use prost::Message;
use quorate_client::{ServerError, methods};
use quorate_proto::etcdserverpb as pb;
use tokio::time::{Instant, sleep_until, timeout_at};

use crate::failure::{Exit, Failure};
use crate::globals::Globals;
use crate::limit::leases::Holder;
use crate::output::{self, Confirmation, Members, Object, Page, Reply, Unsupported, base64, list};
use crate::session::Session;
use crate::values::signed;

/// The server's error for a lease that does not exist.
const NOT_FOUND: &str = "etcdserver: requested lease not found";

/// The TTL that is assumed until the first keep-alive response arrives.
const FIRST_ANSWER: Duration = Duration::from_secs(5);

#[derive(Subcommand, Debug)]
pub enum LeaseCommand {
    /// Grant a lease
    #[command(override_usage = "grant [flags] <seconds>")]
    Grant { seconds: Vec<OsString> },
    /// Keep a lease alive by renewing it continuously
    #[command(override_usage = "keep-alive [flags] <lease id>")]
    KeepAlive(KeepAliveArgs),
    /// List the leases
    ///
    /// With --client or --address, asks every member for the leases that this client keeps alive.
    #[command(override_usage = "list [flags]")]
    List(Holder),
    /// Revoke leases, and delete their keys
    ///
    /// A lease that does not exist is reported, and the others are still revoked.
    #[command(override_usage = "revoke [flags] <lease id>...")]
    Revoke { id: Vec<OsString> },
    /// Print a lease's remaining TTL
    #[command(override_usage = "timetolive [flags] <lease id>")]
    Timetolive(TimeToLiveArgs),
}

#[derive(Args, Debug)]
pub struct KeepAliveArgs {
    id: Vec<OsString>,
    /// Renew the lease once and exit
    #[arg(long)]
    once: bool,
}

#[derive(Args, Debug)]
pub struct TimeToLiveArgs {
    id: Vec<OsString>,
    /// Also print the keys attached to the lease
    #[arg(long)]
    keys: bool,
}

fn lease_id(text: &OsStr) -> Result<i64, Failure> {
    signed(text, 16).map_err(|error| {
        Failure::arguments(format!("bad lease ID arg ({error}), expecting ID in Hex"))
    })
}

/// Returns the only argument, or fails with the message `wanted`.
fn only<'a>(args: &'a [OsString], wanted: &str) -> Result<&'a OsStr, Failure> {
    match args {
        [arg] => Ok(arg),
        _ => Err(Failure::arguments(wanted)),
    }
}

/// Renews a lease once. Returns `None` if the lease does not exist.
async fn renew(session: &Session, id: i64) -> Result<Option<pb::LeaseKeepAliveResponse>, Failure> {
    let request = pb::LeaseKeepAliveRequest { id };
    let (_, reply) = session.open(methods::LEASE_KEEP_ALIVE, &request, |_| false).await?;
    Ok(Some(reply).filter(|reply| reply.ttl > 0))
}

/// Renews a lease for as long as it lives.
pub struct Renewal {
    session: Session,
    id: i64,
    next: Instant,
    /// The lease counts as expired if no keep-alive response arrives by this time.
    end: Instant,
}

impl Renewal {
    pub fn new(session: Session, id: i64) -> Self {
        let now = Instant::now();
        Renewal { session, id, next: now, end: now + FIRST_ANSWER }
    }

    /// Waits until the next renewal is due, and renews the lease. Returns `None` if the lease has
    /// expired or was revoked.
    ///
    /// # Errors
    /// If the server rejects the renewal.
    pub async fn next(&mut self) -> Result<Option<pb::LeaseKeepAliveResponse>, Failure> {
        sleep_until(self.next).await;
        // The server counts from some moment after this one, and its answer may be slow.
        let asked = Instant::now();
        let Ok(renewed) = timeout_at(self.end, renew(&self.session, self.id)).await else {
            return Ok(None);
        };
        let renewed = renewed?;
        if let Some(reply) = &renewed {
            let life = Duration::from_secs(reply.ttl.unsigned_abs());
            // Renewing after a third of the TTL leaves time for two failed attempts.
            self.next = asked + life / 3;
            self.end = asked + life;
        }
        Ok(renewed)
    }
}

pub async fn run(command: LeaseCommand, globals: &Globals) -> Result<(), Failure> {
    match command {
        LeaseCommand::Grant { seconds } => {
            let ttl = only(&seconds, "lease grant command needs TTL argument")?;
            let ttl = signed(ttl, 10)
                .map_err(|error| Failure::arguments(format!("bad TTL ({error})")))?;
            let (session, printer) = globals.open()?;
            let request = pb::LeaseGrantRequest { ttl, id: 0 };
            let granted =
                session.call(methods::LEASE_GRANT, &request).await.map_err(|failure| {
                    failure.reworded(|why| format!("failed to grant lease ({why})"))
                })?;
            printer.show(&granted)
        }
        LeaseCommand::Revoke { id } => revoke(&id, globals).await,
        LeaseCommand::Timetolive(args) => {
            let id =
                lease_id(only(&args.id, "lease timetolive command needs lease ID as argument")?)?;
            let (session, printer) = globals.open_patient()?;
            let request = pb::LeaseTimeToLiveRequest { id, keys: args.keys };
            let reply = session.call(methods::LEASE_TIME_TO_LIVE, &request).await;
            let reply = reply.map_err(|failure| failure.exit(Exit::Connection))?;
            printer.show(&TimeToLiveReply { reply, keys: args.keys })
        }
        LeaseCommand::List(holder) if holder.is_given() => holder.list_leases(globals).await,
        LeaseCommand::List(_) => {
            let (session, printer) = globals.open_patient()?;
            let reply = session.call(methods::LEASE_LEASES, &pb::LeaseLeasesRequest {}).await;
            printer.show(&reply.map_err(|failure| failure.exit(Exit::Connection))?)
        }
        LeaseCommand::KeepAlive(args) => keep_alive(&args, globals).await,
    }
}

async fn revoke(ids: &[OsString], globals: &Globals) -> Result<(), Failure> {
    if ids.is_empty() {
        return Err(Failure::arguments("lease revoke command needs 1 argument"));
    }
    // All IDs are parsed first, so that nothing is revoked if one has a typo.
    let ids = ids.iter().map(|id| lease_id(id)).collect::<Result<Vec<_>, _>>()?;
    let (session, printer) = globals.open()?;
    let mut missing = 0;
    for &id in &ids {
        match session.call(methods::LEASE_REVOKE, &pb::LeaseRevokeRequest { id }).await {
            Ok(reply) => {
                printer.show(&Confirmation::new(format!("lease {id:016x} revoked"), reply))?
            }
            Err(failure) if ids.len() == 1 => {
                return Err(failure.reworded(|why| format!("failed to revoke lease ({why})")));
            }
            Err(failure) if failure.is(ServerError::LeaseNotFound) => {
                output::tell(format_args!("failed to revoke lease {id:016x} ({failure})"));
                missing += 1;
            }
            Err(failure) => {
                return Err(
                    failure.reworded(|why| format!("failed to revoke lease {id:016x} ({why})"))
                );
            }
        }
    }
    match missing {
        0 => Ok(()),
        _ => Err(Failure::new(
            Exit::Error,
            format!("{missing} of {} leases were not found", ids.len()),
        )),
    }
}

async fn keep_alive(args: &KeepAliveArgs, globals: &Globals) -> Result<(), Failure> {
    let id = lease_id(only(&args.id, "lease keep-alive command needs lease ID as argument")?)?;
    let (session, printer) = globals.open_patient()?;
    if args.once {
        let renewed =
            renew(&session, id).await.map_err(|failure| failure.exit(Exit::Connection))?;
        return printer.show(&renewed.ok_or_else(|| Failure::new(Exit::Connection, NOT_FOUND))?);
    }
    let mut renewal = Renewal::new(session, id);
    while let Some(renewed) = renewal.next().await? {
        printer.show(&renewed)?;
    }
    if printer.is_simple() {
        output::line(format_args!("lease {id:016x} expired or revoked."))?;
    }
    Err(Failure::silent(Exit::Error as u8))
}

/// Encodes only the header, as etcdctl does: Go's lease structs embed the header, so it is all that
/// their protobuf form contains.
fn header_bytes(header: Option<&pb::ResponseHeader>) -> Result<Vec<u8>, Unsupported> {
    Ok(header.map(Message::encode_to_vec).unwrap_or_default())
}

fn header_members(object: &mut Object<'_>, header: Option<&pb::ResponseHeader>) {
    if let Some(header) = header {
        header.members(object);
    }
}

impl Reply for pb::LeaseGrantResponse {
    fn simple(&self, page: &mut Page) {
        page.line(format_args!("lease {:016x} granted with TTL({}s)", self.id, self.ttl));
    }

    fn json(&self, page: &mut Page) {
        Object::write(page, |object| {
            header_members(object, self.header.as_ref());
            object.always("ID", self.id);
            object.always("TTL", self.ttl);
            object.field("Error", |page| output::string(page, &self.error));
        });
    }

    fn fields(&self, page: &mut Page) -> Result<(), Unsupported> {
        page.header(self.header.as_ref());
        page.lease("ID", self.id);
        page.field("TTL", self.ttl);
        Ok(())
    }

    fn protobuf(&self) -> Result<Vec<u8>, Unsupported> {
        header_bytes(self.header.as_ref())
    }
}

impl Reply for pb::LeaseKeepAliveResponse {
    fn simple(&self, page: &mut Page) {
        page.line(format_args!("lease {:016x} keepalived with TTL({})", self.id, self.ttl));
    }

    fn json(&self, page: &mut Page) {
        Object::write(page, |object| {
            header_members(object, self.header.as_ref());
            object.always("ID", self.id);
            object.always("TTL", self.ttl);
        });
    }

    fn fields(&self, page: &mut Page) -> Result<(), Unsupported> {
        page.header(self.header.as_ref());
        page.lease("ID", self.id);
        page.field("TTL", self.ttl);
        Ok(())
    }

    fn protobuf(&self) -> Result<Vec<u8>, Unsupported> {
        header_bytes(self.header.as_ref())
    }
}

/// The result of `lease timetolive`.
struct TimeToLiveReply {
    reply: pb::LeaseTimeToLiveResponse,
    /// Whether the attached keys were requested.
    keys: bool,
}

impl Reply for TimeToLiveReply {
    fn simple(&self, page: &mut Page) {
        let pb::LeaseTimeToLiveResponse { id, ttl, granted_ttl, keys, .. } = &self.reply;
        if *granted_ttl == 0 && *ttl == -1 {
            return page.line(format_args!("lease {id:016x} already expired"));
        }
        let text = format!("lease {id:016x} granted with TTL({granted_ttl}s), remaining({ttl}s)");
        page.raw(text.as_bytes());
        if self.keys {
            page.raw(b", attached keys([");
            page.raw(&keys.join(&b' '));
            page.raw(b"])");
        }
        page.line("");
    }

    fn json(&self, page: &mut Page) {
        Object::write(page, |object| {
            header_members(object, self.reply.header.as_ref());
            object.always("id", self.reply.id);
            object.always("ttl", self.reply.ttl);
            object.always("granted-ttl", self.reply.granted_ttl);
            object.field("keys", |page| match &self.reply.keys[..] {
                [] => page.bytes.extend_from_slice(b"null"),
                keys => list(page, keys, |page, key| base64(page, key)),
            });
        });
    }

    fn fields(&self, page: &mut Page) -> Result<(), Unsupported> {
        page.header(self.reply.header.as_ref());
        page.lease("ID", self.reply.id);
        page.field("TTL", self.reply.ttl);
        page.field("GrantedTTL", self.reply.granted_ttl);
        self.reply.keys.iter().for_each(|key| page.field("Key", output::quoted(key)));
        Ok(())
    }

    fn protobuf(&self) -> Result<Vec<u8>, Unsupported> {
        header_bytes(self.reply.header.as_ref())
    }
}

impl Members for pb::LeaseStatus {
    fn members(&self, object: &mut Object<'_>) {
        object.always("id", self.id);
    }
}

impl Reply for pb::LeaseLeasesResponse {
    fn simple(&self, page: &mut Page) {
        page.line(format_args!("found {} leases", self.leases.len()));
        self.leases.iter().for_each(|lease| page.line(format_args!("{:016x}", lease.id)));
    }

    fn json(&self, page: &mut Page) {
        Object::write(page, |object| {
            header_members(object, self.header.as_ref());
            object.field("leases", |page| list(page, &self.leases, Object::of));
        });
    }

    fn fields(&self, page: &mut Page) -> Result<(), Unsupported> {
        page.header(self.header.as_ref());
        self.leases.iter().for_each(|lease| page.lease("ID", lease.id));
        Ok(())
    }

    fn protobuf(&self) -> Result<Vec<u8>, Unsupported> {
        header_bytes(self.header.as_ref())
    }
}
