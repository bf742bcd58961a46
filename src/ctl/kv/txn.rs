//! `txn`: reads a transaction from standard input and runs it.

use std::io::BufRead;

use clap::{Args, FromArgMatches, Parser, Subcommand};
use quorate_client::methods;
use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::request_op::Request;

use super::compare;
use super::del::DelArgs;
use super::get::GetArgs;
use super::put::PutArgs;
use super::words;
use crate::failure::{Exit, Failure};
use crate::globals::Globals;
use crate::output;
use crate::parser::{explain, with_rules};

#[derive(Args, Debug)]
pub struct TxnArgs {
    ignored: Vec<std::ffi::OsString>,
    /// Prompt for each part of the transaction
    #[arg(short, long)]
    interactive: bool,
}

/// A request in a transaction: a command line without its `etcdctl`.
#[derive(Parser)]
struct Line {
    #[command(subcommand)]
    request: LineRequest,
}

#[derive(Subcommand)]
enum LineRequest {
    Get(GetArgs),
    Put(PutArgs),
    Del(DelArgs),
}

/// Parses a line as a `get`, `put` or `del` operation.
fn request(line: &[u8]) -> Result<pb::RequestOp, Failure> {
    let shown = String::from_utf8_lossy(line);
    let words = words::split(line)?;
    if words.len() < 2 {
        let message = format!("invalid txn compare request: {shown}");
        return Err(Failure::new(Exit::Input, message)
            .hint("want get, put or del with its arguments, or an empty line"));
    }
    let command = with_rules(<Line as clap::CommandFactory>::command()).no_binary_name(true);
    let (_, words) = quorate_flags::command::prepare(&command, &words);
    let line = command.try_get_matches_from(words).and_then(|found| Line::from_arg_matches(&found));
    let line = line.map_err(|error| {
        let why = explain(&error, "txn");
        Failure::new(Exit::Input, format!("invalid txn request: {shown}")).hint(why.message)
    })?;
    let request = match line.request {
        LineRequest::Get(args) if args.decode => {
            return Err(Failure::new(Exit::Input, format!("invalid txn request: {shown}"))
                .hint("--decode works only in the command get"));
        }
        LineRequest::Get(args) => Request::RequestRange(args.request()?),
        LineRequest::Put(args) => Request::RequestPut(args.request(|| None)?),
        LineRequest::Del(args) => Request::RequestDeleteRange(args.request()?),
    };
    Ok(pb::RequestOp { request: Some(request) })
}

/// Parses one section of the transaction, which ends at an empty line.
fn part<T>(
    input: &mut impl BufRead,
    parse: fn(&[u8]) -> Result<T, Failure>,
) -> Result<Vec<T>, Failure> {
    let mut found = Vec::new();
    loop {
        let mut line = Vec::new();
        let read = input.read_until(b'\n', &mut line);
        if !line.ends_with(b"\n") {
            let why = read.err().map_or("EOF".to_owned(), |error| error.to_string());
            return Err(Failure::new(Exit::Input, why)
                .hint("an empty line ends each of the three parts of a transaction"));
        }
        match line.trim_ascii() {
            b"" => return Ok(found),
            line => found.push(parse(line)?),
        }
    }
}

/// Reads a transaction. `ask` is called with a prompt before each section.
fn read(
    input: &mut impl BufRead,
    ask: impl Fn(&str) -> Result<(), Failure>,
) -> Result<pb::TxnRequest, Failure> {
    ask("compares:")?;
    let compare = part(input, compare::parse)?;
    ask("success requests (get, put, del):")?;
    let success = part(input, request)?;
    ask("failure requests (get, put, del):")?;
    let failure = part(input, request)?;
    Ok(pb::TxnRequest { compare, success, failure })
}

pub async fn run(args: TxnArgs, globals: &Globals) -> Result<(), Failure> {
    if !args.ignored.is_empty() {
        return Err(Failure::arguments("txn command does not accept argument")
            .hint("write the transaction to standard input"));
    }
    let (session, printer) = globals.open_patient()?;
    let ask = |text: &str| if args.interactive { output::line(text) } else { Ok(()) };
    let request = read(&mut std::io::stdin().lock(), ask)?;
    printer.show(&session.call(methods::TXN, &request).await?)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<pb::TxnRequest, Failure> {
        read(&mut text.as_bytes(), |_| Ok(()))
    }

    #[test]
    fn empty_lines_end_the_parts() {
        let txn = parse("mod(\"a\") > \"0\"\n\nput a 'x y' --prev-kv\nge a\n \ndel --prefix a\n\n");
        let txn = txn.unwrap();
        assert_eq!((txn.compare.len(), txn.success.len(), txn.failure.len()), (1, 2, 1));
        let Some(Request::RequestPut(put)) = &txn.success[0].request else { panic!() };
        assert_eq!((&put.value[..], put.prev_kv), (&b"x y"[..], true));
        let Some(Request::RequestDeleteRange(del)) = &txn.failure[0].request else { panic!() };
        assert_eq!(&del.range_end[..], b"b");
    }

    #[test]
    fn a_wrong_line_is_named() {
        for (text, code, message) in [
            ("\n\n", 3, "EOF"),
            ("\nput\n\n\n", 3, "invalid txn compare request: put"),
            ("\nlease list\n\n\n", 3, "invalid txn request: lease list"),
            ("\nget a --prefx\n\n\n", 3, "invalid txn request: get a --prefx"),
            ("\nget a b --prefix\n\n\n", 128, "too many arguments"),
            ("\nput a\n\n\n", 128, "put command needs 1 argument"),
        ] {
            let failure = parse(text).unwrap_err();
            assert!(failure.message.starts_with(message), "{failure:?}");
            assert_eq!(failure.code, code, "{failure:?}");
        }
    }
}
