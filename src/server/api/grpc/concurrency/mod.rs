//! The queue of keys that both locks and elections are built on.
//!
//! ```text
//! name/1f  create revision 10   at the head: holds the lock, leads
//! name/2a  create revision 12   waits until name/1f is deleted
//! name/07  create revision 15   waits until name/2a is deleted
//! ```
//!
//! Each waiting client (a *contender*) has one key, which is named after the client's lease and
//! attached to it. Keys are ordered by create revision. A contender watches only the key directly
//! ahead, so a deletion wakes just one waiter. That waiter then reads the queue again, because
//! other keys may still be ahead. It wins only if a single read finds its own key and no key ahead,
//! so it notices if its lease has expired meanwhile.
//!
//! `queue.rs` builds the requests. `local_client.rs` sends them to this member's own services with
//! the client's credentials, so the usual permissions, quotas and limits apply. As for a watch,
//! only the first request checks the token. The later ones check the user's permissions and
//! password, so a call may wait for longer than its token lasts.
//!
//! If a call is cancelled, times out or fails, `contender.rs` deletes its key in the background,
//! even if its user may no longer do that.

mod contender;
mod local_client;
mod queue;

pub use self::contender::WaitOutcome;
pub use self::local_client::{Caller, Changes, to_unknown_status};
pub use self::queue::{Queue, parse};
