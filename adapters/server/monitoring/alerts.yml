# Alerts for Prometheus. Each description names a code, which `quorate explain` and docs/server/reference/problems.md explain.
# `job` distinguishes clusters, `instance` nodes.
groups:
  - name: quorate
    rules:
      - alert: QuorateNoMajority
        # A node that is down has no samples. So a job counts as a cluster for an hour after its last sample, and
        # then for as long as this alert lasts and the job has targets.
        expr: >
          count by (job) (last_over_time(quorate_readable[1h]) or ALERTS{alertname="QuorateNoMajority"} and on (job) up)
          unless on (job) quorate_readable == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: Cluster {{ $labels.job }} has no quorum
          description: Its keys and locks are unavailable. See `quorate explain Q101`.
      - alert: QuorateNoMajority
        # Prometheus may have started during the outage, and then cannot tell which job is a cluster.
        expr: absent_over_time(quorate_readable[1h]) and on () up == 0
        for: 1m
        labels: { severity: critical, metrics: absent }
        annotations:
          summary: Prometheus reaches no node of quorate
          description: The nodes are down, or lack `--http`. See `quorate explain Q101`.
      - alert: QuorateNodeSilent
        expr: max by (job, peer) (quorate_peer_silent_seconds) > 60
        labels: { severity: warning }
        annotations:
          summary: Node {{ $labels.peer }} of {{ $labels.job }} has been unreachable for {{ $value | humanizeDuration }}
          description: See `quorate explain Q102`.
      - alert: QuorateNodeBehind
        expr: max by (job, peer) (quorate_peer_missing_entries) > 10000 or max by (job, peer) (quorate_peer_missing_snapshot_bytes) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: Node {{ $labels.peer }} of {{ $labels.job }} is lagging
          description: See `quorate explain Q103`.
      - alert: QuorateLeadersChange
        expr: increase(quorate_leader_changes_total[15m]) > 4
        labels: { severity: warning }
        annotations:
          summary: Cluster {{ $labels.job }} had {{ $value | humanize }} leader changes in 15 minutes
          description: See `quorate explain Q104`.
      - alert: QuorateCommitsSlow
        expr: histogram_quantile(0.99, sum by (job, instance, le) (rate(quorate_commit_seconds_bucket[5m]))) > 0.25
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: p99 commit latency on {{ $labels.instance }} is {{ $value | humanizeDuration }}
          description: See `quorate explain Q105`.
      - alert: QuorateNetworkSlow
        expr: histogram_quantile(0.9, rate(quorate_peer_round_trip_seconds_bucket[10m])) > 0.15
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: p90 round-trip time from {{ $labels.instance }} to node {{ $labels.peer }} is {{ $value | humanizeDuration }}
          description: See `quorate explain Q106`.
      - alert: QuorateRequestsUnconfirmed
        expr: >
          sum by (job) (rate(quorate_request_errors_total{error="CLUSTERDOWN"}[5m]))
          / sum by (job) (rate(quorate_request_seconds_count[5m])) > 0.01
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value | humanizePercentage }} of the requests to {{ $labels.job }} have an unknown outcome"
          description: See `quorate explain Q107`.
      - alert: QuorateCertificateExpires
        expr: quorate_certificate_expiry_timestamp_seconds - time() < 14 * 86400
        labels: { severity: warning }
        annotations:
          summary: The certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}
          description: See `quorate explain Q304`.
      - alert: QuorateDiskAlmostFull
        expr: quorate_disk_almost_full == 1
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: The disk of {{ $labels.instance }} is almost full
          description: See `quorate explain Q201`.
      - alert: QuorateDataRefused
        expr: max by (job) (quorate_data_refused) == 1
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.job }} rejects writes that add data"
          description: See `quorate explain Q202`.
      - alert: QuorateDiskSlow
        expr: histogram_quantile(0.99, rate(quorate_disk_sync_seconds_bucket[5m])) > 0.5
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: p99 fsync latency on {{ $labels.instance }} is {{ $value | humanizeDuration }}
          description: See `quorate explain Q203`.
      - alert: QuorateKeyspaceAlmostFull
        expr: max by (job) (quorate_keyspace_bytes) / max by (job) (quorate_keyspace_limit_bytes) > 0.8
        labels: { severity: warning }
        annotations:
          summary: Cluster {{ $labels.job }} uses {{ $value | humanizePercentage }} of its keyspace limit
          description: See `quorate explain Q206`.
      - alert: QuorateDataDiffer
        # A repair may end between two scrapes, but its cause remains.
        expr: max by (job) (quorate_state_differences) > 0 or max by (job) (increase(quorate_divergences_total[1h])) > 0
        labels: { severity: critical }
        annotations:
          summary: Nodes of {{ $labels.job }} have diverged
          description: See `quorate explain Q402`.
      - alert: QuorateLogLinesDropped
        # The node logs its code only when the reader has caught up, so this rule uses the count of the lines.
        expr: increase(quorate_log_lines_dropped_total[15m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has dropped lines of its log, possibly audit lines"
          description: See `quorate explain Q414`.
      - alert: QuorateConnectionsRefused
        expr: increase(quorate_connections_refused_total[5m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} rejects connections"
          description: See `quorate explain Q501`.
      - alert: QuorateLockWaitLong
        expr: max by (job) (quorate_lock_longest_wait_seconds) > 600
        labels: { severity: warning }
        annotations:
          summary: A client of {{ $labels.job }} has waited for a lock for {{ $value | humanizeDuration }}
          description: See `quorate explain Q502`.
      - alert: QuorateLockSessionsExpire
        expr: max by (job) (increase(quorate_lock_sessions_expired_total[15m])) > 5
        labels: { severity: warning }
        annotations:
          summary: "{{ $value | humanize }} lock sessions of {{ $labels.job }} expired in 15 minutes"
          description: See `quorate explain Q503`.
      - alert: QuorateLockTableAlmostFull
        expr: max by (job, table) (quorate_table_used{table!="key-bytes"} / quorate_table_limit) > 0.8
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.job }} uses {{ $value | humanizePercentage }} of its limit for {{ $labels.table }}"
          description: See `quorate explain Q505`.
