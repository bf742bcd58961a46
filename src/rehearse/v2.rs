//! Looks for keys of the v2 API. A snapshot lacks them, so no other step covers them.

use std::slice;
use std::sync::Arc;

use quorate_core::cluster::membership::Membership;
use quorate_core::cluster::storage_version::FIRST_NAMED;
use quorate_core::v2::{Store, Timestamp};
use quorate_storage::disk::OsDisk;
use quorate_storage::snap_dir::SnapDir;

use crate::context::check_signal;
use crate::report::{Stop, not_made};
use crate::settings::Directories;
use crate::wal::WalTail;

pub fn check(members: &Membership, etcd: Result<&Directories, Stop>) -> Result<String, Stop> {
    if members.cluster_version >= Some(FIRST_NAMED) {
        return Ok("etcd 3.6 and later have none".to_owned());
    }
    match count(members, etcd?).map_err(Stop::into_not_made)? {
        0 => Ok("the member has none".to_owned()),
        nodes => Err(not_made(format!(
            "v2 keys, directories and users are not compared, and the member has {nodes}. Quorate \
             keeps them, and serves them with --enable-v2"
        ))),
    }
}

fn count(members: &Membership, etcd: &Directories) -> Result<usize, Stop> {
    let snapshots = SnapDir::at(Arc::new(OsDisk), &etcd.data.join("member/snap"));
    let (mut store, index) = match snapshots.open_newest_unchecked()? {
        Some(saved) => (Store::recover_from(&saved)?, saved.name.index),
        None => (Store::new(), 0),
    };
    let mut tail = WalTail::open(&etcd.wal, index + 1)?;
    while let Some(entry) = tail.next()? {
        check_signal()?;
        store.replay(slice::from_ref(&entry), members, Timestamp(0))?;
    }
    // etcd writes the commit index of its last entries only with the next ones.
    store.replay(&Vec::from_iter(tail.pending().cloned()), members, Timestamp(0))?;
    Ok(store.tree().used())
}
