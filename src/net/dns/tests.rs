//! Lookups against DNS servers on loopback.

use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};

use hickory_resolver::proto::op::{Message, OpCode, ResponseCode};
use hickory_resolver::proto::rr::Record;
use hickory_resolver::proto::rr::rdata::{CNAME, PTR, SRV};
use launcher::TIMEOUT;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, UdpSocket};

use super::*;

/// The timeout of a query that has to be answered. It is longer than a test waits.
const LONG_TIMEOUT_S: u32 = 2 * TIMEOUT.as_secs() as u32;

/// The records of a name, of all types.
type Answer = Result<Vec<RData>, ResponseCode>;

#[derive(Clone, Copy, PartialEq)]
enum Serves {
    Udp,
    Tcp,
    Both,
}

fn respond(query: &[u8], zone: &dyn Fn(&str) -> Answer, is_udp: bool) -> Vec<u8> {
    let query = Message::from_vec(query).unwrap();
    let question = &query.queries[0];
    let mut response = Message::response(query.id, OpCode::Query);
    response.add_query(question.clone());
    match zone(&question.name().to_ascii()) {
        Ok(mut records) => {
            let types = [question.query_type(), RecordType::CNAME];
            records.retain(|data| types.contains(&data.record_type()));
            let record = |data| Record::from_rdata(question.name().clone(), 3600, data);
            response.add_answers(records.into_iter().map(record));
        }
        Err(code) => response.metadata.response_code = code,
    }
    if is_udp && response.to_vec().unwrap().len() > query.max_payload().into() {
        response.answers.clear();
        response.metadata.truncation = true;
    }
    response.to_vec().unwrap()
}

/// Starts a DNS server. It does not respond on a protocol that `serves` excludes.
async fn server(serves: Serves, zone: impl Fn(&str) -> Answer + Send + 'static) -> SocketAddr {
    let (tcp, udp) = loop {
        let tcp = TcpListener::bind("127.0.0.1:0").await.unwrap();
        if let Ok(udp) = UdpSocket::bind(tcp.local_addr().unwrap()).await {
            break (tcp, udp);
        }
    };
    let address = tcp.local_addr().unwrap();
    tokio::spawn(async move {
        let mut datagram = [0; 512];
        loop {
            tokio::select! {
                Ok((length, client)) = udp.recv_from(&mut datagram), if serves != Serves::Tcp => {
                    let response = respond(&datagram[..length], &zone, true);
                    udp.send_to(b"no answer", client).await.unwrap();
                    udp.send_to(&response, client).await.unwrap();
                }
                Ok((mut stream, _)) = tcp.accept(), if serves != Serves::Udp => {
                    let mut query = vec![0; stream.read_u16().await.unwrap().into()];
                    stream.read_exact(&mut query).await.unwrap();
                    let response = respond(&query, &zone, false);
                    stream.write_u16(response.len() as u16).await.unwrap();
                    stream.write_all(&response).await.unwrap();
                }
            }
        }
    });
    address
}

fn resolver(servers: &[SocketAddr], hosts: &str, resolv_conf: &str) -> Resolver {
    let mut config = Config::parse(hosts.into(), &format!("search .\n{resolv_conf}"), "");
    config.servers = servers.into();
    config.options.timeout = LONG_TIMEOUT_S;
    Resolver { config }
}

fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

fn name(text: &str) -> Name {
    Name::from_ascii(text).unwrap()
}

fn srv_record(priority: u16, target: &str) -> RData {
    RData::SRV(SRV::new(priority, 0, 2380, name(target)))
}

fn shown<T: ToString>(items: impl IntoIterator<Item = T>) -> Vec<String> {
    items.into_iter().map(|item| item.to_string()).collect()
}

async fn ips(resolver: &Resolver, host: &str) -> Vec<String> {
    let found = tokio::time::timeout(TIMEOUT, resolver.addresses(host)).await;
    shown(found.expect("an answer in time").unwrap().iter().map(SocketAddr::ip))
}

#[test]
fn literals_and_localhost_need_no_io() {
    let at_once = |host| {
        let found = futures_util::FutureExt::now_or_never(lookup(host, 1)).unwrap().unwrap();
        assert_eq!(lookup_blocking(host, 1).unwrap(), found);
        shown(found)
    };
    for host in ["localhost", "LocalHost", "localhost."] {
        assert_eq!(at_once(host), ["127.0.0.1:1", "[::1]:1"]);
    }
    assert_eq!(at_once("10.0.0.1"), ["10.0.0.1:1"]);
    assert_eq!(at_once("::1"), ["[::1]:1"]);
    assert_eq!(at_once("fe80::1%lo"), ["[fe80::1%1]:1"]);
    assert_eq!(fixed_addresses("localhost.example"), None);
}

#[tokio::test]
async fn a_blocking_lookup_works_inside_a_runtime() {
    assert_eq!(shown(lookup_blocking("127.1", 1).unwrap()), ["127.0.0.1:1"]);
}

#[test]
fn files_may_be_missing_or_have_invalid_lines() {
    let dir = tempfile::tempdir().unwrap();
    let config = Config::read(dir.path()).unwrap();
    assert_eq!(shown(config.servers), ["127.0.0.1:53", "[::1]:53"]);

    let hosts = b"# caf\xe9\nrubbish a.example\n10.0.0.9\tnode_1 a.example # b.example\r\n\
        fe80::1%nowhere a.example\n::ffff:10.0.0.9 c.example\n#10.0.0.9 d.example\n\
        10.0.0.99 A.Example.\n10.0.0.9";
    let servers = b"\xff\n nameserver 10.0.0.1\nnameserver x\nnameserver fe80::53%lo # b\n\
        #nameserver 10.0.0.2\noptions unknown ndots:2";
    std::fs::write(dir.path().join("hosts"), hosts).unwrap();
    std::fs::write(dir.path().join("resolv.conf"), servers).unwrap();
    let config = Config::read(dir.path()).unwrap();
    assert_eq!(config.hosts_names(ip("10.0.0.9")), ["node_1", "a.example", "c.example"]);
    assert!(config.hosts_names(ip("10.0.0.8")).is_empty());
    assert_eq!(shown(config.hosts_addresses("a.example")), ["10.0.0.9:0", "10.0.0.99:0"]);
    assert_eq!(shown(config.servers), ["10.0.0.1:53", "[fe80::53%1]:53"]);
    assert_eq!(config.options.ndots, 2);
}

#[test]
fn ndots_decides_the_order_of_the_search() {
    let config = Config::parse(String::new(), "search a.test . b.test.\noptions ndots:2", "");
    let candidates = |name| shown(config.candidates(name).iter().map(Name::to_ascii));
    assert_eq!(candidates("x_1.y"), ["x_1.y.a.test.", "x_1.y.b.test.", "x_1.y."]);
    assert_eq!(candidates("x.y.z"), ["x.y.z.", "x.y.z.a.test.", "x.y.z.b.test."]);
    assert_eq!(candidates("x."), ["x."]);
}

#[tokio::test]
async fn the_search_list_also_applies_to_names_with_dots() {
    let server = server(Serves::Udp, |asked| match asked {
        "m.dc1.test." => {
            Ok(vec![RData::CNAME(CNAME(name("m."))), ip("fd00::1").into(), ip("10.0.0.1").into()])
        }
        "m.dc1.empty." => Ok(Vec::new()),
        _ => Err(ResponseCode::NXDomain),
    });
    let server = server.await;
    let resolver = resolver(&[server], "", "search empty test");
    assert_eq!(ips(&resolver, "m.dc1").await, ["10.0.0.1", "fd00::1"]);
    let error = resolver.addresses("m.dc1.").await.unwrap_err();
    assert_eq!(error.to_string(), format!("lookup m.dc1. on {server}: no such host"));
}

#[tokio::test]
async fn the_hosts_file_precedes_dns_and_nothing_is_cached() {
    let last = Arc::new(AtomicU8::new(1));
    let read = last.clone();
    let zone =
        move |_: &str| Ok(vec![IpAddr::from([10, 0, 0, read.load(Ordering::Relaxed)]).into()]);
    let resolver = resolver(&[server(Serves::Udp, zone).await], "fd00::9 own", "search test");
    assert_eq!(ips(&resolver, "own").await, ["fd00::9"]);
    assert_eq!(ips(&resolver, "pod").await, ["10.0.0.1"]);
    last.store(2, Ordering::Relaxed);
    assert_eq!(ips(&resolver, "pod").await, ["10.0.0.2"]);
}

#[tokio::test]
async fn long_answers_come_by_edns_or_over_tcp() {
    for (serves, options, count) in
        [(Serves::Udp, "", 7), (Serves::Both, "", 70), (Serves::Tcp, "options use-vc", 7)]
    {
        let target = |n| format!("etcd-{n}.etcd-headless.production-storage.svc.cluster.local.");
        let zone = move |_: &str| Ok((0..count).map(|n| srv_record(n, &target(n))).collect());
        let resolver = resolver(&[server(serves, zone).await], "", options);
        assert_eq!(resolver.srv("_s._tcp.test").await.unwrap().len(), usize::from(count));
    }
}

#[tokio::test]
async fn srv_targets_are_sorted_and_absolute() {
    let records = [(2, "b.test."), (1, "10.0.0.1."), (2, "b.test."), (0, ".")];
    let zone = move |_: &str| Ok(records.map(|(rank, target)| srv_record(rank, target)).into());
    let resolver = resolver(&[server(Serves::Udp, zone).await], "", "");
    let found = resolver.srv("_s._tcp.test").await.unwrap();
    assert_eq!(shown(found.iter().map(|srv| &srv.target)), ["10.0.0.1", "b.test."]);
}

#[tokio::test]
async fn all_valid_names_of_an_address_count() {
    let zone = |asked: &str| {
        assert_eq!(asked, "9.0.0.127.in-addr.arpa.");
        let dotted = Name::from_labels([&b"c.trusted"[..], b"test"]).unwrap();
        Ok([name("a.test."), dotted, name("b.test.")].map(|it| RData::PTR(PTR(it))).into())
    };
    for (serves, options) in [(Serves::Udp, ""), (Serves::Tcp, "options use-vc")] {
        let resolver = resolver(&[server(serves, zone).await], "", options);
        assert_eq!(resolver.names(ip("127.0.0.9")).await.unwrap(), ["a.test.", "b.test."]);
    }
}

#[tokio::test]
async fn the_next_server_answers_for_one_that_fails() {
    let good = server(Serves::Udp, |_| Ok(vec![ip("10.0.0.1").into()])).await;
    // A connected socket holds its port, and refuses all other senders.
    let closed = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    closed.connect(good).await.unwrap();
    for (bad, error) in [
        (closed.local_addr().unwrap(), "Connection refused"),
        (server(Serves::Tcp, |_| Ok(Vec::new())).await, "i/o timeout"),
        (server(Serves::Udp, |_| Err(ResponseCode::Refused)).await, "server misbehaving"),
        (server(Serves::Udp, |_| Err(ResponseCode::ServFail)).await, "server misbehaving"),
    ] {
        assert_eq!(ips(&resolver(&[bad, good], "", ""), "m").await, ["10.0.0.1"], "{error}");
        let mut alone = resolver(&[bad], "", "");
        if error == "i/o timeout" {
            alone.config.options.timeout = 1;
        }
        let alone = alone.addresses("m").await.unwrap_err();
        assert!(alone.to_string().starts_with(&format!("lookup m on {bad}: {error}")), "{alone}");
    }
}

#[cfg(target_env = "gnu")]
#[tokio::test]
async fn the_c_library_is_asked_only_for_other_sources_and_not_after_a_timeout() {
    let unaware = server(Serves::Udp, |_| Err(ResponseCode::NXDomain)).await;
    let silent = server(Serves::Tcp, |_| Ok(Vec::new())).await;
    let mdns = "hosts: files mdns4_minimal [NOTFOUND=return] dns";
    let plain = "passwd: ldap\nhosts: files [UNAVAIL=continue] dns";
    for (server, nsswitch, is_found) in
        [(unaware, mdns, true), (unaware, plain, false), (silent, mdns, false)]
    {
        // Only the C library sees the machine's hosts file, because the resolver gets an empty one.
        let mut config = Config::parse(String::new(), "search .", nsswitch);
        config.options.timeout = if server == silent { 1 } else { LONG_TIMEOUT_S };
        config.servers = vec![server];
        let resolver = Resolver { config };
        let found = tokio::join!(resolver.addresses("localhost"), resolver.names(ip("127.0.0.1")));
        assert_eq!((found.0.is_ok(), found.1.is_ok()), (is_found, is_found), "{found:?}");
    }
}

#[tokio::test]
async fn a_host_without_ipv6_does_not_wait_out_a_dead_first_server() {
    let dead = server(Serves::Tcp, |_| Ok(Vec::new())).await;
    let standby = server(Serves::Udp, |_| Ok(vec![ip("10.0.0.1").into()])).await;
    assert_eq!(ips(&resolver(&[dead, standby], "", ""), "m").await, ["10.0.0.1"]);
}

#[tokio::test]
async fn the_nxdomain_of_a_later_server_waits_for_the_first() {
    assert_waits_for_the_first(Err(ResponseCode::NXDomain)).await;
}

#[tokio::test]
async fn the_empty_answer_of_a_later_server_waits_for_the_first() {
    assert_waits_for_the_first(Ok(Vec::new())).await;
}

async fn assert_waits_for_the_first(denial: Answer) {
    let denials = Arc::new(AtomicU8::new(0));
    let counted = denials.clone();
    let public = server(Serves::Udp, move |_| {
        counted.fetch_add(1, Ordering::Relaxed);
        denial.clone()
    })
    .await;
    // The internal server answers only after the public server has given negative answers for both
    // A and AAAA.
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let internal = socket.local_addr().unwrap();
    tokio::spawn(async move {
        let mut query = [0; 512];
        while let Ok((length, client)) = socket.recv_from(&mut query).await {
            while denials.load(Ordering::Relaxed) < 2 {
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
            let response = respond(&query[..length], &|_| Ok(vec![ip("10.0.0.1").into()]), true);
            socket.send_to(&response, client).await.unwrap();
        }
    });
    assert_eq!(ips(&resolver(&[internal, public], "", ""), "m").await, ["10.0.0.1"]);

    let failing = server(Serves::Udp, |_| Err(ResponseCode::ServFail)).await;
    let error = resolver(&[failing, public], "", "").addresses("m").await.unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::NotFound);
}
