//! Every public item with its type. Nothing here runs: it only has to compile. A new release adds its new items.

#![allow(dead_code, deprecated, reason = "it is never called, and names everything")]

#[macro_use]
mod pin;

mod config;
mod engines;
mod process;
mod proto;
