//! `get`

use std::ffi::OsString;

use clap::Args;
use quorate_client::methods;
use quorate_inspect::kubernetes;
use quorate_proto::KeyValue;
use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::range_request::{SortOrder, SortTarget};

use super::{open_range, prefix_range};
use crate::failure::{Exit, Failure};
use crate::globals::Globals;
use crate::output::{Format, tell};
use crate::session::Session;
use crate::values::{at_most, bytes};

#[derive(Args, Debug)]
pub struct GetArgs {
    pub range: Vec<OsString>,
    /// Read consistency: l (linearizable) or s (serializable, may be stale)
    #[arg(long, value_name = "string", default_value = "l")]
    pub consistency: String,
    /// Sort order: ASCEND or DESCEND
    #[arg(long, value_name = "string", default_value = "")]
    pub order: String,
    /// Sort by CREATE, KEY, MODIFY, VALUE or VERSION
    #[arg(long, value_name = "string", default_value = "")]
    pub sort_by: String,
    /// Maximum number of results; 0 for no limit
    #[arg(long, value_name = "int", default_value_t = 0)]
    pub limit: i64,
    /// All keys that begin with <key>
    #[arg(long)]
    pub prefix: bool,
    /// All keys greater than or equal to <key>, in byte order
    #[arg(long)]
    pub from_key: bool,
    /// Read the keys at this revision
    #[arg(long, value_name = "int", default_value_t = 0)]
    pub rev: i64,
    /// Get only the keys, without values
    #[arg(long)]
    pub keys_only: bool,
    /// Get only the number of keys; requires --write-out=fields
    #[arg(long)]
    pub count_only: bool,
    /// Print only the values; requires --write-out=simple
    #[arg(long)]
    pub print_value_only: bool,
    /// Only keys with at least this create revision
    #[arg(long, value_name = "int", default_value_t = 0)]
    pub min_create_rev: i64,
    /// Only keys with at most this create revision
    #[arg(long, value_name = "int", default_value_t = 0)]
    pub max_create_rev: i64,
    /// Only keys with at least this mod revision
    #[arg(long, value_name = "int", default_value_t = 0)]
    pub min_mod_rev: i64,
    /// Only keys with at most this mod revision
    #[arg(long, value_name = "int", default_value_t = 0)]
    pub max_mod_rev: i64,
    /// Stream the result in chunks
    #[arg(long)]
    pub stream: bool,
    /// Print Kubernetes objects, including Secrets, as JSON; requires --write-out=simple
    #[arg(long)]
    pub decode: bool,
}

/// Parses `--consistency`. Returns `true` for a serializable read, `false` for a linearizable one.
///
/// # Errors
/// If `flag` is neither `l` nor `s`.
pub fn is_serializable(flag: &str) -> Result<bool, Failure> {
    match flag {
        "s" => Ok(true),
        "l" => Ok(false),
        _ => {
            let message = format!("unknown consistency flag {flag:?}");
            Err(Failure::new(Exit::Unsupported, message).hint("--consistency is l or s"))
        }
    }
}

fn sort(order: &str, target: &str) -> Result<(SortOrder, SortTarget), Failure> {
    let sort_order = match &*order.to_uppercase() {
        "" => SortOrder::None,
        "ASCEND" => SortOrder::Ascend,
        "DESCEND" => SortOrder::Descend,
        _ => return Err(Failure::new(Exit::Unsupported, format!("bad sort order {order}"))),
    };
    let sort_target = match &*target.to_uppercase() {
        "" | "KEY" => SortTarget::Key,
        "CREATE" => SortTarget::Create,
        "MODIFY" => SortTarget::Mod,
        "VALUE" => SortTarget::Value,
        "VERSION" => SortTarget::Version,
        _ => return Err(Failure::new(Exit::Unsupported, format!("bad sort target {target}"))),
    };
    // Keys are returned in ascending order anyway, so the member does not need to sort.
    match (sort_order, sort_target) {
        (SortOrder::Ascend, SortTarget::Key) => Ok((SortOrder::None, SortTarget::Key)),
        sorted => Ok(sorted),
    }
}

impl GetArgs {
    /// # Errors
    /// If flags or arguments contradict each other.
    pub fn request(&self) -> Result<pb::RangeRequest, Failure> {
        let [key, end @ ..] = &self.range[..] else {
            return Err(Failure::arguments(
                "get command needs one argument as key and an optional argument as range_end",
            ));
        };
        if self.prefix && self.from_key {
            return Err(Failure::arguments(
                "`--prefix` and `--from-key` cannot be set at the same time, choose one",
            ));
        }
        if self.keys_only && self.count_only {
            return Err(Failure::arguments(
                "`--keys-only` and `--count-only` cannot be set at the same time, choose one",
            ));
        }
        let serializable = is_serializable(&self.consistency)?;
        if !end.is_empty() && (self.prefix || self.from_key) {
            return Err(Failure::arguments(
                "too many arguments, only accept one argument when `--prefix` or `--from-key` is set",
            ));
        }
        at_most(1, end)?;
        let (sort_order, sort_target) = sort(&self.order, &self.sort_by)?;
        for (name, min, max) in [
            ("CreateRev", self.min_create_rev, self.max_create_rev),
            ("ModRev", self.min_mod_rev, self.max_mod_rev),
        ] {
            if max > 0 && min > max {
                let message = format!("getMin{name}(={min}) > getMax{name}(={max})");
                return Err(Failure::new(Exit::Unsupported, message));
            }
        }
        let (key, range_end) = match (self.prefix, self.from_key) {
            (true, _) => prefix_range(bytes(key)),
            (_, true) => open_range(bytes(key)),
            _ => (bytes(key), end.first().map(|end| bytes(end)).unwrap_or_default()),
        };
        Ok(pb::RangeRequest {
            key,
            range_end,
            limit: self.limit,
            revision: self.rev.max(0),
            sort_order: sort_order.into(),
            sort_target: sort_target.into(),
            serializable,
            keys_only: self.keys_only,
            count_only: self.count_only,
            min_mod_revision: self.min_mod_rev.max(0),
            max_mod_revision: self.max_mod_rev.max(0),
            min_create_revision: self.min_create_rev.max(0),
            max_create_revision: self.max_create_rev.max(0),
        })
    }
}

/// Reads a range with `RangeStream` and merges the chunks into one response.
async fn streamed(
    session: &Session,
    request: &pb::RangeRequest,
) -> Result<pb::RangeResponse, Failure> {
    let (mut stream, first) = session.open(methods::RANGE_STREAM, request, |_| false).await?;
    let mut whole = first.range_response.unwrap_or_default();
    while let Some(part) = stream.message().await? {
        let Some(part) = part.range_response else { continue };
        whole.header = part.header.or(whole.header);
        whole.kvs.extend(part.kvs);
        whole.more |= part.more;
        whole.count = whole.count.max(part.count);
    }
    Ok(whole)
}

/// Replaces each Kubernetes object by its JSON. Other values stay as they are.
fn decode_objects(reply: &mut pb::RangeResponse) -> Result<(), Failure> {
    let mut undecoded = 0;
    for stored in &mut reply.kvs {
        let pair = stored.parse().map_err(Failure::malformed)?;
        match kubernetes::decode(&pair.key, &pair.value) {
            Some(object) => {
                *stored = (&KeyValue { value: format!("{object:#}").into(), ..pair }).into();
            }
            None => undecoded += u64::from(kubernetes::is_object(&pair.key, &pair.value)),
        }
    }
    if undecoded > 0 {
        tell(format_args!(
            "Warning: Kubernetes objects that are encrypted, damaged or too large are printed as \
             they are stored: {undecoded}."
        ));
    }
    Ok(())
}

pub async fn run(args: GetArgs, globals: &Globals) -> Result<(), Failure> {
    let request = args.request()?;
    let (session, mut printer) = globals.open()?;
    let mut reply = match args.stream {
        true => session.in_time(streamed(&session, &request)).await?,
        false => session.call(methods::RANGE, &request).await?,
    };
    if args.count_only && printer.format != Format::Fields {
        return Err(Failure::arguments("--count-only is only for `--write-out=fields`"));
    }
    if args.print_value_only {
        if !printer.is_simple() {
            return Err(Failure::arguments("print-value-only is only for `--write-out=simple`"));
        }
        printer.values_only = true;
    }
    if args.decode {
        if !printer.is_simple() {
            return Err(Failure::arguments("--decode is only for `--write-out=simple`"));
        }
        decode_objects(&mut reply)?;
    }
    printer.show(&reply)
}
