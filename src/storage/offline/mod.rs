//! Jobs on the data directory of a member that does not run: [`check`], [`restore`] and [`convert`].

pub mod backend;
pub mod check;
mod compare;
pub mod convert;
pub mod directory;
pub mod error;
pub mod job;
mod owner;
pub mod restore;
