# The configuration of a member that systemd runs: /etc/quorate/quorate.yml.
#
# This member is a cluster of its own, which only this machine reaches. For a cluster of several machines, see
# /usr/share/doc/quorate/deploy/README.md#a-cluster-of-several-machines
# single.yml explains every setting: in /usr/share/doc/quorate/examples, or config/ of the repository.
# After a change, run `sudo systemctl reload quorate`: it tests the file, and the log says what needs a restart.

name: m1
data-dir: /var/lib/quorate
listen-client-urls: http://127.0.0.1:2379
advertise-client-urls: http://127.0.0.1:2379
listen-peer-urls: http://127.0.0.1:2380
initial-advertise-peer-urls: http://127.0.0.1:2380
initial-cluster: m1=http://127.0.0.1:2380

# Older revisions are discarded, so that the history does not fill the quota.
auto-compaction-retention: 8h

# Continuous backup: see /usr/share/doc/quorate/docs/backup.md. The credentials go into /etc/quorate/s3.env.
# backup-to: s3://BUCKET/PREFIX?region=REGION
