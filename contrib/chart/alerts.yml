# Alerting rules for Prometheus.
groups:
  - name: metastore
    rules:
      - alert: MetaStoreMemberDown
        expr: up{job=~".*(metastore|etcd).*"} == 0
        for: 3m
        labels: {severity: critical}
        annotations: {summary: "{{ $labels.instance }} does not answer. Start it, or replace it."}
      - alert: MetaStoreNoLeader
        expr: etcd_server_has_leader == 0
        for: 1m
        labels: {severity: critical}
        annotations: {summary: "{{ $labels.instance }} has no leader. Bring back a majority of the members."}
      - alert: MetaStorePeerUnreachable
        expr: rate(etcd_network_peer_sent_failures_total[2m]) > 0
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }} cannot reach member {{ $labels.To }}. Its log has the reason."}
      - alert: MetaStoreAlarm
        expr: etcd_debugging_server_alarms == 1
        for: 0m
        labels: {severity: critical}
        annotations: {summary: "{{ $labels.instance }} has the alarm {{ $labels.alarm_type }}, which stops writes. See docs/operating/monitoring.md."}
      - alert: MetaStoreNearlyFull
        expr: etcd_mvcc_db_total_size_in_bytes / etcd_server_quota_backend_bytes > 0.85
        for: 10m
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }} is nearly full. Delete keys and compact, or raise quota, memory and disk space."}
      - alert: MetaStoreDamagedValues
        expr: metastore_values_damaged_total > 0
        for: 0m
        labels: {severity: critical}
        annotations: {summary: "{{ $labels.instance }} has found damaged values since its start. Check its disk, and see docs/operating/lost-disks.md."}
      - alert: MetaStoreLeaderChanges
        expr: increase(etcd_server_leader_changes_seen_total[15m]) > 3
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }} sees many elections. Check disks and network, or raise --election-timeout."}
      - alert: MetaStoreFailedProposals
        expr: rate(etcd_server_proposals_failed_total[5m]) > 1
        for: 10m
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }} has writes that time out or are rejected."}
      - alert: MetaStoreFailedCalls
        expr: sum by (instance) (rate(grpc_server_handled_total{grpc_service=~"etcdserverpb.*",grpc_code=~"Unknown|Internal|Unavailable|DataLoss|DeadlineExceeded"}[5m])) > 1
        for: 10m
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }} fails calls. Its log names the limit if it is overloaded."}
      - alert: MetaStoreSlowDisk
        expr: histogram_quantile(0.99, rate(etcd_disk_wal_fsync_duration_seconds_bucket[5m])) > 0.25
        for: 10m
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }} has slow fsyncs. Give the WAL its own disk with --wal-dir."}
      - alert: MetaStoreSlowNetwork
        expr: histogram_quantile(0.99, rate(etcd_network_peer_round_trip_time_seconds_bucket[5m])) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }} is far from member {{ $labels.To }}. Check the link, or raise this threshold if the distance is intended."}
      - alert: MetaStoreBusy
        expr: rate(metastore_member_busy_seconds_total[5m]) > 0.8
        for: 10m
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }} is near its limit of writes."}
      - alert: MetaStoreOldBackup
        expr: abs(time() - metastore_backup_last_success_timestamp_seconds) > 2 * (metastore_backup_interval_seconds > 0)
        for: 10m
        labels: {severity: critical}
        annotations: {summary: "{{ $labels.instance }} has written no backup for two intervals, or its clock is wrong. Check its log and its clock."}
      - alert: MetaStoreFailedBackups
        expr: rate(metastore_backup_failures_total[5m]) > 0
        for: 10m
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }} cannot write its backups. Its log says why."}
      - alert: MetaStoreCertificateExpiring
        expr: metastore_certificates_expiring > 0
        for: 0m
        labels: {severity: critical}
        annotations: {summary: "{{ $labels.instance }} has a certificate that expires soon or has expired. Its log names the file's flag."}
      - alert: MetaStoreStalledWAL
        expr: max_over_time(metastore_wal_stall_seconds[1m]) > 1
        for: 0m
        labels: {severity: critical}
        annotations: {summary: "{{ $labels.instance }} waits for a disk that hangs. See docs/operating/slow-disks.md."}
      - alert: MetaStoreSplitBrain
        expr: metastore_split_brain == 1
        for: 1m
        labels: {severity: critical}
        annotations: {summary: "{{ $labels.instance }} sees a second cluster, is fenced, or lacks a majority of its list. See docs/operating/split-brain.md."}
      - alert: MetaStoreMemberInTrouble
        expr: metastore_has_trouble == 1
        for: 0m
        labels: {severity: critical}
        annotations: {summary: "{{ $labels.instance }} has a disk that is full, fails or has lost files, or too little memory. See docs/operating/member-trouble.md."}
      - alert: MetaStoreCheckpointsFail
        expr: increase(metastore_checkpoint_failures_total[5m]) > 0
        for: 0m
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }} cannot write its checkpoints. Its log says why."}
      - alert: MetaStorePrefixNearlyFull
        expr: metastore_prefix_used_bytes / metastore_prefix_quota_bytes > 0.85
        for: 1m
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }} has a prefix near its quota: {{ $labels.prefix }}. Delete keys and compact, or raise the quota."}
