# Quorate: a single-node cluster, with every setting this release supports at its default.
#
#   quorate --config-file config/single.yml
#
# With a configuration file, etcd's flags and variables are ignored. The keys are etcd's. Settings that etcd does
# not have are in the section `quorate` near the end. Their flags and variables outrank this file.
# `quorate config check FILE` tests a file, and docs/configuration.md has the rules.

# --- Member and storage ---------------------------------------------------------------------------

# Human-readable name of this member. Members of a cluster need different names.
name: default

# Directory for everything the member keeps. Empty: <name>.etcd in the working directory.
# Risk: a member that starts with an empty or wrong directory is a new member.
data-dir: default.etcd

# Separate directory for the WAL (write-ahead log). Every write waits for its fsync, so a dedicated disk is best.
# Empty: member/wal below data-dir. Do not change it while there is data.
wal-dir: ""

# Applied entries between two raft snapshots on disk. More: a longer replay after a crash.
# 0: the default.
snapshot-count: 10000

# Raft log entries kept in memory for members that lag. A member that is further behind gets a snapshot.
# A single-node cluster keeps at most 64 KiB. 0: the default.
snapshot-catchup-entries: 5000

# Time between heartbeats: about the round trip between members.
heartbeat-interval: 100ms

# Time without a leader before an election; 5 heartbeats to 50s.
# The same for all members. Less: false elections; more: a longer outage when a leader is lost.
election-timeout: 1s

# Skip most of the first election wait after a start.
initial-election-tick-advance: true

# Run raft's pre-vote phase. Off: a member that was partitioned
# disturbs the cluster when it returns.
pre-vote: true

# Where members are served. http, https or unix; an IP address or localhost; several with commas.
listen-peer-urls: http://localhost:2380

# Where clients are served: gRPC, and HTTP too unless listen-client-http-urls is set.
# Risk: without authentication, any program that reaches this address can read and write everything.
listen-client-urls: http://localhost:2379

# Addresses for HTTP alone (JSON, metrics, health). Empty: listen-client-urls serve HTTP too.
listen-client-http-urls: ""

# Further addresses for metrics and health alone.
listen-metrics-urls: ""

# Raft snapshot files kept. 0: all. The key is deprecated: it gives a warning.
# max-snapshots: 5

# WAL files kept. 0: all.
max-wals: 5

# Live bytes of the engine at which writes are refused with NOSPACE. To free space, delete keys and compact.
# 0: the default (2 GiB). Less than 0: no limit. Risk: without a limit, the disk can fill up.
quota-backend-bytes: 2GiB

# No effect: map and array are two ways in which etcd keeps the free pages of its file in memory.
backend-bbolt-freelist-type: map

# Time until applied writes are committed to the engine. They are already durable in the WAL. 0: the
# default.
backend-batch-interval: 100ms

# Writes after which the engine commits earlier. 0: the default.
backend-batch-limit: 10000

# Lock the memory of the process, the engine's map or cache included, so that it is never swapped out. Needs
# `ulimit -l unlimited`, LimitMEMLOCK=infinity (systemd) or the capability IPC_LOCK (containers).
memory-mlock: false

# Operations in a transaction.
max-txn-ops: 128

# Bytes of a request. Raise it for large values. Risk: large requests delay the requests of others.
max-request-bytes: 1536KiB

# HTTP/2 streams in one connection of a client. This number, etcd's "no limit", stands for 16384.
max-concurrent-streams: 4294967295

# A client that pings more often is disconnected.
grpc-keepalive-min-time: 5s

# Idle time after which a client is pinged, at least 1s. 0: never; dead connections then stay.
grpc-keepalive-interval: 2h

# Time to wait for the answer to a ping. 0: the connection is never closed for it.
grpc-keepalive-timeout: 20s

socket-options:
  # SO_REUSEPORT: several processes can share a port. Risk: two members on one port by mistake.
  reuse-port: false
  # SO_REUSEADDR: a port can be taken while connections of an earlier process linger.
  reuse-address: false

# Serve the API as JSON below /v3/.
enable-grpc-gateway: true

# Features by name, as A=true,B=false. docs/reference/flags.md lists them.
feature-gates: ""

# --- Clustering -----------------------------------------------------------------------------------

# Peer addresses that the other members use for this member. They must be in initial-cluster.
# Only the first start reads this key and the other keys with `initial`.
initial-advertise-peer-urls: http://localhost:2380

# Members of the new cluster, as name=URL with commas; a name may stand several times, once for each
# of its URLs. The same text for all members.
initial-cluster: default=http://localhost:2380

# new bootstraps a cluster; existing joins a running cluster, after `etcdctl member add`.
# Risk: new instead of existing bootstraps a second cluster beside the first.
initial-cluster-state: new

# Keeps clusters apart that are bootstrapped with the same addresses. Each cluster needs its own.
initial-cluster-token: etcd-cluster

# Client addresses of this member, for clients that ask the cluster for its members.
advertise-client-urls: http://localhost:2379

# Refuse membership changes that would lose the quorum.
strict-reconfig-check: true

# Learners in the cluster at one time.
max-learners: 1

# --- Discovery: three other ways to name the members of a new cluster; initial-cluster is then empty

# DNS domain with SRV records _etcd-server-ssl._tcp (https) and _etcd-server._tcp (http) for all members.
discovery-srv: ""

# Suffix to the service's name in these records, as in _etcd-server-NAME.
discovery-srv-name: ""

# Another etcd or Quorate, through which the members find each other. The operator sets the number of members
# first: etcdctl put /_etcd/registry/TOKEN/_config/size 3
discovery-config:
  # A new token for each cluster. Risk: an old token leads to the old cluster.
  token: ""
  client:
    endpoints: []
    # Time to connect, to wait for an answer, between pings, and to wait for the answer to a ping.
    dial-timeout: 2s
    request-timeout: 5s
    keepalive-time: 2s
    keepalive-timeout: 6s
    # Bytes of a request and of an answer. 0: any.
    max-request-bytes: 0
    max-recv-bytes: 0
    secure:
      # Endpoints without a scheme speak TLS if this is false, or if a file is named below.
      insecure-transport: true
      # Risk: any server that answers can name the members of this cluster.
      insecure-skip-tls-verify: false
      cert: ""
      key: ""
      cacert: ""
    auth:
      username: ""
      password: ""
      # A token that was issued elsewhere, instead of a user.
      token: ""

# The same through a directory of a v2 API: its URL, such as http://HOST/v2/keys/_etcd/registry/TOKEN. A discovery
# service answers `GET /new?size=3` with such a URL. And an HTTP proxy on the way there.
discovery: ""
discovery-proxy: ""

# If a machine finds the cluster of discovery full, it becomes a proxy for the cluster. exit: it ends.
# discovery-fallback: exit

# The unit of auto-compaction-retention: periodic (time) or revision (a count).
auto-compaction-mode: periodic

# MVCC history to keep when compacting automatically, such as 8h, or with revision
# 10000. 0: nothing is compacted, and history grows until the quota stops writes.
auto-compaction-retention: 0

# --- Proxy ----------------------------------------------------------------------------------------

# Forward the requests of clients to the members of initial-cluster, instead of being a member: on, or
# readonly for requests that change nothing. Only a start with an empty data-dir reads this key.
proxy: "off"

# Time for which an unreachable member gets no requests.
proxy-failure-wait: 5s

# Time between two look-ups of the members.
proxy-refresh-interval: 30s

# Time to connect to a member.
proxy-dial-timeout: 1s

# Time for a write to a member. 0: no limit.
proxy-write-timeout: 5s

# Time for a read from a member. 0: no limit. Risk: any other value ends watches without events.
proxy-read-timeout: 0

# --- Clients --------------------------------------------------------------------------------------

# Origins whose pages may call from a browser, as scheme://host:port, with commas. Empty: none.
# Risk: with *, every site that a user visits may read and write.
cors: ""

# Host names under which plain HTTP is served, with commas. With *, these are all, but a loopback listener
# serves v2's reads and WebSockets only under an address, localhost, an advertised name, or a name beside the *.
host-whitelist: "*"

# Where users' tokens come from: simple (random, in memory), empty for no tokens at all, or signed ones:
# jwt,sign-method=ALG[,pub-key=FILE][,priv-key=FILE][,ttl=DURATION], where ALG is one of RS, PS, ES or HS
# with 256, 384 or 512 behind it, or EdDSA. Without priv-key, tokens are verified but not issued.
# Risk: a signed token cannot be revoked before its ttl (5m) is over.
auth-token: simple

# Time after which an unused simple token ends. 0: the default.
auth-token-ttl: 5m

# Cost of hashing a password, 4 to 31; each step doubles the CPU time.
bcrypt-cost: 10

# --- TLS ------------------------------------------------------------------------------------------

# Certificates, keys, CA certificates and revocation lists (CRLs) are PEM files (a revocation list may be DER).
# Changed files are read within a second. If a changed certificate, key or CA file is damaged, the old file
# stays in force, and the log says so. config/secure.yml is an example.

# Between clients and this member: for listen-client-urls, listen-client-http-urls and
# listen-metrics-urls with https (or unixs). An address may be listed with http too.
client-transport-security:
  # The certificate of the member, with its intermediate certificates; and its key.
  cert-file: ""
  key-file: ""
  # The certificate for calls of the member to itself. Empty: the certificate above.
  client-cert-file: ""
  client-key-file: ""
  # Require client certificates (mTLS). With authentication its common name is the user's name.
  client-cert-auth: false
  # CA certificates that verify clients. If it is set, clients need a certificate. Empty: the
  # system's CAs.
  trusted-ca-file: ""
  # A client's certificate must have one of these names: as common name, or as host. Set only one of the lists.
  allowed-cn: []
  allowed-hostname: []
  # Serve with a self-signed certificate. Risk: clients cannot verify the member.
  auto-tls: false
  # On metrics listeners: do not compare a client's certificate with the address that it comes from.
  skip-client-san-verification: false

# Between members: for listen-peer-urls with https, and for dialling members by such URLs.
peer-transport-security:
  # The certificate that the member presents to members that dial it; and its key.
  cert-file: ""
  key-file: ""
  # The certificate that the member presents when it dials. Empty: the certificate above, which then has to be
  # valid for clients as well.
  client-cert-file: ""
  client-key-file: ""
  # Require certificates from members that dial this member (mTLS).
  client-cert-auth: false
  # CA certificates that verify members. If it is set, members need a certificate. Empty: the
  # system's CAs.
  trusted-ca-file: ""
  # A member's certificate must have one of these names: as common name, or as host.
  allowed-cn: []
  allowed-hostname: []
  # Do not compare the host names and addresses in a certificate with the address that its holder
  # dials from. Set it where members dial through a proxy or translated addresses.
  skip-client-san-verification: false
  # Use a self-signed certificate. The traffic is encrypted, but the members do not verify each other.
  # Risk: any program that reaches the port can act as a member.
  auto-tls: false

# Oldest and newest version: TLS1.2 or TLS1.3. Empty: no newest version.
tls-min-version: TLS1.2
tls-max-version: ""

# Cipher suites of TLS 1.2 by their names in Go. Weak suites are refused. []: all others.
cipher-suites: []

# Years for which self-signed certificates are valid. They are not renewed:
# remove fixtures below data-dir and restart.
self-signed-cert-validity: 1

# --- Logging, metrics, tracing --------------------------------------------------------------------

# basic, or extensive for a latency histogram of every gRPC method (more series to store).
metrics: basic

# Serve CPU profiles of the running process at /debug/pprof/. Risk: any program that reaches a client address can
# read them.
enable-pprof: false

# Kind of logger. There is no other kind.
logger: zap

# Where log lines go: default (stderr), stderr, stdout, systemd/journal (alone) or paths of files.
log-outputs: [default]

# Least severe lines written: debug, info, warn, error, dpanic, panic or fatal.
log-level: info

# json, or console for lines in columns. Empty: json, but human-readable at a terminal (not if the program is called
# etcd).
log-format: ""

# Rotate the log file; log-outputs must then name one.
enable-log-rotation: false

# When to rotate: maxsize in MB, maxage in days, maxbackups files (0: no limit), localtime in names,
# compress old files.
log-rotation-config-json: '{"maxsize": 100, "maxage": 0, "maxbackups": 0, "localtime": false, "compress": false}'

# An apply or a read that takes longer is logged and counted.
warning-apply-duration: 100ms

# A request that takes longer is logged. 0: the default.
warning-unary-request-duration: 300ms

# Send spans of clients' calls to an OpenTelemetry collector, by OTLP over gRPC in clear text. They name keys, never values.
enable-distributed-tracing: false
# host:port of the collector.
distributed-tracing-address: localhost:4317
# The names of the service and of this member in spans. The first is equal on all members. The second may be empty.
distributed-tracing-service-name: etcd
distributed-tracing-instance-id: ""
# The number of calls in a million that begin a trace. If a call belongs to a trace of its caller, only that trace decides.
# Risk: each traced call costs some 10 spans.
distributed-tracing-sampling-rate: 0

# --- Compaction, watching, unsafe -----------------------------------------------------------------

# MVCC revisions that a compaction deletes in one batch. More: faster, but other requests wait longer.
compaction-batch-limit: 1000

# Time between such batches, and a tenth of it while another compaction waits. 0: the default.
compaction-sleep-interval: 10ms

# Time between progress notifications to an idle watch that asked for them. 0: the default.
watch-progress-notify-interval: 10m

# Defragment at startup if this many MiB are free in the backend. 0: never. A start takes longer.
bootstrap-defrag-threshold-megabytes: 0

# Turn this member into a single-node cluster: the last resort when most members are lost for good.
# Only a start with data reads this key. Leave it out again afterwards.
# Risk: members that still run form a cluster of their own with the same identity; stop them first.
force-new-cluster: false
# With force-new-cluster, raise the revision by this much and mark all below as compacted. Without this key, the
# amount is 1000000000, or 0 for a cluster that already has one voter.
# Risk: with 0, the revision may fall, and watchers keep values that the cluster has lost.
# force-new-cluster-bump-amount: 1000000000

# Skip every fsync, also of the WAL. Risk: a crash of the machine loses acknowledged writes. For tests only.
unsafe-no-fsync: false

# Time between comparisons of all members' data by the leader. 0: never. A member whose data differs
# gets a CORRUPT alarm, which stops writes. Each comparison reads all data on all members.
corrupt-check-time: 0
# The same for the hashes that compactions make, which costs very little. It needs the feature gate
# CompactHashCheck.
compact-hash-check-time: 1m
# Time between two checks by the leader whether a downgrade is complete. 0: never. Then an operator has to
# end each downgrade: etcdctl downgrade cancel.
downgrade-check-time: 5s

# --- Settings that etcd does not have --------------------------------------------------------------

quorate:
  # Storage engine. `quorate engines` lists the engines, and docs/engines.md compares them. Without this key, the
  # member uses the engine whose data is in its directory, and redb for a new directory. A data directory belongs
  # to the engine that made it: `quorate utl engine convert` copies it for another engine.
  # engine: redb

  # Settings of the engine, by name. `quorate engines` lists them. Unknown settings are refused.
  engine-options: {}

  # Bytes that the files of the backend may take from the disk, free space included. At this limit, writes are
  # refused. quota-backend-bytes limits only the live bytes. 0: twice quota-backend-bytes, and at least 1 GiB
  # more. Negative: no limit. The value of quota-backend-bytes gives etcd's own rule. Risk: at this limit, deleting
  # and compacting do not help. The member has to be defragmented.
  quota-physical-bytes: 0
  # A member disarms the NOSPACE alarm that it raised, when both sizes are below 90% of their limits.
  # The leader does the same for a removed member.
  # false: an operator has to disarm it, as with etcd.
  auto-disarm-nospace: true

  # Write the WAL with direct I/O (O_DIRECT) where the file system supports it, which saves CPU and page cache.
  # false: through the page cache, as etcd does. Both are equally durable, and any restart may change it.
  # Risk: direct I/O may be slower on network disks. Compare etcd_disk_wal_fsync_duration_seconds with both.
  wal-direct-io: true

  # Replace a damaged engine or WAL, or a wiped or rolled-back directory, by a copy from a peer (docs/repair.md).
  # Risk: with false, a damaged member stops until an operator replaces it.
  auto-repair: true

  # Also repair an empty directory. With false, such a member stops, as etcd does.
  # Risk: in a container, a volume that the host mounts late looks like an empty one. Use false there.
  auto-repair-empty: true

  # Let a member without a WAL found a cluster. With false, it acts as with `initial-cluster-state: existing`.
  # Risk: with true, a member that names only itself serves an empty store after a wipe, until its peers reach it.
  allow-new-cluster: true

  # Repair a member on the root file system although its directory was on a volume before. With false, it waits.
  # Risk: with true, a late mount hides the repaired files. Set it only for the start after a move.
  auto-repair-unmounted: false

  # Time between scrubs, which read engine, WAL and snapshots and verify their checksums. 0: never.
  # Risk: without scrubs, damage is found only when the data is needed.
  scrub-interval: 24h

  # Time between comparisons of keys, leases, users and members. They raise no alarm. 0: never.
  # Risk: each comparison reads all keys.
  compare-interval: 1h

  # As a learner, ask to become a voter once this member has caught up.
  # Risk: do not set it on a member that is meant to stay a learner.
  auto-promote: false

  # Replace a dead leader at once, move the leadership off a slow disk, and send Go clients elsewhere while cut
  # off (docs/failover.md). Risk: with false on any voter, every election waits for election-timeout.
  fast-failover: true

  # A leader hands over to a voter with a higher number. It may be negative.
  # Risk: a leader that was chosen with move-leader hands over too, to its predecessor after a minute.
  leader-priority: 0

  # Bytes of committed entries that are applied before this member's own WAL has synced them (docs/failover.md), at most
  # an eighth of memory-budget-bytes. Risk: with 0, the clients of a member with a slow disk wait for that disk.
  apply-ahead-bytes: 64MiB

  # Bytes of disk space that are kept for deletes and compaction (docs/operations/space.md), at most a quarter of the
  # file system. NOSPACE is raised when no quorum has them. Risk: with 0, disks that fill stop their members.
  disk-reserve-bytes: 64MiB

  # Defragment online, one member at a time, when much of the engine's file is free and stays so.
  # Risk: a defragmentation reads and writes all live data, at a time that you have not chosen.
  auto-defrag: true

  # Keep the cluster version, so that the former etcd can take the data directory back (docs/operations/migration.md).
  # Without this key, a version below 3.7 is kept. True also keeps 3.7.
  # Risk: once all members have false, the version rises to 3.7 within seconds. With true, new passwords enter
  # the WAL in clear at version 3.4.
  # hold-cluster-version: false

  # Where the continuous backup goes (docs/backup.md): file:///DIR, or s3://BUCKET/PREFIX?region=REGION. The same for all
  # members. Empty: no backup. Risk: whoever reads the store reads all keys, unless backup-public-key is set.
  backup-to: ""
  # Shortest time between two segments, from 10ms to 1h. Risk: a disaster loses the writes of this time and of one upload.
  backup-interval: 500ms
  # How far back the backup can be restored, such as 36h, 7d, 4w or 1y. 0: nothing is deleted.
  # Risk: a full store ends the backup.
  backup-retention: 7d
  # Public key to encrypt to, from `quorate utl backup keygen`, or a file with it. Empty: no encryption.
  # Risk: without the private key, nothing can be restored.
  backup-public-key: ""
  # Bytes of memory for entries that wait for the store, on top of memory-budget-bytes. 0: a quarter of that.
  # Risk: with little, a short outage of the store leaves a gap.
  backup-backlog-bytes: 0
  # Continue an encrypted backup in clear if backup-public-key is empty. Risk: a forgotten key uploads all keys in clear.
  backup-allow-unencrypted: false
  # Time between two checks that the newest state can be restored, from 100ms to 1h. Risk: the store bills the requests.
  backup-check-interval: 1h
  # Bytes a day that the checks download to verify checksums. 0: only names, sizes and the chain are checked.
  # Risk: with little, a changed byte goes unnoticed for long.
  backup-check-bytes: 4GiB

  # Serve the API of etcd 3.5 and older below /v2/. The same for all members. Its keys are kept either way.
  # Risk: it has users and roles of its own. Until these are set up, any client can read and write its keys.
  enable-v2: false
  # URL of a discovery service for other clusters, under which their members reach this member. It needs enable-v2.
  # GET /new?size=3 then answers the URL for their --discovery. Empty: no service. Risk: any program that reaches it
  # can fill the store with tokens. Unused tokens expire after a day.
  discovery-service: ""

  # File that gets a JSON line for each write, administrative call, login and refusal; or stdout. Empty: no audit log.
  # Risk: it shows the names of keys and users. On the disk of the WAL, it competes with the WAL.
  audit-log: ""
  # Also write a line for each read and each new watcher. Risk: the audit log grows, and is rotated away, much faster.
  audit-log-reads: false
  # Refuse requests while the audit log cannot be written. false drops their lines and counts them.
  # Risk: a full or hanging disk then stops this member's writes and logins.
  audit-log-strict: false
  # Size at which the audit log is rotated.
  audit-log-maxsize: 100MiB
  # Rotated audit logs that are kept. 0: all. Risk: with few, a busy client pushes older lines out.
  audit-log-maxbackup: 10
  # Days after which a rotated audit log is deleted. 0: no limit.
  audit-log-maxage: 0
  # Compress rotated audit logs with gzip.
  audit-log-compress: false
  # Rotate the audit log and delete old ones. Set false beside logrotate. Risk: with neither, the file fills its disk.
  audit-log-rotate: true
  # Serve the web console at /console/. If this is not set, it is on only if all listen URLs are loopback addresses or
  # unix sockets. Risk: without authentication, everybody who reaches a client address can edit keys in a browser.
  # enable-console: true
  # Let visitors of the console act as the user that their client certificate names (docs/console.md).
  # Risk: with true, all visitors behind a reverse proxy may have the rights of the proxy's certificate.
  console-allow-cert-common-name: false

  # Threads that serve the connections of clients, at most 256. 0: one less than there are CPUs, from 1 to 8.
  # A thread for each CPU raises read throughput. Risk: writes then have a higher latency, and take more CPU time.
  transport-threads: 0

  # Time after which the member ends a client's connection, give or take a tenth. 0: never. Clients
  # connect again, and so spread over the members. Risk: a short age costs many new connections.
  max-connection-age: 0
  # Time that open calls and watches then have to end. 0: as long as they need.
  max-connection-age-grace: 0

  # Bytes of memory for requests, replies, watch backlogs, proposals and caches; at least 64MiB. 0: a quarter of the
  # cgroup's limit or of RAM, at most 1 GiB. The index comes on top. When it is used up, requests wait (backpressure).
  # Risk: with little, lists and large writes wait longer.
  memory-budget-bytes: 0

  # A file with limits by prefix, user and address, such as those in limits/. It is read again when it changes.
  # Empty: none. Risk: without limits, one program can fill the store or slow all others.
  limits-file: ""

  # Send a watch no events once its login or its right to read has ended, and end it within 30 s.
  # Risk: with false, as in etcd, the watches of a deleted user go on receiving new values.
  recheck-watches: true

  # Use the defaults for a member that kubeadm, an operator or the like manages (docs/operations/deployers.md).
  # Risk: hold-cluster-version and auto-repair-empty in this file override them.
  under-deployer: false

  # Serve the member list to any client while authentication is on (docs/operations/migration.md).
  # Risk: with true, whoever reaches the client port learns the names, IDs and URLs of the members.
  member-list-without-login: false

  # Serve the status to any client while authentication is on (docs/operations/migration.md).
  # Risk: with true, whoever reaches the client port learns the version, the revision, the sizes and the alarms.
  status-without-login: false

  # Let gRPC clients of `proxy` act as the user that the proxy's certificate names (docs/proxies.md).
  # Risk: with true, whoever reaches the proxy has that user's rights, without a login.
  proxy-allow-cert-common-name: false

  # In a pod: the ConfigMap in which the members record that their cluster is founded. The Helm chart sets it.
  # Empty: none. Risk: a member without data waits while it cannot reach Kubernetes' API.
  founding-record: ""

  # Name the costliest users, addresses and key prefixes in the metrics (docs/operations/monitoring.md).
  # Risk: /metrics needs no login, so whoever reaches it reads these names.
  metrics-top-clients: false
