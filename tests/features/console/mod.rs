//! Tests the console's API as a browser calls it: on `quorate console` in front of Quorate or etcd,
//! and on a member.

mod cluster;
mod command;
mod guards;
mod history;
mod keys;
mod sessions;
mod shares;
mod users;

use crate::kit::browser::Browser;
use crate::kit::server::{Kind, Member, subjects};

/// A new member for each way to serve the console, and a browser on it.
async fn all_ways(flags: &[&str]) -> Vec<(Member, Browser)> {
    let member = Member::with_flags(Kind::Memory, flags).await;
    let browser = Browser::on_member(member.client_port);
    let mut ways = vec![(member, browser)];
    for kind in subjects() {
        let member = Member::with_flags(kind, flags).await;
        let browser = Browser::on_command(&[format!("--endpoints={}", member.client_url())]);
        ways.push((member, browser));
    }
    ways
}
