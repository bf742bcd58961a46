//! `put`

use std::ffi::OsString;
use std::io::{self, Read};

use bytes::Bytes;
use clap::Args;
use quorate_client::methods;
use quorate_proto::etcdserverpb as pb;

use crate::failure::Failure;
use crate::globals::Globals;
use crate::values::{at_most, bytes, signed};

#[derive(Args, Debug)]
pub struct PutArgs {
    pub pair: Vec<OsString>,
    /// ID of the lease to attach the key to, in hexadecimal
    #[arg(long, value_name = "string", default_value = "0")]
    pub lease: OsString,
    /// Print the previous key and value
    #[arg(long)]
    pub prev_kv: bool,
    /// Keep the key's current value
    #[arg(long)]
    pub ignore_value: bool,
    /// Keep the key's current lease
    #[arg(long)]
    pub ignore_lease: bool,
}

/// Reads the value from standard input. Returns `None` if the input is empty or unreadable.
fn read_value() -> Option<Bytes> {
    let mut value = Vec::new();
    io::stdin().read_to_end(&mut value).ok()?;
    Some(value).filter(|value| !value.is_empty()).map(Bytes::from)
}

impl PutArgs {
    /// Builds the request. `missing` supplies the value if it is not given as an argument.
    pub fn request(&self, missing: fn() -> Option<Bytes>) -> Result<pb::PutRequest, Failure> {
        let few = || {
            let wanted = "put command needs 1 argument and input from stdin or 2 arguments";
            Failure::arguments(wanted)
        };
        let [key, value @ ..] = at_most(2, &self.pair)? else { return Err(few()) };
        let value = match value {
            [] if self.ignore_value => Bytes::new(),
            _ if self.ignore_value => {
                return Err(Failure::arguments(
                    "put command needs only 1 argument when 'ignore-value' is set",
                ));
            }
            [] => missing().ok_or_else(few)?,
            [value, ..] => bytes(value),
        };
        let lease = signed(&self.lease, 16).map_err(|error| {
            Failure::arguments(format!("bad lease ID ({error}), expecting ID in Hex"))
        })?;
        Ok(pb::PutRequest {
            key: bytes(key),
            value,
            lease,
            prev_kv: self.prev_kv,
            ignore_value: self.ignore_value,
            ignore_lease: self.ignore_lease,
        })
    }
}

pub async fn run(args: PutArgs, globals: &Globals) -> Result<(), Failure> {
    let request = args.request(read_value)?;
    let (session, printer) = globals.open()?;
    printer.show(&session.call(methods::PUT, &request).await?)
}
