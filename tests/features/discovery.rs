//! Tests cluster discovery through a real etcd, through a member of another cluster, and through a
//! real DNS server.

use std::net::SocketAddr;
use std::process::Command;

use serde_json::{Value, json};

use crate::kit::manual::command;
use crate::kit::peers;
use crate::kit::process::{Client, Daemon, Setup, binary, http, runtime, wait_for};

/// An etcd of Debian or of `scripts/peers`, with `args`.
pub fn etcd(program: &str, dir: &Setup, name: &str, args: &[String]) -> Daemon {
    let args = [&["--logger=zap".to_owned(), "--log-outputs=stderr".to_owned()], args].concat();
    let (name, initial_cluster) = (name.to_owned(), Some(String::new()));
    Setup { program: program.into(), name, initial_cluster, args, ..dir.clone() }.spawn()
}

/// A member that `discovery` leads to its cluster.
fn member(name: &str, discovery: &[String]) -> Setup {
    let mut setup = Setup::new(&[&format!("--name={name}"), "--initial-cluster="]);
    setup.args.extend_from_slice(discovery);
    setup
}

pub fn wait_healthy(server: SocketAddr) {
    wait_for("a healthy member", || {
        let answer = crate::kit::process::try_http(server, "GET", "/health", &[]);
        let answer = answer.map_err(|error| error.to_string())?;
        if answer.status == 200 { Ok(()) } else { Err(format!("{answer:?}")) }
    });
}

/// Sets the number of members for the token `t`, by the manual's command that has the words
/// `example`.
fn set_size(service: SocketAddr, example: &str, size: &str) {
    const SECTION: &str = "Discovery";
    let server = service.to_string();
    let changes = [(example, size), ("HOST:2379", &*server), ("TOKEN", "t")];
    let command = command(SECTION, example, &changes);
    let output = Command::new("sh")
        .args(["-c", &command])
        .env("PATH", crate::kit::tools::path())
        .env("ETCDCTL_API", "3")
        .output();
    let output = output.expect("a shell");
    assert!(output.status.success(), "{command}: {}", String::from_utf8_lossy(&output.stderr));
}

/// The names of the members, as a server knows them.
fn names(server: SocketAddr) -> Vec<String> {
    runtime().block_on(async {
        use quorate_proto::etcdserverpb as pb;
        let channel = tonic::transport::Endpoint::from_shared(format!("http://{server}"));
        let channel = channel.unwrap().connect().await.unwrap();
        let mut client = pb::cluster_client::ClusterClient::new(channel);
        let listed = client.member_list(pb::MemberListRequest::default()).await.unwrap();
        let mut names: Vec<String> =
            listed.into_inner().members.into_iter().map(|member| member.name).collect();
        names.sort();
        names
    })
}

/// Waits until all members have told the cluster their names.
fn wait_named(server: SocketAddr, expected: &[&str]) {
    wait_for("the names of the members", || {
        let names = names(server);
        if names == expected { Ok(()) } else { Err(format!("{names:?}")) }
    });
}

#[test]
fn members_of_both_kinds_meet_in_a_directory_of_an_old_etcd() {
    needs::require!(Slow, Etcd34, Curl);
    let dir = Setup::new(&[]);
    let own = format!("--initial-cluster=service=http://{}", dir.peer);
    let _service = etcd(
        needs::path("etcd").to_str().unwrap(),
        &dir,
        "service",
        &[own, "--enable-v2".to_owned()],
    );
    wait_healthy(dir.client);
    set_size(dir.client, "value=3", "value=3");

    let discovery = vec![format!("--discovery=http://{}/v2/keys/_etcd/registry/t", dir.client)];
    let setups = ["a", "b", "c"].map(|name| member(name, &discovery));
    let old = Setup::new(&[]);
    let mut a = setups[0].spawn();
    let mut b = setups[1].spawn();
    a.wait_logged("found peers from discovery server; waiting for more");
    let _old = etcd(needs::path("etcd").to_str().unwrap(), &old, "old", &discovery);
    a.wait_ready();
    b.wait_ready();
    wait_healthy(old.client);
    wait_named(setups[0].client, &["a", "b", "old"]);

    // Whoever comes later has no place, and leaves nothing behind.
    let late = &setups[2];
    let mut proxy = late.spawn();
    proxy.wait_logged("discovery cluster is full, falling back to proxy");
    wait_healthy(late.client);
    assert_eq!(names(late.client), ["a", "b", "old"]);
    assert!(!late.member_dir().exists());
    // It remembers the cluster, and asks nobody at its next start.
    proxy.stop();
    let _proxy = late.spawn();
    wait_healthy(late.client);
    let mut exits = member("c", &discovery);
    exits.args.push("--discovery-fallback=exit".to_owned());
    let refused = exits.refused();
    assert_eq!(refused, "failed to join discovery cluster (discovery: cluster is full)");
    assert!(!exits.member_dir().exists());

    // A member with data does not ask again.
    a.stop();
    let mut again = setups[0].start();
    let ignored =
        "discovery token is ignored since cluster already initialized; valid logs are found";
    again.wait_logged(ignored);
}

#[test]
fn three_members_meet_through_a_service_and_the_fourth_machine_becomes_a_proxy() {
    needs::require!(Slow);
    let mut service = Setup::new(&["--enable-v2"]);
    service.args.push(format!("--discovery-service=http://{}", service.client));
    let _service = service.start();
    let token = http(service.client, "GET", "/new?size=3", &[]);
    assert_eq!(token.status, 200, "{token:?}");
    assert_eq!(http(service.client, "GET", "/nothing", &[]).status, 404);
    let discovery = vec![format!("--discovery={}", token.body)];
    let setups = ["a", "b", "c", "late"].map(|name| member(name, &discovery));
    let mut members = [0, 1, 2].map(|at| setups[at].spawn());
    members.iter_mut().for_each(Daemon::wait_ready);
    wait_named(setups[0].client, &["a", "b", "c"]);
    let mut proxy = setups[3].spawn();
    proxy.wait_logged("discovery cluster is full, falling back to proxy");
    wait_healthy(setups[3].client);
    assert_eq!(names(setups[3].client), ["a", "b", "c"]);
}

#[test]
fn an_etcd_that_waits_at_a_service_hears_of_nothing_but_members() {
    needs::require!(Slow, Etcd34);
    let mut service = Setup::new(&["--enable-v2"]);
    service.args.push(format!("--discovery-service=http://{}", service.client));
    let _service = service.start();
    let token = http(service.client, "GET", "/new?size=3", &[]).body;
    let discovery = vec![format!("--discovery={token}")];
    let old = Setup::new(&[]);
    let waiting = etcd(needs::path("etcd").to_str().unwrap(), &old, "old", &discovery);
    wait_for("an etcd that waits for others", || {
        let log = waiting.log_text();
        if log.contains("waiting for more") { Ok(()) } else { Err(log) }
    });
    let setups = ["a", "b"].map(|name| member(name, &discovery));
    let mut members = setups.each_ref().map(Setup::spawn);
    members.iter_mut().for_each(Daemon::wait_ready);
    wait_healthy(old.client);
    wait_named(setups[0].client, &["a", "b", "old"]);
}

#[test]
fn members_of_both_kinds_meet_below_a_key_of_another_cluster() {
    needs::require!(Slow);
    let service = Setup::new(&[]);
    let running = service.start();
    let discovery = vec![
        "--discovery-token=t".to_owned(),
        format!("--discovery-endpoints=http://{}", service.client),
    ];
    let refused = member("a", &discovery).refused();
    let text = "failed to join discovery cluster (discovery: size key not found";
    assert!(refused.starts_with(text), "{refused}");
    set_size(service.client, "size 3", "size 2");

    let first = member("a", &discovery);
    let mut a = first.spawn();
    a.wait_logged("waiting for peers from discovery service");
    // A restart of the service is only an interruption.
    running.stop();
    let _running = service.start();
    let (other, _b) = match peers::release(peers::FOLLOWED) {
        Some(folder) => {
            let dir = Setup::new(&[]);
            let program = folder.join("etcd").display().to_string();
            let etcd = etcd(&program, &dir, "b", &discovery);
            (dir, etcd)
        }
        None => {
            let dir = member("b", &discovery);
            let spawned = dir.spawn();
            (dir, spawned)
        }
    };
    a.wait_ready();
    wait_healthy(other.client);
    wait_named(other.client, &["a", "b"]);
    let mut front = member("front", &discovery);
    front.args.push("--proxy=on".to_owned());
    let _front = front.spawn();
    wait_healthy(front.client);
    assert_eq!(names(front.client), ["a", "b"]);
    runtime().block_on(async {
        let client = Client::new(&format!("http://{}", first.client));
        client.put("k", "v").await.unwrap();
    });
}

#[test]
fn a_member_may_restart_during_the_discovery_but_not_return_without_its_data() {
    needs::require!(Slow);
    let mut service = Setup::new(&["--enable-v2"]);
    service.args.push(format!("--discovery-service=http://{}", service.client));
    let _service = service.start();
    let token = http(service.client, "GET", "/new?size=2", &[]).body;
    let args = [format!("--discovery={token}"), "--auto-repair=false".to_owned()];
    let setups = ["a", "b"].map(|name| member(name, &args));
    let mut waiting = setups[0].spawn();
    waiting.wait_logged("found peers from discovery server; waiting for more");
    waiting.kill();
    let [mut a, mut b] = setups.each_ref().map(Setup::spawn);
    a.wait_ready();
    b.wait_ready();
    wait_named(setups[1].client, &["a", "b"]);

    a.kill();
    std::fs::remove_dir_all(&setups[0].data).unwrap();
    let refused = setups[0].refused();
    assert!(refused.contains("has already been bootstrapped"), "{refused}");
}

/// What the members of a test run in: a network of their own, with a DNS server that knows them.
/// The script stands for the members; it ends with the answer of the first member.
const NAMESPACE: &str = r#"
set -eu
ip link set lo up
echo 'nameserver 127.0.0.1' > resolv.conf
mount --bind resolv.conf /etc/resolv.conf
trap 'kill $(jobs -p) 2>/dev/null || true' EXIT
dnsmasq --no-daemon --conf-file=/dev/null --no-resolv --no-hosts --pid-file= \
    --listen-address=127.0.0.1 --bind-interfaces \
    --host-record=one.cluster.test,127.0.0.2 --host-record=two.cluster.test,127.0.0.3 \
    --srv-host=_etcd-server._tcp.cluster.test,one.cluster.test,2380 \
    --srv-host=_etcd-server._tcp.cluster.test,two.cluster.test,2380 2> dns.log &
# A member that asks before the server listens ends. 53 is 35 in hexadecimal digits.
for try in $(seq 600); do
    if grep -q ':0035 ' /proc/net/udp; then break; fi
    sleep 0.1
done
for member in one:127.0.0.2 two:127.0.0.3; do
    name=${member%%:*} address=${member##*:}
    "$QUORATE" --name=$name --data-dir=$name.data --discovery-srv=cluster.test \
        --initial-advertise-peer-urls=http://$name.cluster.test:2380 --listen-peer-urls=http://$address:2380 \
        --advertise-client-urls=http://$address:2379 --listen-client-urls=http://$address:2379 2> $name.log &
done
for try in $(seq 600); do
    members=$(curl -s -X POST -d '{}' http://127.0.0.2:2379/v3/cluster/member/list || true)
    case $members in *'"name":"one"'*'"name":"two"'*|*'"name":"two"'*'"name":"one"'*) break ;; esac
    sleep 0.1
done
printf '%s' "$members"
"$QUORATE" --name=three --data-dir=three.data --discovery-srv=elsewhere.test 2> three.log || true
"#;

#[test]
fn members_find_each_other_in_dns() {
    needs::require!(Program("dnsmasq"), Program("ip"), Curl, Namespaces("-r -n -m"));
    let temp = tempfile::tempdir().unwrap();
    let output = Command::new("unshare")
        .args(["-r", "-n", "-m", "bash", "-c", NAMESPACE])
        .env("QUORATE", binary())
        .current_dir(temp.path())
        .output()
        .unwrap();
    let log = |name: &str| std::fs::read_to_string(temp.path().join(name)).unwrap_or_default();
    let listed: Value = serde_json::from_slice(&output.stdout)
        .unwrap_or_else(|_| panic!("{output:?}\n{}\n{}", log("one.log"), log("two.log")));
    let mut urls: Vec<&Value> =
        listed["members"].as_array().unwrap().iter().map(|member| &member["peerURLs"]).collect();
    urls.sort_by_key(|urls| urls.to_string());
    let expected = ["one", "two"].map(|name| json!([format!("http://{name}.cluster.test:2380")]));
    assert_eq!(urls, expected.iter().collect::<Vec<_>>());
    let refused = "error setting up initial cluster: error querying DNS SRV records for _etcd-server-ssl lookup \
                   _etcd-server-ssl._tcp.elsewhere.test on 127.0.0.1:53: ";
    assert!(log("three.log").contains(refused), "{}", log("three.log"));
}
