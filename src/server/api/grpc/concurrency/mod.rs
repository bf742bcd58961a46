//! The queue of keys below a name, which locks and elections share.
//!
//! ```text
//! name/1f  create revision 10   at the head: holds the lock, leads
//! name/2a  create revision 12   waits until name/1f is deleted
//! name/07  create revision 15   waits until name/2a is deleted
//! ```
//!
//! Each contender has a key of its own, which is named by its lease and ends with it. The create revisions of the keys
//! are their order. A contender that waits watches the key just before its own, so the end of a contender wakes only
//! the next. When that key is gone, the contender looks at the queue again, since it may have to wait for another key.
//! It is at the head only if the same read that finds no key before its own still finds its own. So a lease that ran
//! out meanwhile is noticed.
//!
//! `queue.rs` makes the requests, `local_client.rs` sends them to this member's own services with the credentials of the
//! client's call. So permissions, quotas and limits are those of these services. `contender.rs` is a place in a queue.
//!
//! A call may end before it is answered: its client has left, its deadline has passed, or it failed. Then its key is
//! deleted in the background: see `contender.rs`.

mod contender;
mod local_client;
mod queue;

pub use self::contender::WaitOutcome;
pub use self::local_client::{Caller, Changes, told};
pub use self::queue::{Queue, parse};
