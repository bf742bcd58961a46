//! Pins every public item and its type. This code never runs, and only has to compile. Each release
//! adds its new items.

#![allow(dead_code, deprecated, reason = "it is never called, and names everything")]

#[macro_use]
mod pin;

mod config;
mod engines;
mod process;
mod proto;
