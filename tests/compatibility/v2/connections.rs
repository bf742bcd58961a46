//! Tests the v2 API with many persistent connections and pipelined requests.

use std::io::{BufReader, Read, Write};
use std::net::TcpStream;

use super::member::{Member, Program, Reply, whole};
use crate::kit::process::TIMEOUT;

const CONNECTIONS: usize = 80;
const ROUNDS: usize = 20;

fn connect(member: &Member) -> BufReader<TcpStream> {
    let stream = TcpStream::connect(member.client).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    BufReader::new(stream)
}

fn request(method: &str, target: &str, form: &str) -> String {
    format!(
        "{method} /v2/keys/{target} HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/x-www-form-urlencoded\r\n\
         Content-Length: {}\r\n\r\n{form}",
        form.len()
    )
}

fn reply(from: &mut BufReader<TcpStream>) -> Reply {
    whole(from).unwrap()
}

#[test]
fn each_request_sees_the_writes_before_it_on_its_connection() {
    needs::require!(Slow);
    let dir = tempfile::tempdir().unwrap();
    let member = Member::start(Program::Quorate, dir.path(), &["--transport-threads=2"]);
    // After the first write, the member knows that the cluster may use the API.
    member.set("/first", "x");
    let counts = || {
        let stats = member.get("/v2/stats/store").json();
        ["setsSuccess", "getsSuccess", "getsFail"].map(|name| stats[name].as_u64().unwrap())
    };
    let before = counts();
    let mut all: Vec<_> = (0..CONNECTIONS).map(|_| connect(&member)).collect();
    let value = |key: usize, round: usize| format!("{key}.{round}{}", "x".repeat(round % 4 * 600));
    for round in 0..ROUNDS {
        for (key, connection) in all.iter_mut().enumerate() {
            let requests = [
                request("GET", &format!("{key}"), ""),
                request("PUT", &format!("{key}"), &format!("value={}", value(key, round))),
                request("GET", &format!("{key}"), ""),
                request("PUT", &format!("{key}?prevExist=false"), "value=no"),
                request("GET", &format!("{key}?quorum=true"), ""),
                request("DELETE", &format!("{key}"), ""),
            ];
            connection.get_mut().write_all(requests.concat().as_bytes()).unwrap();
            if (key, round) == (7, ROUNDS / 2) {
                // Other pages keep their place in the pipeline.
                connection
                    .get_mut()
                    .write_all(b"GET /version HTTP/1.1\r\nHost: localhost\r\n\r\n")
                    .unwrap();
            }
        }
        for (key, connection) in all.iter_mut().enumerate() {
            let replies = [(); 6].map(|()| reply(connection));
            assert_eq!(
                replies.each_ref().map(|reply| reply.status),
                [404, 201, 200, 412, 200, 200]
            );
            for (at, node) in [(1, "node"), (2, "node"), (4, "node"), (5, "prevNode")] {
                assert_eq!(replies[at].json()[node]["value"], value(key, round), "reply {at}");
            }
            assert!(replies.is_sorted_by_key(Reply::index), "{replies:?}");
            if (key, round) == (7, ROUNDS / 2) {
                assert!(reply(connection).body.contains("etcdserver"));
            }
        }
    }
    let rounds = (CONNECTIONS * ROUNDS) as u64;
    // As in etcd, the look for users is a get that fails, for each request.
    assert_eq!(counts(), [before[0] + rounds, before[1] + 2 * rounds, before[2] + 7 * rounds]);
}

#[test]
fn a_get_sees_what_another_connection_has_written() {
    let dir = tempfile::tempdir().unwrap();
    let member = Member::start(Program::Quorate, dir.path(), &["--transport-threads=2"]);
    member.set("/k", "x");
    // Two of them share a thread.
    let mut all = [(); 3].map(|()| connect(&member));
    for round in 0..300 {
        let writer = &mut all[round % 3];
        writer
            .get_mut()
            .write_all(request("PUT", "k", &format!("value={round}")).as_bytes())
            .unwrap();
        assert_eq!(reply(writer).status, 200);
        for reader in &mut all {
            reader.get_mut().write_all(request("GET", "k", "").as_bytes()).unwrap();
        }
        for reader in &mut all {
            assert_eq!(reply(reader).json()["node"]["value"], round.to_string());
        }
    }
}

#[test]
fn a_request_that_has_begun_is_answered_when_its_connection_is_old() {
    needs::require!(Slow);
    let dir = tempfile::tempdir().unwrap();
    let member = Member::start(Program::Quorate, dir.path(), &["--max-connection-age=2s"]);
    member.set("/first", "x");
    let put = request("PUT", "k", "value=slow");
    let (begin, end) = put.split_at(put.len() - 2);
    let mut slow = connect(&member);
    slow.get_mut().write_all(begin.as_bytes()).unwrap();
    // The second of these ends when the slow connection is nearly twice as old as it may be.
    for _ in 0..2 {
        assert_eq!(connect(&member).read(&mut [0]).unwrap(), 0);
    }
    slow.get_mut().write_all(end.as_bytes()).unwrap();
    let last = reply(&mut slow);
    assert_eq!((last.status, &*last.headers["connection"]), (201, "close"));
    assert_eq!(slow.read(&mut [0]).unwrap(), 0);
    assert_eq!(member.value("/k").as_deref(), Some("slow"));
}

#[test]
fn a_member_that_stops_does_not_wait_for_the_rest_of_a_request() {
    let dir = tempfile::tempdir().unwrap();
    // Open calls get 105 s, which a busy machine does not use up.
    let flags = ["--heartbeat-interval=100", "--election-timeout=50000"];
    let mut member = Member::start(Program::Quorate, dir.path(), &flags);
    member.set("/k", "x");
    let requests = request("GET", "k", "") + &request("PUT", "k", "value=slow");
    let mut slow = connect(&member);
    slow.get_mut().write_all(&requests.as_bytes()[..requests.len() - 2]).unwrap();
    assert_eq!(reply(&mut slow).status, 200);
    member.stop();
    let log = std::fs::read_to_string(dir.path().join("log")).unwrap();
    assert!(!log.contains("client connections are still busy"), "{log}");
}

#[test]
fn a_client_that_does_not_read_delays_nobody_and_loses_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let member = Member::start(Program::Quorate, dir.path(), &["--transport-threads=1"]);
    let long = "z".repeat(200_000);
    member.set("/long", &long);
    member.set("/short", "x");
    // More than the sockets hold.
    let requests = (request("GET", "long", "") + &request("GET", "short", "")).repeat(60);
    let mut slow = connect(&member);
    slow.get_mut().write_all(requests.as_bytes()).unwrap();
    for _ in 0..60 {
        assert_eq!(member.value("/short").as_deref(), Some("x"));
    }
    for value in [&*long, "x"].repeat(60) {
        assert!(reply(&mut slow).json()["node"]["value"] == value);
    }
}

#[test]
fn a_long_directory_comes_in_pieces_from_a_reader_thread() {
    let dir = tempfile::tempdir().unwrap();
    let member = Member::start(Program::Quorate, dir.path(), &[]);
    let value = "x".repeat(50_000);
    for key in 0..40 {
        member.set(&format!("/long/{key}"), &value);
    }
    let listed = member.get("/v2/keys/long").json();
    let nodes = listed["node"]["nodes"].as_array().unwrap();
    assert_eq!(nodes.iter().filter(|node| node["value"] == value).count(), 40);
    let page = crate::kit::process::http(member.client, "GET", "/metrics", &[]).body;
    assert!(page.contains("quorate_admission_wait_seconds_count{queue=\"bulk_reads\"} 7\n"));
}
