//! Pins the paths of the modules that 0.4.0 exported without a stability guarantee. Their items may
//! change.

#![expect(unused_imports, reason = "the test is that they compile")]

use quorate::actors::{
    applier as _, backup as _, committer as _, compactor as _, damage as _, downgrade as _,
    exit as _, integrity as _, lease as _, lease_audit as _, monitor as _, peer_messages as _,
    raft as _, read_ahead as _, replication_stats as _, request as _, scrubber as _, shared as _,
    snapshot_export as _, snapshotter as _, spawn as _, timekeeper as _, transport as _,
    v2_watchers as _, value_cache as _, wal_writer as _, watch as _,
};
use quorate::core::{
    admission as _, alarm as _, apply as _, auth as _, autocompact as _, backup as _,
    batch_rule as _, bbolt as _, cluster_version as _, command as _, compare as _, downgrade as _,
    durability as _, event as _, header as _, integrity as _, lease as _, membership as _,
    membership_recovery as _, meta as _, mvcc as _, quota as _, raft as _, reconfig as _,
    repair as _, request_summary as _, revision_times as _, scrub as _, snap as _,
    snapshot_rule as _, storage_version as _, types as _, v2 as _, validate as _, wal as _,
    watch as _, write_throttle as _,
};
use quorate::{
    access as _, admission as _, api as _, assembly as _, audit as _, auth as _, backup as _,
    bench as _, bootstrap as _, ctl as _, fatal as _, local_cluster as _, member as _,
    metrics as _, peer as _, proxy as _, rehearse as _, repair as _, scheduler as _, signals as _,
    socket as _, spans as _, status as _, storage as _, tls as _, utl as _,
};
