# promtool test rules alerts_test.yml
rule_files: [alerts.yml]
evaluation_interval: 15s
tests:
  - name: one node that is cut off is no loss of quorum
    interval: 15s
    input_series:
      - { series: 'quorate_readable{job="a", instance="1"}', values: 0x40 }
      - { series: 'quorate_readable{job="a", instance="2"}', values: 1x40 }
      - { series: 'quorate_readable{job="b", instance="3"}', values: 0x40 }
    alert_rule_test:
      - eval_time: 45s
        alertname: QuorateNoMajority
      - eval_time: 5m
        alertname: QuorateNoMajority
        exp_alerts:
          - exp_labels: { severity: critical, job: b }
            exp_annotations:
              summary: Cluster b has no quorum
              description: Its keys and locks are unavailable. See `quorate explain Q101`.
  - name: a cluster without a running node is reported until it is back, and no other job is
    interval: 1m
    input_series:
      - { series: 'up{job="a", instance="1"}', values: 1x4 0x149 1x10 }
      - { series: 'quorate_readable{job="a", instance="1"}', values: 1x4 stale _x149 1x10 }
      - { series: 'up{job="b", instance="2"}', values: 1x170 }
      - { series: 'quorate_readable{job="b", instance="2"}', values: 1x170 }
      - { series: 'up{job="printers", instance="3"}', values: 0x170 }
    promql_expr_test:
      - { expr: &firing 'count by (job) (ALERTS{alertstate="firing"})', eval_time: 4m }
      - { expr: *firing, eval_time: 7m, exp_samples: [{ labels: '{job="a"}', value: 1 }] }
      - { expr: *firing, eval_time: 150m, exp_samples: [{ labels: '{job="a"}', value: 1 }] }
      - { expr: *firing, eval_time: 160m }
  - name: a cluster whose targets have vanished is reported for an hour
    interval: 1m
    input_series:
      - { series: 'up{job="a", instance="1"}', values: 1x4 stale }
      - { series: 'quorate_readable{job="a", instance="1"}', values: 1x4 stale }
    promql_expr_test:
      - { expr: *firing, eval_time: 7m, exp_samples: [{ labels: '{job="a"}', value: 1 }] }
      - { expr: *firing, eval_time: 70m }
  - name: nodes that Prometheus has never reached are reported
    interval: 1m
    input_series:
      - { series: 'up{job="a", instance="1"}', values: 0x10 }
    alert_rule_test:
      - eval_time: 5m
        alertname: QuorateNoMajority
        exp_alerts:
          - exp_labels: { severity: critical, metrics: absent }
            exp_annotations:
              summary: Prometheus reaches no node of quorate
              description: The nodes are down, or lack `--http`. See `quorate explain Q101`.
  - name: only frequent changes of the leader are reported
    interval: 15s
    input_series:
      - { series: 'quorate_leader_changes_total{job="a", instance="1"}', values: 0+1x60 }
      - { series: 'quorate_leader_changes_total{job="b", instance="2"}', values: 0+0.25x60 }
    promql_expr_test:
      - expr: count by (job) (ALERTS{alertname="QuorateLeadersChange", alertstate="firing"})
        eval_time: 3m
        exp_samples: [{ labels: '{job="a"}', value: 1 }]
  - name: a divergence is reported although it was repaired between two scrapes
    interval: 15s
    input_series:
      - { series: 'quorate_state_differences{job="a", instance="1"}', values: 0x60 }
      - { series: 'quorate_divergences_total{job="a", instance="1"}', values: 0x8 1x52 }
      - { series: 'quorate_divergences_total{job="b", instance="2"}', values: 0x60 }
    promql_expr_test:
      - expr: count by (job) (ALERTS{alertname="QuorateDataDiffer", alertstate="firing"})
        eval_time: 10m
        exp_samples: [{ labels: '{job="a"}', value: 1 }]
  - name: dropped lines of the log are reported for a while
    interval: 1m
    input_series:
      - { series: 'quorate_log_lines_dropped_total{job="a", instance="1"}', values: 0x4 21x30 }
      - { series: 'quorate_log_lines_dropped_total{job="b", instance="2"}', values: 0x35 }
    promql_expr_test:
      - { expr: *firing, eval_time: 7m, exp_samples: [{ labels: '{job="a"}', value: 1 }] }
      - { expr: *firing, eval_time: 30m }
  - name: quantiles of a histogram, and a part of the requests
    interval: 15s
    input_series:
      - { series: 'quorate_disk_sync_seconds_bucket{job="a", instance="1", le="0.4096"}', values: 0+90x120 }
      - { series: 'quorate_disk_sync_seconds_bucket{job="a", instance="1", le="0.8192"}', values: 0+100x120 }
      - { series: 'quorate_disk_sync_seconds_bucket{job="a", instance="1", le="+Inf"}', values: 0+100x120 }
      - { series: 'quorate_peer_round_trip_seconds_bucket{job="a", instance="1", peer="2", le="0.1024"}', values: 0+40x120 }
      - { series: 'quorate_peer_round_trip_seconds_bucket{job="a", instance="1", peer="2", le="0.2048"}', values: 0+60x120 }
      - { series: 'quorate_peer_round_trip_seconds_bucket{job="a", instance="1", peer="2", le="+Inf"}', values: 0+60x120 }
      - { series: 'quorate_peer_round_trip_seconds_bucket{job="a", instance="1", peer="3", le="0.1024"}', values: 0+60x120 }
      - { series: 'quorate_peer_round_trip_seconds_bucket{job="a", instance="1", peer="3", le="+Inf"}', values: 0+60x120 }
      - { series: 'quorate_request_errors_total{job="a", instance="1", error="CLUSTERDOWN"}', values: 0+1x120 }
      - { series: 'quorate_request_errors_total{job="a", instance="1", error="ERR"}', values: 0+50x120 }
      - { series: 'quorate_request_seconds_count{job="a", instance="1", kind="write"}', values: 0+50x120 }
      - { series: 'quorate_keyspace_bytes{job="a", instance="1"}', values: 500x120 }
      - { series: 'quorate_keyspace_limit_bytes{job="a", instance="1"}', values: 600x120 }
      - { series: 'quorate_table_used{job="a", instance="1", table="locks"}', values: 90x120 }
      - { series: 'quorate_table_limit{job="a", instance="1", table="locks"}', values: 100x120 }
      - { series: 'quorate_table_used{job="a", instance="1", table="key-bytes"}', values: 500x120 }
      - { series: 'quorate_table_limit{job="a", instance="1", table="key-bytes"}', values: 600x120 }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - { labels: '{alertname="QuorateDiskSlow"}', value: 1 }
          - { labels: '{alertname="QuorateKeyspaceAlmostFull"}', value: 1 }
          - { labels: '{alertname="QuorateLockTableAlmostFull"}', value: 1 }
          - { labels: '{alertname="QuorateNetworkSlow"}', value: 1 }
          - { labels: '{alertname="QuorateRequestsUnconfirmed"}', value: 1 }
