//! Tests name resolution, in Linux namespaces with their own network, /etc files and dnsmasq.

use std::process::Command;

use crate::kit::process::binary;

/// Starts a member on 127.0.0.2, and a DNS server that knows it as `m.dc1.test`. Nothing listens on
/// 127.0.0.9.
const SETUP: &str = r#"
set -eux
trap 'kill -9 $(jobs -p) 2>/dev/null || true' EXIT
eventually() {
    local deadline=$((SECONDS + TIMEOUT))
    until "$@"; do [ $SECONDS -lt $deadline ]; sleep 0.1; done
}
put() { "$QUORATE" ctl "$@" put k v; }
ip link set lo up
echo 'nameserver 127.0.0.1' > resolv.conf
echo 'hosts: files dns' > nsswitch.conf
touch hosts
for file in resolv.conf nsswitch.conf hosts; do mount --bind $file /etc/$file; done
dnsmasq --no-daemon --conf-file=/dev/null --no-resolv --no-hosts --pid-file= --local=/#/ --local-ttl=3600 \
    --host-record=m.dc1.test,127.0.0.2 --address=/wildcard.test/127.0.0.9 \
    --srv-host=_etcd-client._tcp.dc1.test,m.dc1.test,4001 &
"$QUORATE" --log-level=error --unsafe-no-fsync --listen-peer-urls=http://127.0.0.2:4002 \
    --listen-client-urls=http://127.0.0.2:4001 --advertise-client-urls=http://127.0.0.2:4001 &
eventually put --endpoints=m.dc1.test:4001
"#;

/// Runs `script` after [`SETUP`]. Each of its commands has to succeed.
fn run(script: &str) {
    needs::require!(Program("dnsmasq"), Program("ip"), Namespaces("-r -n -m"));
    let dir = tempfile::tempdir().unwrap();
    let output = Command::new("unshare")
        .args(["-r", "-n", "-m", "bash", "-c", &format!("{SETUP}{script}")])
        .env("QUORATE", binary())
        .env("TIMEOUT", launcher::TIMEOUT.as_secs().to_string())
        .current_dir(dir.path())
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

#[test]
fn the_search_list_does_not_apply_to_srv_targets() {
    run(r"
        printf 'search wildcard.test\noptions ndots:5\n' >> resolv.conf
        eventually put --discovery-srv=dc1.test
    ");
}

#[test]
fn a_name_server_may_have_a_zone() {
    run("
        ip address add fe80::53/64 dev lo nodad
        echo 'nameserver fe80::53%lo' > resolv.conf
        eventually put --discovery-srv=dc1.test
        echo 'options use-vc' >> resolv.conf
        eventually put --discovery-srv=dc1.test
    ");
}

#[test]
fn a_running_program_follows_changes_of_the_files() {
    run(r#"
        echo '127.0.0.9 m.dc1' > hosts
        "$QUORATE" gateway start --endpoints=m.dc1:4001 --listen-addr=127.0.0.1:4003 --retry-delay=100ms &
        eventually bash -c ': < /dev/tcp/127.0.0.1/4003'
        if put --endpoints=127.0.0.1:4003; then exit 1; fi
        : > hosts
        echo 'search test' >> resolv.conf
        eventually put --endpoints=127.0.0.1:4003
    "#);
}
