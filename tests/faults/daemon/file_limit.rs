//! Tests connections to the peer and metrics ports of a member with a low open file limit.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};

use crate::kit::ports::free_address;
use crate::kit::process::{Daemon, Setup};
use crate::kit::raw::Raw;
use crate::kit::rig::TIMEOUT;

/// Leaves room for 44 connections of peers, and 38 of clients.
const FILES: u32 = 200;

/// Returns the member, and the addresses of its peer and metrics ports.
fn start() -> (Daemon, SocketAddr, SocketAddr) {
    let metrics = free_address();
    let mut setup = Setup::new(&[&format!("--listen-metrics-urls=http://{metrics}")]);
    setup.open_files_max = Some(FILES.into());
    (setup.start(), setup.peer, metrics)
}

fn send(to: SocketAddr, text: &str) -> TcpStream {
    let mut stream = TcpStream::connect(to).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    stream.write_all(text.as_bytes()).unwrap();
    stream
}

fn read_until_closed(mut stream: TcpStream) -> String {
    let mut text = String::new();
    stream.read_to_string(&mut text).expect("the member closes the connection");
    text
}

fn assert_serves(address: SocketAddr, path: &str) {
    let response = read_until_closed(send(address, &format!("GET {path} HTTP/1.0\r\n\r\n")));
    assert!(response.starts_with("HTTP/1.0 200"), "{response}");
}

#[test]
fn silent_connections_neither_use_up_the_files_nor_keep_peers_out() {
    needs::require!(Slow, OpenFiles(2048));
    let (server, peer, _) = start();
    let _silent: Vec<_> = (0..FILES).map(|_| send(peer, "")).collect();
    let asking = std::thread::spawn(move || assert_serves(peer, "/version"));
    while !asking.is_finished() {
        let open = std::fs::read_dir(format!("/proc/{}/fd", server.pid())).unwrap().count();
        assert!(open < FILES as usize, "{open} files are open");
        std::thread::sleep(std::time::Duration::from_millis(50));
    }
    asking.join().unwrap();
}

#[test]
fn silent_connections_are_closed_even_below_the_limit() {
    needs::require!(Slow);
    let (_server, peer, metrics) = start();
    let idle = send(peer, "GET /version HTTP/1.1\r\nHost: m\r\n\r\n");
    for silent in [send(peer, ""), send(peer, "GET /version HTTP/1.1\r\nHo"), send(metrics, "")] {
        assert_eq!(read_until_closed(silent), "");
    }
    assert!(read_until_closed(idle).starts_with("HTTP/1.1 200"));
}

#[test]
fn busy_clients_keep_neither_peers_nor_probes_out() {
    let (server, peer, metrics) = start();
    let watch = |_| {
        let mut client = Raw::connect(server.client);
        client.open_watch(1);
        client.ping();
        client.wait_pong();
        client
    };
    let _watching: Vec<_> = (0..38).map(watch).collect();
    // A listener that was waiting already accepts one connection in any case.
    for _ in 0..2 {
        assert_serves(peer, "/version");
        assert_serves(metrics, "/livez");
    }
}
