//! The rules for command lines that the server, the tools and the proxies share.
//! `docs/reference/flag-syntax.md` states them.
//!
//! All programs read values with [`value`], [`duration`] and [`address`]. Those that declare their
//! flags with clap get the rules for every flag from [`command`]. They print with [`number`],
//! [`quote`], [`shell`] and [`table`].

#![forbid(unsafe_code)]

pub mod address;
pub mod amount;
pub mod command;
pub mod duration;
pub mod number;
pub mod quote;
pub mod shell;
pub mod table;
pub mod time;
pub mod value;
mod words;
