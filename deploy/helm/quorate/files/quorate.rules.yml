# Alerts for members and their quorum, the storage engine, the space limits, the WAL disk and the clients. They are
# enough alone. The alerts of etcd's mixin work beside them. Each cluster needs its own job or namespace.
#
#   promtool test rules quorate.test.yml
#
# docs/operations/alerts.md has a runbook entry for each alert.
groups:
- name: quorate-cluster
  rules:
  - alert: QuorateMemberDown
    # The peers tell this, because a pod that is gone has no target.
    expr: |-
      max by (namespace, job, Remote) (etcd_network_active_peers and etcd_network_known_peers == 1) == 0
    for: 3m
    labels: {severity: warning}
    annotations:
      summary: "Member {{ $labels.Remote }} of {{ $labels.job }} is down."
      description: "Its process or its machine has stopped, or else the network or TLS keeps it from its peers. No member is connected to it."
      runbook_url: file:///usr/share/doc/quorate/docs/operations/alerts.md#quoratememberdown
  - alert: QuorateQuorumAtRisk
    # With two voters, any fault costs the quorum, but none has occurred while both are connected.
    expr: |-
      quorate_voters_reachable < quorate_voters
      and quorate_voters_reachable == floor(quorate_voters / 2) + 1
      and etcd_server_is_leader == 1
    for: 10m
    labels: {severity: critical}
    annotations:
      summary: "One more failure costs {{ $labels.job }} its quorum."
      description: "Members have stopped, or else are cut off. The leader {{ $labels.instance }} reaches only {{ $value }} voters, itself included. Restart no member."
      runbook_url: file:///usr/share/doc/quorate/docs/operations/alerts.md#quoratequorumatrisk
  - alert: QuorateNoLeader
    # QuorateMemberDamaged covers a member that repairs itself beside a leader.
    expr: |-
      etcd_server_has_leader == 0 and quorate_voters > 0
      or max by (namespace, job) (etcd_server_has_leader and quorate_repair_in_progress) == 0
      unless on (namespace, job) quorate_voters > 0
    for: 1m
    labels: {severity: critical}
    annotations:
      summary: "{{ or $labels.instance $labels.job }} has no leader."
      description: "A majority of the members has stopped, or else this member is cut off from them. It serves no writes and no linearizable reads."
      runbook_url: file:///usr/share/doc/quorate/docs/operations/alerts.md#quoratenoleader
  - alert: QuorateClusterDown
    # Targets that have vanished, as deleted pods do, count for an hour.
    expr: |-
      max by (namespace, job) (up and on (job, instance) last_over_time(quorate_engine_info[168h])) == 0
      or group by (namespace, job) (last_over_time(quorate_engine_info[1h]))
      unless on (namespace, job) (quorate_engine_info or quorate_repair_in_progress)
    for: 3m
    labels: {severity: critical}
    annotations:
      summary: "No member of {{ $labels.job }} answers."
      description: "All members have stopped, or else Prometheus cannot reach them."
      runbook_url: file:///usr/share/doc/quorate/docs/operations/alerts.md#quorateclusterdown
- name: quorate-engine
  rules:
  - alert: QuorateEngineNotDurable
    expr: 'quorate_engine_info{engine="memory"} == 1'
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "The engine of {{ $labels.instance }} keeps nothing on disk."
      description: "{{ $labels.instance }} runs the engine memory. Each start replays the whole WAL, which grows without bound."
      runbook_url: file:///usr/share/doc/quorate/docs/operations/alerts.md#quorateenginenotdurable
  - alert: QuorateMemberRestarts
    expr: |-
      changes(process_start_time_seconds[30m]) > 2
      and on (job, instance) last_over_time(quorate_engine_info[30m])
    labels: {severity: critical}
    annotations:
      summary: "{{ $labels.instance }} keeps restarting."
      description: "{{ $labels.instance }} has started {{ $value }} times in 30 minutes. A member exits when its storage engine or its WAL fails."
      runbook_url: file:///usr/share/doc/quorate/docs/operations/alerts.md#quoratememberrestarts
  - alert: QuorateEngineStuck
    expr: |-
      quorate_overlay_writes > 0
      and increase(etcd_disk_backend_commit_duration_seconds_count[5m]) == 0
    for: 2m
    labels: {severity: critical}
    annotations:
      summary: "The storage engine of {{ $labels.instance }} commits nothing."
      description: "{{ $value }} writes of {{ $labels.instance }} have waited for a commit of the storage engine for minutes. The WAL holds them."
      runbook_url: file:///usr/share/doc/quorate/docs/operations/alerts.md#quorateenginestuck
  - alert: QuorateBatchesWait
    expr: quorate_overlay_writes > 50000
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "The storage engine of {{ $labels.instance }} is slower than the writes."
      description: "{{ $value }} writes of {{ $labels.instance }} wait for a commit. At ten batches (backend-batch-limit), the member stops applying."
      runbook_url: file:///usr/share/doc/quorate/docs/operations/alerts.md#quoratebatcheswait
  - alert: QuorateApplyBehind
    expr: quorate_applier_queue > 1000
    for: 2m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }} applies entries more slowly than the cluster commits them."
      description: "{{ $value }} committed entries wait to be applied on {{ $labels.instance }}. Above 4000, the member applies backpressure to writes."
      runbook_url: file:///usr/share/doc/quorate/docs/operations/alerts.md#quorateapplybehind
  - alert: QuorateCompactionBehind
    expr: time() - (quorate_compaction_pending_since_timestamp_seconds > 0) > 10 * 60
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "Compaction falls behind on {{ $labels.instance }}."
      description: "A compaction of {{ $labels.instance }} is unfinished after {{ $value | humanizeDuration }}. Its old revisions still count toward the quota."
      runbook_url: file:///usr/share/doc/quorate/docs/operations/alerts.md#quoratecompactionbehind
- name: quorate-space
  rules:
  - alert: QuorateLiveBytesNearQuota
    expr: quorate_db_live_bytes / (quorate_quota_live_bytes > 0) > 0.85
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: "The data of {{ $labels.instance }} is near its quota."
      description: "{{ $labels.instance }} uses {{ $value | humanizePercentage }} of quota-backend-bytes. At 100 %, the cluster refuses writes."
      runbook_url: file:///usr/share/doc/quorate/docs/operations/alerts.md#quoratelivebytesnearquota
  - alert: QuoratePhysicalBytesNearBound
    expr: quorate_db_physical_bytes / (quorate_quota_physical_bytes > 0) > 0.85
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: "The files of {{ $labels.instance }} are near their quota."
      description: "{{ $labels.instance }} uses {{ $value | humanizePercentage }} of quota-physical-bytes. At 100 %, the cluster refuses writes."
      runbook_url: file:///usr/share/doc/quorate/docs/operations/alerts.md#quoratephysicalbytesnearbound
  - alert: QuorateDiskNearlyFull
    expr: '(0 <= quorate_disk_room_bytes < 2^30) < ignoring (dir) 0.15 * quorate_disk_size_bytes{dir="data"}'
    for: 1m
    labels: {severity: warning}
    annotations:
      summary: "The disk of {{ $labels.instance }} is nearly full."
      description: "{{ $labels.instance }} is short of disk space after {{ $value | humanize1024 }}B more. Then it stops, or the cluster refuses writes."
      runbook_url: file:///usr/share/doc/quorate/docs/operations/alerts.md#quoratedisknearlyfull
  - alert: QuorateQuotaFullSoon
    # The growth has to outlast its window, so that neither one import nor the five minutes between two compactions
    # of Kubernetes count.
    expr: |-
      ((quorate_quota_live_bytes > 0) - quorate_db_live_bytes) / (deriv(quorate_db_live_bytes[5m]) > 0) < 3600
      or ((quorate_quota_physical_bytes > 0) - quorate_db_physical_bytes) / (deriv(quorate_db_physical_bytes[5m]) > 0) < 3600
    for: 6m
    labels: {severity: critical}
    annotations:
      summary: "{{ $labels.instance }} will reach its quota within an hour."
      description: "At its present growth, the cluster refuses writes in {{ $value | humanizeDuration }}."
      runbook_url: file:///usr/share/doc/quorate/docs/operations/alerts.md#quoratequotafullsoon
  - alert: QuorateDiskFullSoon
    expr: (quorate_disk_room_bytes >= 0) / -(deriv(quorate_disk_room_bytes[5m]) < 0) < 3600
    for: 6m
    labels: {severity: critical}
    annotations:
      summary: "The disk of {{ $labels.instance }} will be full within an hour."
      description: "At the present rate, {{ $labels.instance }} runs out of disk space in {{ $value | humanizeDuration }}."
      runbook_url: file:///usr/share/doc/quorate/docs/operations/alerts.md#quoratediskfullsoon
  - alert: QuorateNoSpace
    expr: 'max by (job, server_id) (etcd_debugging_server_alarms{alarm_type="NOSPACE"}) == 1'
    for: 1m
    labels: {severity: critical}
    annotations:
      summary: "The cluster refuses writes, because member {{ $labels.server_id }} has no space."
      description: "The alarm NOSPACE of member {{ $labels.server_id }} is active."
      runbook_url: file:///usr/share/doc/quorate/docs/operations/alerts.md#quoratenospace
- name: quorate-disk
  rules:
  - alert: QuorateLogDiskHangs
    expr: quorate_disk_stalled == 1
    for: 1m
    labels: {severity: critical}
    annotations:
      summary: "A disk of {{ $labels.instance }} hangs or is full."
      description: "The WAL or the storage engine of {{ $labels.instance }} has waited for its disk for more than a minute. The other members commit without this member."
      runbook_url: file:///usr/share/doc/quorate/docs/operations/alerts.md#quoratelogdiskhangs
  - alert: QuorateLogDiskSlow
    expr: quorate_wal_lag_seconds > 0.05
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "The WAL disk of {{ $labels.instance }} is too slow to help the quorum."
      description: "{{ $labels.instance }} syncs entries {{ $value | humanizeDuration }} after their commit. Without another member, all writes would wait for it."
      runbook_url: file:///usr/share/doc/quorate/docs/operations/alerts.md#quoratelogdiskslow
  - alert: QuorateLogDiskStalls
    expr: increase(quorate_disk_stalls_total[1h]) > 3
    labels: {severity: warning}
    annotations:
      summary: "The WAL disk of {{ $labels.instance }} stalls often."
      description: "The WAL of {{ $labels.instance }} waited for its disk longer than an election timeout {{ $value | printf \"%.0f\" }} times in the last hour."
      runbook_url: file:///usr/share/doc/quorate/docs/operations/alerts.md#quoratelogdiskstalls
  - alert: QuorateCorrupt
    expr: 'max by (job, server_id) (etcd_debugging_server_alarms{alarm_type="CORRUPT"}) == 1'
    labels: {severity: critical}
    annotations:
      summary: "The data of member {{ $labels.server_id }} differs from the data of the other members."
      description: "The alarm CORRUPT of member {{ $labels.server_id }} is active. The cluster refuses writes."
      runbook_url: file:///usr/share/doc/quorate/docs/operations/alerts.md#quoratecorrupt
  - alert: QuorateMemberDamaged
    expr: quorate_repair_in_progress == 1 or quorate_scrub_unrepaired == 1
    for: 5m
    labels: {severity: critical}
    annotations:
      summary: "{{ $labels.instance }} has damaged files, and is not repaired yet."
      description: "The member has known of the damage for 5 minutes. Its log says what the repair waits for."
      runbook_url: file:///usr/share/doc/quorate/docs/operations/alerts.md#quoratememberdamaged
  - alert: QuorateMemberRepaired
    expr: time() - (quorate_repair_last_timestamp_seconds > 0) < 3600 or increase(quorate_scrub_findings_total[1h]) > 0
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }} had damaged or lost data."
      description: "The member has needed a repair in the last hour. Its disk may be failing."
      runbook_url: file:///usr/share/doc/quorate/docs/operations/alerts.md#quoratememberrepaired
  - alert: QuorateMembersDiffer
    expr: quorate_member_diverged == 1 or quorate_members_differ == 1
    labels: {severity: critical}
    annotations:
      summary: "{{ $labels.instance }} has found that members hold different data."
      description: "No checksum shows which data is wrong, so no member is overwritten. The cluster goes on serving."
      runbook_url: file:///usr/share/doc/quorate/docs/operations/alerts.md#quoratemembersdiffer
- name: quorate-clients
  rules:
  - alert: QuorateWatchBacklog
    expr: etcd_debugging_mvcc_slow_watcher_total > 0
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: "Watchers of {{ $labels.instance }} are behind."
      description: "Watchers of {{ $labels.instance }} have been behind the store's revision for 15 minutes. Their number is {{ $value }}."
      runbook_url: file:///usr/share/doc/quorate/docs/operations/alerts.md#quoratewatchbacklog
  - alert: QuorateAnswersSlowly
    # etcd's metric leaves out the time that a response takes to be sent.
    expr: |-
      histogram_quantile(0.99, sum by (job, instance, le) (rate(quorate_request_duration_seconds_bucket{method=~"Range.*|Put|DeleteRange|Txn|v2"}[5m]))) > 0.5
      or histogram_quantile(0.99, sum by (job, instance, le) (rate(etcd_server_request_duration_seconds_bucket[5m]))) > 0.5
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }} has a high request latency."
      description: "1 % of the requests to {{ $labels.instance }} take longer than {{ $value | humanizeDuration }}."
      runbook_url: file:///usr/share/doc/quorate/docs/operations/alerts.md#quorateanswersslowly
  - alert: QuorateRequestsWait
    # QuorateWatchBacklog covers watchers.
    expr: 'histogram_quantile(0.9, rate(quorate_admission_wait_seconds_bucket{queue!="watch"}[5m])) > 1'
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: "Requests wait long for admission on {{ $labels.instance }}."
      description: "10 % of the requests in the queue {{ $labels.queue }} of {{ $labels.instance }} wait longer than {{ $value | humanizeDuration }}. quorate ctl top shows who causes the load."
      runbook_url: file:///usr/share/doc/quorate/docs/operations/alerts.md#quoraterequestswait
  - alert: QuorateConnectionsClosed
    expr: increase(quorate_connections_closed_for_room_total[15m]) > 0
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }} closes connections to make room."
      description: "{{ $labels.instance }} closed {{ $value | printf \"%.0f\" }} client connections in 15 minutes, because clients tied up too much memory, too many calls or too many file descriptors."
      runbook_url: file:///usr/share/doc/quorate/docs/operations/alerts.md#quorateconnectionsclosed
  - alert: QuorateAuditLogFails
    expr: >-
      timestamp(quorate_audit_pending_since_timestamp_seconds) - (quorate_audit_pending_since_timestamp_seconds > 0) > 10
      or increase(quorate_audit_lines_dropped_total[15m]) > 0
      or increase(quorate_audit_requests_refused_total[15m]) > 0
    labels: {severity: critical}
    annotations:
      summary: "{{ $labels.instance }} cannot write its audit log."
      description: "The disk of the audit log hangs or is full, or was in the last 15 minutes. The member drops lines, or with --audit-log-strict refuses requests."
      runbook_url: file:///usr/share/doc/quorate/docs/operations/alerts.md#quorateauditlogfails
  - alert: QuorateBackupTurnedOff
    # The whole cluster counts, because a replaced pod is another instance.
    expr: |-
      quorate_backup_enabled == 0
      and on (namespace, job) max by (namespace, job) (max_over_time(quorate_backup_enabled[7d])) == 1
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }} runs without the continuous backup."
      description: "A member of {{ $labels.job }} has had backup-to within the last week, and this one lacks it."
      runbook_url: file:///usr/share/doc/quorate/docs/operations/alerts.md#quoratebackupturnedoff
  - alert: QuorateBackupBehind
    # A follower learns of a segment a few seconds late. With a --backup-interval above 15s, raise the bound.
    expr: quorate_backup_unshipped_age_seconds > 15
    for: 1m
    labels: {severity: critical}
    annotations:
      summary: "The backup lacks writes of {{ $labels.instance }}."
      description: "The loss of the cluster would lose the writes of the last {{ $value | humanizeDuration }}."
      runbook_url: file:///usr/share/doc/quorate/docs/operations/alerts.md#quoratebackupbehind
  - alert: QuorateBackupGap
    expr: increase(quorate_backup_gaps_total[1h]) > 0
    labels: {severity: warning}
    annotations:
      summary: "The backup of {{ $labels.instance }} has a gap."
      description: "The backup had to begin again with a snapshot. quorate utl backup list shows the time that cannot be restored."
      runbook_url: file:///usr/share/doc/quorate/docs/operations/alerts.md#quoratebackupgap
  - alert: QuorateBackupAmbiguous
    expr: quorate_backup_rival_histories > 0
    labels: {severity: warning}
    annotations:
      summary: "A restore from the backup of {{ $labels.instance }} would ask which history is meant."
      description: "The backup has other open histories. quorate utl backup list describes them, and prints the commands that close them."
      runbook_url: file:///usr/share/doc/quorate/docs/operations/alerts.md#quoratebackupambiguous
  - alert: QuorateBackupFails
    expr: increase(quorate_backup_failures_total[5m]) > 0
    for: 30m
    labels: {severity: warning}
    annotations:
      summary: "The backup of {{ $labels.instance }} keeps failing."
      description: "Requests to the store or snapshots have failed for 30 minutes. Restores may get slow, and the store may fill."
      runbook_url: file:///usr/share/doc/quorate/docs/operations/alerts.md#quoratebackupfails
  - alert: QuorateBackupFlawed
    expr: increase(quorate_backup_flaws_total[1h]) > 0
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }} has found an object of the backup missing or damaged."
      description: "The member heals the backup of the newest state. Earlier moments may be lost."
      runbook_url: file:///usr/share/doc/quorate/docs/operations/alerts.md#quoratebackupflawed
  - alert: QuorateBackupUnchecked
    expr: time() - quorate_backup_last_check_timestamp_seconds > 3 * 3600 and quorate_backup_shipping == 1
    for: 30m
    labels: {severity: critical}
    annotations:
      summary: "The backup of {{ $labels.instance }} has passed no check for three hours."
      description: "Nothing shows that the newest state can be restored."
      runbook_url: file:///usr/share/doc/quorate/docs/operations/alerts.md#quoratebackupunchecked
  - alert: QuorateCertificateExpires
    expr: quorate_tls_certificate_expiry_timestamp_seconds - time() < 7 * 86400
    for: 1h
    labels: {severity: critical}
    annotations:
      summary: "A certificate of {{ $labels.instance }} expires soon."
      description: "The {{ $labels.use }} certificate of {{ $labels.instance }} for the {{ $labels.side }} side is valid for {{ $value | humanizeDuration }} more."
      runbook_url: file:///usr/share/doc/quorate/docs/operations/alerts.md#quoratecertificateexpires
  - alert: QuorateCaExpires
    # A new CA takes three steps on every member and client, so the warning comes earlier.
    expr: (quorate_tls_ca_expiry_timestamp_seconds > 0) - time() < 30 * 86400
    for: 1h
    labels: {severity: warning}
    annotations:
      summary: "A CA of {{ $labels.instance }} expires soon."
      description: "A CA or an intermediate above the {{ $labels.use }} certificate of {{ $labels.instance }} for the {{ $labels.side }} side is valid for {{ $value | humanizeDuration }} more."
      runbook_url: file:///usr/share/doc/quorate/docs/operations/alerts.md#quoratecaexpires
  - alert: QuorateClientCertificateExpires
    expr: (quorate_tls_remote_certificate_expiry_timestamp_seconds{side="client"} > 0) - time() < 7 * 86400
    for: 1h
    labels: {severity: warning}
    annotations:
      summary: "The certificate of a client of {{ $labels.instance }} expires soon."
      description: "A recent client of {{ $labels.instance }} has a certificate that is valid for {{ $value | humanizeDuration }} more."
      runbook_url: file:///usr/share/doc/quorate/docs/operations/alerts.md#quorateclientcertificateexpires
  - alert: QuorateCertificateInvalid
    expr: quorate_tls_certificate_invalid > 0
    # The files of a rotation are not written at the same moment.
    for: 5m
    labels: {severity: critical}
    annotations:
      summary: "New connections would refuse a certificate of {{ $labels.instance }}."
      description: "The {{ $labels.use }} certificate of {{ $labels.instance }} for the {{ $labels.side }} side does not verify: {{ $labels.reason }}."
      runbook_url: file:///usr/share/doc/quorate/docs/operations/alerts.md#quoratecertificateinvalid
  - alert: QuoratePeerCannotReconnect
    # QuorateMemberDown covers a peer that is not connected.
    expr: |-
      quorate_peer_reconnectable == 0
      unless on (job, instance, To) (label_replace(etcd_network_active_peers, "To", "$1", "Remote", "(.*)") == 0
        and on (namespace, job, Remote) max by (namespace, job, Remote) (etcd_network_active_peers) == 0)
    for: 5m
    labels: {severity: critical}
    annotations:
      summary: "{{ $labels.instance }} could not connect to a peer again."
      description: "A certificate, a CA or a firewall has changed: member {{ $labels.To }} runs, but new connections of {{ $labels.instance }} to it fail. The next restart can cost the quorum."
      runbook_url: file:///usr/share/doc/quorate/docs/operations/alerts.md#quoratepeercannotreconnect
  - alert: QuorateTlsFilesNotRead
    expr: quorate_tls_files_unusable > 0
    # A new certificate does not match the key until the key is written, too.
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }} cannot read a changed TLS file."
      description: "{{ $labels.instance }} has not been able to use the changed {{ $labels.file }} for the {{ $labels.side }} side for 5 minutes."
      runbook_url: file:///usr/share/doc/quorate/docs/operations/alerts.md#quoratetlsfilesnotread
- name: quorate-limits
  rules:
  - alert: QuorateLimitNearlyReached
    expr: quorate_limit_used_ratio >= 0.85
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "The rule {{ $labels.rule }} is nearly at its limit."
      description: "On {{ $labels.instance }}, the fullest directory, user or address of the rule {{ $labels.rule }} uses {{ $value | humanizePercentage }} of its {{ $labels.limit }}."
      runbook_url: file:///usr/share/doc/quorate/docs/operations/alerts.md#quoratelimitnearlyreached
  - alert: QuorateLimitRefuses
    expr: increase(quorate_limit_requests_total{result="refused"}[5m]) > 0
    for: 1m
    labels: {severity: warning}
    annotations:
      summary: "The rule {{ $labels.rule }} refuses requests."
      description: "{{ $labels.instance }} has refused {{ $value | printf \"%.0f\" }} requests by the rule {{ $labels.rule }} in 5 minutes."
      runbook_url: file:///usr/share/doc/quorate/docs/operations/alerts.md#quoratelimitrefuses
  - alert: QuorateLimitsFileUnusable
    expr: quorate_limit_file_unusable == 1
    for: 2m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }} cannot use its changed limits file."
      description: "Its earlier rules stay in force, but it would not start again with this file."
      runbook_url: file:///usr/share/doc/quorate/docs/operations/alerts.md#quoratelimitsfileunusable
  - alert: QuorateLimitsDiffer
    expr: min by (namespace, job) (quorate_limit_rules_digest) != max by (namespace, job) (quorate_limit_rules_digest)
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: "The members of {{ $labels.job }} enforce different limits."
      description: "A client gets around a limit through a member that lacks it."
      runbook_url: file:///usr/share/doc/quorate/docs/operations/alerts.md#quoratelimitsdiffer
