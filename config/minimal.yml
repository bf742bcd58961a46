# The settings that every member on a server needs: a name, a place for its data, addresses.
# All other settings have their defaults. config/single.yml explains them.

name: m1
data-dir: /var/lib/quorate

# Clients reach this member on all addresses of the machine. Until users are added and authentication is
# enabled, let only trusted machines reach this port.
listen-client-urls: http://0.0.0.0:2379

# The address that the cluster names to clients. Put the machine's own address here.
advertise-client-urls: http://10.0.0.1:2379

# Keep eight hours of MVCC history, so that the backend does not grow until its quota.
auto-compaction-retention: 8h
