//! Tests the member as a process: its data directory, signals, ports and log.

mod conflict;
mod crash;
mod damage;
mod defragment;
mod direct_io;
mod file_limit;
mod full;
mod index;
mod limits;
mod pages;
mod panic;
mod paths;
mod remedies;
mod signals;
mod space;
mod terminal;
mod words;
