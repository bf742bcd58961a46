# Quorate: member 1 of a cluster of three on this machine, to try clusters out.
#
#   quorate --config-file config/member-1.yml
#   quorate --config-file config/member-2.yml
#   quorate --config-file config/member-3.yml
#
# Clients are served as soon as two of the members run. For three machines, replace 127.0.0.1 by the addresses of the
# machines, and use the ports 2379 and 2380 everywhere. config/single.yml explains all other settings.

# Each member has its own name and addresses.
name: member-1
data-dir: member-1.etcd
listen-peer-urls: http://127.0.0.1:2380
initial-advertise-peer-urls: http://127.0.0.1:2380
listen-client-urls: http://127.0.0.1:2379
advertise-client-urls: http://127.0.0.1:2379

# These are equal for all members.
initial-cluster: member-1=http://127.0.0.1:2380,member-2=http://127.0.0.1:22380,member-3=http://127.0.0.1:32380
initial-cluster-token: quorate-local
