//! The state behind the v2 API of etcd: a tree of files and directories, its watchers, users and
//! roles.
//!
//! **Index.** [`Tree::index`] counts the changes since the cluster was founded. Each write, each
//! expiry of a node, and each membership update below `/0` takes the next index. Reads and refused
//! writes take no index. A node records the index that created it and the index of its last change.
//! The raft log index and the revision of the v3 API are separate counters.
//!
//! ```text
//! raft log   7 PUT /1/a   8 (v3 put)   9 QGET /1/a   10 PUT /1/a   11 SYNC
//! tree index 4                                       5             6  if /1/a has expired by then
//! ```
//!
//! **Time.** The member that receives a request turns a TTL into a deadline by its own clock, and
//! puts the deadline into the raft log entry. The leader proposes its own time in a `SYNC` entry
//! about twice a second while [`Store::has_deadlines`]. Only this entry makes nodes expire, so no
//! member uses its own clock to decide whether a node exists.
//!
//! **Equal on all members.** [`Store::apply`] gives the same tree, the same history and the same
//! refusals on every member, for any `now`. Only the following may differ: the remaining TTL in an
//! event, the watchers, and the statistics. etcd members compute the same results. Comments mark
//! the places where Quorate follows a quirk of etcd for this reason.
//!
//! **On disk.** [`Store::freeze`] snapshots the tree in constant time, and
//! [`StoreSnapshot::to_json`] serialises it in etcd's format for the `.snap` file. After a restart,
//! [`Store::recover`] reads the file, and the member replays the raft log after the snapshot. The
//! storage engines are not involved.
//!
//! | path | holds |
//! | --- | --- |
//! | `/0` | members, removed members, the cluster version |
//! | `/1` | clients' keys; the `/1` prefix is hidden from clients |
//! | `/2` | users and roles, if any exist |
//!
//! **Duties of the caller.** Members of etcd 3.6 and later exit when they
//! apply an entry of the v2 API, and exit again at each restart. So no such entry, a `SYNC`
//! included, may be proposed before every member has confirmed that it applies them. The caller
//! checks again whenever the members change. A member that does not apply them must get neither
//! appends nor snapshots, over streams or by POST.
//!
//! A lost `.snap` file loses the tree. A member without the file must not serve the tree, nor send
//! it in a snapshot.

mod accounts;
mod apply;
mod error;
mod event;
mod history;
mod json;
mod listing;
mod loader;
mod members;
mod path;
mod published;
mod replay;
mod save;
mod stats;
mod store;
mod time;
mod tree;
mod value;
mod watch;

pub use accounts::{
    AccountError, Accounts, GUEST, Patterns, Permissions, ROOT, RequiredPermission, Role, User,
    delete_role, delete_user, directories, put_enabled, put_role, put_user,
};
pub use apply::{Reply, expire, renumber};
pub use error::{Code, Error};
pub use event::{Action, Event, View};
pub use history::CAPACITY as HISTORY_EVENTS;
pub use json::Malformed;
pub use listing::{Listing, ListingWriter};
pub use path::Path;
pub use published::{AuthMode, PublishedTree, TEXT_BYTES_MAX};
pub use replay::ReplayError;
pub use save::{RecoverError, StoreSnapshot};
pub use stats::Stats;
pub use store::{Compare, Expiry, Store, WatchStart};
pub use time::{Deadline, Timestamp};
pub use tree::{File, Tree};
pub use value::Value;
pub use watch::{BACKLOG_MAX, Delivery, Watch, WatcherId};
