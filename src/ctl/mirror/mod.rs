//! `make-mirror`: copies the keys of one cluster to another, and then replicates every change.

mod prune;

use std::ffi::OsString;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use clap::{Args, value_parser};
use prost::Message;
use quorate_client::{Options, Security, methods};
use quorate_proto::KeyValue;
use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::request_op::Request;
use quorate_proto::mvccpb::event::EventType;

use crate::failure::{Exit, Failure};
use crate::globals::{Access, Globals, Server, file, login};
use crate::kv::prefix_range;
use crate::output;
use crate::session::{Session, Wait};
use crate::values::{bytes, warn_of_separators};
use crate::watch::stream::{Watch, WatchMessage};

/// The number of keys per page in the initial copy.
const PAGE: i64 = 1000;
/// The maximum size of a transaction's operations. By default, servers accept up to 1.5 MiB.
const TXN_BYTES: usize = 1 << 20;
/// The interval between progress reports.
const REPORT: Duration = Duration::from_secs(30);

#[derive(Args, Debug)]
pub struct MirrorArgs {
    destination: Vec<OsString>,
    /// Mirror only the keys with this prefix
    #[arg(long, value_name = "string", default_value = "")]
    prefix: OsString,
    /// Skip the initial copy, and mirror changes starting at this revision
    #[arg(long, value_name = "int", default_value_t = 0)]
    rev: i64,
    /// Maximum number of operations per transaction at the destination
    #[arg(long, value_name = "uint", default_value_t = 128)]
    max_txn_ops: usize,
    /// Replace --prefix with this prefix in the destination's keys
    #[arg(long, value_name = "string", default_value = "")]
    dest_prefix: OsString,
    /// Strip --prefix from the destination's keys
    #[arg(long)]
    no_dest_prefix: bool,
    /// After the initial copy, delete keys under the destination prefix that are not in the source,
    /// except leased keys
    #[arg(long)]
    prune: bool,
    /// File with the client certificate for the destination (mTLS)
    #[arg(long, value_name = "string", value_parser = value_parser!(OsString))]
    dest_cert: Option<OsString>,
    /// File with the private key of --dest-cert
    #[arg(long, value_name = "string", value_parser = value_parser!(OsString))]
    dest_key: Option<OsString>,
    /// File with the CA certificates that verify the destination
    #[arg(long, value_name = "string", value_parser = value_parser!(OsString))]
    dest_cacert: Option<OsString>,
    /// Connect without TLS to a destination that has no scheme, unless another destination TLS flag
    /// is set
    #[arg(long, default_value = "true")]
    dest_insecure_transport: bool,
    /// User at the destination, given as name or name:password; prompts for a missing password
    #[arg(long, value_name = "string", default_value = "")]
    dest_user: String,
    /// Password of --dest-user
    #[arg(long, value_name = "string", default_value = "")]
    dest_password: String,
}

impl MirrorArgs {
    fn access(&self, globals: &Globals) -> Result<Access, Failure> {
        let credentials = match &*self.dest_user {
            "" => None,
            user => Some(login(user, &self.dest_password, "Destination Password: ")?),
        };
        let security = Security {
            cacert: file("dest-cacert", self.dest_cacert.as_ref())?,
            cert: file("dest-cert", self.dest_cert.as_ref())?,
            key: file("dest-key", self.dest_key.as_ref())?,
            insecure_transport: self.dest_insecure_transport,
            ..Security::default()
        };
        let options = Options { security, credentials, ..globals.pace() };
        Ok(Access { options, limits: globals.limits() })
    }
}

/// The prefix of the copied keys, and its replacement.
struct PrefixRewrite {
    prefix: Bytes,
    replacement: Bytes,
}

impl PrefixRewrite {
    fn key(&self, key: &[u8]) -> Bytes {
        let rest = key.strip_prefix(&self.prefix[..]).unwrap_or(key);
        [&self.replacement, rest].concat().into()
    }
}

/// Requests that are sent as a single transaction.
struct Batch {
    session: Session,
    requests: Vec<pb::RequestOp>,
    size: usize,
    max: usize,
    /// The total number of keys that have been copied.
    total: Arc<AtomicU64>,
}

impl Batch {
    async fn add(&mut self, request: Request) -> Result<(), Failure> {
        let request = pb::RequestOp { request: Some(request) };
        let size = request.encoded_len();
        if self.requests.len() == self.max || self.size + size > TXN_BYTES {
            self.send().await?;
        }
        self.size += size;
        self.requests.push(request);
        Ok(())
    }

    async fn send(&mut self) -> Result<(), Failure> {
        if self.requests.is_empty() {
            return Ok(());
        }
        let success = std::mem::take(&mut self.requests);
        let count = success.len() as u64;
        self.size = 0;
        self.session.call(methods::TXN, &pb::TxnRequest { success, ..Default::default() }).await?;
        self.total.fetch_add(count, Ordering::Relaxed);
        Ok(())
    }
}

fn put(renaming: &PrefixRewrite, pair: KeyValue) -> Request {
    let (key, value) = (renaming.key(&pair.key), pair.value);
    Request::RequestPut(pb::PutRequest { key, value, ..Default::default() })
}

/// Copies a consistent snapshot of the current keys, and returns its revision.
async fn copy(
    source: &Session,
    renaming: &PrefixRewrite,
    batch: &mut Batch,
) -> Result<i64, Failure> {
    let (mut key, range_end) = prefix_range(renaming.prefix.clone());
    let mut revision = 0;
    loop {
        let request = pb::RangeRequest {
            key,
            range_end: range_end.clone(),
            limit: PAGE,
            revision,
            ..Default::default()
        };
        let page = source.call(methods::RANGE, &request).await?;
        if revision == 0 {
            revision = page.header.map_or(0, |header| header.revision);
        }
        let mut last = Bytes::new();
        for pair in page.kvs {
            let pair = pair.parse().map_err(Failure::malformed)?;
            last = pair.key.clone();
            batch.add(put(renaming, pair)).await?;
        }
        if !page.more {
            batch.send().await?;
            return Ok(revision);
        }
        key = [&last[..], b"\0"].concat().into();
    }
}

/// Replicates every change from `revision` on. The changes of one revision are written in one
/// transaction, unless they exceed the batch limits.
async fn follow(
    source: &Session,
    renaming: &PrefixRewrite,
    batch: &mut Batch,
    revision: i64,
) -> Result<(), Failure> {
    let (key, range_end) = prefix_range(renaming.prefix.clone());
    let start_revision = revision;
    let request = pb::WatchCreateRequest { key, range_end, start_revision, ..Default::default() };
    let mut watch = Watch::new(source.clone(), request);
    loop {
        let news = match watch.next().await? {
            WatchMessage::News(news) => news,
            WatchMessage::End(_, reason) => return Err(Failure::new(Exit::Error, reason)),
        };
        let mut last = 0;
        for event in news.events {
            let Some(pair) = event.kv else { continue };
            let pair = pair.parse().map_err(Failure::malformed)?;
            if pair.mod_revision != last {
                batch.send().await?;
                last = pair.mod_revision;
            }
            let request = match event.r#type == i32::from(EventType::Delete) {
                true => Request::RequestDeleteRange(pb::DeleteRangeRequest {
                    key: renaming.key(&pair.key),
                    ..Default::default()
                }),
                false => put(renaming, pair),
            };
            batch.add(request).await?;
        }
        batch.send().await?;
    }
}

async fn report(total: Arc<AtomicU64>) -> Result<(), Failure> {
    loop {
        tokio::time::sleep(REPORT).await;
        output::line(total.load(Ordering::Relaxed))?;
    }
}

pub async fn run(args: MirrorArgs, globals: &Globals) -> Result<(), Failure> {
    let [destination] = &args.destination[..] else {
        return Err(Failure::arguments("make-mirror takes one destination argument"));
    };
    if args.no_dest_prefix && !args.dest_prefix.is_empty() {
        return Err(Failure::arguments(
            "`--dest-prefix` and `--no-dest-prefix` cannot be set at the same time, choose one",
        ));
    }
    if args.prune && args.rev > 1 {
        return Err(Failure::arguments(
            "--prune needs the first copy, which --rev leaves out: choose one",
        ));
    }
    let prefix = bytes(&args.prefix);
    let replacement = match bytes(&args.dest_prefix) {
        empty if empty.is_empty() && !args.no_dest_prefix => prefix.clone(),
        replacement => replacement,
    };
    warn_of_separators(&prefix, &replacement);
    let renaming = PrefixRewrite { prefix, replacement };
    let wait = Wait::Reach(globals.command_timeout);
    let destination = Server::new(&destination.to_string_lossy())?;
    let total = Arc::new(AtomicU64::new(0));
    let mut batch = Batch {
        session: args.access(globals)?.session(&[destination], wait)?,
        requests: Vec::new(),
        size: 0,
        max: args.max_txn_ops.max(1),
        total: total.clone(),
    };
    let (source, _) = globals.open_forever()?;
    let mirror = async {
        if args.prune {
            prune::check(&source, &renaming, &batch.session).await?;
        }
        let first = match args.rev {
            ..=1 => copy(&source, &renaming, &mut batch).await? + 1,
            revision => revision,
        };
        if args.prune {
            prune::run(&source, &renaming, &mut batch, first - 1).await?;
        }
        follow(&source, &renaming, &mut batch, first).await
    };
    tokio::select! {
        ended = mirror => ended,
        ended = report(total) => ended,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_prefix_of_a_key_changes() {
        let renamed = |prefix: &'static str, replacement: &'static str, key: &str| {
            PrefixRewrite { prefix: prefix.into(), replacement: replacement.into() }
                .key(key.as_bytes())
        };
        assert_eq!(renamed("a/", "b/", "a/a/x"), &b"b/a/x"[..]);
        assert_eq!(renamed("a/", "", "a/x"), &b"x"[..]);
        assert_eq!(renamed("", "b/", "x"), &b"b/x"[..]);
    }
}
