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
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - { labels: '{alertname="QuorateDiskSlow"}', value: 1 }
          - { labels: '{alertname="QuorateKeyspaceAlmostFull"}', value: 1 }
          - { labels: '{alertname="QuorateNetworkSlow"}', value: 1 }
          - { labels: '{alertname="QuorateRequestsUnconfirmed"}', value: 1 }
