//! `elect`

use std::ffi::OsString;

use clap::Args;
use quorate_proto::KeyValueBytes;
use quorate_proto::etcdserverpb as pb;
use quorate_proto::mvccpb::Event;
use quorate_proto::mvccpb::event::EventType;

use super::{LeaseSession, queue};
use crate::failure::{Exit, Failure};
use crate::globals::Globals;
use crate::kv::prefix_range;
use crate::output::Printer;
use crate::session::Session;
use crate::signal::interrupted;
use crate::values::bytes;
use crate::watch::stream::{Watch, WatchMessage};

/// Seconds after which a leader that has died is replaced.
const TTL: i64 = 60;
const EXPIRED: &str = "elect: session expired";

#[derive(Args, Debug)]
pub struct ElectArgs {
    words: Vec<OsString>,
    /// Observe the election without campaigning, and print each leader
    #[arg(short, long)]
    listen: bool,
}

pub async fn run(args: ElectArgs, globals: &Globals) -> Result<(), Failure> {
    match (&args.words[..], args.listen) {
        ([name], true) => {
            let (session, printer) = globals.open_forever()?;
            let name = bytes(name);
            tokio::select! {
                lost = observe(&session, &name, printer) => lost,
                signal = interrupted() => signal.map(drop),
            }
        }
        ([name, proposal], false) => {
            let (session, printer) = globals.open_forever()?;
            let mut owner = LeaseSession::new(session, TTL).await?;
            let done = campaign(&mut owner, &bytes(name), bytes(proposal), printer).await;
            let left = owner.leave().await;
            done.and(left)
        }
        ([_], false) => Err(Failure::arguments("no proposal argument but -l not set")),
        ([_, _], true) => Err(Failure::arguments("proposal given but -l is set")),
        _ => Err(Failure::arguments(
            "elect takes one election name argument and an optional proposal argument",
        )),
    }
}

async fn campaign(
    owner: &mut LeaseSession,
    name: &[u8],
    proposal: bytes::Bytes,
    printer: Printer,
) -> Result<(), Failure> {
    let mut signals = std::pin::pin!(interrupted());
    let entered = tokio::select! {
        entered = queue::enter(owner, name, proposal, EXPIRED) => entered?,
        signal = &mut signals => {
            signal?;
            return Err(Failure::new(Exit::Error, "context canceled"));
        }
    };
    owner.hold(entered, signals, printer, EXPIRED).await
}

/// Prints the current leader, and then every change of the leader or its value.
async fn observe(session: &Session, name: &[u8], printer: Printer) -> Result<(), Failure> {
    loop {
        let found = queue::first(session, name).await?;
        let mut header = found.header.unwrap_or_default();
        let pair = match found.kvs.into_iter().next() {
            Some(pair) => pair,
            None => {
                let (key, range_end) = prefix_range([name, b"/"].concat().into());
                let (news, pair) = candidate(session, key, range_end, header.revision).await?;
                header = news;
                pair
            }
        };
        let key = pair.parse().map_err(Failure::malformed)?.key;
        let show = |header, pair| {
            printer.show(&pb::RangeResponse {
                header: Some(header),
                kvs: vec![pair],
                ..Default::default()
            })
        };
        show(header, pair)?;
        let start_revision = header.revision + 1;
        let request = pb::WatchCreateRequest { key, start_revision, ..Default::default() };
        let mut watch = Watch::new(session.clone(), request);
        'leader: loop {
            let news = news(&mut watch).await?;
            for event in news.events {
                match put(event) {
                    Some(pair) => show(news.header.unwrap_or_default(), pair)?,
                    None => break 'leader,
                }
            }
        }
    }
}

async fn news(watch: &mut Watch) -> Result<pb::WatchResponse, Failure> {
    match watch.next().await? {
        WatchMessage::News(news) => Ok(news),
        WatchMessage::End(_, reason) => {
            Err(Failure::new(Exit::Error, "elect: observer lost").hint(reason))
        }
    }
}

/// Returns the key-value pair of a put event, or `None` for a deletion.
fn put(event: Event) -> Option<KeyValueBytes> {
    event.kv.filter(|_| event.r#type == i32::from(EventType::Put))
}

/// Waits until a candidate's key appears in the election.
async fn candidate(
    session: &Session,
    key: bytes::Bytes,
    range_end: bytes::Bytes,
    revision: i64,
) -> Result<(pb::ResponseHeader, KeyValueBytes), Failure> {
    let start_revision = revision + 1;
    let request = pb::WatchCreateRequest { key, range_end, start_revision, ..Default::default() };
    let mut watch = Watch::new(session.clone(), request);
    loop {
        let news = news(&mut watch).await?;
        if let Some(pair) = news.events.into_iter().find_map(put) {
            // Use the key's revision, because the response may include later events that the next
            // watch must not miss.
            let revision = pair.parse().map_err(Failure::malformed)?.mod_revision;
            return Ok((pb::ResponseHeader { revision, ..news.header.unwrap_or_default() }, pair));
        }
    }
}
