//! `make-mirror --prune`: deletes the destination's keys that were deleted at the source while no
//! mirror was running.

use std::collections::HashSet;

use bytes::Bytes;
use quorate_client::methods;
use quorate_proto::KeyValue;
use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::request_op::Request;

use super::{Batch, PAGE, PrefixRewrite};
use crate::failure::{Exit, Failure};
use crate::kv::prefix_range;
use crate::output::tell;
use crate::session::Session;
use crate::values::warn_of_pruned;

async fn count(session: &Session, prefix: &Bytes) -> Result<(i64, u64), Failure> {
    let (key, range_end) = prefix_range(prefix.clone());
    let request = pb::RangeRequest { key, range_end, count_only: true, ..Default::default() };
    let reply = session.call(methods::RANGE, &request).await?;
    Ok((reply.count, reply.header.map_or(0, |header| header.cluster_id)))
}

/// Refuses a prune that is probably a mistake. Runs before anything is written.
pub async fn check(
    source: &Session,
    PrefixRewrite { prefix, replacement }: &PrefixRewrite,
    destination: &Session,
) -> Result<(), Failure> {
    let (wanted, from) = count(source, prefix).await?;
    let (present, to) = count(destination, replacement).await?;
    if wanted == 0 && present > 0 {
        let why =
            "the source has no key with this prefix, so --prune would empty the destination's";
        return Err(Failure::new(Exit::Error, why).hint(
            "check that the two are not swapped; if that is meant, use `del --prefix` there",
        ));
    }
    if from == to && prefix != replacement && prefix.starts_with(replacement) {
        let why = "the destination's prefix holds the source in the same cluster, so --prune would delete it";
        return Err(Failure::new(Exit::Error, why).hint("choose another --dest-prefix"));
    }
    warn_of_pruned(replacement);
    Ok(())
}

async fn page(
    session: &Session,
    request: pb::RangeRequest,
) -> Result<(Vec<KeyValue>, bool), Failure> {
    let reply = session.call(methods::RANGE, &request).await?;
    let pairs = reply.kvs.iter().map(|pair| pair.parse().map_err(Failure::malformed));
    Ok((pairs.collect::<Result<_, _>>()?, reply.more))
}

/// Deletes the destination's keys that the source lacks at `revision`. All source keys have been
/// copied by then, so each page of destination keys also bounds the number of source keys to
/// compare.
pub async fn run(
    source: &Session,
    renaming: &PrefixRewrite,
    batch: &mut Batch,
    revision: i64,
) -> Result<(), Failure> {
    let back = PrefixRewrite {
        prefix: renaming.replacement.clone(),
        replacement: renaming.prefix.clone(),
    };
    let after = |key: &[u8]| Bytes::from([key, b"\0"].concat());
    let ((mut key, end), mut deleted) = (prefix_range(renaming.replacement.clone()), 0);
    loop {
        // Values are fetched too, because a keys-only read may omit the leases.
        let request =
            pb::RangeRequest { key, range_end: end.clone(), limit: PAGE, ..Default::default() };
        let (present, has_more) = page(&batch.session, request).await?;
        let Some((first, last)) = present.first().zip(present.last()) else { break };
        // Keys cannot be empty, so if removing the prefix leaves nothing, start at the smallest
        // possible key.
        let from = back.key(&first.key).max(after(b""));
        let range_end = after(&back.key(&last.key));
        let request = pb::RangeRequest {
            key: from,
            range_end,
            revision,
            keys_only: true,
            ..Default::default()
        };
        let wanted = page(source, request).await?.0.into_iter().map(|pair| renaming.key(&pair.key));
        let wanted: HashSet<Bytes> = wanted.collect();
        // A mirror attaches no lease, so a key with one belongs to a client of the destination.
        for pair in present.iter().filter(|pair| pair.lease == 0 && !wanted.contains(&pair.key)) {
            let request = pb::DeleteRangeRequest { key: pair.key.clone(), ..Default::default() };
            batch.add(Request::RequestDeleteRange(request)).await?;
            deleted += 1;
        }
        if !has_more {
            break;
        }
        key = after(&last.key);
    }
    batch.send().await?;
    tell(format_args!("Deleted {deleted} of the destination's keys, which the source lacks."));
    Ok(())
}
