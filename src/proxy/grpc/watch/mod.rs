//! Watches: many watchers of clients are few at the members.
//!
//! The streams of clients that show the same credentials are a [`group`]. A group has a single stream to a member, and a
//! task that [`share`]s its watchers. Groups are apart, so a member decides for each user who may watch what, also when
//! the watches go on at another member.

mod group;
mod outage;
mod share;
mod stream;
pub(super) mod wire;

pub(crate) use group::Watches;
pub(crate) use wire::Events;
