//! Compares the keys of the v2 API. A snapshot lacks them, so no other step covers them.
//!
//! Quorate rebuilds the keys from etcd's `.snap` file and WAL, as it would at the swap. They are
//! compared with the running etcd's listing, at the same v2 store index.

use std::collections::BTreeMap;
use std::slice;
use std::sync::Arc;

use quorate_client::v2::{Node, Response};
use quorate_core::cluster::membership::Membership;
use quorate_core::cluster::storage_version::FIRST_NAMED;
use quorate_core::v2::{Path, Store, Timestamp};
use quorate_storage::disk::OsDisk;
use quorate_storage::snap_dir::SnapDir;

use crate::context::check_signal;
use crate::live::Live;
use crate::report::{Stop, failed, not_made};
use crate::settings::Directories;
use crate::wal::WalTail;

pub enum V2Keys {
    None(&'static str),
    Equal { keys: usize, index: u64 },
}

impl V2Keys {
    pub fn text(&self) -> String {
        match self {
            V2Keys::None(why) => (*why).to_owned(),
            V2Keys::Equal { keys, index } => {
                format!("{keys} keys and directories are equal to etcd's at v2 index {index}")
            }
        }
    }
}

/// Compares the v2 keys. `owner` is the running member that the directories belong to.
pub fn check(
    members: &Membership,
    etcd: Result<&Directories, Stop>,
    owner: Result<&Live<'_>, Stop>,
) -> Result<V2Keys, Stop> {
    if members.cluster_version >= Some(FIRST_NAMED) {
        return Ok(V2Keys::None("etcd 3.6 and later have none"));
    }
    // The `.snap` file is opened first, so that it is not newer than the listing.
    let (mut store, tail) = open(etcd?).map_err(Stop::into_not_made)?;
    let listing = owner.and_then(Live::v2_keys);
    let end = listing.as_ref().map_or(u64::MAX, |listing| listing.index);
    replay(&mut store, tail, members, end).map_err(Stop::into_not_made)?;
    match (store.tree().used(), listing) {
        (0, Err(_)) => Ok(V2Keys::None("the member has none")),
        (nodes, Err(stop)) => Err(not_made(format!(
            "the member has {nodes} v2 keys, directories and users, which cannot be compared: {}. \
             Quorate keeps them, and serves them with --enable-v2",
            stop.reason
        ))),
        (_, Ok(listing)) => compare(&store, listing),
    }
}

fn open(etcd: &Directories) -> Result<(Store, WalTail), Stop> {
    let snapshots = SnapDir::at(Arc::new(OsDisk), &etcd.data.join("member/snap"));
    let (store, index) = match snapshots.open_newest_unchecked()? {
        Some(saved) => (Store::recover_from(&saved)?, saved.name.index),
        None => (Store::new(), 0),
    };
    Ok((store, WalTail::open(&etcd.wal, index + 1)?))
}

/// Applies entries until the store reaches the index `end`, or the WAL ends.
fn replay(
    store: &mut Store,
    mut tail: WalTail,
    members: &Membership,
    end: u64,
) -> Result<(), Stop> {
    while store.tree().index() < end
        && let Some(entry) = tail.next()?
    {
        check_signal()?;
        store.replay(slice::from_ref(&entry), members, Timestamp(0))?;
    }
    // Replay the entries that still look uncommitted too. etcd persists a new commit index only
    // when it writes further entries.
    for entry in tail.pending() {
        if store.tree().index() < end {
            store.replay(slice::from_ref(entry), members, Timestamp(0))?;
        }
    }
    Ok(())
}

/// A node's value, created index and modified index, and whether it expires.
type Facts = (Option<String>, u64, u64, bool);

fn compare(store: &Store, listing: Response) -> Result<V2Keys, Stop> {
    let (mut theirs, mut open) = (BTreeMap::<String, Facts>::new(), Vec::new());
    open.extend(listing.node.and_then(|root| root.nodes).unwrap_or_default());
    while let Some(Node {
        key, dir, value, nodes, created_index, modified_index, expiration, ..
    }) = open.pop()
    {
        theirs.insert(
            key,
            ((!dir).then_some(value), created_index, modified_index, expiration.is_some()),
        );
        open.extend(nodes.unwrap_or_default());
    }
    let (index, own_index) = (listing.index, store.tree().index());
    if theirs.is_empty() && !store.tree().is_used() {
        return Ok(V2Keys::None("the member has none"));
    } else if own_index != index {
        return Err(not_made(format!(
            "etcd is at v2 index {index}, but its files lead to {own_index}"
        )));
    }
    let keys = theirs.len();
    let own = store.tree().get(&Path::of_client(b"/"), true, Timestamp(0));
    let differs = |key: &str| failed(format!("the v2 key {key:?} differs in the copy"));
    for node in own.map_err(|_| differs("/"))?.nodes() {
        let path = node.path.text();
        let key = path.strip_prefix("/1").unwrap_or(&path);
        let value = node.value.map(|value| String::from_utf8_lossy(&value).into_owned());
        if theirs.remove(key) != Some((value, node.created, node.modified, node.deadline.is_some()))
        {
            return Err(differs(key));
        }
    }
    theirs.first_key_value().map_or(Ok(V2Keys::Equal { keys, index }), |(key, _)| Err(differs(key)))
}
