//! What a member does in its turn, and what is measured of it.

use std::cell::{Cell, RefCell};
use std::error::Error;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::try_join_all;
use hdrhistogram::Histogram;
use prost::Message;
use quorate_client::frame::encoded;
use quorate_client::{CallError, Channel, Connection, Dialer, Options, methods};
use quorate_proto::etcdserverpb::{self as pb, request_op::Request};
use quorate_proto::mvccpb::KeyValue;

use super::data::{Change, Cursor, Data, PREFIX};
use super::entrant::{Entrant, Server};
use super::member::{LOOK, Member, Site};
use crate::access::Access;
use crate::report::model::{Metric, Run};
use crate::workload::random;
use crate::{process, tally};

/// A member that takes longer for a start, a stop or a call has failed.
const PATIENCE: Duration = Duration::from_mins(10);

const CLIENTS_PER_CONNECTION: u32 = 10;

type Outcome<T> = Result<T, Box<dyn Error>>;

/// The work of a round.
pub struct Plan<'a> {
    pub data: &'a Data,
    pub clients: u32,
    /// The time for the reads.
    pub time: Duration,
    pub writes: u64,
    pub round: u32,
    pub rounds: u32,
    pub seed: u64,
}

/// A server, and what has been measured of it.
pub struct Contender<'a> {
    entrant: Entrant,
    site: &'a Site<'a>,
    number: usize,
    access: Options,
    member: Option<Member>,
    pub run: Run,
}

impl<'a> Contender<'a> {
    pub fn new(entrant: Entrant, site: &'a Site<'a>, number: usize, access: &Access) -> Self {
        let is_choice = !entrant.keeps_nothing() && !entrant.flags().is_empty();
        let setting = is_choice.then(|| entrant.flags().join(" "));
        let run = Run { name: entrant.name.clone(), setting, ..Run::default() };
        let access = match entrant.is_started() {
            true => Options::default(),
            false => access.options(Duration::from_secs(5)),
        };
        let access = Options { call_timeout: Some(PATIENCE), ..access };
        Contender { entrant, site, number, access, member: None, run }
    }

    /// Loads the store, and returns the number of writes that the member does in the plan's time.
    pub async fn prepare(&mut self, plan: &Plan<'_>) -> Option<u64> {
        let work = async {
            let clients = self.start(plan).await?.0;
            let (mut cursor, mut channel) = (Cursor::default(), clients.channel());
            if self.entrant.flags().is_empty() {
                let status = channel.call(methods::STATUS, &Default::default()).await?;
                self.run.version = Some(status.version);
            }
            if !self.entrant.is_started() {
                check_quota(&mut channel, plan).await?;
            }
            while let Some(batch) = plan.data.next_batch(&mut cursor)? {
                let op = |change| pb::RequestOp { request: Some(request(change)) };
                let txn = pb::TxnRequest {
                    success: batch.iter().map(op).collect(),
                    ..Default::default()
                };
                channel.unary(methods::TXN, encoded(&txn)).await?;
            }
            let count = clients.write(plan, plan.time).await?.latencies.len();
            if self.compact(&mut channel).await?.is_some() {
                // These writes must not leave a faster member with the larger file. An engine that
                // cannot defragment refuses.
                channel.call(methods::DEFRAGMENT, &Default::default()).await.ok();
            }
            drop((clients, channel));
            self.stop().await.map(|()| count)
        };
        let outcome = work.await;
        self.settle(outcome).await
    }

    /// Measures one round, unless the member has failed.
    pub async fn take_turn(&mut self, plan: &Plan<'_>, is_last: bool) {
        if self.run.error.is_none() {
            let outcome = self.measure(plan, is_last).await;
            self.settle(outcome).await;
        }
    }

    async fn measure(&mut self, plan: &Plan<'_>, is_last: bool) -> Outcome<()> {
        let (clients, start) = self.start(plan).await?;
        let (mut channel, mut figures) = (clients.channel(), Vec::new());
        figures.extend(start.map(|time| (Metric::Restart, time.as_secs_f64())));
        // A running server is not compacted and has other data, so its costs would not compare.
        let pid = self.member.as_ref().map(Member::pid);
        let mut anonymous = 0;
        let mut look = || -> Outcome<_> {
            let usage = pid.map(|pid| process::usage(&[pid])).transpose()?;
            anonymous = anonymous.max(usage.map_or(0, |it| it.anonymous_bytes));
            Ok(usage)
        };

        let reads = clients.read(plan).await?;
        figures.extend([(Metric::Reads, reads.rate()), (Metric::ReadP99, reads.p99())]);
        look()?;

        let began = Instant::now();
        let list = range(plan.data, plan.data.keys[0].clone(), plan.data.listed_keys());
        channel.unary(methods::RANGE, encoded(&list)).await?;
        figures.push((Metric::List, began.elapsed().as_secs_f64()));

        let before = look()?;
        let writes = self.write(&clients, plan).await?;
        figures.extend([(Metric::Writes, writes.rate()), (Metric::WriteP99, writes.p99())]);
        look()?;

        let compaction = self.compact(&mut channel).await?;
        figures.extend(compaction.map(|time| (Metric::Compaction, time.as_secs_f64())));
        // Engines put work off, so the CPU time of the writes includes their compaction.
        if let Some((before, after)) = before.zip(look()?) {
            let cpu = after.cpu.saturating_sub(before.cpu).as_secs_f64();
            figures.push((Metric::WriteCpu, cpu / writes.latencies.len() as f64));
            figures.push((Metric::Resident, after.rss_max_bytes as f64));
            figures.push((Metric::Anonymous, anonymous as f64));
        }
        if self.entrant.is_started() && !self.entrant.keeps_nothing() {
            let status = channel.call(methods::STATUS, &Default::default()).await?;
            figures.push((Metric::Disk, status.db_size as f64));
        }

        if is_last {
            verify(&mut channel, plan.data).await?;
            if !self.entrant.is_started() {
                let range_end = PREFIX.replace("h/", "h0").into();
                let all = pb::DeleteRangeRequest { key: PREFIX.into(), range_end, prev_kv: false };
                channel.call(methods::DELETE_RANGE, &all).await?;
            }
        }
        drop((clients, channel));
        self.stop().await?;
        for (metric, value) in figures {
            self.run.figures.entry(metric).or_default().push(value);
        }
        Ok(())
    }

    /// Records a failure, after which the member's figures do not count.
    async fn settle<T>(&mut self, outcome: Outcome<T>) -> Option<T> {
        let error = match outcome {
            Ok(value) => return Some(value),
            Err(error) => error.to_string(),
        };
        // A call fails a moment before the end of its process shows.
        tokio::time::sleep(Duration::from_millis(200)).await;
        self.run.error = Some(self.member.take().and_then(|mut it| it.end()).unwrap_or(error));
        self.run.figures.clear();
        None
    }

    /// Returns the clients, and the time until a started member has served its first read.
    async fn start(&mut self, plan: &Plan<'_>) -> Outcome<(Clients, Option<Duration>)> {
        let (dialer, began) = (Dialer::new(self.access.clone())?, Instant::now());
        let (endpoint, took) = match &self.entrant.server {
            Server::Running(endpoint) => (endpoint.clone(), None),
            _ => {
                let endpoint = self.site.endpoint(self.number)?;
                let started = self.site.start(self.number, &self.entrant);
                let member =
                    self.member.insert(started.map_err(|it| format!("cannot start: {it}"))?);
                // Each attempt has its own dialer, which would otherwise back off.
                let read = async || -> Outcome<_> {
                    let connection =
                        Connection::open(&Dialer::new(self.access.clone())?, endpoint.clone())
                            .await?;
                    Ok(connection.channel().call(methods::RANGE, &get(PREFIX.into())).await?)
                };
                while let Err(error) = read().await {
                    if member.end().is_some() || began.elapsed() > PATIENCE {
                        return Err(error);
                    }
                    tokio::time::sleep(LOOK).await;
                }
                (endpoint, Some(began.elapsed()))
            }
        };
        let connections = (0..plan.clients.div_ceil(CLIENTS_PER_CONNECTION))
            .map(|_| Connection::open(&dialer, endpoint.clone()));
        Ok((Clients(try_join_all(connections).await?), took))
    }

    async fn stop(&mut self) -> Outcome<()> {
        if let Some(member) = &mut self.member {
            tokio::time::timeout(PATIENCE, member.stop()).await.or(Err("it does not stop"))??;
        }
        self.member = None;
        Ok(())
    }

    /// Does the round's writes. A member answers before its engine has a write, so a short burst
    /// would hide a slow engine. The time therefore lasts until the engine has caught up.
    async fn write(&self, clients: &Clients, plan: &Plan<'_>) -> Outcome<Timing> {
        if !matches!(self.entrant.server, Server::Member { .. }) {
            return Ok(clients.write(plan, PATIENCE).await?);
        }
        // A compaction waits for all earlier commits. These two discard next to nothing, and the
        // first shows what that takes on an idle engine.
        let mut channel = clients.channel();
        let revisions = [new_revision(&mut channel).await?, new_revision(&mut channel).await?];
        let idle = compact_to(&mut channel, revisions[0]).await?;
        let mut timing = clients.write(plan, PATIENCE).await?;
        timing.elapsed += compact_to(&mut channel, revisions[1]).await?.saturating_sub(idle);
        Ok(timing)
    }

    /// Discards the history, and returns how long that took. A running server's history is not ours
    /// to discard.
    async fn compact(&self, channel: &mut Channel) -> Outcome<Option<Duration>> {
        if !self.entrant.is_started() {
            return Ok(None);
        }
        // The writes may all have been deletes without effect, and a revision is compacted once.
        let revision = new_revision(channel).await?;
        Ok(Some(compact_to(channel, revision).await?))
    }
}

async fn new_revision(channel: &mut Channel) -> Result<i64, CallError> {
    let put = pb::PutRequest { key: Bytes::from_static(b"\0"), ..Default::default() };
    Ok(channel.call(methods::PUT, &put).await?.header.unwrap_or_default().revision)
}

async fn compact_to(channel: &mut Channel, revision: i64) -> Result<Duration, CallError> {
    let began = Instant::now();
    channel.call(methods::COMPACT, &pb::CompactionRequest { revision, physical: true }).await?;
    Ok(began.elapsed())
}

/// Refuses to take a running server near its quota.
async fn check_quota(channel: &mut Channel, plan: &Plan<'_>) -> Outcome<()> {
    let status = channel.call(methods::STATUS, &Default::default()).await?;
    // etcd 3.5 does not tell its quota.
    let quota = if status.db_size_quota > 0 { status.db_size_quota as u64 } else { 2 << 30 };
    let writes = plan.data.keys.len() as u64 + u64::from(plan.rounds + 1) * plan.writes;
    // Pages may stay half empty.
    let needed = 2 * writes * plan.data.write_bytes();
    if status.db_size as u64 + needed > quota {
        let needed = quorate_flags::amount::binary_size(needed);
        return Err(format!("the run may add {needed}, which its quota does not allow: give fewer --keys or --rounds").into());
    }
    Ok(())
}

fn request(Change { key, value }: &Change) -> Request {
    let key = key.clone();
    match value.clone() {
        Some(value) => Request::RequestPut(pb::PutRequest { key, value, ..Default::default() }),
        None => Request::RequestDeleteRange(pb::DeleteRangeRequest { key, ..Default::default() }),
    }
}

fn get(key: Bytes) -> pb::RangeRequest {
    pb::RangeRequest { key, ..Default::default() }
}

/// Asks for up to `limit` of the store's keys, from `key` on.
fn range(data: &Data, key: Bytes, limit: u64) -> pb::RangeRequest {
    let range_end = [&data.keys[data.keys.len() - 1][..], &[0]].concat().into();
    pb::RangeRequest { range_end, limit: limit as i64, ..get(key) }
}

/// Checks that no key is missing, and that each has one of the values that were written to it.
async fn verify(channel: &mut Channel, data: &Data) -> Outcome<()> {
    let limit = data.listed_keys().min(5000) as usize;
    for keys in data.keys.chunks(limit) {
        let range_end = [&keys[keys.len() - 1][..], &[0]].concat().into();
        let page = pb::RangeRequest { range_end, ..get(keys[0].clone()) };
        let found = channel.call(methods::RANGE, &page).await?.kvs;
        let found =
            found.iter().map(|it| KeyValue::decode(&it.0[..])).collect::<Result<Vec<_>, _>>()?;
        for key in keys {
            let value =
                found.binary_search_by(|it| it.key[..].cmp(key)).map(|at| &found[at].value[..]);
            if !data.allows(key, value.ok()) {
                // The report may be passed on, so it names no key of a user's store.
                let what =
                    if value.is_ok() { "has a value that nobody wrote" } else { "is missing" };
                return Err(format!("at the end, a key {what}").into());
            }
        }
    }
    Ok(())
}

struct Clients(Vec<Arc<Connection>>);

struct Timing {
    /// In nanoseconds.
    latencies: Histogram<u64>,
    elapsed: Duration,
}

impl Timing {
    fn rate(&self) -> f64 {
        self.latencies.len() as f64 / self.elapsed.as_secs_f64()
    }

    fn p99(&self) -> f64 {
        self.latencies.value_at_quantile(0.99) as f64 / 1e9
    }
}

impl Clients {
    fn channel(&self) -> Channel {
        self.0[0].channel()
    }

    async fn read(&self, plan: &Plan<'_>) -> Result<Timing, CallError> {
        let (keys, pick) = (&plan.data.keys, RefCell::new(random(plan.seed, plan.round.into())));
        let read = async |channel: &mut Channel, _| {
            let key = keys[pick.borrow_mut().usize(..keys.len())].clone();
            channel.unary(methods::RANGE, encoded(&get(key))).await
        };
        self.drive(plan.clients, u64::MAX, plan.time, read).await
    }

    /// Each round goes on where the one before has ended.
    async fn write(&self, plan: &Plan<'_>, time: Duration) -> Result<Timing, CallError> {
        let (writes, first) = (&plan.data.writes, u64::from(plan.round) * plan.writes);
        let write = async |channel: &mut Channel, number: u64| match request(
            &writes[(first + number) as usize % writes.len()],
        ) {
            Request::RequestDeleteRange(it) => {
                channel.unary(methods::DELETE_RANGE, encoded(&it)).await
            }
            Request::RequestPut(it) => channel.unary(methods::PUT, encoded(&it)).await,
            _ => unreachable!("a change is a put or a delete"),
        };
        self.drive(plan.clients, plan.writes, time, write).await
    }

    /// Makes `count` calls, or fewer if the time is over, but at least one. Each client waits for a
    /// response before its next call.
    async fn drive(
        &self,
        clients: u32,
        count: u64,
        time: Duration,
        call: impl AsyncFn(&mut Channel, u64) -> Result<Bytes, CallError>,
    ) -> Result<Timing, CallError> {
        let (began, next, latencies) =
            (Instant::now(), Cell::new(0), RefCell::new(tally::latencies()));
        let client = async |number: u32| {
            let mut channel = self.0[(number / CLIENTS_PER_CONNECTION) as usize].channel();
            while next.get() < count && (next.get() == 0 || began.elapsed() < time) {
                let sent = Instant::now();
                call(&mut channel, next.replace(next.get() + 1)).await?;
                latencies.borrow_mut().saturating_record(sent.elapsed().as_nanos() as u64);
            }
            Ok::<_, CallError>(())
        };
        try_join_all((0..clients).map(client)).await?;
        Ok(Timing { latencies: latencies.into_inner(), elapsed: began.elapsed() })
    }
}
