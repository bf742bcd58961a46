//! The options of a workload, and their meaning.

use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum, value_parser};
use quorate_client::Endpoint;
use quorate_flags::value::or_default;
use serde::{Serialize, Serializer};

use super::access::Access;
use super::session::{Budget, Compact, LoadProfile, MaintenancePlan};
use super::workload::{Keys, RangeShape, Reads, STAMP, WatchLayout, Work};

/// The workloads of one server, or of two side by side.
#[derive(Subcommand, Serialize, Debug, Clone)]
#[serde(untagged)]
pub enum Command {
    /// Put a key with each request
    Put(Put),
    /// Read a key or a range with each request; an empty result counts as an error
    Range(Range),
    /// Put several keys in a transaction
    TxnPut(TxnPut),
    /// Put to watched keys as fast as possible, and count the events that watchers receive
    Watch(Watch),
    /// Put to watched keys at a modest rate, and measure the time from the start of each put to its
    /// event
    WatchLatency(Watch),
    /// Renew leases; each client has a lease of its own
    LeaseKeepalive(LeaseKeepalive),
    /// Grant leases; they are revoked after the measurement
    LeaseGrant(BasicOptions),
    /// Acquire and release locks repeatedly; each client has its own lock
    Lock(BasicOptions),
    /// Run a mix of reads and puts on the same key space
    Mixed(Mixed),
}

/// The options of all subcommands.
#[derive(Args, Serialize, Debug, Clone)]
pub struct CommonOptions {
    /// Members of one cluster; connections are spread over them
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',', default_value = "127.0.0.1:2379")]
    pub endpoints: Vec<Endpoint>,
    #[command(flatten)]
    #[serde(flatten)]
    pub access: Access,
    /// Number of TCP connections
    #[arg(
        long,
        visible_alias = "connections",
        default_value_t = 1,
        value_parser = value_parser!(u32).range(1..)
    )]
    pub conns: u32,
    /// Number of clients, spread over the connections
    #[arg(long, default_value_t = 1, value_parser = value_parser!(u32).range(1..))]
    pub clients: u32,
    /// Number of benchmark threads; connections are spread over them
    #[arg(long, default_value_t = 1, value_parser = value_parser!(u32).range(1..=256))]
    pub threads: u32,
    /// Total number of requests [default: 10000; 1000 for watch and watch-latency]
    #[arg(long, visible_alias = "put-total", value_parser = value_parser!(u64).range(1..))]
    pub total: Option<u64>,
    /// Run for this duration, such as 30s, instead of a fixed number of requests
    #[arg(long, conflicts_with = "total", value_parser = duration)]
    #[serde(serialize_with = "in_seconds")]
    pub duration: Option<Duration>,
    /// Apply load for this long before measuring
    #[arg(long, value_parser = duration)]
    #[serde(serialize_with = "in_seconds")]
    pub warmup: Option<Duration>,
    /// Requests per second over all clients (open loop); 0 for closed loop [default: 0; 100 for
    /// watch-latency]
    #[arg(long, visible_alias = "put-rate", value_parser = rate)]
    pub rate: Option<f64>,
    /// Random seed; the same seed generates the same requests
    #[arg(long, default_value_t = 0)]
    pub seed: u64,
    /// Print the result as JSON
    #[arg(long)]
    pub json: bool,
    /// Endpoints of a second cluster to compare with. Each cluster receives the full load, in
    /// alternating rounds (A B B A...)
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',')]
    pub versus: Vec<Endpoint>,
    /// Number of rounds to split the load into, with --versus
    #[arg(long, default_value_t = 10, requires = "versus", value_parser = value_parser!(u32).range(1..))]
    pub rounds: u32,
    /// Process IDs of the server, for reporting its CPU time, context switches, writes and memory
    #[arg(long, value_name = "PID", value_delimiter = ',')]
    pub server_pid: Vec<u32>,
    /// Process IDs of the --versus server
    #[arg(long, value_name = "PID", value_delimiter = ',', requires = "versus")]
    pub versus_pid: Vec<u32>,
    /// Timeout for connecting and reconnecting; 0 means one day
    #[arg(long, default_value = "5s", value_parser = duration)]
    #[serde(serialize_with = "in_seconds")]
    pub dial_timeout: Duration,
    /// Abort if no request completes for this long
    #[arg(long, default_value = "30s", value_parser = duration)]
    #[serde(serialize_with = "in_seconds")]
    pub stall_timeout: Duration,
}

/// Which keys, and how large their values are.
#[derive(Args, Serialize, Debug, Clone)]
pub struct KeyOptions {
    /// Key size in bytes
    #[arg(long, default_value_t = 8, value_parser = value_parser!(u32).range(1..))]
    pub key_size: u32,
    /// Number of distinct keys [default: 1; with --sequential-keys, as many as --key-size allows]
    #[arg(long, value_parser = value_parser!(u64).range(1..))]
    pub key_space_size: Option<u64>,
    /// Use keys in sequential order instead of at random
    #[arg(long)]
    pub sequential_keys: bool,
}

/// The options of keys and values.
#[derive(Args, Serialize, Debug, Clone)]
pub struct ValueOptions {
    /// Value size in bytes
    #[arg(long, default_value_t = 8, value_parser = value_parser!(u32).range(..=1 << 30))]
    pub val_size: u32,
}

/// Compaction beside the load.
#[derive(Args, Serialize, Debug, Clone)]
pub struct CompactOptions {
    /// Compact at this interval
    #[arg(long, value_parser = duration)]
    #[serde(serialize_with = "in_seconds")]
    pub compact_interval: Option<Duration>,
    /// Number of recent revisions that each compaction keeps
    #[arg(long, default_value_t = 1000, value_parser = value_parser!(i64).range(0..))]
    pub compact_index_delta: i64,
}

/// The work of an operator on a server under load.
#[derive(ValueEnum, Serialize, Debug, Clone, Copy, PartialEq, Eq)]
#[serde(rename_all = "lowercase")]
pub enum MaintenanceOp {
    /// Compact every second, keeping the last --compact-index-delta revisions
    Compaction,
    /// Defragment each endpoint, and repeat after one second
    Defragment,
}

/// How a read is confirmed.
#[derive(ValueEnum, Serialize, Debug, Clone, Copy, PartialEq, Eq)]
pub enum Consistency {
    /// Linearizable
    L,
    /// Serializable: served from the member's local state
    S,
}

#[derive(Args, Serialize, Debug, Clone)]
pub struct Put {
    #[command(flatten)]
    #[serde(flatten)]
    pub common: CommonOptions,
    #[command(flatten)]
    #[serde(flatten)]
    pub keys: KeyOptions,
    #[command(flatten)]
    #[serde(flatten)]
    pub values: ValueOptions,
    #[command(flatten)]
    #[serde(flatten)]
    pub compact: CompactOptions,
    /// Run this maintenance operation repeatedly during the second half of each round. Puts are
    /// reported separately for each half. A round lasts until its last defragmentation finishes
    #[arg(long, value_enum, value_delimiter = ',', conflicts_with_all = ["compact_interval", "logins"])]
    pub during: Vec<MaintenanceOp>,
    /// Logins per second to run alongside the puts, on separate connections
    #[arg(long, requires = "user", value_parser = rate)]
    pub logins: Option<f64>,
}

#[derive(Args, Serialize, Debug, Clone)]
pub struct Range {
    /// Key to read, or start of the range (default: keys from the key space that 'bench put'
    /// writes)
    #[arg(conflicts_with_all = ["key_space_size", "sequential_keys", "populate", "range_keys"])]
    pub key: Option<String>,
    /// End of the range (exclusive)
    pub end: Option<String>,
    #[command(flatten)]
    #[serde(flatten)]
    pub common: CommonOptions,
    #[command(flatten)]
    #[serde(flatten)]
    pub keys: KeyOptions,
    #[command(flatten)]
    #[serde(flatten)]
    pub values: ValueOptions,
    /// Write all keys of the key space first
    #[arg(long)]
    pub populate: bool,
    /// Number of consecutive keys that each request reads
    #[arg(long, default_value_t = 1, value_parser = value_parser!(u64).range(1..))]
    pub range_keys: u64,
    #[arg(long, value_enum, default_value = "l")]
    pub consistency: Consistency,
    /// Maximum number of keys in a response; 0 for no limit
    #[arg(long, default_value_t = 0, value_parser = value_parser!(u64).range(..=i64::MAX as u64))]
    pub limit: u64,
    /// Request only keys, without values
    #[arg(long)]
    pub keys_only: bool,
    /// Request only the number of keys
    #[arg(long)]
    pub count_only: bool,
}

#[derive(Args, Serialize, Debug, Clone)]
pub struct TxnPut {
    #[command(flatten)]
    #[serde(flatten)]
    pub common: CommonOptions,
    #[command(flatten)]
    #[serde(flatten)]
    pub keys: KeyOptions,
    #[command(flatten)]
    #[serde(flatten)]
    pub values: ValueOptions,
    /// Number of puts per transaction; servers allow up to 128 by default
    #[arg(long, default_value_t = 1, value_parser = value_parser!(u64).range(1..))]
    pub txn_ops: u64,
    #[command(flatten)]
    #[serde(flatten)]
    pub compact: CompactOptions,
}

#[derive(Args, Serialize, Debug, Clone)]
pub struct Watch {
    #[command(flatten)]
    #[serde(flatten)]
    pub common: CommonOptions,
    /// Total number of watchers, spread evenly over the watched keys [default: 1000; 100 for
    /// watch-latency]
    #[arg(long, value_parser = value_parser!(u64).range(1..))]
    pub watchers: Option<u64>,
    /// Number of watch streams that the watchers share
    #[arg(long, default_value_t = 10, value_parser = value_parser!(u64).range(1..))]
    pub streams: u64,
    /// Number of distinct keys to watch and put
    #[arg(long, default_value_t = 1, value_parser = value_parser!(u64).range(1..))]
    pub watched_key_total: u64,
    /// Request the previous value with each event
    #[arg(long)]
    pub prev_kv: bool,
    /// Key size in bytes
    #[arg(long, default_value_t = 32, value_parser = value_parser!(u32).range(1..))]
    pub key_size: u32,
    /// Value size in bytes; the first 16 bytes hold the put's timestamp
    #[arg(long, default_value_t = 32, value_parser = value_parser!(u32).range(STAMP as i64..=1 << 30))]
    pub val_size: u32,
    /// Put the watched keys in sequential order instead of at random
    #[arg(long)]
    pub sequential_keys: bool,
}

#[derive(Args, Serialize, Debug, Clone)]
pub struct LeaseKeepalive {
    #[command(flatten)]
    #[serde(flatten)]
    pub common: CommonOptions,
    /// Open a stream for each renewal, instead of a stream for each client
    #[arg(long)]
    pub stream_each: bool,
}

#[derive(Args, Serialize, Debug, Clone)]
pub struct BasicOptions {
    #[command(flatten)]
    #[serde(flatten)]
    pub common: CommonOptions,
}

#[derive(Args, Serialize, Debug, Clone)]
pub struct Mixed {
    #[command(flatten)]
    #[serde(flatten)]
    pub common: CommonOptions,
    #[command(flatten)]
    #[serde(flatten)]
    pub keys: KeyOptions,
    #[command(flatten)]
    #[serde(flatten)]
    pub values: ValueOptions,
    /// Write all keys of the key space first
    #[arg(long)]
    pub populate: bool,
    /// Number of reads per write
    #[arg(long, default_value_t = 1.0, value_parser = rate)]
    pub rw_ratio: f64,
    #[arg(long, value_enum, default_value = "l")]
    pub consistency: Consistency,
    #[command(flatten)]
    #[serde(flatten)]
    pub compact: CompactOptions,
}

/// Options that conflict with each other or with the workload.
#[derive(thiserror::Error, Debug, PartialEq, Eq)]
pub enum OptionsError {
    #[error("--key-space-size {space}: keys of {size} bytes can only be {max} different ones")]
    KeySpace { space: u64, size: u32, max: u64 },
    #[error("--watched-key-total {keys}: keys of {size} bytes can only be {max} different ones")]
    WatchedKeys { keys: u64, size: u32, max: u64 },
    #[error(
        "--txn-ops {ops}: needs a --key-space-size of at least as much, a transaction may put a key once"
    )]
    TxnOps { ops: u64 },
    #[error("--range-keys {keys}: more than the --key-space-size ({space})")]
    RangeKeys { keys: u64, space: u64 },
    #[error("--rounds {rounds}: more than the requests in all ({total})")]
    Rounds { rounds: u32, total: u64 },
    #[error("--populate: needs a --key-space-size")]
    Populate,
    #[error("{0}: must not be zero")]
    Zero(&'static str),
}

/// The validated settings of a benchmark run against a server.
#[derive(Debug, Clone)]
pub struct Plan {
    pub name: &'static str,
    pub work: Work,
    pub keys: Keys,
    pub value_size: usize,
    pub populate: bool,
    pub shape: LoadProfile,
    /// Each server's budget, over all rounds.
    pub budget: Budget,
}

impl Command {
    pub fn common(&self) -> &CommonOptions {
        match self {
            Command::Put(put) => &put.common,
            Command::Range(range) => &range.common,
            Command::TxnPut(txn) => &txn.common,
            Command::Watch(watch) | Command::WatchLatency(watch) => &watch.common,
            Command::LeaseKeepalive(lease) => &lease.common,
            Command::LeaseGrant(plain) | Command::Lock(plain) => &plain.common,
            Command::Mixed(mixed) => &mixed.common,
        }
    }

    /// # Errors
    /// If options contradict each other.
    pub fn plan(&self) -> Result<Plan, OptionsError> {
        match self {
            Command::Put(put) => {
                let keys = keys(&put.keys, put.keys.key_space_size)?;
                let logins = put.logins.filter(|&rate| rate > 0.0);
                let work = match put.during[..] {
                    [] => Work::Put { logins: logins.is_some() },
                    _ => Work::PutDuring,
                };
                let mut plan = plan("put", &put.common, work, keys, put.values.val_size)?;
                plan.shape.logins = logins;
                let has = |what| put.during.contains(&what);
                plan.shape.during = MaintenancePlan {
                    compaction: has(MaintenanceOp::Compaction)
                        .then_some(put.compact.compact_index_delta),
                    defragment: has(MaintenanceOp::Defragment),
                };
                Ok(plan.compact(&put.compact))
            }
            Command::Range(range) => {
                let keys = keys(&range.keys, range.keys.key_space_size)?;
                if range.range_keys > keys.space {
                    let (keys, space) = (range.range_keys, keys.space);
                    return Err(OptionsError::RangeKeys { keys, space });
                }
                let shape = RangeShape {
                    limit: range.limit,
                    serializable: range.consistency == Consistency::S,
                    keys_only: range.keys_only,
                    count_only: range.count_only,
                };
                let reads = match &range.key {
                    Some(key) => Reads::Same {
                        key: key.clone().into_bytes(),
                        end: range.end.clone().unwrap_or_default().into_bytes(),
                    },
                    None => Reads::Neighbours(range.range_keys),
                };
                let work = Work::Range { reads, shape };
                let plan = plan("range", &range.common, work, keys, range.values.val_size)?;
                plan.populate(range.populate, &range.keys)
            }
            Command::TxnPut(txn) => {
                let keys = keys(&txn.keys, txn.keys.key_space_size)?;
                if txn.txn_ops > keys.space {
                    return Err(OptionsError::TxnOps { ops: txn.txn_ops });
                }
                let work = Work::TxnPut { ops: txn.txn_ops };
                plan("txn-put", &txn.common, work, keys, txn.values.val_size)
                    .map(|plan| plan.compact(&txn.compact))
            }
            Command::Watch(watch) => watch.plan("watch", 1000, 0.0),
            Command::WatchLatency(watch) => watch.plan("watch-latency", 100, 100.0),
            Command::LeaseKeepalive(lease) => {
                let work = Work::LeaseKeepAlive { stream_each: lease.stream_each };
                plan("lease-keepalive", &lease.common, work, NO_KEYS, 0)
            }
            Command::LeaseGrant(plain) => {
                plan("lease-grant", &plain.common, Work::LeaseGrant, NO_KEYS, 0)
            }
            Command::Lock(plain) => plan("lock", &plain.common, Work::Lock, NO_KEYS, 0),
            Command::Mixed(mixed) => {
                let keys = keys(&mixed.keys, mixed.keys.key_space_size)?;
                let serializable = mixed.consistency == Consistency::S;
                let shape = RangeShape { serializable, ..RangeShape::default() };
                let work = Work::Mixed { reads: mixed.rw_ratio / (1.0 + mixed.rw_ratio), shape };
                plan("mixed", &mixed.common, work, keys, mixed.values.val_size)?
                    .populate(mixed.populate, &mixed.keys)
                    .map(|plan| plan.compact(&mixed.compact))
            }
        }
    }
}

impl Watch {
    fn plan(&self, name: &'static str, watchers: u64, rate: f64) -> Result<Plan, OptionsError> {
        let (size, total) = (self.key_size, self.watched_key_total);
        let max = Keys::space_max(size as usize);
        if total > max {
            return Err(OptionsError::WatchedKeys { keys: total, size, max });
        }
        let keys = Keys { size: size as usize, space: total, sequential: self.sequential_keys };
        let watching = WatchLayout {
            watchers: self.watchers.unwrap_or(watchers),
            streams: self.streams,
            keys: total,
            prev_kv: self.prev_kv,
        };
        let mut common = self.common.clone();
        common.rate.get_or_insert(rate);
        if common.duration.is_none() {
            common.total.get_or_insert(1000);
        }
        plan(name, &common, Work::Watched(watching), keys, self.val_size)
    }
}

impl Plan {
    fn populate(mut self, populate: bool, keys: &KeyOptions) -> Result<Plan, OptionsError> {
        // Without a size, the sequential key space is practically unbounded.
        if populate && keys.sequential_keys && keys.key_space_size.is_none() {
            return Err(OptionsError::Populate);
        }
        self.populate = populate;
        Ok(self)
    }

    fn compact(mut self, options: &CompactOptions) -> Plan {
        if let Some(interval) = options.compact_interval.filter(|interval| !interval.is_zero()) {
            self.shape.compact = Some(Compact { interval, keep: options.compact_index_delta });
        }
        self
    }
}

/// A placeholder key space for workloads that use no keys.
const NO_KEYS: Keys = Keys { size: 1, space: 1, sequential: false };

fn nonzero(time: Duration, name: &'static str) -> Result<Duration, OptionsError> {
    if time.is_zero() { Err(OptionsError::Zero(name)) } else { Ok(time) }
}

fn keys(options: &KeyOptions, space: Option<u64>) -> Result<Keys, OptionsError> {
    let max = Keys::space_max(options.key_size as usize);
    let space = space.unwrap_or(if options.sequential_keys { max } else { 1 });
    if space > max {
        return Err(OptionsError::KeySpace { space, size: options.key_size, max });
    }
    Ok(Keys { size: options.key_size as usize, space, sequential: options.sequential_keys })
}

fn plan(
    name: &'static str,
    common: &CommonOptions,
    work: Work,
    keys: Keys,
    value_size: u32,
) -> Result<Plan, OptionsError> {
    let budget = match common.duration {
        Some(duration) => Budget::Time(nonzero(duration, "--duration")?),
        None => Budget::Requests(common.total.unwrap_or(10_000)),
    };
    if let Budget::Requests(total) = budget
        && !common.versus.is_empty()
        && u64::from(common.rounds) > total
    {
        return Err(OptionsError::Rounds { rounds: common.rounds, total });
    }
    let shape = LoadProfile {
        threads: common.threads as usize,
        conns: common.conns as usize,
        clients: common.clients as usize,
        rate: common.rate.filter(|&rate| rate > 0.0),
        compact: None,
        client: common.access.options(or_default(common.dial_timeout, DURATION_MAX)),
        logins: None,
        during: MaintenancePlan::default(),
        stall_timeout: nonzero(common.stall_timeout, "--stall-timeout")?,
    };
    Ok(Plan { name, work, keys, value_size: value_size as usize, populate: false, shape, budget })
}

/// A day is longer than any benchmark, and keeps sums of times and clocks in range.
const DURATION_MAX: Duration = Duration::from_secs(86_400);

/// Reads a duration of at most a day, such as `1m30s`, `1.5s` or `200ms`.
pub fn duration(text: &str) -> Result<Duration, String> {
    quorate_flags::duration::parse(text)?
        .to_std()
        .filter(|duration| *duration <= DURATION_MAX)
        .ok_or_else(|| format!("{text} is not between 0 and a day"))
}

/// Serialises a duration as seconds, the unit that reports use.
fn in_seconds<S: Serializer>(
    time: &(impl Into<Option<Duration>> + Copy),
    serializer: S,
) -> Result<S::Ok, S::Error> {
    (*time).into().map(|time| time.as_secs_f64()).serialize(serializer)
}

fn rate(text: &str) -> Result<f64, String> {
    match text.parse() {
        Ok(rate) if rate == 0.0 || (0.001..=1e9).contains(&rate) => Ok(rate),
        _ => Err(format!("{text:?} is not 0 or a number from 0.001 to 1000000000")),
    }
}

#[cfg(test)]
mod tests {
    use clap::{CommandFactory, Parser};
    use quorate_flags::command::{parse, with_rules};

    use super::*;

    #[derive(Parser)]
    struct Asked {
        #[command(subcommand)]
        command: Command,
    }

    fn planned(args: &str) -> Result<Plan, OptionsError> {
        let args: Vec<&str> = args.split_whitespace().collect();
        parse::<Asked>(with_rules(Asked::command()), &args).unwrap().command.plan()
    }

    #[test]
    fn durations_have_units() {
        assert_eq!(duration("1m30s"), Ok(Duration::from_secs(90)));
        assert_eq!(duration("1.5s"), Ok(Duration::from_millis(1500)));
        assert_eq!(duration("250us"), Ok(Duration::from_micros(250)));
        for wrong in ["", "5", "s", "1x", "-1s", "1s2", "1..5s", "99h"] {
            assert!(duration(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn options_that_do_not_fit_are_named() {
        let error = |args| planned(args).unwrap_err().to_string();
        assert!(error("put --key-size 2 --key-space-size 257").contains("only be 256"));
        assert!(error("txn-put --txn-ops 3 --key-space-size 2").starts_with("--txn-ops 3"));
        assert!(error("put --total 5 --versus b:1 --rounds 6").starts_with("--rounds 6"));
        assert!(error("range --populate --sequential-keys").starts_with("--populate"));
        assert!(error("put --duration 0s").starts_with("--duration"));
        assert!(error("watch --key-size 1 --watched-key-total 17").contains("only be 16"));
        assert!(error("range --key-space-size 9 --range-keys 10").starts_with("--range-keys 10"));
    }

    #[test]
    fn defaults_follow_the_workload() {
        let put = planned("put").unwrap();
        assert_eq!((put.keys.space, put.budget), (1, Budget::Requests(10_000)));
        assert_eq!(planned("put --sequential-keys").unwrap().keys.space, 1 << 32);
        let latency = planned("watch-latency").unwrap();
        assert_eq!((latency.shape.rate, latency.budget), (Some(100.0), Budget::Requests(1000)));
        let watch = planned("watch --duration 1s").unwrap();
        assert_eq!((watch.shape.rate, watch.budget), (None, Budget::Time(Duration::from_secs(1))));
        let Work::Mixed { reads, .. } = planned("mixed --rw-ratio 3").unwrap().work else {
            panic!("not mixed")
        };
        assert_eq!(reads, 0.75);
        assert_eq!(put.work, Work::Put { logins: false });
        let grant = planned("lease-grant --connections 3").unwrap();
        assert_eq!((grant.work, grant.shape.conns), (Work::LeaseGrant, 3));
        assert!(
            planned("put --compact-interval 0 --dial-timeout 0").unwrap().shape.compact.is_none()
        );
        let during = planned("put --during defragment,compaction --compact-index-delta 5").unwrap();
        assert_eq!(during.work, Work::PutDuring);
        assert_eq!(during.shape.during, MaintenancePlan { compaction: Some(5), defragment: true });
    }

    #[test]
    fn access_is_given_as_to_etcdctl() {
        let asked = |args| planned(args).unwrap().shape.client;
        let plain = asked("put");
        assert!(plain.credentials.is_none());
        assert_eq!(plain.security, quorate_client::Security::default());
        let secure = asked(
            "put --cacert ca --cert c --key k --insecure-skip-tls-verify \
             --insecure-transport=false --user a:b --dial-timeout 2s",
        );
        let security = secure.security;
        assert_eq!(
            [security.cacert, security.cert, security.key],
            ["ca", "c", "k"].map(std::path::PathBuf::from)
        );
        assert!(security.insecure_skip_tls_verify && !security.insecure_transport);
        assert_eq!(secure.dial_timeout, Duration::from_secs(2));
        assert!(secure.credentials.is_some());
    }
}
