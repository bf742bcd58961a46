//! `del`

use std::ffi::OsString;
use std::time::Duration;

use clap::Args;
use quorate_client::methods;
use quorate_proto::etcdserverpb as pb;

use super::{open_range, prefix_range};
use crate::failure::Failure;
use crate::globals::Globals;
use crate::output::{quoted, tell};
use crate::values::bytes;

/// The delay before a range is deleted, during which the user can still interrupt the command.
const GRACE: Duration = Duration::from_secs(2);

#[derive(Args, Debug)]
pub struct DelArgs {
    pub range: Vec<OsString>,
    /// All keys that begin with <key>
    #[arg(long)]
    pub prefix: bool,
    /// Print the deleted keys and values
    #[arg(long)]
    pub prev_kv: bool,
    /// All keys greater than or equal to <key>, in byte order
    #[arg(long)]
    pub from_key: bool,
    /// Delete the keys in [key, range_end) without the warning and safety delay
    #[arg(long = "range")]
    pub whole_range: bool,
}

impl DelArgs {
    pub fn request(&self) -> Result<pb::DeleteRangeRequest, Failure> {
        let ([key] | [key, _]) = &self.range[..] else {
            return Err(Failure::arguments(
                "del command needs one argument as key and an optional argument as range_end",
            ));
        };
        if self.prefix && self.from_key {
            return Err(Failure::arguments(
                "`--prefix` and `--from-key` cannot be set at the same time, choose one",
            ));
        }
        let end = self.range.get(1);
        if end.is_some() && (self.prefix || self.from_key) {
            return Err(Failure::arguments(
                "too many arguments, only accept one argument when `--prefix` or `--from-key` is set",
            ));
        }
        let (key, range_end) = match (self.prefix, self.from_key) {
            (true, _) => prefix_range(bytes(key)),
            (_, true) => open_range(bytes(key)),
            _ => (bytes(key), end.map(|end| bytes(end)).unwrap_or_default()),
        };
        Ok(pb::DeleteRangeRequest { key, range_end, prev_kv: self.prev_kv })
    }

    /// Whether the command may delete a range by accident: the second argument may have been meant
    /// as another key.
    pub fn is_risky(&self) -> bool {
        self.range.len() > 1 && !self.whole_range
    }
}

pub async fn run(args: DelArgs, globals: &Globals) -> Result<(), Failure> {
    let request = args.request()?;
    let (session, printer) = globals.open()?;
    if args.is_risky() {
        tell(format_args!(
            "Warning: Keys between {} and {} will be deleted. Please interrupt the command within next {} seconds to \
             cancel. You can provide `--range` flag to avoid the delay.",
            quoted(&request.key),
            quoted(&request.range_end),
            GRACE.as_secs()
        ));
        tokio::time::sleep(GRACE).await;
    }
    printer.show(&session.call(methods::DELETE_RANGE, &request).await?)
}
