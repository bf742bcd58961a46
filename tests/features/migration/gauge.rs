//! Tests that etcd's gauge of connected peers decides nothing by itself. The members are real, and
//! so are their counters of bytes. A relay in front of their metrics makes the gauge stick.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};

use super::doctor::{doctor, wait_for_problem};
use super::{etcd, must};
use crate::kit::deadlines::TIMEOUT;
use crate::kit::ports::free_address;
use crate::kit::rig;
use crate::kit::rig::cluster::{Cluster, Options};
use crate::kit::rig::program::Program;

/// Answers one request with the metrics at `member`, in which each peer's gauge is `gauge`.
fn answer(mut client: &TcpStream, member: SocketAddr, gauge: u8) -> io::Result<()> {
    for line in BufReader::new(client).lines() {
        if line?.is_empty() {
            break;
        }
    }
    let (mut server, mut reply) = (TcpStream::connect(member)?, String::new());
    server.write_all(b"GET /metrics HTTP/1.0\r\n\r\n")?;
    server.read_to_string(&mut reply)?;
    let stuck = |line: &str| match line.rsplit_once(' ') {
        Some((series, _)) if line.starts_with("etcd_network_active_peers") => {
            format!("{series} {gauge}\n")
        }
        _ => format!("{line}\n"),
    };
    let (_, page) = reply.split_once("\r\n\r\n").ok_or(io::ErrorKind::UnexpectedEof)?;
    let page = String::from_iter(page.lines().map(stuck));
    let head = format!("HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: {}", page.len());
    client.write_all(format!("{head}\r\n\r\n{page}").as_bytes())
}

/// Returns the URL of a relay to `member`.
fn relay(member: SocketAddr, gauge: Arc<AtomicU8>) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    std::thread::spawn(move || {
        for client in listener.incoming().flatten() {
            // If the member is dead, the connection is closed without an answer.
            answer(&client, member, gauge.load(Ordering::Relaxed)).ok();
        }
    });
    url
}

#[test]
fn one_that_sticks_neither_forbids_a_stop_nor_keeps_a_dead_member_alive() {
    needs::require!(Slow);
    for program in ["3.5.18", "3.7.5"].into_iter().filter_map(etcd) {
        rig::run(async {
            let (pages, gauge) = ([(); 3].map(|()| free_address()), Arc::new(AtomicU8::new(0)));
            let own_args = pages.map(|at| vec![format!("--listen-client-http-urls=http://{at}")]);
            let options = Options {
                binary: Some(program),
                is_direct: true,
                own_args: own_args.into(),
                ..Options::default()
            };
            let mut cluster = Cluster::start(Program::Quorate, 3, options).await;
            cluster.let_lead(0).await;
            let urls = pages.map(|page| relay(page, gauge.clone())).join(",");
            let (ports, flags) = (cluster.client_ports(), format!("--metrics-urls={urls}"));
            launcher::wait_for("a healthy cluster", || {
                let report = doctor(&ports, &flags);
                if report["health"]["mayStop"] == 1 { Ok(()) } else { Err(report.to_string()) }
            });
            let wait = TIMEOUT.as_secs();
            must(&ports, &format!("ok-to-stop m1 {flags} --stable-for=1s --wait={wait}s"));

            gauge.store(1, Ordering::Relaxed);
            cluster.kill(2);
            wait_for_problem(&ports[..2], &format!("{flags} --command-timeout=2s"), "m2 is down");
        });
    }
}

#[test]
fn a_silent_cut_between_two_followers_forbids_stopping_the_leader() {
    needs::require!(Slow);
    for etcd in ["3.5.18", "3.6.14", "3.7.5"].into_iter().filter_map(etcd) {
        rig::run(async {
            let options = Options { binary: Some(etcd), ..Options::default() };
            let cluster = Cluster::start(Program::Quorate, 3, options).await;
            let ports = cluster.client_ports();
            cluster.let_lead(0).await;
            must(&ports, "ok-to-stop m0 --stable-for=1s --wait=1m");
            cluster.net.cut(&[1], &[2]);
            wait_for_problem(&ports, "", "m2 has no connection to m1");
            assert!(!super::ctl(&ports, "ok-to-stop m0", "").status.success());
        });
    }
}
