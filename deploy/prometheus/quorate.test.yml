# promtool test rules quorate.test.yml
#
# ALERTS is the series that Prometheus writes about its own alerts.
rule_files: [quorate.rules.yml]
evaluation_interval: 1m
tests:

# The fault of each member is its name.
- interval: 1m
  input_series:
  - {series: 'quorate_engine_info{instance="memory", engine="memory"}', values: '1x60'}
  - {series: 'quorate_engine_info{instance="restarts", engine="redb"}', values: '1x60'}
  - {series: 'process_start_time_seconds{instance="restarts"}', values: '100x40 2500x5 2800x5 3100x10'}
  - {series: 'quorate_overlay_writes{instance="stuck"}', values: '0x30 700x30'}
  - {series: 'etcd_disk_backend_commit_duration_seconds_count{instance="stuck"}', values: '0+600x30 18000x30'}
  - {series: 'quorate_overlay_writes{instance="slow engine"}', values: '90000x60'}
  - {series: 'etcd_disk_backend_commit_duration_seconds_count{instance="slow engine"}', values: '0+20x60'}
  - {series: 'quorate_applier_queue{instance="behind"}', values: '0x50 4000x10'}
  - {series: 'quorate_compaction_pending_since_timestamp_seconds{instance="slow compaction"}', values: '0x30 1800x30'}
  - {series: 'quorate_db_live_bytes{instance="much data"}', values: '2000x60'}
  - {series: 'quorate_quota_live_bytes{instance="much data"}', values: '2147x60'}
  - {series: 'quorate_db_physical_bytes{instance="large files"}', values: '3800x60'}
  - {series: 'quorate_quota_physical_bytes{instance="large files"}', values: '4294x60'}
  - {series: 'etcd_debugging_server_alarms{instance="a", server_id="full", alarm_type="NOSPACE"}', values: '1x60'}
  - {series: 'etcd_debugging_server_alarms{instance="b", server_id="full", alarm_type="NOSPACE"}', values: '1x60'}
  - {series: 'etcd_debugging_server_alarms{instance="a", server_id="corrupt", alarm_type="CORRUPT"}', values: '0x58 1x2'}
  - {series: 'quorate_disk_stalled{instance="hangs"}', values: '0x57 1x3'}
  - {series: 'quorate_disk_stalls_total{instance="stalls"}', values: '0x30 1x5 2x5 4x5 6x15'}
  - {series: 'etcd_debugging_mvcc_slow_watcher_total{instance="watched"}', values: '0x40 3x20'}
  # Half of the requests take between 0.512 and 1.024 seconds.
  - {series: 'etcd_server_request_duration_seconds_bucket{instance="slow", type="Put", le="0.512"}', values: '0+50x60'}
  - {series: 'etcd_server_request_duration_seconds_bucket{instance="slow", type="Put", le="1.024"}', values: '0+100x60'}
  - {series: 'etcd_server_request_duration_seconds_bucket{instance="slow", type="Put", le="+Inf"}', values: '0+100x60'}
  - {series: 'quorate_request_duration_seconds_bucket{instance="slow lists", method="Range", le="0.512"}', values: '0+50x60'}
  - {series: 'quorate_request_duration_seconds_bucket{instance="slow lists", method="Range", le="1.024"}', values: '0+100x60'}
  - {series: 'quorate_request_duration_seconds_bucket{instance="slow lists", method="Range", le="+Inf"}', values: '0+100x60'}
  # These three have grown for ten minutes, and would be full after twenty more.
  - {series: 'quorate_db_live_bytes{instance="flood"}', values: '0x50 70+70x10'}
  - {series: 'quorate_quota_live_bytes{instance="flood"}', values: '2100x60'}
  - {series: 'quorate_db_physical_bytes{instance="growing files"}', values: '0x50 70+70x10'}
  - {series: 'quorate_quota_physical_bytes{instance="growing files"}', values: '2100x60'}
  - {series: 'quorate_disk_room_bytes{instance="neighbour"}', values: '30000000000x50 29000000000-1000000000x10'}
  - {series: 'quorate_backup_enabled{job="b", instance="old pod"}', values: '1x30 stale'}
  - {series: 'quorate_backup_enabled{job="b", instance="new pod"}', values: '_x31 0x30'}
  - {series: 'quorate_backup_enabled{job="never", instance="without backup"}', values: '0x60'}
  - {series: 'quorate_admission_wait_seconds_bucket{instance="queued", queue="replies", le="1.024"}', values: '0+50x60'}
  - {series: 'quorate_admission_wait_seconds_bucket{instance="queued", queue="replies", le="4.096"}', values: '0+100x60'}
  - {series: 'quorate_admission_wait_seconds_bucket{instance="queued", queue="replies", le="+Inf"}', values: '0+100x60'}
  - {series: 'quorate_admission_wait_seconds_bucket{instance="watched", queue="watch", le="1.024"}', values: '0+50x60'}
  - {series: 'quorate_admission_wait_seconds_bucket{instance="watched", queue="watch", le="4.096"}', values: '0+100x60'}
  - {series: 'quorate_admission_wait_seconds_bucket{instance="watched", queue="watch", le="+Inf"}', values: '0+100x60'}
  - {series: 'quorate_connections_closed_for_room_total{instance="crowded"}', values: '0x50 4x10'}
  - {series: 'quorate_audit_pending_since_timestamp_seconds{instance="audit hangs"}', values: '0x55 3310x10'}
  - {series: 'quorate_audit_lines_dropped_total{instance="audit drops"}', values: '0x50 9x10'}
  - {series: 'quorate_audit_requests_refused_total{instance="audit refuses"}', values: '0x50 9x10'}
  - {series: 'quorate_backup_unshipped_age_seconds{instance="store away"}', values: '0x50 30+60x10'}
  - {series: 'quorate_backup_gaps_total{instance="backup gap"}', values: '0x50 1x10'}
  - {series: 'quorate_backup_rival_histories{instance="drill"}', values: '0x50 1x10'}
  - {series: 'quorate_backup_failures_total{instance="no deletes"}', values: '0+2x60'}
  - {series: 'quorate_backup_flaws_total{instance="lost part"}', values: '0x50 1x10'}
  - {series: 'quorate_backup_last_check_timestamp_seconds{instance="unchecked"}', values: '-20000x60'}
  - {series: 'quorate_backup_shipping{instance="unchecked"}', values: '1x60'}
  - {series: 'quorate_backup_last_check_timestamp_seconds{instance="follower"}', values: '-20000x60'}
  - {series: 'quorate_backup_shipping{instance="follower"}', values: '0x60'}
  - {series: 'quorate_tls_certificate_expiry_timestamp_seconds{instance="old certificate", side="peer", use="server"}', values: '500000x70'}
  - {series: 'quorate_tls_ca_expiry_timestamp_seconds{instance="old CA", side="peer", use="server"}', values: '2000000x70'}
  - {series: 'quorate_tls_remote_certificate_expiry_timestamp_seconds{instance="old client", side="client"}', values: '500000x70'}
  - {series: 'quorate_tls_certificate_invalid{instance="forgotten", side="peer", use="server", reason="issuer"}', values: '0x49 1x10'}
  - {series: 'quorate_peer_reconnectable{instance="refusing", To="1"}', values: '1x49 0x10'}
  - {series: 'quorate_tls_files_unusable{instance="bad file", side="client", file="certificate"}', values: '_x50 1x10'}
  - {series: 'quorate_repair_in_progress{instance="waits"}', values: '0x40 1x30'}
  - {series: 'quorate_scrub_unrepaired{instance="unrepaired"}', values: '0x40 1x30'}
  - {series: 'quorate_repair_last_timestamp_seconds{instance="repaired"}', values: '0x40 2400x30'}
  - {series: 'quorate_scrub_findings_total{instance="scrubbed"}', values: '0x40 1x30'}
  - {series: 'quorate_wal_lag_seconds{instance="late"}', values: '0x40 0.2x30'}
  - {series: 'quorate_disk_room_bytes{instance="filling"}', values: '2000000000x40 900000000x30'}
  - {series: 'quorate_disk_size_bytes{instance="filling", dir="data"}', values: '16000000000x70'}
  - {series: 'quorate_members_differ{instance="differs"}', values: '0x40 1x30'}
  - {series: 'quorate_limit_used_ratio{instance="near a limit"}', values: '0.5x40 0.85x30'}
  - {series: 'quorate_limit_requests_total{instance="limited", result="refused"}', values: '0x50 1+1x10'}
  - {series: 'quorate_limit_file_unusable{instance="bad limits"}', values: '0x40 1x30'}
  - {series: 'quorate_limit_rules_digest{instance="limited"}', values: '7x70'}
  - {series: 'quorate_limit_rules_digest{instance="bad limits"}', values: '7x40 9x30'}
  promql_expr_test:
  - expr: sum by (alertname, instance, server_id) (ALERTS{alertstate="firing"})
    eval_time: 60m
    exp_samples:
    - {labels: '{alertname="QuorateEngineNotDurable", instance="memory"}', value: 1}
    - {labels: '{alertname="QuorateMemberRestarts", instance="restarts"}', value: 1}
    - {labels: '{alertname="QuorateEngineStuck", instance="stuck"}', value: 1}
    - {labels: '{alertname="QuorateBatchesWait", instance="slow engine"}', value: 1}
    - {labels: '{alertname="QuorateApplyBehind", instance="behind"}', value: 1}
    - {labels: '{alertname="QuorateCompactionBehind", instance="slow compaction"}', value: 1}
    - {labels: '{alertname="QuorateLiveBytesNearQuota", instance="much data"}', value: 1}
    - {labels: '{alertname="QuoratePhysicalBytesNearBound", instance="large files"}', value: 1}
    - {labels: '{alertname="QuorateQuotaFullSoon", instance="flood"}', value: 1}
    - {labels: '{alertname="QuorateQuotaFullSoon", instance="growing files"}', value: 1}
    - {labels: '{alertname="QuorateDiskFullSoon", instance="neighbour"}', value: 1}
    - {labels: '{alertname="QuorateBackupTurnedOff", instance="new pod"}', value: 1}
    - {labels: '{alertname="QuorateAnswersSlowly", instance="slow lists"}', value: 1}
    - {labels: '{alertname="QuorateNoSpace", server_id="full"}', value: 1}
    - {labels: '{alertname="QuorateCorrupt", server_id="corrupt"}', value: 1}
    - {labels: '{alertname="QuorateMemberDamaged", instance="waits"}', value: 1}
    - {labels: '{alertname="QuorateMemberDamaged", instance="unrepaired"}', value: 1}
    - {labels: '{alertname="QuorateMemberRepaired", instance="repaired"}', value: 1}
    - {labels: '{alertname="QuorateMemberRepaired", instance="scrubbed"}', value: 1}
    - {labels: '{alertname="QuorateMembersDiffer", instance="differs"}', value: 1}
    - {labels: '{alertname="QuorateLogDiskHangs", instance="hangs"}', value: 1}
    - {labels: '{alertname="QuorateLogDiskStalls", instance="stalls"}', value: 1}
    - {labels: '{alertname="QuorateLogDiskSlow", instance="late"}', value: 1}
    - {labels: '{alertname="QuorateDiskNearlyFull", instance="filling"}', value: 1}
    - {labels: '{alertname="QuorateWatchBacklog", instance="watched"}', value: 1}
    - {labels: '{alertname="QuorateAnswersSlowly", instance="slow"}', value: 1}
    - {labels: '{alertname="QuorateRequestsWait", instance="queued"}', value: 1}
    - {labels: '{alertname="QuorateConnectionsClosed", instance="crowded"}', value: 1}
    - {labels: '{alertname="QuorateAuditLogFails", instance="audit hangs"}', value: 1}
    - {labels: '{alertname="QuorateAuditLogFails", instance="audit drops"}', value: 1}
    - {labels: '{alertname="QuorateAuditLogFails", instance="audit refuses"}', value: 1}
    - {labels: '{alertname="QuorateLimitNearlyReached", instance="near a limit"}', value: 1}
    - {labels: '{alertname="QuorateLimitRefuses", instance="limited"}', value: 1}
    - {labels: '{alertname="QuorateLimitsFileUnusable", instance="bad limits"}', value: 1}
    - {labels: '{alertname="QuorateLimitsDiffer"}', value: 1}
    - {labels: '{alertname="QuorateBackupBehind", instance="store away"}', value: 1}
    - {labels: '{alertname="QuorateBackupGap", instance="backup gap"}', value: 1}
    - {labels: '{alertname="QuorateBackupAmbiguous", instance="drill"}', value: 1}
    - {labels: '{alertname="QuorateBackupFails", instance="no deletes"}', value: 1}
    - {labels: '{alertname="QuorateBackupFlawed", instance="lost part"}', value: 1}
    - {labels: '{alertname="QuorateBackupUnchecked", instance="unchecked"}', value: 1}
    - {labels: '{alertname="QuorateCertificateExpires", instance="old certificate"}', value: 1}
    - {labels: '{alertname="QuorateCaExpires", instance="old CA"}', value: 1}
    - {labels: '{alertname="QuorateClientCertificateExpires", instance="old client"}', value: 1}
    - {labels: '{alertname="QuorateCertificateInvalid", instance="forgotten"}', value: 1}
    - {labels: '{alertname="QuoratePeerCannotReconnect", instance="refusing"}', value: 1}
    - {labels: '{alertname="QuorateTlsFilesNotRead", instance="bad file"}', value: 1}

# A day of a member that is well: it is restarted for an upgrade, its disk stalls once, a burst of writes fills batches,
# its data grows and is compacted, new watchers read old changes, and a new certificate is there before its key. The
# second member has no limits.
- interval: 1m
  input_series:
  - {series: 'quorate_engine_info{instance="well", engine="redb"}', values: '1x1440'}
  - {series: 'quorate_repair_last_timestamp_seconds{instance="well"}', values: '0x1440'}
  - {series: 'process_start_time_seconds{instance="well"}', values: '100x500 30300x939'}
  - {series: 'quorate_overlay_writes{instance="well"}', values: '0x200 400x200 60000x2 0x1036'}
  - {series: 'etcd_disk_backend_commit_duration_seconds_count{instance="well"}', values: '0+600x500 0+600x939'}
  - {series: 'quorate_applier_queue{instance="well"}', values: '0x499 3000 0x939'}
  - {series: 'quorate_db_live_bytes{instance="well"}', values: '1000+1x700 1000+1x739'}
  - {series: 'quorate_quota_live_bytes{instance="well"}', values: '2147x1440'}
  - {series: 'quorate_db_physical_bytes{instance="well"}', values: '2000+1x1440'}
  - {series: 'quorate_quota_physical_bytes{instance="well"}', values: '4294x1440'}
  # One import takes a third of the quota. Then Kubernetes compacts every five minutes.
  - {series: 'quorate_db_live_bytes{instance="also well"}', values: '100x99 800x100 800+100x4 800+100x4 800+100x4 800+100x4 800+100x4 800+100x4 800x1200'}
  - {series: 'quorate_quota_live_bytes{instance="also well"}', values: '2147x1440'}
  - {series: 'quorate_db_live_bytes{instance="without limits"}', values: '9000x1440'}
  - {series: 'quorate_quota_live_bytes{instance="without limits"}', values: '-1x1440'}
  - {series: 'quorate_db_physical_bytes{instance="without limits"}', values: '9000x1440'}
  - {series: 'quorate_quota_physical_bytes{instance="without limits"}', values: '-1x1440'}
  - {series: 'etcd_debugging_server_alarms{instance="well", server_id="1", alarm_type="NOSPACE"}', values: '0x1440'}
  - {series: 'etcd_debugging_server_alarms{instance="well", server_id="1", alarm_type="CORRUPT"}', values: '0x1440'}
  - {series: 'quorate_disk_stalled{instance="well"}', values: '0x749 1 0x689'}
  - {series: 'quorate_disk_stalls_total{instance="well"}', values: '0x749 1x690'}
  - {series: 'etcd_debugging_mvcc_slow_watcher_total{instance="well"}', values: '0x1000 50x10 0x428'}
  - {series: 'etcd_server_request_duration_seconds_bucket{instance="well", type="Put", le="0.256"}', values: '0+1000x1440'}
  - {series: 'etcd_server_request_duration_seconds_bucket{instance="well", type="Put", le="0.512"}', values: '0+1005x1440'}
  - {series: 'etcd_server_request_duration_seconds_bucket{instance="well", type="Put", le="+Inf"}', values: '0+1010x1440'}
  # A burst of lists waits for seconds.
  - {series: 'quorate_admission_wait_seconds_bucket{instance="well", queue="replies", le="1.024"}', values: '0x1440'}
  - {series: 'quorate_admission_wait_seconds_bucket{instance="well", queue="replies", le="4.096"}', values: '0x600 200x839'}
  - {series: 'quorate_admission_wait_seconds_bucket{instance="well", queue="replies", le="+Inf"}', values: '0x600 200x839'}
  - {series: 'quorate_connections_closed_for_room_total{instance="well"}', values: '0x1440'}
  # A small disk with little data.
  - {series: 'quorate_disk_room_bytes{instance="well"}', values: '100000000x1440'}
  - {series: 'quorate_disk_size_bytes{instance="well", dir="data"}', values: '260000000x1440'}
  - {series: 'quorate_wal_lag_seconds{instance="well"}', values: '0.002x1440'}
  # The store of the backup is away for half a minute.
  - {series: 'quorate_backup_unshipped_age_seconds{instance="well"}', values: '3x99 30 3x1339'}
  - {series: 'quorate_backup_failures_total{instance="well"}', values: '0x99 20x1340'}
  - {series: 'quorate_backup_gaps_total{instance="well"}', values: '0x1440'}
  - {series: 'quorate_backup_rival_histories{instance="well"}', values: '0x1440'}
  - {series: 'quorate_backup_flaws_total{instance="well"}', values: '0x1440'}
  - {series: 'quorate_backup_shipping{instance="well"}', values: '1x1440'}
  - {series: 'quorate_backup_last_check_timestamp_seconds{instance="well"}', values: '-3600+60x1440'}
  # A compaction waits five minutes for a list. Later, each scrape meets another compaction.
  - {series: 'quorate_compaction_pending_since_timestamp_seconds{instance="well"}', values: '0x99 5999x7 0x91 11999+60x1240'}
  - {series: 'quorate_limit_used_ratio{instance="well"}', values: '0.84x1440'}
  - {series: 'quorate_limit_requests_total{instance="well", result="delayed"}', values: '0+5x1440'}
  - {series: 'quorate_limit_rules_digest{instance="well"}', values: '7x1440'}
  - {series: 'quorate_limit_rules_digest{instance="also well"}', values: '7x1440'}
  # A scrape meets a write of the audit log.
  - {series: 'quorate_audit_pending_since_timestamp_seconds{instance="well"}', values: '0x99 5999 0x1339'}
  - {series: 'quorate_audit_lines_dropped_total{instance="well"}', values: '0x1440'}
  - {series: 'quorate_tls_certificate_expiry_timestamp_seconds{instance="well", side="peer", use="server"}', values: '5000000x1440'}
  - {series: 'quorate_tls_ca_expiry_timestamp_seconds{instance="well", side="peer", use="server"}', values: '5000000x1440'}
  - {series: 'quorate_tls_ca_expiry_timestamp_seconds{instance="well", side="client", use="remote"}', values: '0x1440'}
  - {series: 'quorate_tls_remote_certificate_expiry_timestamp_seconds{instance="well", side="client"}', values: '0x700 5000000x739'}
  - {series: 'quorate_tls_certificate_invalid{instance="well", side="peer", use="server", reason="issuer"}', values: '0x250 1x2 0x1186'}
  - {series: 'quorate_peer_reconnectable{instance="well", To="1"}', values: '1x250 0x2 1x1186'}
  - {series: 'quorate_tls_files_unusable{instance="well", side="client", file="certificate"}', values: '_x250 1x2 0x1186'}
  promql_expr_test:
  - expr: count_over_time(ALERTS{alertstate="firing"}[1d])
    eval_time: 1d
    exp_samples: []
  # The rules ran: they were about to fire.
  - expr: count by (alertname) (count_over_time(ALERTS{alertstate="pending"}[1d]))
    eval_time: 1d
    exp_samples:
    - {labels: '{alertname="QuorateQuotaFullSoon"}', value: 1}
    - {labels: '{alertname="QuorateBatchesWait"}', value: 1}
    - {labels: '{alertname="QuorateApplyBehind"}', value: 1}
    - {labels: '{alertname="QuorateLogDiskHangs"}', value: 1}
    - {labels: '{alertname="QuorateWatchBacklog"}', value: 1}
    - {labels: '{alertname="QuorateRequestsWait"}', value: 1}
    - {labels: '{alertname="QuorateCertificateInvalid"}', value: 1}
    - {labels: '{alertname="QuoratePeerCannotReconnect"}', value: 1}
    - {labels: '{alertname="QuorateTlsFilesNotRead"}', value: 1}
    - {labels: '{alertname="QuorateBackupBehind"}', value: 1}
    - {labels: '{alertname="QuorateBackupFails"}', value: 1}

# The fault of each cluster is its job.
- interval: 1m
  input_series:
  - {series: 'etcd_network_known_peers{job="one of three", instance="a", Remote="3"}', values: '1x30'}
  - {series: 'etcd_network_active_peers{job="one of three", instance="a", Remote="3"}', values: '1x9 0x20'}
  - {series: 'quorate_peer_reconnectable{job="one of three", instance="a", To="3"}', values: '1x9 0x20'}
  - {series: 'quorate_voters{job="one of three", instance="a"}', values: '3x30'}
  - {series: 'quorate_voters_reachable{job="one of three", instance="a"}', values: '3x9 2x20'}
  - {series: 'etcd_server_is_leader{job="one of three", instance="a"}', values: '1x30'}
  - {series: 'quorate_voters{job="one of five", instance="a"}', values: '5x30'}
  - {series: 'quorate_voters_reachable{job="one of five", instance="a"}', values: '5x9 4x20'}
  - {series: 'etcd_server_is_leader{job="one of five", instance="a"}', values: '1x30'}
  - {series: 'etcd_network_known_peers{job="removed", instance="a", Remote="3"}', values: '1x9 0x20'}
  - {series: 'etcd_network_active_peers{job="removed", instance="a", Remote="3"}', values: '1x9 0x20'}
  - {series: 'quorate_peer_reconnectable{job="removed", instance="a", To="3"}', values: '1x9 0x20'}
  - {series: 'quorate_voters{job="removed", instance="a"}', values: '3x9 2x20'}
  - {series: 'quorate_voters_reachable{job="removed", instance="a"}', values: '3x9 2x20'}
  - {series: 'etcd_server_is_leader{job="removed", instance="a"}', values: '1x30'}
  - {series: 'etcd_network_active_peers{job="one link", instance="a", Remote="3"}', values: '1x9 0x20'}
  - {series: 'quorate_peer_reconnectable{job="one link", instance="a", To="3"}', values: '1x9 0x20'}
  - {series: 'etcd_network_active_peers{job="one link", instance="b", Remote="3"}', values: '1x30'}
  - {series: 'quorate_voters{job="two of three", instance="a"}', values: '3x30'}
  - {series: 'etcd_server_has_leader{job="two of three", instance="a"}', values: '1x9 0x20'}
  - {series: 'quorate_repair_in_progress{job="all damaged", instance="a"}', values: '0x27 1x2'}
  - {series: 'etcd_server_has_leader{job="all damaged", instance="a"}', values: '1x27 0x2'}
  - {series: 'up{job="all stopped", instance="a"}', values: '1x9 0x20'}
  - {series: 'quorate_engine_info{job="all stopped", instance="a"}', values: '1x9 stale'}
  - {series: 'quorate_engine_info{job="all pods gone", instance="a"}', values: '1x9 stale'}
  - {series: 'quorate_engine_info{job="pod replaced", instance="a"}', values: '1x9 stale'}
  - {series: 'quorate_engine_info{job="pod replaced", instance="b"}', values: '_x10 1x20'}
  - {series: 'up{job="another program", instance="a"}', values: '0x30'}
  promql_expr_test:
  - expr: sum by (alertname, job) (ALERTS{alertstate="firing"})
    eval_time: 30m
    exp_samples:
    - {labels: '{alertname="QuorateMemberDown", job="one of three"}', value: 1}
    - {labels: '{alertname="QuorateQuorumAtRisk", job="one of three"}', value: 1}
    - {labels: '{alertname="QuoratePeerCannotReconnect", job="one link"}', value: 1}
    - {labels: '{alertname="QuorateNoLeader", job="two of three"}', value: 1}
    - {labels: '{alertname="QuorateNoLeader", job="all damaged"}', value: 1}
    - {labels: '{alertname="QuorateClusterDown", job="all stopped"}', value: 1}
    - {labels: '{alertname="QuorateClusterDown", job="all pods gone"}', value: 1}
