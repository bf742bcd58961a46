//! Watch coalescing, which serves many client watchers from few upstream watchers.
//!
//! The client streams with the same credentials form a [`group`]. A group has one stream to a
//! member, and a task that [`share`]s its watchers. Groups are kept separate, so that members check
//! each user's permissions, including when watches resume on another member.

mod group;
mod outage;
mod share;
mod stream;
pub(super) mod wire;

pub(crate) use group::Watches;
pub(crate) use wire::Events;
