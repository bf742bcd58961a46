//! Tests the TCP gateway, `gateway start`.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::process::Command;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;
use tokio::time::timeout;

use super::{Front, behind};
use crate::kit::ports::free_address;
use crate::kit::process::binary;
use crate::kit::rig::wait_for;
use crate::kit::server::{Member, TIMEOUT, get};

/// A port that the system chooses.
const ANY: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 0);

async fn gateway(endpoints: &[SocketAddr], more: &[&str]) -> Front {
    let endpoints: Vec<String> = endpoints.iter().map(SocketAddr::to_string).collect();
    let endpoints = format!("--endpoints={}", endpoints.join(","));
    Front::start(&[&["gateway", "start", &endpoints], more].concat()).await
}

/// The next connection with a message. The look whether the gateway listens makes a connection too,
/// without any.
async fn accept(listener: &TcpListener) -> TcpStream {
    let accepted = async {
        loop {
            let (socket, _) = listener.accept().await.unwrap();
            if socket.peek(&mut [0]).await.unwrap() > 0 {
                return socket;
            }
        }
    };
    timeout(TIMEOUT, accepted).await.expect("a connection")
}

/// Returns what it reads when the client has ended its side, with its own name before.
async fn echo(name: &'static str, on: SocketAddr) -> (SocketAddr, JoinHandle<()>) {
    let listener = TcpListener::bind(on).await.unwrap();
    let address = listener.local_addr().unwrap();
    let serving = tokio::spawn(async move {
        while let Ok((mut socket, _)) = listener.accept().await {
            tokio::spawn(async move {
                let mut read = Vec::new();
                socket.read_to_end(&mut read).await.unwrap();
                socket.write_all(name.as_bytes()).await.unwrap();
                socket.write_all(&read).await.unwrap();
            });
        }
    });
    (address, serving)
}

/// Sends `bytes`, ends this side, and reads the answer.
async fn ask(address: SocketAddr, bytes: &[u8]) -> Vec<u8> {
    let mut socket = TcpStream::connect(address).await.unwrap();
    let asked = async {
        let mut answer = Vec::new();
        if socket.write_all(bytes).await.is_ok() && socket.shutdown().await.is_ok() {
            // A server that has gone breaks the connection.
            socket.read_to_end(&mut answer).await.ok();
        }
        answer
    };
    timeout(TIMEOUT, asked).await.expect("an answer")
}

#[tokio::test]
async fn a_member_is_reached_through_the_gateway() {
    for kind in behind() {
        let member = Member::start(kind).await;
        let front = gateway(&[member.endpoint().parse().unwrap()], &[]).await;
        let mut api = front.api();
        let revision = api.put("k", "v").await;
        assert_eq!(api.range(get("k")).await.unwrap().header.unwrap().revision, revision);
    }
}

#[tokio::test]
async fn both_sides_end_for_themselves_and_large_messages_arrive_whole() {
    let (server, _serving) = echo("a", ANY).await;
    let front = gateway(&[server], &[]).await;
    // More than any buffer on the way, so that each side waits for the other.
    let sent: Vec<u8> = (0..30_000_000_u32).map(|n| (n % 251) as u8).collect();
    let answer = ask(front.address, &sent).await;
    assert_eq!(answer.len(), sent.len() + 1);
    assert!(answer[1..] == sent);
}

#[tokio::test]
async fn a_server_that_has_gone_is_left_out_until_it_is_back() {
    let ((one, _one), (two, serving)) = (echo("1", ANY).await, echo("2", ANY).await);
    let front = gateway(&[one, two], &["--retry-delay=100ms"]).await;
    // The look whether the gateway listens has taken a turn, maybe only now.
    let mut answers = Vec::new();
    for _ in 0..4 {
        answers.extend(ask(front.address, b"").await);
    }
    assert!(answers.contains(&b'1') && answers.contains(&b'2'), "{answers:?}");
    serving.abort();
    serving.await.unwrap_err();
    for _ in 0..4 {
        assert_eq!(ask(front.address, b"").await, b"1");
    }
    assert!(front.log().contains("deactivated endpoint"), "{}", front.log());
    let (_, _again) = echo("3", two).await;
    wait_for("a connection to the server that is back", || async {
        match &ask(front.address, b"").await[..] {
            b"3" => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await;
}

#[tokio::test]
async fn a_broken_connection_is_no_end() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let front = gateway(&[listener.local_addr().unwrap()], &[]).await;
    let mut client = TcpStream::connect(front.address).await.unwrap();
    client.write_all(b"x").await.unwrap();
    // With unread bytes, closing resets the connection.
    drop(accept(&listener).await);
    let mut rest = Vec::new();
    let read = timeout(TIMEOUT, client.read_to_end(&mut rest)).await.unwrap();
    assert_eq!(read.unwrap_err().kind(), std::io::ErrorKind::ConnectionReset);
}

/// Thousands of idle connections take little memory. `GATEWAY_CONNECTIONS=10000` takes as many
/// files.
#[tokio::test]
async fn idle_connections_are_cheap() {
    needs::require!(OpenFiles(2048));
    let connections = seeded::env_number("GATEWAY_CONNECTIONS", 400);
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let front = gateway(&[listener.local_addr().unwrap()], &[]).await;
    let memory = || {
        let status =
            std::fs::read_to_string(format!("/proc/{}/status", front.process.id())).unwrap();
        let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).unwrap();
        line.split_whitespace().next().unwrap().parse::<u64>().unwrap()
    };
    let before = memory();
    let mut held = Vec::new();
    for _ in 0..connections {
        let mut client = TcpStream::connect(front.address).await.unwrap();
        client.write_all(b"x").await.unwrap();
        let mut server = accept(&listener).await;
        assert_eq!(server.read_u8().await.unwrap(), b'x');
        held.push((client, server));
    }
    let each = memory().saturating_sub(before) / connections;
    println!("{each} KiB for each of {connections} connections");
    assert!(each <= 16, "{each} KiB for each connection");
}

#[test]
fn bad_flags_are_refused_by_name() {
    let refused = |flags: &[&str]| {
        let mut command = Command::new(binary());
        let output = command.env_clear().args(["gateway", "start"]).args(flags).output().unwrap();
        assert_eq!(output.status.code(), Some(1), "{flags:?}");
        String::from_utf8(output.stderr).unwrap()
    };
    let own = free_address();
    for (flags, text) in [
        (&["--endpoints=foo"][..], "error parsing endpoint \"foo\""),
        (&["--listen-addr=x"], "failed to validate listen address: x"),
        (&["--retry-delay=5"], "missing unit in duration"),
        (&["--nope"], "unexpected argument '--nope'"),
        (
            &[&format!("--listen-addr={own}"), &format!("--endpoints=http://{own}")],
            "should not resolve to the gateway listen addr",
        ),
    ] {
        let said = refused(flags);
        assert!(said.contains(text), "{flags:?}: {said}");
    }
}
