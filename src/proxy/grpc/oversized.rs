//! Keeps the proxy from decoding a transaction that the members would refuse for its size.

use quorate_client::{ServerError, frame, methods};
use quorate_core::txn_outline::{Fault, NESTED_MAX, Outline};
use quorate_core::validate::CheckError;

use super::calls::{Call, unreadable};
use crate::web::status::{Status, code};

/// A transaction with up to this many compares and operations takes about 1 MiB when decoded.
const ENTRIES_MAX: usize = 4096;

/// The encoding of an operation without a request, in the branch `success`.
const EMPTY_OP: [u8; 2] = [0x12, 0];

/// Returns the outline of an uncompressed transaction that has many entries, or is too deep to be
/// decoded.
pub(super) fn outline(call: &Call<'_>) -> Result<Option<Outline>, Status> {
    if call.frame.first() != Some(&0) {
        return Ok(None);
    }
    let outline = Outline::of_large(&call.frame.slice(frame::HEADER..)).map_err(unreadable)?;
    Ok(outline.filter(|outline| outline.is_too_deep() || outline.entries() > ENTRIES_MAX))
}

/// Fails as a member would for the transaction. The transaction itself cannot be sent before its
/// keys are rewritten.
///
/// The proxy does not know the members' `--max-txn-ops`. So it sends a list of empty operations
/// that needs the same limit. A member always refuses that, and its error tells whether the list
/// was too long.
pub(super) async fn check(call: &Call<'_>, outline: &Outline) -> Result<(), Status> {
    let mut probe = bytes::BytesMut::new();
    frame::frame(&mut probe, |it| it.extend_from_slice(&EMPTY_OP.repeat(outline.ops_needed())));
    if let Err(refusal) = call.ask(methods::TXN, probe.freeze()).await
        && (refusal.code != code::INVALID_ARGUMENT
            || ServerError::of(&refusal.message) == Some(ServerError::TooManyOps))
    {
        return Err(refusal);
    }
    outline.check(usize::MAX).map_err(refusal)
}

fn refusal(fault: Fault) -> Status {
    let text = match fault {
        Fault::TooDeep => &format!(
            "txn request nests more than {NESTED_MAX} levels; put its transactions side by side"
        ),
        Fault::Invalid(CheckError::EmptyOp) => "key not found",
        Fault::Invalid(CheckError::InvalidSort) => "invalid sort option",
        Fault::Invalid(CheckError::ValueProvided) => "value is provided",
        Fault::Invalid(CheckError::LeaseProvided) => "lease is provided",
        Fault::Invalid(error) => &error.to_string(),
    };
    Status::new(code::INVALID_ARGUMENT, format!("etcdserver: {text}"))
}
