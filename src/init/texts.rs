//! The contents of the files that are no certificates.

use quorate_config::yaml::{quoted, scalar_of};
use quorate_flags::shell::word;

use crate::cluster::{Cluster, Member};

pub const RULES: &str = include_str!("../../deploy/helm/quorate/files/quorate.rules.yml");

/// Where the systemd unit lets a member read its folder, and keep its data.
pub fn installed(cluster: &Cluster, member: &Member) -> (String, String) {
    let own = if cluster.shares_host(member) { format!("/{}", member.name) } else { String::new() };
    (format!("/etc/quorate{own}"), format!("/var/lib/quorate{own}"))
}

/// The text of config/secure.yml.
pub fn example() -> String {
    let members = (1..=3).map(|n| format!("m{n}=10.0.0.{n}").parse().expect("it is well formed"));
    let token = "quorate-example".to_owned();
    let cluster = Cluster { token, members: members.collect(), client_hosts: Vec::new() };
    let first = &cluster.members[0];
    "# This command writes such a file for each member, with the certificates that it names:\n#\n\
     #   quorate init --members m1=10.0.0.1,m2=10.0.0.2,m3=10.0.0.3 DIR\n#\n"
        .to_owned()
        + &member(&cluster, first, &installed(&cluster, first), false)
}

/// A member's configuration file.
pub fn member(
    cluster: &Cluster,
    member: &Member,
    (home, data): &(String, String),
    joins: bool,
) -> String {
    let Member { client_port, peer_port, metrics_port, .. } = *member;
    let [name, data, initial, token] =
        [&member.name, data, &cluster.initial(), &cluster.token].map(|it| scalar_of(it));
    let [clients, peers] = [client_port, peer_port].map(|port| member.url(port));
    let [on_clients, on_peers, on_metrics] =
        [client_port, peer_port, metrics_port].map(|port| member.listen_url(port));
    let tls = |stem: &str, ca: &str| {
        let [cert, key, ca] = [format!("{stem}.crt"), format!("{stem}.key"), format!("{ca}.crt")]
            .map(|file| scalar_of(&format!("{home}/{file}")));
        format!(
            "  cert-file: {cert}\n  key-file: {key}\n  trusted-ca-file: {ca}\n  client-cert-auth: true"
        )
    };
    let (client_tls, peer_tls) = (tls("server", "ca"), tls("peer", "peer-ca"));
    let state = if joins { "existing" } else { "new" };
    format!(
        "\
# A member of a cluster with mutual TLS on every port.
# After a change, test this file with `quorate config check`. `quorate config show` lists all settings.

name: {name}
data-dir: {data}

listen-client-urls: {on_clients}
advertise-client-urls: {clients}
listen-peer-urls: {on_peers}
initial-advertise-peer-urls: {peers}
# Metrics and health checks. This port asks for a client's certificate too.
listen-metrics-urls: {on_metrics}

# These count only while the data directory is empty.
initial-cluster: {initial}
initial-cluster-token: {token}
initial-cluster-state: {state}

# Older revisions are discarded, so that the history does not fill the quota.
auto-compaction-retention: 8h
quota-backend-bytes: 2GiB

# Once authentication is on, the common name in a client's certificate is its user.
client-transport-security:
{client_tls}

# The peers have a CA of their own, so that no client can pose as a member.
peer-transport-security:
{peer_tls}

quorate:
  # The metrics name the costliest users, addresses and prefixes. Any client with a certificate can read them.
  metrics-top-clients: true
  # Continuous backup, the same on all members.
  # backup-to: s3://BUCKET/PREFIX?region=REGION
"
    )
}

/// The variables with which `ctl` acts as the client in the folder `home`.
pub fn variables(cluster: &Cluster, home: &str) -> String {
    let endpoints = Vec::from_iter(cluster.members.iter().map(|it| it.url(it.client_port)));
    let [ca, cert, key] =
        ["ca.crt", "client.crt", "client.key"].map(|it| word(&format!("{home}/{it}")));
    format!(
        "\
# The settings of quorate ctl and etcdctl, for a shell to source. If you move this folder, correct the paths.
export ETCDCTL_ENDPOINTS={}
export ETCDCTL_CACERT={ca}
export ETCDCTL_CERT={cert}
export ETCDCTL_KEY={key}
",
        word(&endpoints.join(","))
    )
}

pub fn prometheus(cluster: &Cluster) -> String {
    let targets = cluster.members.iter().map(|it| quoted(&it.address(it.metrics_port)));
    format!(
        "\
# Prometheus finds the other files beside this one. To use a Prometheus that runs already, merge
# `rule_files` and the job into its configuration.
global:
  evaluation_interval: 15s

rule_files: [quorate.rules.yml]

scrape_configs:
# Each cluster needs its own job. The alerts of etcd's mixin look for `etcd` in its name.
- job_name: etcd
  scrape_interval: 15s
  scheme: https
  tls_config: {{ca_file: ca.crt, cert_file: client.crt, key_file: client.key}}
  static_configs:
  - targets: [{}]
",
        Vec::from_iter(targets).join(", ")
    )
}
