//! Tests that v2 watchers get the same bytes from Quorate as from etcd 3.4, apart from timestamps.

use std::io::{BufRead, BufReader, Read};
use std::net::TcpStream;

use super::member::{Call, Member, Program, head};
use crate::kit::process::wait_for;

/// An event without the time at which its node expired.
fn timeless(line: &str) -> String {
    let mut parts = line.split(",\"expiration\":");
    let first = parts.next().unwrap_or_default().to_owned();
    // What follows a time and a number of seconds.
    let rest = |part: &str| part.split_once(",\"modifiedIndex\"").map(|(_, rest)| rest.to_owned());
    parts.filter_map(rest).fold(first, |text, rest| format!("{text} T {rest}"))
}

struct Watcher(BufReader<TcpStream>);

impl Watcher {
    /// A watcher, once the member has registered it; and its index.
    fn open(member: &Member, target: &str) -> (Self, String) {
        let mut from = Call::new("GET", &format!("/v2/keys{target}")).send(member.client).unwrap();
        let reply = head(&mut from).unwrap();
        assert_eq!(reply.status, 200, "{target}");
        (Watcher(from), reply.headers["x-etcd-index"].clone())
    }

    fn line(&mut self) -> String {
        let mut line = String::new();
        self.0.read_line(&mut line).unwrap();
        timeless(&line)
    }

    /// What comes until the member ends the response.
    fn rest(mut self) -> String {
        let mut rest = String::new();
        self.0.read_to_string(&mut rest).unwrap();
        timeless(&rest)
    }
}

/// All that watchers of all kinds are told of the same writes.
fn told(member: &Member) -> Vec<String> {
    let mut told = Vec::new();
    let mut open = |target| {
        let (watcher, index) = Watcher::open(member, target);
        told.push(index);
        watcher
    };
    let once = open("/dir/a?wait=true");
    let mut all = open("/?wait=true&recursive=true&stream=true");
    let mut directory = open("/dir?wait=true&stream=true");
    let future = open("/late?wait=true&waitIndex=9");
    let below = open("/dir/sub/x?wait=true");

    member.set("/dir/a", "1");
    member.set("/dir/a", "<2>");
    member.set("/dir/_hidden", "3");
    member.set("/dir/sub/x", "4");
    member.set("/late", "too early");
    member.set("/late", "in time");
    assert_eq!(member.call(&Call::new("DELETE", "/v2/keys/dir?recursive=true")).status, 200);
    // This comes last, so that the time of its expiry changes no other index.
    let short = Call::new("PUT", "/v2/keys/short").form("value=5&ttl=1");
    assert_eq!(member.call(&short).status, 201);

    told.extend([once.rest(), future.rest(), below.rest()]);
    told.extend((0..5).map(|_| all.line()));
    told.extend((0..2).map(|_| directory.line()));
    wait_for("the end of a TTL", || match member.value("/short") {
        None => Ok(()),
        Some(_) => Err("it is there".to_owned()),
    });

    // The past: one event, and then nothing; a stream stays open, so only its first line is read.
    let (past, _) = Watcher::open(member, "/dir?wait=true&recursive=true&waitIndex=4");
    let (mut stream, _) = Watcher::open(member, "/dir/a?wait=true&stream=true&waitIndex=5");
    told.extend([past.rest(), stream.line()]);
    for n in 0..1000 {
        member.set("/many", &n.to_string());
    }
    let cleared = member.get("/v2/keys/dir?wait=true&waitIndex=4");
    told.push(format!("{} {}", cleared.status, cleared.body));
    told
}

#[test]
fn watchers_are_told_what_etcd_tells_them() {
    needs::require!(Slow);
    let [etcd, quorate] = [Program::etcd(), Program::Quorate].map(|program| {
        let dir = tempfile::tempdir().unwrap();
        let member = Member::start(program, dir.path(), &[]);
        let told = told(&member);
        if member.program == Program::Quorate {
            let (watcher, _) = Watcher::open(&member, "/x?wait=true");
            wait_for("the metrics", || {
                let page = member.get("/metrics").body;
                let value = |name: &str| {
                    let line = format!("etcd_debugging_store_{name} ");
                    page.lines().find_map(|found| found.strip_prefix(&line)?.parse::<f64>().ok())
                };
                let found = ["expires_total", "watch_requests_total", "watchers"].map(value);
                let expected = [Some(1.0), Some(9.0), Some(1.0)];
                if found == expected { Ok(()) } else { Err(format!("{found:?}")) }
            });
            drop(watcher);
        }
        told
    });
    assert_eq!(quorate, etcd);
}
