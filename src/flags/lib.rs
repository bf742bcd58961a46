//! The rules for command lines that the server, the tools and the proxies share.
//! `docs/reference/flag-syntax.md` states them.
//!
//! All programs read values with [`value`], [`duration`] and [`address`]. Those that declare their
//! flags with clap get the rules for every flag from [`command`].

#![forbid(unsafe_code)]

pub mod address;
pub mod amount;
pub mod command;
pub mod duration;
pub mod shell;
pub mod time;
pub mod value;
