# Quorate: member 3 of a cluster of three on this machine. config/member-1.yml says how to start it.

# Each member has its own name and addresses.
name: member-3
data-dir: member-3.etcd
listen-peer-urls: http://127.0.0.1:32380
initial-advertise-peer-urls: http://127.0.0.1:32380
listen-client-urls: http://127.0.0.1:32379
advertise-client-urls: http://127.0.0.1:32379

# These are equal for all members.
initial-cluster: member-1=http://127.0.0.1:2380,member-2=http://127.0.0.1:22380,member-3=http://127.0.0.1:32380
initial-cluster-token: quorate-local
