# This command writes such a file for each member, with the certificates that it names:
#
#   quorate init --members m1=10.0.0.1,m2=10.0.0.2,m3=10.0.0.3 DIR
#
# A member of a cluster with mutual TLS on every port.
# After a change, test this file with `quorate config check`. `quorate config show` lists all settings.

name: m1
data-dir: /var/lib/quorate

listen-client-urls: https://10.0.0.1:2379
advertise-client-urls: https://10.0.0.1:2379
listen-peer-urls: https://10.0.0.1:2380
initial-advertise-peer-urls: https://10.0.0.1:2380
# Metrics and health checks. This port asks for a client's certificate too.
listen-metrics-urls: https://10.0.0.1:2381

# These count only while the data directory is empty.
initial-cluster: m1=https://10.0.0.1:2380,m2=https://10.0.0.2:2380,m3=https://10.0.0.3:2380
initial-cluster-token: quorate-example
initial-cluster-state: new

# Older revisions are discarded, so that the history does not fill the quota.
auto-compaction-retention: 8h
quota-backend-bytes: 2GiB

# Once authentication is on, the common name in a client's certificate is its user.
client-transport-security:
  cert-file: /etc/quorate/server.crt
  key-file: /etc/quorate/server.key
  trusted-ca-file: /etc/quorate/ca.crt
  client-cert-auth: true

# The peers have a CA of their own, so that no client can pose as a member.
peer-transport-security:
  cert-file: /etc/quorate/peer.crt
  key-file: /etc/quorate/peer.key
  trusted-ca-file: /etc/quorate/peer-ca.crt
  client-cert-auth: true

quorate:
  # The metrics name the costliest users, addresses and prefixes. Any client with a certificate can read them.
  metrics-top-clients: true
  # Continuous backup, the same on all members.
  # backup-to: s3://BUCKET/PREFIX?region=REGION
